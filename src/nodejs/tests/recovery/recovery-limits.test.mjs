// Sessions that connection state recovery cannot replicate.

import assert from "node:assert/strict";
import { test } from "node:test";
import { startClient, startCluster, until } from "../cluster.mjs";

test("each reason for a session without a replica causes one warning", async (t) => {
  const warnings = [];
  process.on("warning", ({ message }) => message.includes("not replicated") && warnings.push(message));
  const servers = await startCluster(2, {
    connectionStateRecovery: {},
    roomcast: { recoveryBytes: 1 << 20 },
  });
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  const cases = [
    ["x".repeat(1 << 20), /larger than 1 MiB/],
    [1n, /cannot be converted to JSON/],
    ["x".repeat(1 << 19), /quarter of recoveryBytes/],
    ["small", /no other server has its namespace/, "/tenant"],
  ];
  for (const [index, [value, reason, namespace]] of cases.entries()) {
    const { client, socket } = await startClient(servers[0], namespace);
    t.after(() => client.close());
    socket.data.value = value;
    await until(`the warning ${reason}`, () => warnings.length > index);
    assert.match(warnings[index], reason);
  }
  assert.equal(warnings.length, cases.length);
});
