// A server process with the Redis adapter or roomcast, which makes the calls of `calls-program.mjs`. Its parent sends it commands.
// It passes each result and server event to its first client at once, which so sees them in one order with the broadcasts.

import { execSync } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http";
import { Server } from "socket.io";
import { SERVERS, roomOf } from "./calls-program.mjs";

const { server, redis, roomcast } = JSON.parse(process.argv[2]);
const http = createServer();
const { io, handleSignal } = await (redis ? withRedis() : withRoomcast());
const { adapter, sockets } = io.of("/");
const heldAcks = new Map();
const probes = new EventEmitter();
let lastProbe = 0;
let fetched = [];

io.on("connection", (socket) => {
  socket.data.client = socket.handshake.auth.index;
  socket.join(socket.handshake.auth.rooms);
  // Socket.IO delays other listeners by a tick, in which the client's next acknowledgement could overtake them.
  socket.onAny((_, call) => (call.kind === "ask" ? release(call.id) : start(call)));
});
io.on("event", ({ id, move }) => {
  moveClient(move);
  observer()?.emit("event", id);
});
io.on("ask", ({ id, heldByServer, move }, ack) => {
  moveClient(move);
  heldAcks.set(id, ack);
  if (heldByServer !== server) release(id);
});
io.on("ping", (ack) => ack(server));
io.on("probe", (probe) => syncClients().then(() => io.serverSideEmit("probed", `${probe} ${server}`)));
io.on("probed", (reply) => probes.emit(reply));

const commands = {
  start(calls, timeoutMs) {
    adapter.requestsTimeout = timeoutMs;
    calls.forEach(start);
  },
  release: () => [...heldAcks.keys()].forEach(release),
  async fetch() {
    fetched = await io.fetchSockets();
  },
  /** Resolves when these servers and their clients have handled all earlier calls, and their answers are here. */
  async settle(servers) {
    // The Redis adapter sends lists and acknowledged server events only after this round trip.
    await adapter.serverCount();
    const probe = `${server} ${++lastProbe}`;
    io.serverSideEmit("probe", probe);
    const others = servers.filter((other) => other !== server);
    await Promise.all(others.map((other) => once(probes, `${probe} ${other}`)));
    await syncClients();
  },
  /** Whether exactly so many servers count as running. */
  async counts(servers) {
    if (redis) return (await adapter.serverCount()) === servers;
    return adapter.node.members().filter(({ state }) => state !== "dead").length === servers;
  },
  async isReady(timeoutMs) {
    if (adapter.node?.whyNotReady() || !(await commands.counts(SERVERS.length))) return false;
    adapter.requestsTimeout = 1000;
    const answers = await io.serverSideEmitWithAck("ping").catch(() => []);
    adapter.requestsTimeout = timeoutMs;
    return answers.length === SERVERS.length - 1;
  },
  handleSignal: () => void handleSignal(),
  /** The signal arrives in the same turn as the broadcasts. */
  stopAfter(broadcasts) {
    for (let count = 0; count < broadcasts; count++) io.emit("last", count);
    execSync(`kill -TERM ${process.pid}`);
  },
  dismiss: () => void io.local.disconnectSockets(true),
};

process.on("message", async ({ id, command, args }) =>
  process.send({ id, value: await commands[command](...args) }),
);
process.on("disconnect", () => process.exit());
await once(http.listen(0, "127.0.0.1"), "listening");
process.send({
  id: "listening",
  value: { url: `http://127.0.0.1:${http.address().port}`, address: adapter.node?.address },
});

/** Uses callbacks where Socket.IO has them: with any adapter, the next message can arrive before a promise's continuation runs. */
function start(call) {
  const { id, kind, to } = call;
  const selected = to === undefined ? io : io.to(to);
  const end = (error, answers) => observer().emit("result", id, { ok: !error, answers: answers.toSorted() });
  switch (kind) {
    case "emit":
      return selected.timeout(adapter.requestsTimeout).emit("call", id, end);
    case "socket":
      return fetched
        .find(({ data }) => roomOf(data.client) === to)
        .timeout(adapter.requestsTimeout)
        .emit("call", id, (error, answer) => end(error, error ? [] : [answer]));
    case "ask":
      return io.serverSideEmit("ask", call, end);
    case "list":
      return selected.fetchSockets().then(
        (listed) =>
          end(
            null,
            listed.map(({ data }) => `${id} client ${data.client}`),
          ),
        (error) => end(error, []),
      );
    case "broadcast":
      return selected.emit("broadcast", id);
    case "event":
      return io.serverSideEmit("event", call);
  }
}

function moveClient(move) {
  const moved = [...sockets.values()].find(({ data }) => data.client === move?.client);
  moved?.[move.joins ? "join" : "leave"](move.room);
}

function release(id) {
  heldAcks.get(id)(`${id} server ${server}`);
  heldAcks.delete(id);
}

function observer() {
  return sockets.values().next().value;
}

function syncClients() {
  return Promise.allSettled([...sockets.values()].map((socket) => socket.emitWithAck("sync")));
}

async function withRedis() {
  const [{ createAdapter }, { Redis }] = await Promise.all([
    import("@socket.io/redis-adapter"),
    import("ioredis"),
  ]);
  const connections = [new Redis(redis.port, "127.0.0.1"), new Redis(redis.port, "127.0.0.1")];
  const io = new Server(http, { adapter: createAdapter(...connections, { key: redis.key }) });
  const close = async () => {
    await io.close();
    await Promise.all(connections.map((connection) => connection.quit()));
    process.exit();
  };
  return { io, handleSignal: () => process.once("SIGTERM", close) };
}

async function withRoomcast() {
  const { closeOnSignal, createAdapter } = await import("../../dist/index.js");
  const io = new Server(http, { adapter: createAdapter(roomcast) });
  return { io, handleSignal: () => closeOnSignal(io) };
}
