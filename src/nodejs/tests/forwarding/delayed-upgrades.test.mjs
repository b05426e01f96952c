// A client whose upgrade outlasts `upgradeTimeout` either keeps polling or reconnects at once.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { startConnecting, startServer, until } from "../cluster.mjs";
import { startLink } from "../support/link.mjs";

/** No ping timeout comes to the client's aid. */
const OPTIONS = { pingInterval: 600_000, upgradeTimeout: 600_000 };
const isPoll = (start) => /^GET.*polling.*sid=/.test(start);
const isPong = (_start, part) => part.includes("3probe");

/** Delays the matching parts until `release`. `expire` makes engine.io give up on the probe, as at its timeout. */
async function start(t, hook, matches) {
  const { io, url } = await startServer([], OPTIONS);
  const link = await startLink(t, url);
  t.after(() => io.close());
  const { promise: gate, resolve: release } = Promise.withResolvers();
  link[hook] = (...args) => matches(...args) && gate;
  io.on("connection", (socket) => socket.on("echo", (ack) => ack()));
  const seen = { responses: 0, closes: 0 };
  const probed = once(io.engine, "connection").then(async ([session]) => {
    session.transport.on("headers", () => seen.responses++);
    return [session, ...(await once(session, "upgrading"))];
  });
  const client = startConnecting(link.url, { transports: ["polling", "websocket"], timeout: 600_000 });
  t.after(() => client.disconnect());
  client.io.on("close", () => seen.closes++);
  const [session, probe] = await probed;
  const expire = () => probe.emit("packet", { type: "noop" });
  return { client, session, seen, release, expire };
}

test("the default timeout is raised, but not the user's", async (t) => {
  const timeouts = [];
  for (const options of [{}, { upgradeTimeout: 10_000 }]) {
    const { io } = await startServer([], options);
    t.after(() => io.close());
    timeouts.push(io.engine.opts.upgradeTimeout);
  }
  assert.deepEqual(timeouts, [25_000, 10_000]);
});

for (const [what, hook] of [
  ["poll", "onRequest"],
  ["response", "onResponse"],
]) {
  test(`a client notices the end of an upgrade that has waited for its ${what}`, async (t) => {
    const { client, session, seen, release, expire } = await start(t, hook, isPoll);
    await until("the client pauses", () => client.io.engine.upgrading);
    await until("the server has responded", () => what === "poll" || seen.responses > 0);
    expire();
    assert.equal(session.readyState, "closed");
    release();
    await until("the client has noticed", () => seen.closes === 1);
  });
}

test("a client without a response to its probe keeps polling, until a late one stops it", async (t) => {
  const { client, session, seen, release, expire } = await start(t, "onResponse", isPong);
  const before = seen.responses;
  await until("the client keeps polling", () => seen.responses > before + 3);
  expire();
  await client.emitWithAck("echo");
  assert.deepEqual([session.readyState, session.transport.name, seen.closes], ["open", "polling", 0]);
  release();
  await until("the client pauses", () => client.io.engine.upgrading || seen.closes > 0);
  session.write("2[0]");
  await until("the client has noticed", () => seen.closes === 1);
});

test("a client notices the end of an upgrade whose last packet has not arrived", async (t) => {
  const { client, seen, release, expire } = await start(t, "onResponse", isPong);
  client.io.engine.once("upgrading", (probe) => (probe.send = () => {}));
  release();
  await until("the client has switched", () => client.io.engine.transport.name === "websocket");
  expire();
  await until("the client has noticed", () => seen.closes === 1);
});

test("a client whose probe breaks keeps polling", async (t) => {
  const { promise: broken, resolve } = Promise.withResolvers();
  const breaks = (...args) => isPong(...args) && (resolve(), assert.fail("the proxy closes the probe"));
  const { client, session } = await start(t, "onResponse", breaks);
  await broken;
  await until("the upgrade has failed", () => !session.upgrading);
  await client.emitWithAck("echo");
  assert.deepEqual([session.readyState, client.io.engine.transport.name], ["open", "polling"]);
});
