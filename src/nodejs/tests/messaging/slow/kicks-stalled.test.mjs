// A disconnected client that never reads again does not keep its connection.

import { setTimeout as sleep } from "node:timers/promises";
import { test } from "node:test";
import { startCluster, until } from "../../cluster.mjs";
import { KICKS, kick } from "../kicks.mjs";

test("the connection of a disconnected client ends although it does not read", async (t) => {
  const servers = await startCluster(2, { roomcast: { clientMemoryBytes: 1 << 30 } });
  const open = new Map();
  t.after(() => {
    open.forEach((socket) => socket.destroy());
    return Promise.all(servers.map(({ io }) => io.close()));
  });
  servers[0].io.httpServer.on("connection", (socket) => {
    const port = socket.remotePort;
    open.set(
      port,
      socket.on("close", () => open.delete(port)),
    );
  });
  const ends = [];
  for (const way of KICKS) {
    const { port } = await kick(servers, way);
    const began = performance.now();
    open
      .get(port)
      .on("close", () => t.diagnostic(`${way.name}: ${Math.round((performance.now() - began) / 1000)} s`));
    ends.push(() => until(`the end of ${way.name}`, () => !open.has(port)));
  }
  // The sessions last until their ping timeout.
  await sleep(45_000);
  await Promise.all(ends.map((wait) => wait()));
});
