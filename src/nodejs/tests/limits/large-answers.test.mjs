// An answer beyond the frame limit is no timeout.

import assert from "node:assert/strict";
import { test } from "node:test";
import { startClient, startCluster } from "../cluster.mjs";

const LIMIT_BYTES = 16 << 20;

test("the error names the server that has failed, and the limit", async (t) => {
  const roomcast = { requestsTimeout: 200_000 };
  const [asking, other] = await startCluster(2, { roomcast });
  t.after(() => Promise.all([asking.io.close(), other.io.close()]));
  const { client, socket } = await startClient(other);
  t.after(() => client.disconnect());
  socket.data.upload = "x".repeat(LIMIT_BYTES);
  other.io.on("export", (answer) => answer(socket.data));
  const expected = {
    message: new RegExp(`^only 0 responses received out of 1: ${other.node.id}: it failed.*size limit`),
    missing: [other.node.id],
  };
  await assert.rejects(asking.io.fetchSockets(), expected);
  await assert.rejects(asking.io.serverSideEmitWithAck("export"), expected);
});
