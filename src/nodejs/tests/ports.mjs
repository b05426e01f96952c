// Ports for servers that restart. An ephemeral port would not do: the system may give it to another test while the server is down.

import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { createServer } from "node:net";

/** A port below the ephemeral range that is free for both TCP and UDP. */
export async function stablePort() {
  for (;;) {
    const port = randomInt(20_000, 32_000);
    const sockets = [createServer().listen(port), createSocket("udp4").bind(port)];
    const results = await Promise.allSettled(sockets.map((socket) => once(socket, "listening")));
    await Promise.all(sockets.map((socket) => new Promise((done) => socket.close(done))));
    const error = results.find(({ status }) => status === "rejected")?.reason;
    if (!error) return port;
    if (error.code !== "EADDRINUSE") throw error;
  }
}
