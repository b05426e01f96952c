// What clients get when a failure domain fails. Each test outlasts the resume window.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Cluster } from "../../../dist/testing/index.js";
import { join, serve } from "../testing-chat.mjs";

const OPTIONS = { hosts: ["a", "a", "b", "c"], timeoutMs: 60_000 };
/** Longer than failure detection and the resume window together. */
const GIVE_UP_MS = 25_000;

async function say(client, text) {
  assert.equal(await client.emitWithAck("say", text), "flushed");
}

/** Connects a client again, and resolves with its verdict. */
async function comeBack(cluster, { socket, verdicts }) {
  const count = verdicts.length;
  socket.connect();
  await cluster.eventually(() => verdicts.length > count);
  return verdicts[count];
}

describe(
  "three failure domains",
  { skip: process.platform !== "linux" && "the loopback addresses of Linux" },
  () => {
    test("a power-off of two servers loses no flushed message, and nobody is told to reload", () =>
      Cluster.run(
        4,
        serve,
        async (cluster) => {
          const [ann, bob, away] = [await join(cluster, 0), await join(cluster, 1), await join(cluster, 1)];
          away.socket.disconnect();
          // No other host has a client yet, so only the replicas outlive the power-off.
          await say(ann, "one");
          await say(bob, "two");
          const elsewhere = [await join(cluster, 2), await join(cluster, 3)];
          await say(ann, "three");

          await cluster.powerOff("a");
          await Promise.all([say(elsewhere[0], "four"), cluster.sleep(GIVE_UP_MS)]);
          assert.equal(await comeBack(cluster, away), "complete");
          await cluster.restart(0);
          await cluster.converged();
          await say(await join(cluster, 0), "five");

          for (const client of [ann, bob, away, ...elsewhere]) {
            const hasMoved = !elsewhere.includes(client);
            const expected = [...(hasMoved ? ["one", "two"] : []), "three", "four", "five"];
            await cluster.eventually(() => client.count("said") >= expected.length);
            const received = await Promise.all(expected.map(() => client.next("said")));
            assert.deepEqual([received.sort(), client.count("said")], [expected.sort(), 0]);
            assert.deepEqual(client.verdicts, hasMoved ? ["complete", "complete"] : ["complete"]);
          }
        },
        OPTIONS,
      ));

    test("a host that stays cut off from two others is fenced until the network heals", () =>
      Cluster.run(
        4,
        serve,
        async (cluster) => {
          const [ann, bob] = [await join(cluster, 0), await join(cluster, 2)];
          await say(ann, "before");
          await cluster.partition([0, 1], [2, 3]);
          await cluster.sleep(GIVE_UP_MS);
          await cluster.eventually(() => ann.verdicts.includes("lost"));

          const { message, missing } = await ann.emitWithAck("say", "cut off");
          assert.match(message, /fenced/);
          assert.deepEqual(missing, ["s0"]);
          const cy = await join(cluster, 0);
          assert.deepEqual(cy.verdicts, ["complete"]);
          cy.socket.disconnect();
          await say(bob, "outside");
          assert.equal(await comeBack(cluster, cy), "lost");
          assert.deepEqual(bob.verdicts, ["complete"]);

          await cluster.heal();
          await cluster.converged();
          await cluster.eventually(async () => (await ann.emitWithAck("say", "healed")) === "flushed");
          const dee = await join(cluster, 0);
          dee.socket.disconnect();
          await say(ann, "after");
          assert.deepEqual([await comeBack(cluster, dee), await dee.next("said")], ["complete", "after"]);
          await cluster.eventually(async () => (await bob.next("said")) === "after");
        },
        OPTIONS,
      ));
  },
);
