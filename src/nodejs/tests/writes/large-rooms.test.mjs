// Other servers do not wait while the emitting one writes to a large room.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { listen, startClient, startCluster, until } from "../cluster.mjs";

/** One more than `LARGE_ROOM` of `lib/outgoing.ts`. */
const MEMBERS = 65;
const SETUPS = {
  plain: {},
  replay: { roomcast: { keepMissed: true } },
  recovery: { connectionStateRecovery: {} },
};
const EMITS = {
  room: (io, text) => io.to("large").emit("said", text),
  namespace: (io, text) => io.emit("said", text),
  acknowledged: (io, text) =>
    io
      .to("large")
      .timeout(1)
      .emit("said", text, () => {}),
};

for (const [name, options] of Object.entries(SETUPS)) {
  describe(name, { timeout: 250_000 }, () => {
    test("another server delivers while this one is still writing to its first client", async (t) => {
      const [here, there] = await startCluster(2, options);
      t.after(() => Promise.all([here.io.close(), there.io.close()]));
      const members = [];
      for (const server of [there, ...Array(MEMBERS).fill(here)]) {
        members.push(await startClient(server));
        members.at(-1).socket.join("large");
      }
      const [remote, first] = members;
      remote.socket.join("small");
      const got = listen(remote.client, "said");
      const written = [];
      remote.socket.onAnyOutgoing((_, text) => written.push(text));
      const inTime = [];
      first.socket.onAnyOutgoing((_, text) => {
        const end = Date.now() + 20_000;
        while (!written.includes(text) && Date.now() < end) {
          there.node.catchUp();
          Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
        }
        inTime.push(written.includes(text));
      });

      for (const [kind, emit] of Object.entries(EMITS)) {
        here.io.to("small").emit("said", `before ${kind}`);
        assert.ok(!here.node.outgoing.isEmpty(), "a small room keeps its batching");
        emit(here.io, kind);
      }
      assert.deepEqual(inTime, [true, true, true]);
      await until("the client has all", () => got.length === 6);
      assert.deepEqual(
        got.map(([text]) => text),
        Object.keys(EMITS).flatMap((kind) => [`before ${kind}`, kind]),
      );
    });
  });
}
