// What `server.mjs` adds for `just bench features`. `cluster-tests/js/features/cases.mjs` describes the interface.

import { flush, informPresence, serveByKey } from "../dist/index.js";

/** @param {string} url */
const queryOf = (url) => new URL(`http://x${url}`).searchParams;

/** @param {string} number @returns {import("node:http").RequestListener} */
export function routes(number) {
  return (request, response) => response.end(number + "x".repeat(Number(queryOf(request.url).get("bytes"))));
}

/** @param {import("socket.io").Server} io @param {string} number @param {boolean} isRoomcast */
export function addFeatures(io, number, isRoomcast) {
  const keys = isRoomcast && serveByKey(io, { keyOf: ({ url }) => queryOf(url).get("key"), onRelease() {} });
  if (isRoomcast) {
    const [key, value] = [(client) => client.data.user, ({ clients }) => clients.length];
    informPresence(io.of("/"), "people", { rooms: "lobby", key, value });
  }
  /** @type {Record<string, (index: number) => Promise<boolean | unknown[]>>} */
  const operations = {
    claim: (index) => keys.claim(`key-${index}`),
    list: () => io.in("lobby").fetchSockets(),
    fetchSockets: (index) => io.in(`user-${index}`).fetchSockets(),
    "acknowledged emit": (index) => io.to(`user-${index}`).timeout(5000).emitWithAck("question"),
    "server event": () => io.serverSideEmitWithAck("question"),
  };
  io.on("question", (respond) => respond(1));
  io.on("connection", (socket) => {
    socket.on("echo", (text, done) => done(number + text));
    socket.on("enter", (user, done) => {
      socket.data.user = user;
      socket.join("lobby");
      done();
    });
    socket.on("post", async (room, text, flushes, done) => {
      io.to(room).emit("said", text);
      if (flushes) await flush(io);
      done();
    });
    socket.on("run", async (name, first, count, lanes, done) => {
      const latencies = [];
      let [next, sum] = [first, 0];
      const lane = async () => {
        while (next < first + count) {
          const began = performance.now();
          const result = await operations[name](next++);
          latencies.push(1000 * (performance.now() - began));
          sum += result.length ?? Number(result);
        }
      };
      await Promise.all(Array.from({ length: lanes }, lane));
      done([Float64Array.from(latencies).sort()[count >> 1], sum]);
    });
  });
}
