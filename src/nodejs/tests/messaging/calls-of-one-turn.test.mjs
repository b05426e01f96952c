// The first call of a turn goes to the engine at once, and the others together at its end.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { startCluster, until } from "../cluster.mjs";

const [here, there] = await startCluster(2, { roomcast: { requestsTimeout: 60_000 } });
after(() => Promise.all([here.io.close(), there.io.close()]));

test("they keep their order among other messages, and one that is refused fails alone", async () => {
  const heard = [];
  there.io.on("number", (number, ack) => {
    heard.push(number);
    ack?.(number);
  });
  // A server counts for server events once it has read from its engine.
  await here.io.serverSideEmitWithAck("number", 0);
  await until("the event arrives", () => heard.length === 1);
  const first = here.io.serverSideEmitWithAck("number", 1);
  here.io.serverSideEmit("number", 2);
  const third = here.io.serverSideEmitWithAck("number", 3);
  const refused = assert.rejects(here.io.serverSideEmitWithAck("number", "n".repeat(33 << 20)), /bytes|long/);
  here.io.serverSideEmit("number", 4);
  const fifth = here.io.serverSideEmitWithAck("number", 5);
  assert.deepEqual(await Promise.all([first, third, fifth, refused]), [[1], [3], [5], undefined]);
  assert.deepEqual(heard, [0, 1, 2, 3, 4, 5]);
});
