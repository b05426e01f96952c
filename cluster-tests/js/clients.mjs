// Clients of the official Socket.IO library, told what to do by a test.
//
// A line `{client, url, ...}` of standard input connects a client, which emits the events `first` at once, if there are some. When its server
// has gone, it connects to the one at `then`, after the pause that users have. A line `[client, event, data]` has it emit an event. Each line
// of standard output is something that a client got: `[client, event, ...data]`, or `[client, "answer", event, answer]` when the server has
// acknowledged an event. Bytes are written as `{bytes: "<hexadecimal>"}`.
import { createInterface } from "node:readline";
import { io } from "socket.io-client";
import * as msgpack from "socket.io-msgpack-parser";
import { keepUp } from "../../src/client/client.mjs";

const sockets = new Map();

function connect({ client, url, transport, parser, auth, replay, first, then, transportOptions = {} }) {
  const socket = io(url, {
    transports: [transport ?? "websocket"].flat(),
    ...(parser === "msgpack" && { parser: msgpack }),
    transportOptions,
    auth,
    forceNew: true,
    ...(!then && { reconnectionDelay: 100, reconnectionDelayMax: 500 }),
  });
  sockets.set(client, replay ? keepUp(socket) : socket);
  socket.on("connect", () => say(client, "connect", socket.io.engine.transport.name));
  if (then) socket.io.on("reconnect_attempt", () => (socket.io.uri = then));
  if (first) socket.once("connect", () => first.forEach((event) => socket.emit(...event)));
  socket.io.on("open", () => {
    socket.io.engine.on("upgrading", () => say(client, "upgrading"));
    socket.io.engine.on("upgrade", ({ name }) => say(client, "upgrade", name));
  });
  socket.on("disconnect", (reason) => say(client, "disconnect", reason));
  socket.onAny((event, ...data) => {
    if (typeof data.at(-1) === "function") data.pop()(true);
    say(client, event, ...data);
  });
}

function emit(client, event, data) {
  sockets.get(client).emit(event, data, (answer) => say(client, "answer", event, answer));
}

function say(...line) {
  process.stdout.write(JSON.stringify(line, bytesAsText) + "\n");
}

function bytesAsText(key, value) {
  // `value` is what a Buffer makes of itself for JSON.
  const data = this[key];
  if (data instanceof ArrayBuffer) return { bytes: Buffer.from(data).toString("hex") };
  if (!ArrayBuffer.isView(data)) return value;
  return { bytes: Buffer.from(data.buffer, data.byteOffset, data.byteLength).toString("hex") };
}

const lines = createInterface({ input: process.stdin });
lines.on("line", (line) => {
  const call = JSON.parse(line, (_, value) => (typeof value?.bytes === "string" ? Buffer.from(value.bytes, "hex") : value));
  if (Array.isArray(call)) emit(...call);
  else connect(call);
});
// The test is over.
lines.on("close", () => process.exit(0));
