// For each WebSocket from a test, opens a connection of the official client with its default transports, and relays the messages.
// They stay encoded, because JavaScript would change Python's values, and so hide differences.

import { EventEmitter } from "node:events";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../nodejs/", import.meta.url));
const { Manager } = require("socket.io-client");
const { WebSocketServer } = require("ws");

const server = new WebSocketServer({ host: "127.0.0.1", port: 0 });
server.on("listening", () => console.log(`port=${server.address().port}`));
server.on("connection", (test, request) => {
  const { owner, via, ...options } = JSON.parse(decodeURIComponent(request.url.slice(1)));
  class Decoder extends EventEmitter {
    add(data) {
      test.send(typeof data === "string" ? `4${data}` : data);
    }
    destroy() {}
  }
  const { engine } = new Manager(new URL(owner).origin, {
    path: new URL(owner).pathname,
    transportOptions: { websocket: { port: new URL(via).port, path: new URL(via).pathname } },
    parser: { Encoder: Object, Decoder },
    reconnection: false,
    timeout: 60_000,
    ...options,
  });
  const first = engine.transport.name;
  const route = new Promise((resolve) =>
    engine.once("upgrade", ({ name, ws }) =>
      resolve({ transports: [first, name], url: ws.url.split("?")[0] }),
    ),
  );
  engine.on("open", () => test.send("0"));
  engine.on("upgradeError", (error) => console.log(error));
  engine.on("close", () => test.close());
  test.on("message", async (data, isBinary) => {
    if (isBinary) engine.send(data);
    else if (String(data) === "route") test.send(JSON.stringify(await route));
    else engine.send(String(data).slice(1));
  });
  test.on("close", () => engine.close());
});
