// A Node.js server or emitter. For each line on stdin, it sends a volatile state, an ordinary event, or both to each room.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const require = createRequire(new URL("../../../nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { createAdapter, Emitter } = require("./dist/index.js");

const io = process.argv[2] === "emitter" ? new Emitter() : new Server({ adapter: createAdapter() });
for await (const line of createInterface({ input: process.stdin })) {
  const { rooms, state, event } = JSON.parse(line);
  for (const room of rooms) {
    if (state) io.volatile.to(room).emit("state", state);
    if (event) io.to(room).emit(event);
  }
}
