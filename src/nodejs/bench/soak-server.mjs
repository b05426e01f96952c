// A server of `just bench soak`, as `cluster-tests/js/soak/cluster.mjs` describes it. Needs `--expose-gc`.

import { once } from "node:events";
import { createServer } from "node:http";
import { Server } from "socket.io";
import { closeOnSignal, createAdapter, rejoin } from "../dist/index.js";

const MIB = 1 << 20;

const http = createServer((_request, response) => {
  globalThis.gc();
  const { heapUsed, heapTotal, external } = process.memoryUsage();
  const figures = {
    "live JS heap (MiB)": heapUsed / MIB,
    "reserved JS heap (MiB)": heapTotal / MIB,
    "buffers (MiB)": external / MIB,
  };
  response.end(JSON.stringify(figures));
});
const io = new Server(http, { adapter: createAdapter({ keepMissed: true }) });
io.on("connection", async (socket) => {
  socket.on("say", (room, text) => io.to(room).emit("said", text));
  await rejoin(socket, socket.handshake.auth.room);
});
closeOnSignal(io);
http.listen(0, "127.0.0.1");
await once(http, "listening");
console.log(`127.0.0.1:${http.address().port}`);
// The bench holds the other end of the standard input.
process.stdin.on("end", () => process.exit()).resume();
