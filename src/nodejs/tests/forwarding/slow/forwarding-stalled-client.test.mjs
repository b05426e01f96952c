// A client that stops reading a WebSocket that is forwarded in JavaScript because it uses HTTPS.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:https";
import { test } from "node:test";
import { Server } from "socket.io";
import { WebSocket } from "ws";
import { createAdapter } from "../../../dist/index.js";
import { makeCertificate } from "../../support/certificate.mjs";
import { SECRET, startServer, until } from "../../cluster.mjs";
import { begin } from "../../support/polling.mjs";

test(
  "a client that stops reading is disconnected, and its server can close",
  { timeout: 250_000 },
  async () => {
    // If the first ping were sent before the upgrade, engine.io would wait forever for the pong.
    const home = await startServer([], { pingInterval: 10_000, pingTimeout: 1000 });
    const https = createServer(makeCertificate());
    const io = new Server(https, {
      adapter: createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [home.node.address] }),
    });
    await once(https.listen(0, "127.0.0.1"), "listening");
    await until("the servers are linked", () => home.node.members().length === 2 && !home.node.whyNotReady());
    const path = `/socket.io/?EIO=4&transport=websocket&sid=${await begin(home.url)}`;
    const upgraded = once(https, "upgrade");
    const client = new WebSocket(`wss://127.0.0.1:${https.address().port}${path}`, {
      rejectUnauthorized: false,
    });
    await once(client, "open");
    client.send("2probe");
    await once(client, "message");
    client.send("5");
    client.send("40");
    await once(client, "message");
    const [, socket] = await upgraded;

    client._socket.pause();
    for (let number = 0; number < 300; number++) {
      home.io.emit("said", "x".repeat(50_000));
    }
    const closed = once(socket, "close");
    await until("its session has ended", () => home.io.engine.clientsCount === 0);
    await closed;
    await io.close();
    assert.equal(https.listening, false);
    client.terminate();
    await home.io.close();
  },
);
