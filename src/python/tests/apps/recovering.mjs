// A Node.js server with connection state recovery, whose clients are in the room "lobby".

import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../../nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { createAdapter } = require("./dist/index.js");

const http = createServer();
const io = new Server(http, { adapter: createAdapter(), connectionStateRecovery: {} });
io.on("connection", (socket) => socket.join("lobby"));
http.listen(Number(process.env.PORT), "127.0.0.1");
