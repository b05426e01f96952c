// The timeout errors of a server with `alongside` count each server of both clusters once.

import assert from "node:assert/strict";
import { test } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { createAdapter } from "../../../dist/index.js";
import {
  TEST_OPTIONS,
  startServer,
  startUnlinked,
  untilCutOver,
  untilLinked,
  untilSubscribed,
} from "../alongside-servers.mjs";
import { SECRET, until } from "../../cluster.mjs";
import { KINDS } from "../old-adapters.mjs";

const TIMEOUT_MS = 100;
const timedOut = (got) => `timeout reached: only ${got} responses received out of 4`;

/** Repeats a request until it fails as expected. On a busy machine, more servers than the silent ones can be late. */
async function failsWith(request, expected) {
  let actual;
  await until("the request fails as expected", async () => {
    const { message, missing, sockets, responses, count } = await request().then(
      () => ({}),
      (error) => error,
    );
    actual = {
      message,
      missing,
      answers: count ?? (sockets?.map(({ data }) => data.on) ?? responses)?.slice().sort(),
    };
    return isDeepStrictEqual(actual, expected);
  }).catch(() => assert.deepEqual(actual, expected));
}

/** Makes an official adapter ignore other servers. */
function stall(adapter) {
  adapter.onrequest = adapter.onMessage = () => {};
}

for (const kind of [
  "@socket.io/redis-adapter",
  "@socket.io/redis-adapter, sharded",
  "@socket.io/redis-streams-adapter",
  "@socket.io/cluster-adapter",
]) {
  test(`${kind}: timeouts count the servers of both clusters`, TEST_OPTIONS, async () => {
    const old = await Promise.all(
      ["old-1", "old-2"].map(async (name) => startServer(name, await KINDS[kind]())),
    );
    const joined = await Promise.all(
      ["asker", "new-1", "new-2"].map(async (name) => startUnlinked(name, await KINDS[kind]())),
    );
    const [{ io, adapter }, , silent] = joined;
    await untilSubscribed(old[0], [...old, ...joined]);
    joined.forEach(({ link }) => link(joined[0]));
    await untilLinked(joined);
    // The next requests go to the new servers over roomcast.
    await untilCutOver(joined[0], silent);
    adapter.requestsTimeout = TIMEOUT_MS;
    const missing = [silent.node.id];
    const fetch = () => io.timeout(TIMEOUT_MS).fetchSockets();

    for (const server of [...old, ...joined]) {
      server.io.on("silent on new", (ack) => server === silent || ack(server.name));
      server.io.on("silent on old", (ack) => server === old[1] || ack(server.name));
      server.io.on("silent on both", (ack) => server === silent || server === old[1] || ack(server.name));
      server.client.on("silent on both", (ack) => server === silent || server === old[1] || ack(server.name));
    }
    await Promise.all([
      failsWith(() => io.serverSideEmitWithAck("silent on new"), {
        message: timedOut(3),
        missing,
        answers: ["new-1", "old-1", "old-2"],
      }),
      failsWith(() => io.serverSideEmitWithAck("silent on old"), {
        message: timedOut(3),
        missing: [],
        answers: ["new-1", "new-2", "old-1"],
      }),
      failsWith(() => io.serverSideEmitWithAck("silent on both"), {
        message: timedOut(2),
        missing,
        answers: ["new-1", "old-1"],
      }),
      failsWith(() => io.timeout(TIMEOUT_MS).emitWithAck("silent on both"), {
        message: "operation has timed out",
        missing: undefined,
        answers: ["asker", "new-1", "old-1"],
      }),
    ]);

    // One new server is silent on roomcast, and one old server in the old cluster.
    silent.adapter.serve = () => {};
    stall(old[1].adapter);
    const expected = { message: timedOut(2), missing, answers: ["asker", "new-1", "old-1"] };
    await failsWith(fetch, expected);
    // The new server is silent in both clusters.
    stall(silent.adapter.legacy.responder);
    await Promise.all([
      failsWith(fetch, expected),
      failsWith(() => adapter.countSockets({ rooms: new Set(), except: new Set(), flags: {} }), {
        ...expected,
        answers: 3,
      }),
      failsWith(() => adapter.allRooms(), { ...expected, answers: undefined }),
      failsWith(() => io.serverSideEmitWithAck("name"), { ...expected, answers: ["new-1", "old-1"] }),
    ]);
  });
}

test("a server without `alongside` and an old server are both counted", TEST_OPTIONS, async () => {
  const createOld = KINDS["@socket.io/redis-adapter"];
  const old = await Promise.all(["old-1", "old-2"].map(async (name) => startServer(name, await createOld())));
  const joined = await Promise.all(
    ["asker", "new"].map(async (name) => startUnlinked(name, await createOld())),
  );
  const [{ io, adapter, node }] = joined;
  await untilSubscribed(old[0], [...old, ...joined]);
  const plain = await startServer(
    "plain",
    createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [node.address] }),
  );
  joined[1].link(joined[0]);
  await untilLinked([...joined, plain]);
  adapter.requestsTimeout = TIMEOUT_MS;
  const missing = [plain.adapter.node.id];
  const fetch = () => io.timeout(TIMEOUT_MS).fetchSockets();

  plain.adapter.serve = () => {};
  await failsWith(fetch, { message: timedOut(3), missing, answers: ["asker", "new", "old-1", "old-2"] });
  stall(old[1].adapter);
  await failsWith(fetch, { message: timedOut(2), missing, answers: ["asker", "new", "old-1"] });
  delete plain.adapter.serve;
  await failsWith(fetch, { message: timedOut(3), missing: [], answers: ["asker", "new", "old-1", "plain"] });
  await until("the silent server is counted", async () => (await adapter.serverCount()) === 5);
});
