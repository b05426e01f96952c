// A Node.js server whose clients order operations, as those of `cluster-tests/tests/fixtures/selects/server.rs` do.

import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../../src/nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { createAdapter } = require("./dist/index.js");

const http = createServer();
const io = new Server(http, { adapter: createAdapter(), pingTimeout: 120_000 });
io.use((socket, next) => {
  socket.join(socket.handshake.auth.rooms);
  socket.on("adapter", async ({ op, rooms, except, name, args = [] }, acknowledge) => {
    const selection = io.to(rooms).except(except).timeout(60_000);
    const operations = {
      emit: () => selection.emit(name, ...args),
      join: () => selection.socketsJoin(name),
      leave: () => selection.socketsLeave(name),
      disconnect: () => selection.disconnectSockets(),
      fetch: async () => (await selection.fetchSockets()).map(({ id }) => id),
      rooms: async () => (await selection.fetchSockets()).flatMap(({ rooms }) => [...rooms]),
      ask: () => selection.emitWithAck(name, ...args),
    };
    acknowledge(await operations[op]());
  });
  next();
});
http.listen(0, "127.0.0.1", () => console.log(`ready http=127.0.0.1:${http.address().port}`));
