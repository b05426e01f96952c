// A chat server that is one of many. Alone it needs no settings:
//   (cd ../../src/nodejs && npm ci && npm run build && npm run addon) && npm install && node server.js
//
// More servers make a cluster. They share a secret:
//   openssl rand -hex 32 > ../../target/secret
// In each terminal:
//   export ROOMCAST_SECRET_FILE=../../target/secret ROOMCAST_SEEDS=127.0.0.1:7001,127.0.0.1:7002
// Then one server in each:
//   PORT=3001 ROOMCAST_LISTEN=127.0.0.1:7001 node server.js
//   PORT=3002 ROOMCAST_LISTEN=127.0.0.1:7002 node server.js
//
// ROOMCAST_STATUS=127.0.0.1:9001 adds the dashboard, metrics and probes. The folder `kubernetes` has the manifests.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { closeOnSignal, createAdapter, flush, rejoin } from "roomcast";
import { Server } from "socket.io";

const PAGE = `<!doctype html><meta charset="utf-8"><title>Chat</title>
<ul id="messages"></ul><form><input autofocus><button>Send</button></form>
<script src="/socket.io/socket.io.js"></script>
<script src="/roomcast.js"></script>
<script>
  // Begins with a WebSocket, so that no request has to be passed on to another server.
  const socket = roomcast.keepUp(io({ transports: ["websocket", "polling"], tryAllTransports: true }));
  const [form, input] = [document.querySelector("form"), document.querySelector("input")];
  const show = (text) => messages.appendChild(document.createElement("li")).textContent = text;
  socket.on("said", show);
  // An application would load the room from its database here.
  socket.on("rejoined", (room, ticket, isComplete, reason) => room && !isComplete && show("(messages are missing: " + reason + ")"));
  form.onsubmit = (event) => { event.preventDefault(); socket.emit("say", input.value); input.value = ""; };
</script>`;
const CLIENT = readFileSync(createRequire(import.meta.url).resolve("roomcast/client.global.js"));

const http = createServer(({ url }, response) => {
  const [type, body] = url === "/roomcast.js" ? ["text/javascript", CLIENT] : ["text/html", PAGE];
  response.setHeader("content-type", type).end(body);
});
const io = new Server(http, { adapter: createAdapter({ keepMissed: true }) });

io.on("connection", async (socket) => {
  // Before the first `await`, because a client sends at once what has waited for the connection.
  socket.on("say", (text, ack) => {
    // To the members of the room on every server.
    io.to("lobby").emit("said", typeof text === "string" ? text.slice(0, 1000) : "");
    if (typeof ack === "function") ack();
  });
  // Like `say`, but the answer `true` means that the message survives the failure of this server's machine.
  socket.on("post", async (text, ack) => {
    if (typeof text !== "string" || typeof ack !== "function") return;
    io.to("lobby").emit("said", text.slice(0, 1000));
    ack(await flush(io).then(() => true, () => false));
  });
  // Joins, and replays what the page has missed while it reconnected.
  await rejoin(socket, "lobby");
});

const port = Number(process.env.PORT || 3001);
http.listen(port, () => console.log(`http://localhost:${port}`));

// On SIGTERM or SIGINT, clients move to other servers a few at a time, and one of these takes over the replay log.
closeOnSignal(io);
