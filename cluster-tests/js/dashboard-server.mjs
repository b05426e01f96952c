// A server with replay for `dashboard-situations.mjs`. It emits to its clients' room all the time, and throws at any message of its parent.
import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../src/nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { createAdapter, rejoin } = require("roomcast");

const http = createServer();
const io = new Server(http, { adapter: createAdapter({ keepMissed: true }) });
io.on("connection", (socket) => rejoin(socket, "lobby"));
if (!process.env.IS_QUIET) setInterval(() => io.to("lobby").emit("tick"), 1000);
process.on("message", () => {
  throw new Error("a bad release");
});
process.on("disconnect", () => process.exit());
http.listen(3000, process.env.HOST, () => process.send("listening"));
