// The driver of the official clients, for `JsDriver` in `src/python/tests/harness.py`: reads commands from stdin and reports to stdout,
// one JSON object a line.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { keepUp, listPresence } from "../../src/client/client.mjs";
import { Balancer } from "./balancer.mjs";

const require = createRequire(new URL("../js/", import.meta.url));
const { io } = require("socket.io-client");
const sockets = new Map();
const balancers = new Map();
/** The acknowledgements that each client with the option `holds` has yet to send. */
const held = new Map();

function encodeBytes(key, value) {
  return Buffer.isBuffer(this[key]) || this[key] instanceof ArrayBuffer
    ? { $: Buffer.from(this[key]).toString("base64") }
    : value;
}

function decodeBytes(_, value) {
  return typeof value?.$ === "string" ? Buffer.from(value.$, "base64") : value;
}

function report(client, type, fields) {
  console.log(JSON.stringify({ client, type, ...fields }, encodeBytes));
}

const commands = {
  async balance({ port, conditions }) {
    if (!balancers.has(port)) await balancers.set(port, new Balancer()).get(port).listen(port);
    balancers.get(port).conditions = conditions;
  },
  async connect({ client, url, options: allOptions }) {
    const { msgpack, replay, presence, route, dropAfter, holds, follows, ...options } = allOptions;
    const balancer = route && new Balancer(route);
    if (balancer) url = await balancer.listen();
    const parser = msgpack && { parser: require("socket.io-msgpack-parser") };
    const socket = io(url, { forceNew: true, reconnection: false, timeout: 60_000, ...parser, ...options });
    sockets.set(client, replay ? keepUp(socket) : socket);
    if (balancer) socket.on("disconnect", () => (balancer.conditions = { owner: route.fallback }));
    if (presence)
      listPresence(socket, presence, (list, room) =>
        report(client, "event", { event: "list", args: [[room, Object.fromEntries(list)]] }),
      );
    socket.io.on("open", () => {
      socket.io.engine.once("upgrade", () => report(client, "upgrade"));
      socket.io.engine.once("upgradeError", () =>
        report(client, "event", { event: "upgrade error", args: [true] }),
      );
      socket.io.engine.on("data", (packet) => {
        if (!replay || typeof packet !== "string" || !packet.startsWith('2["~rc",{')) return;
        report(client, "live", { rooms: JSON.parse(packet.slice(1))[1].live ?? [] });
      });
    });
    let said = 0;
    if (dropAfter) socket.on("said", () => ++said === dropAfter && socket.io.engine.close());
    socket.on("connect", () =>
      report(client, "connect", { sid: socket.id, transport: socket.io.engine.transport.name }),
    );
    socket.on("connect_error", (error) => report(client, "error", { reason: error.message }));
    socket.on("disconnect", (reason) => report(client, "disconnect", { reason }));
    if (holds) held.set(client, []);
    let acknowledged = 0;
    socket.onAny((event, ...args) => {
      const acknowledge = typeof args.at(-1) === "function" ? args.pop() : undefined;
      report(client, "event", { event, args });
      if (!acknowledge) return;
      if (holds) held.get(client).push(() => acknowledge(...args));
      else acknowledge(...args);
      if (follows) socket.emit("follow", follows, acknowledged++, () => {});
    });
  },
  acknowledge({ client }) {
    for (const acknowledge of held.get(client).splice(0)) acknowledge();
  },
  emit({ client, event, args }) {
    sockets.get(client).emit(event, ...args);
  },
  call({ client, call, event, args }) {
    const answer = sockets.get(client).emitWithAck(event, ...args);
    answer.then(
      (value) => report(client, "answer", { call, value }),
      (error) => report(client, "answer", { call, error: error.message }),
    );
  },
  open({ client, url, auth }) {
    const socket = sockets.get(client);
    if (auth) socket.auth = auth;
    socket.io.uri = url;
    socket.connect();
  },
  pollAt({ client, port }) {
    sockets.get(client).io.engine.transport.opts.port = port;
  },
  pause({ client }) {
    sockets.get(client).io.engine.transport.ws.pause();
    report(client, "paused");
  },
  resume({ client }) {
    sockets.get(client).io.engine.transport.ws?.resume();
  },
  drop({ client }) {
    sockets.get(client).io.engine.close();
  },
  close({ client }) {
    sockets.get(client).close();
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const message = JSON.parse(line, decodeBytes);
  await commands[message.command](message);
}
process.exit();
