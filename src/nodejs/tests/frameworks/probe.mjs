// Preloaded into a recipe's server: a resource that the framework closes, a foreign WebSocket endpoint, and a log of the accepted requests.

import { subscribe } from "node:diagnostics_channel";

let isClosed = false;

globalThis.resource = {
  use() {
    if (isClosed) console.log("used the closed resource");
    return { isDone: true };
  },
  close() {
    isClosed = true;
    console.log("closed the resource");
  },
  serve(io) {
    io.on("connection", (socket) => socket.on("work", (_, ack) => ack(this.use())));
  },
};

subscribe("http.server.request.start", ({ request, server }) => {
  if (request.headers["x-work"]) console.log(`accepted ${request.headers["x-work"]}`);
  if (!server.listeners("upgrade").includes(upgrade)) server.prependListener("upgrade", upgrade);
});

function upgrade(request, socket) {
  if (request.url !== "/other") return;
  socket.on("error", () => {});
  socket.write("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
}
