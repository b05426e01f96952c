// The calls of `rejoin` in a loop share a round, and each still has its own verdict.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Emitter, rejoin } from "../../dist/index.js";
import { SECRET, until } from "../cluster.mjs";
import { Page, startReplayCluster, withPatientRejoin } from "../support/page.mjs";

const ROOMS = Array.from({ length: 30 }, (_, number) => `channel:${number}`);
const PATIENT = { requestsTimeout: 60_000 };

/** Two servers, and a page that has left the first with tickets for `ROOMS` and "revoked". `comeBack` returns the reasons of its loop by room. */
async function startAway(t, place) {
  const [server, sender] = await withPatientRejoin(() => startReplayCluster(t, 2, { roomcast: PATIENT }));
  let allowed = [...ROOMS, "revoked"];
  const loop = async (socket) => {
    const reasons = {};
    for (const room of allowed) {
      await rejoin(socket, room, { onIncomplete: (reason) => (reasons[room] = reason) });
    }
    socket.data.reasons = reasons;
  };
  if (place === "handler") {
    server.io.on("connection", loop);
  } else {
    server.io.use((socket, next) => loop(socket).then(next));
  }
  const page = await Page.open(t, server, allowed);
  await until("its rooms are live", () => allowed.every((room) => page.live.has(room)));
  await page.drop(server);
  allowed = ROOMS;
  const comeBack = async () => {
    await page.connect(server, ROOMS);
    const { data } = server.io.of("/").sockets.get(page.client.id);
    await until("the loop has ended", () => data.reasons);
    return data.reasons;
  };
  return { sender, page, comeBack };
}

describe("rejoin in a loop", { timeout: 200_000 }, () => {
  for (const place of ["handler", "middleware"]) {
    test(`reports the loss in a later room to a ${place}`, async (t) => {
      const { sender, page, comeBack } = await startAway(t, place);
      const lossy = ROOMS.slice(20);
      const emitter = new Emitter({ seeds: [sender.node.address], secret: SECRET, keepMissed: false });
      t.after(() => emitter.close());
      emitter.to(lossy).emit("said", "unkept");
      await emitter.flush();
      const reasons = await comeBack();
      assert.deepEqual(
        await page.verdictsOf(ROOMS),
        ROOMS.map((room) => !lossy.includes(room) || "unkept"),
      );
      assert.deepEqual(reasons, Object.fromEntries(lossy.map((room) => [room, "unkept"])));
    });
  }
});
