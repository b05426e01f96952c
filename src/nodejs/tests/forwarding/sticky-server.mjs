// node:cluster workers behind @socket.io/sticky. One of them behaves as it did before session forwarding existed.

import cluster from "node:cluster";
import { once } from "node:events";
import { createServer } from "node:http";
import sticky from "@socket.io/sticky";
import { Server } from "socket.io";
import { createAdapter } from "../../dist/index.js";

if (cluster.isPrimary) {
  const http = createServer();
  cluster.setupPrimary({ serialization: "advanced" });
  sticky.setupPrimary(http, { loadBalancingMethod: "round-robin" });
  for (const anyServer of [true, false]) {
    const worker = cluster.fork({ ANY_SERVER: JSON.stringify(anyServer) });
    await once(worker, "message");
  }
  http.listen(0, "127.0.0.1", () => process.send(`http://127.0.0.1:${http.address().port}`));
} else {
  // The workers are not linked, so neither can forward a request.
  const adapter = createAdapter({ listen: "127.0.0.1:0", anyServer: JSON.parse(process.env.ANY_SERVER) });
  const io = new Server(createServer(), { adapter });
  sticky.setupWorker(io);
  io.on("connection", (socket) => socket.on("worker", (ack) => ack(cluster.worker.id)));
  process.send("ready");
}
