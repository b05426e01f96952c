// The disconnect reason of a keyed client whose forwarding server shuts down.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { until } from "../cluster.mjs";
import { NEEDS_SIGNALS, startDeploy } from "./deploy.mjs";
import { CLIENTS, heldBy, join } from "./keyed-servers.mjs";

/** The disconnect reasons on a server, by the name in each client's `auth`. */
function reasonsOn({ io }) {
  const reasons = {};
  io.on("connection", (socket) =>
    socket.on("disconnect", (reason) => (reasons[socket.handshake.auth.name] = reason)),
  );
  return reasons;
}

describe("a forwarding server", { concurrency: true, ...NEEDS_SIGNALS }, () => {
  test("that shuts down causes `forced close` on each transport, and only for its own clients", async (t) => {
    const { next, old, endsWell } = await startDeploy(t);
    const [reasons, key, kinds] = [reasonsOn(next), await heldBy(next), Object.keys(CLIENTS)];
    const joinAs = (name, kind, more) =>
      join(t, old, key, kind, { auth: { name }, reconnection: false, ...more });
    await Promise.all(kinds.map((kind) => joinAs(kind, kind)));
    const transportOptions = { websocket: { port: new URL(next.url).port } };
    const moved = await joinAs("moved", "default", { transportOptions });
    await moved.emitWithAck("where");
    old.signal("SIGTERM");
    await until("its clients have gone", () => kinds.every((kind) => kind in reasons));
    moved.io.engine.transport.ws.terminate();
    await until("the other one has gone", () => "moved" in reasons);
    assert.deepEqual(reasons, {
      ...Object.fromEntries(kinds.map((kind) => [kind, "forced close"])),
      moved: "transport close",
    });
    await endsWell();
  });

  test("that shuts down does not change the reason of a client that closes its WebSocket before its turn", async (t) => {
    const { next, old } = await startDeploy(t, { shutdown: "clientsPerSlice: 1, intervalMs: 7000" });
    const [reasons, key] = [reasonsOn(next), await heldBy(next)];
    const joinAs = (name) => join(t, old, key, "WebSocket-first", { auth: { name }, reconnection: false });
    await joinAs("first");
    const second = await joinAs("second");
    old.signal("SIGTERM");
    await until("the first one has gone", () => "first" in reasons);
    second.io.engine.close();
    await until("the second one has gone", () => "second" in reasons);
    assert.deepEqual(reasons, { first: "forced close", second: "transport close" });
  });

  test("that stays does not change the reason of a client that leaves", async (t) => {
    const { next, old } = await startDeploy(t);
    const [reasons, key, kinds] = [reasonsOn(next), await heldBy(next), Object.keys(CLIENTS)];
    for (const name of kinds) {
      (await join(t, old, key, name, { auth: { name }, reconnection: false })).io.engine.close();
    }
    await until("all have gone", () => kinds.every((kind) => kind in reasons));
    assert.deepEqual(
      Object.values(reasons).filter((reason) => !reason.startsWith("transport ")),
      [],
    );
  });
});
