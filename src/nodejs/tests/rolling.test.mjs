// Three servers are restarted one after the other while all of them emit: clients reconnect by themselves, to any server. With the program
// of another version in ROLLING_FROM, that one runs first, and with ROLLING_BACK again in the end.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { after, test } from "node:test";
import { fileURLToPath } from "node:url";
import { balance } from "./support/balancer.mjs";
import { startConnecting, until } from "./cluster.mjs";
import { stablePort } from "./ports.mjs";

const IDS = ["a", "b", "c"];
const program = fileURLToPath(new URL("rolling-server.mjs", import.meta.url));
const servers = new Map();
const clients = [];

after(() => {
  clients.forEach(({ client }) => client.disconnect());
  servers.forEach(({ child }) => child.kill("SIGKILL"));
});

/** Starts a server where it was before, if it was. */
async function start(id, file = program) {
  const { url, address } = servers.get(id) ?? {};
  const seeds = [...servers].filter(([other]) => other !== id).map(([, { address }]) => address);
  const port = url ? new URL(url).port : await stablePort();
  const child = fork(file, [id, port, address ?? `127.0.0.1:${port}`, ...seeds]);
  servers.set(id, { child, ...(await once(child, "message"))[0] });
}

/** A client that goes to the next server when its own has gone. */
async function connect(index) {
  const urls = [...servers.values()].map(({ url }) => url);
  const client = startConnecting(urls[index % urls.length], { reconnection: true, reconnectionDelay: 20 });
  const started = { client, got: new Map(), returns: [] };
  clients.push(started);
  client.io.on("reconnect_attempt", () => (client.io.uri = urls[++index % urls.length]));
  client.on("connect", () => started.returns.push(client.recovered));
  client.on("n", (run, number) => started.got.set(run, [...(started.got.get(run) ?? []), number]));
  await once(client, "connect");
}

test("a rolling restart under load: nothing is missed, and nothing comes twice", { timeout: 250_000 }, async (t) => {
  for (const id of IDS) {
    await start(id, process.env.ROLLING_FROM);
  }
  await Promise.all(IDS.concat(IDS).map((_, index) => connect(index)));
  const ended = {};
  const end = async ({ child }) => {
    const exit = once(child, "exit");
    child.send("end");
    const [{ run, last }] = await once(child, "message");
    ended[run] = last;
    assert.deepEqual(await exit, [0, null]);
  };
  const restart = async (id, file) => {
    // Who never got a message has no offset to come back with.
    await until("every client has something", () => clients.every(({ got }) => got.size >= IDS.length));
    await end(servers.get(id));
    await start(id, file);
    servers.get(id).child.send("emit");
    await until("every client is back", () => clients.every(({ client }) => client.connected));
  };
  servers.forEach(({ child }) => child.send("emit"));
  // Where the balancer sends the requests of a client with long-polling: to one server until all are updated, then to each in turn.
  const urls = [];
  let polling;
  for (const id of IDS) {
    await restart(id);
    if (!polling) {
      urls.push(servers.get(id).url);
      polling = startConnecting(await balance(urls), { transports: ["polling"] });
      t.after(() => polling.disconnect());
      await once(polling, "connect");
    }
  }
  urls.splice(0, 1, ...[...servers.values()].map(({ url }) => url));
  for (let number = 0; number < 6; number++) {
    assert.equal(await polling.timeout(20_000).emitWithAck("home"), IDS[0]);
  }
  polling.disconnect();
  let runs = 2 * IDS.length;
  if (process.env.ROLLING_BACK) {
    for (const id of IDS) {
      await restart(id, process.env.ROLLING_FROM);
    }
    runs += IDS.length;
  }
  await until("the new servers are heard", () => clients.every(({ got }) => got.size === runs));
  // The last server stays until all has arrived.
  const [first, ...others] = servers.values();
  for (const server of others) {
    await end(server);
  }
  await until("every client is back", () => clients.every(({ client }) => client.connected));
  const numbers = (last) => Array.from({ length: last }, (_, index) => index + 1);
  await until("all has arrived", () =>
    clients.every(({ got }) => Object.entries(ended).every(([run, last]) => got.get(run).length >= last)),
  );
  for (const { got, returns } of clients) {
    assert.deepEqual([...new Set(returns.slice(1))], [true]);
    for (const [run, last] of Object.entries(ended)) {
      // The order holds but for a moment after a return.
      assert.deepEqual(got.get(run).sort((a, b) => a - b), numbers(last), run);
    }
  }
  await end(first);
});
