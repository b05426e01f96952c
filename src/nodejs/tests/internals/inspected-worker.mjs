// A worker of `inspections.test.mjs`. It serves a busy room, runs each inspection on the real library, and reports the results.

import { createRequire } from "node:module";
import { mock } from "node:test";
import { setupWorker } from "@socket.io/sticky";
import { Adapter } from "socket.io-adapter";
import { Decoder } from "socket.io-parser";
import { sourceOf } from "../../dist/internals/classes.js";
import { recognizes } from "../../dist/internals/recognize.js";
import { isSticky } from "../../dist/shutdown/sticky.js";
import { listen, startClient, startServer, until } from "../cluster.mjs";
import { countPaths } from "../writes/batches.mjs";

const { ADMIN_UI, WRAPS } = process.env;
const BURST = 50;
const require = createRequire(import.meta.url);
const engineIo = require("engine.io");
/** @type {string[]} */
const warnings = [];
process.emitWarning = (text) => text.includes("does not recognize") && warnings.push(text);

const server = await startServer();
const { io, node } = server;
setupWorker(io);
if (ADMIN_UI) require(ADMIN_UI).instrument(io, { auth: false, mode: "production" });
if (WRAPS) {
  const { write } = engineIo.Socket.prototype;
  engineIo.Socket.prototype.write = function traced(...args) {
    return write.apply(this, args);
  };
}
const members = [];
while (members.length < 5) members.push(await startClient(server));
const [{ socket }] = members;
const { conn } = socket;
const paths = countPaths(server);
const reports = mock.method(node.writes.slowPaths, "report").mock;
const directWrites = mock.method(node.writes.direct, "write").mock;
const got = members.map(({ client }) => listen(client, "said"));
io.emit("said", Buffer.from("binary"));
const isDirect = directWrites.callCount() > 0;
for (let number = 1; number < BURST; number++) io.emit("said", number);
await until("the burst has arrived", () => got.every(({ length }) => length === BURST));

/** @type {Record<string, unknown[]>} */
const subjects = {
  broadcast: [Adapter.prototype.broadcast],
  apply: [Adapter.prototype.apply],
  computeExceptSids: [Adapter.prototype.computeExceptSids],
  writeToEngine: [socket.client.writeToEngine],
  write: [conn.write],
  sendPacket: [conn.sendPacket],
  flush: [conn.flush],
  transportSend: [conn.transport.send],
  sendFrame: [conn.transport.socket._sender.sendFrame],
  webSocketSend: [conn.transport.socket.send],
  adminListener: conn.listeners("packetCreate"),
  upgradeListener: io.httpServer.listeners("upgrade"),
  stickyListener: process.listeners("message"),
  wsServer: [io.engine.opts.wsEngine],
  streamsAdapter: [streamsAdapterClass()],
  bundledServer: [sourceOf(io.constructor)],
  bundledNamespace: [sourceOf(io.sockets.constructor)],
  bundledEngine: [sourceOf(engineIo.Server)],
  uwsEngine: [sourceOf(engineIo.uServer)],
  outgoingListeners: [sourceOf(socket.constructor)],
  attachmentLimit: [sourceOf(Decoder)],
  wsUpgrades: [sourceOf(engineIo.Server)],
  httpConnections: Object.getOwnPropertySymbols(io.httpServer).map(({ description }) => description),
};
process.send({
  recognized: Object.keys(subjects).filter((name) => subjects[name].some((each) => recognizes(name, each))),
  features: { isBatched: paths.batched > 0, isDirect, isSticky: isSticky(io.engine) },
  reasons: reports.calls.map((call) => call.arguments[0]),
  warnings,
});

/**
 * The package does not export its class, so this creates an adapter with a Redis client that never answers.
 *
 * @returns {Function}
 */
function streamsAdapterClass() {
  const never = () => new Promise(() => {});
  const redis = new Proxy({}, { get: (_, name) => (name === "duplicate" ? () => redis : never) });
  return require("@socket.io/redis-streams-adapter").createAdapter(redis)(io.sockets).constructor;
}
