// A server is killed, and another one stands still for a while: their clients start anew elsewhere.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";
import { metrics, startConnecting, until } from "./cluster.mjs";

const program = fileURLToPath(new URL("rolling-server.mjs", import.meta.url));
const servers = [];
const clients = [];
let status;

before(async () => {
  for (const id of ["killed", "frozen", "sender"]) {
    const child = fork(program, [id, 0, "127.0.0.1:0", ...servers.map(({ address }) => address)]);
    servers.push({ child, ...(await once(child, "message"))[0] });
  }
  servers[2].child.send("emit");
});

after(() => {
  clients.forEach((client) => client.disconnect());
  servers.forEach(({ child }) => child.kill("SIGKILL"));
});

async function ask({ child }, message) {
  child.send(message);
  const [answer] = await once(child, "message");
  return answer;
}

/** Clients of a server, which go to another one when it has gone. */
async function connect(from, to) {
  const started = Array.from({ length: 3 }, () => {
    const client = startConnecting(from.url, { reconnection: true, reconnectionDelay: 20 });
    client.io.on("reconnect_attempt", () => (client.io.uri = to.url));
    client.got = [];
    client.on("n", (_, number) => client.got.push(number));
    return client;
  });
  clients.push(...started);
  await until("all have messages", () => started.every(({ got }) => got.length > 0));
  return started;
}

/** The clients have moved, have new sessions, and got nothing twice. */
async function check(moved, ids, home) {
  await until("the clients are back", () => moved.every(({ connected }) => connected));
  const seen = Math.max(...moved.flatMap(({ got }) => got));
  await until("messages come again", () => moved.every(({ got }) => got.at(-1) > seen + 10));
  for (const [index, client] of moved.entries()) {
    assert.deepEqual([client.recovered, client.id === ids[index]], [false, false]);
    assert.equal(await client.emitWithAck("home"), home);
    assert.equal(new Set(client.got).size, client.got.length);
  }
}

test("clients of a killed server start anew at another one", { timeout: 250_000 }, async () => {
  const [killed, frozen] = servers;
  const moved = await connect(killed, frozen);
  const ids = moved.map(({ id }) => id);
  await until("all servers are counted", async () => (await ask(servers[2], "servers")) === 3);
  killed.child.kill("SIGKILL");
  await until("they notice", () => moved.every(({ connected }) => !connected));
  await check(moved, ids, "frozen");
});

test("serverCount() leaves out a killed server while its messages are still kept", { timeout: 250_000 }, async () => {
  status = await ask(servers[2], "status");
  await until("it is not counted", async () => (await ask(servers[2], "servers")) === 2);
  assert.match(await metrics(status), /peer="killed"/);
});

test("what clients got elsewhere does not count as lost", { timeout: 250_000 }, async () => {
  await until("the killed server is given up", async () => !(await metrics(status)).includes('peer="killed"'));
  assert.match(await metrics(status), /^roomcast_gap_frames_total{direction="sent"} 0$/m);
});

test("clients of a frozen server start anew at another one, and nothing comes twice when it is back", { timeout: 250_000 }, async () => {
  const [, frozen, sender] = servers;
  const moved = await connect(frozen, sender);
  const ids = moved.map(({ id }) => id);
  frozen.child.kill("SIGSTOP");
  moved.forEach((client) => client.io.engine.close());
  await check(moved, ids, "sender");
  frozen.child.kill("SIGCONT");
  await until("the old sockets have ended", async () => (await ask(frozen, "sockets")) === clients.length);
  await check(moved, ids, "sender");
});
