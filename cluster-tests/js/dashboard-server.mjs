// A server with replay for the dashboard's tests. It emits to its clients' room all the time, and throws at any message of its parent.
// With `HAS_KEYS`, a request for `/KEY` claims that key.
import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../src/nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { createAdapter, rejoin, serveByKey } = require("roomcast");

const http = createServer(async ({ url }, response) => {
  response.end(JSON.stringify(await keys.claim(url.slice(1)).catch(() => false)));
});
const io = new Server(http, { adapter: createAdapter({ keepMissed: true }) });
const keys = process.env.HAS_KEYS && serveByKey(io, { keyOf: () => undefined, onRelease() {} });
io.on("connection", (socket) => rejoin(socket, "lobby"));
if (!process.env.IS_QUIET) setInterval(() => io.to("lobby").emit("tick"), 1000);
process.on("message", () => {
  throw new Error("a bad release");
});
process.on("disconnect", () => process.exit());
http.listen(3000, process.env.HOST, () => process.send("listening"));
