// What a server does to its process, and what a process does to its server.

import assert from "node:assert/strict";
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, openSync } from "node:fs";
import { after, before, describe, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Server } from "socket.io";
import { Emitter, Node, createAdapter } from "../dist/index.js";
import { getPlatform } from "../dist/native.js";
import { SECRET, listen, metrics, silentAddress, startClient, startCluster, startServer, until } from "./cluster.mjs";
import { begin, poll } from "./support/polling.mjs";
import { stablePort } from "./ports.mjs";

const timeout = 250_000;

test("what fails at the start is thrown by createAdapter", { timeout }, async () => {
  const node = new Node({ listen: "127.0.0.1:0", secret: SECRET });
  const wrong = [
    [{ seeds: ["127.0.0.1:1"] }, /needs the secret/],
    [{ listen: node.address, secret: SECRET }, new RegExp(node.address)],
    [{ listen: "nowhere" }, /ip:port/],
    [{ seeds: [node.address], secret: "a7".repeat(32) }, /cannot join the cluster: .*set the same ROOMCAST_SECRET on both/],
    [{ seeds: [node.address], secret: SECRET, cluster: "other" }, /cannot join the cluster: .*cluster name/],
    [{ secret: "short" }, /secret/],
    [{ id: "a b" }, /invalid node id/],
    [{ duplicate: () => {} }, /roomcast needs no client of Redis: .*`alongside\(/],
    [{ seeds: "127.0.0.1" }, /invalid seed "127.0.0.1": expected host:port/],
    [{ seeds: [7946] }, /invalid option seeds: expected an array of strings, or a function that returns one, not \[7946\]/],
    [{ memoryBytes: 1.5 }, /invalid option memoryBytes: expected a whole number that is not negative, not 1.5/],
    [{ memoryBytes: "much" }, /invalid option memoryBytes: .* not "much"/],
    [{ requestsTimeout: -1 }, /invalid option requestsTimeout: expected a number that is not negative, not -1/],
    [{ requestsTimeout: NaN }, /invalid option requestsTimeout: .* not NaN/],
    [{ secret: 5555 }, /invalid option secret: expected a string, not a value of type number/],
    [{ memoryBytes: SECRET }, /invalid option memoryBytes: .* not "\[hidden/],
    [{ cluster: SECRET }, /\[hidden/],
    [null, /invalid options: expected an object/],
    ["127.0.0.1:7946", /invalid options: expected an object like .*, not "127.0.0.1:7946"/],
  ];
  for (const [options, message] of wrong) {
    assert.throws(() => createAdapter(options), message, JSON.stringify(options));
  }
  await node.drain();
  assert.throws(() => new Emitter({ duplicate: () => {} }), /roomcast needs no client of Redis/);
  assert.throws(() => new Server({ adapter: createAdapter }), /write `adapter: createAdapter\(\)`/);
});

test("an option takes the place of its variable in the environment", { timeout }, async (t) => {
  const [wanted, other] = ["wanted", "other"].map((id) => new Node({ id, listen: "127.0.0.1:0", secret: SECRET }));
  const variables = {
    ROOMCAST_SEEDS: other.address, ROOMCAST_MEMORY_BYTES: "much", ROOMCAST_SECRET: "short", ROOMCAST_ALSO_ACCEPT: "short",
  };
  Object.assign(process.env, variables);
  t.after(() => Object.keys(variables).forEach((name) => delete process.env[name]));
  const options = { id: "new", listen: "127.0.0.1:0", seeds: [wanted.address], secret: SECRET, memoryBytes: 1 << 20, alsoAccept: [] };
  const node = new Node(options);
  // Once ready, it has met all that its seeds lead to.
  await node.ready();
  assert.deepEqual(node.members().map(({ id }) => id), ["new", "wanted"]);
  await Promise.all([wanted, other, node].map((node) => node.drain()));
});

test("options may be typed as the variables are, and a larger configuration is no error", { timeout }, async (t) => {
  const warnings = [];
  const warned = ({ message }) => warnings.push(message);
  process.on("warning", warned);
  t.after(() => process.off("warning", warned));
  const servers = ["a", "b"].map((id) => new Node({ id, cluster: "shop", listen: "localhost:0", secret: SECRET }));
  const config = { port: 3000, sedes: [], log: { write() {} } };
  config.log.config = config;
  const node = new Node({
    ...config, id: "new", cluster: "Shop", listen: "localhost:0", seeds: `"${servers[0].address}";\n${servers[1].address},`,
    secret: `0x${SECRET.toUpperCase()}\n`, alsoAccept: `${"5e".repeat(32)} ${"5d".repeat(32)}`, memoryBytes: "64 MiB", recoveryBytes: "1g", requestsTimeout: "100",
  });
  await until("it has met both seeds", () => node.members().length >= 3);
  assert.deepEqual(node.members().map(({ id }) => id).toSorted(), ["a", "b", "new"]);
  assert.match(await metrics(node.serveStatus("localhost:0")), /roomcast_outbox_limit_bytes 67108864/);
  await new Emitter({ ...config, seeds: [servers[0].address], secret: SECRET, cluster: "shop" }).close();
  // The constructors block, which a slow machine warns about.
  const others = () => warnings.filter((warning) => !warning.startsWith("the event loop was blocked"));
  await until("the warning", () => others().length > 0);
  assert.deepEqual(others(), ["roomcast ignores unknown options: port, sedes (did you mean seeds?), log (did you mean logger?)"]);
  await Promise.all([...servers, node].map((node) => node.drain()));
});

test("a node tells about the cluster, and serves its status", { timeout }, async () => {
  const node = new Node({ id: "a", listen: "127.0.0.1:0", secret: SECRET });
  const events = [];
  for (const event of ["join", "leave"]) {
    node.on(event, ({ id }) => events.push([event, id]));
  }
  const { io, node: other } = await startServer([node.address], { roomcast: { id: "b" } });
  await until("it is live", () => node.members().some(({ id, state }) => id === "b" && state === "live"));
  assert.deepEqual(node.members().map(({ id }) => id), ["a", "b"]);
  assert.equal(node.members()[1].address, other.address);
  const status = node.serveStatus("127.0.0.1:0");
  assert.match(await metrics(status), /roomcast_clients/);
  // Asked by another process, for which this one waits without running its event loop.
  const ask = (path) => `fetch("http://${status}${path}").then(async (got) => console.log(got.status, await got.text()));`;
  const answers = String(execFileSync(process.execPath, ["-e", ask("/livez") + ask("/readyz")]));
  assert.match(answers, /^(503 the event loop does not answer.*\n){2}$/);
  for (const path of ["/livez", "/readyz"]) {
    assert.equal((await fetch(`http://${status}${path}`)).status, 200);
  }
  await io.close();
  await until("it has left", () => node.members().every(({ id, state }) => id === "a" || state !== "live"));
  assert.deepEqual(events[0], ["join", "b"]);
  node.leave();
  assert.match(node.whyNotReady(), /leaves/);
  await node.drain();
});

test("memory for a server that stood still goes back to the system", { timeout, skip: !/^linux-\w+$/.test(getPlatform()) && "Linux with glibc" }, async (t) => {
  const { io, node } = await startServer();
  const child = spawn(process.execPath, [fileURLToPath(new URL("child.mjs", import.meta.url)), "SIGKILL", node.address]);
  t.after(() => [child.kill("SIGKILL"), io.close()]);
  const url = String(await once(child.stdout, "data")).trim();
  // Only a server with clients gets messages. This one does not fetch them, so they take no memory here.
  await poll(url, await begin(url), "40");
  await until("its client is known", async () => (await io.fetchSockets()).length === 1);
  child.kill("SIGSTOP");
  let full = 0;
  for (let number = 0; number < 9_000; number++) {
    io.emit("news", "x".repeat(5000));
    if (number % 100 === 0) {
      await setImmediate();
      // On a slow machine, the first messages are given up before the last ones are there.
      full = Math.max(full, process.memoryUsage().rss);
    }
  }
  child.kill("SIGCONT");
  await until("memory is free", () => process.memoryUsage().rss < full - (30 << 20));
});

describe("a cluster", { timeout }, () => {
  let servers;

  before(async () => {
    servers = await startCluster(2, { roomcast: { queueBytes: 100_000, reconnectOnLoss: false }, connectionStateRecovery: {} });
  });

  after(() => Promise.all(servers?.map(({ io }) => io.close()) ?? []));

  test("a blocked event loop loses messages, and says so", async () => {
    const { client } = await startClient(servers[1]);
    const away = (await startClient(servers[1])).client;
    servers[0].io.to(away.id).emit("before");
    await once(away, "before");
    away.io.engine.close();
    const got = listen(client, "flood");
    const lost = [];
    servers[1].node.on("lost", (what) => lost.push(what));
    const status = servers[1].node.serveStatus("127.0.0.1:0");
    for (let number = 0; number < 1000; number++) {
      servers[0].io.emit("flood", "x".repeat(1000));
    }
    servers[0].node.outgoing.flush();
    // Another process looks until some are lost; this one waits for it without running its event loop.
    const look = `(async () => {
      while (!/^roomcast_client_drops_total\\S* [1-9]/m.test(await (await fetch("http://${status}/metrics")).text()));
    })()`;
    execFileSync(process.execPath, ["-e", look], { timeout: 60_000 });
    await until("it is said", () => lost.length > 0);
    assert.equal(lost[0].id, servers[1].node.id);
    servers[0].io.emit("flood", "last");
    await until("the last one is there", () => got.at(-1)?.[0] === "last");
    const sum = () => lost.reduce((sum, { messages }) => sum + messages, got.length);
    await until("all are accounted for", () => sum() >= 1001);
    assert.equal(sum(), 1001);
    await once(away.connect(), "connect");
    assert.equal(away.recovered, false);
    [client, away].forEach((client) => client.disconnect());
  });

  test("an emitter reaches clients, and moves them", async () => {
    const { client, socket } = await startClient(servers[1]);
    const got = listen(client, "news");
    socket.join("room");
    const elsewhere = await startClient(servers[1], "/shop");
    const gotElsewhere = listen(elsewhere.client, "news");
    // Its namespaces take no place, however many there are.
    const emitter = new Emitter({ seeds: [servers[0].node.address], secret: SECRET, maxNamespaces: 1 });
    assert.throws(() => emitter.to("room").emit("disconnect"), /"disconnect" is a reserved event name/);
    assert.throws(() => emitter.serverSideEmit("connection"), /"connection" is a reserved event name/);
    emitter.emit("news", 1);
    emitter.to("room").emit("news", 2);
    emitter.to("elsewhere").emit("news", "nobody");
    emitter.except("room").emit("news", "others");
    emitter.in("room").socketsJoin("moved");
    emitter.of("other").emit("news", "nobody");
    emitter.of("shop").emit("news", 3);
    const event = once(servers[0].io, "to-servers");
    emitter.serverSideEmit("to-servers", 1, 2);
    assert.deepEqual(await event, [1, 2]);
    await emitter.close();
    const warning = once(process, "warning");
    emitter.emit("news", "late");
    assert.match(String(await warning), /the emitter is closed/);
    await until("all is done", () => socket.rooms.has("moved") && got.length >= 2);
    await until("it arrives elsewhere", () => gotElsewhere.length > 0);
    assert.deepEqual([got, gotElsewhere].map((got) => got.map(([value]) => value).sort()), [[1, 2], [3]]);
    [client, elsewhere.client].forEach((client) => client.disconnect());
  });

  test("an emitter waits for the servers, and this process goes on", async () => {
    const { io, node } = await startServer([], { roomcast: { listen: `127.0.0.1:${await stablePort()}` } });
    const { address } = node;
    await io.close();
    const emitter = new Emitter({ seeds: [address], secret: SECRET });
    emitter.serverSideEmit("early", 1);
    // The port is free again: a moment after the server has stopped.
    let late;
    await until("it starts where the other one was", () =>
      startServer([], { roomcast: { listen: address } }).then((server) => (late = server), () => false));
    assert.deepEqual(await once(late.io, "early"), [1]);
    await emitter.close();
    await late.io.close();
  });

  test("an emitter without servers says so", async () => {
    const address = await silentAddress();
    const emitter = new Emitter({ seeds: [address], secret: SECRET, queueBytes: 1000 });
    // Programs run without a cluster, too, for example on the machine of a developer.
    const alone = assert.rejects(new Emitter({ secret: SECRET }).close(), /no server answered within 10 s/);
    const warning = once(process, "warning");
    emitter.emit("news", "x".repeat(1000));
    assert.match(String(await warning), /no server is linked yet, and the memory of queueBytes is used up/);
    await assert.rejects(emitter.close(), new RegExp(`no server answered within 10 s: ${address} \\(`));
    await alone;
  });

  test("a process without clients runs until its question is answered", async () => {
    servers[0].io.on("slow", (ack) => setTimeout(ack, 300, "late"));
    const ask = `
      const { Server } = require("socket.io");
      const { createAdapter } = require("./dist");
      const io = new Server({ adapter: createAdapter({ listen: "127.0.0.1:0", seeds: ["${servers[0].node.address}"], secret: "${SECRET}" }) });
      io.serverSideEmit("slow", (error, answers) => console.log(JSON.stringify(answers)));`;
    const { stdout } = await promisify(execFile)(process.execPath, ["-e", ask], { cwd: new URL("..", import.meta.url), timeout: 60_000 });
    assert.equal(stdout, '["late"]\n');
  });

  // How a process ends, with which code or signal.
  const ends = { exit: [3, null], throw: [1, null], SIGTERM: [7, null], SIGKILL: [null, "SIGKILL"] };
  for (const [how, expected] of Object.entries(ends)) {
    test(`a process ends by ${how} in the middle of traffic`, async () => {
      const args = [fileURLToPath(new URL("child.mjs", import.meta.url)), how, servers[0].node.address];
      const child = spawn(process.execPath, args, { stdio: ["ignore", "pipe", "pipe"] });
      let errors = "";
      child.stderr.on("data", (text) => (errors += text));
      await once(child.stdout, "data");
      const isLive = () => servers.map(({ node }) =>
        node.members().some(({ id, state }) => id === `child-${how}` && state === "live"));
      await until("all know it", () => isLive().every(Boolean));
      if (how.startsWith("SIG")) {
        child.kill(how);
      } else {
        servers[0].io.serverSideEmit("end");
      }
      assert.deepEqual(await once(child, "exit"), expected, errors);
      await until("all have noticed", () => !isLive().some(Boolean));
      assert.doesNotMatch(errors, /panicked|FATAL/);
    });
  }
});

test("time in which a process stood still is nobody's silence", { timeout }, async (t) => {
  const program = `
    const { waitPatiently } = require("./dist/patience.js");
    const cancel = waitPatiently(1000, () => end("silence"));
    const end = (what) => (console.log(what), process.exit());
    process.stdin.on("data", () => (cancel(), end("answer")));
    console.log("ready");`;
  const ask = async (more, answer) => {
    const child = spawn(process.execPath, ["-e", program + more], { cwd: new URL("..", import.meta.url), stdio: ["pipe", "pipe", "inherit"] });
    t.after(() => child.kill("SIGKILL"));
    let output = "";
    child.stdout.on("data", (text) => (output += text)).once("data", () => answer(child));
    await once(child, "close");
    return output;
  };
  assert.equal(await ask("", () => {}), "ready\nsilence\n");
  // It stops itself, because a signal from here could come after its timeout. The first SIGCONT can precede the stop.
  assert.equal(await ask(`process.kill(process.pid, "SIGSTOP");`, (child) => {
    child.stdin.write("x");
    const timer = setInterval(() => child.kill("SIGCONT"), 1500);
    t.after(() => clearInterval(timer));
  }), "ready\nanswer\n");
});

test("a full disk under the log does no harm", { timeout, skip: !existsSync("/dev/full") }, async (t) => {
  const program = `
    const node = new (require("./dist").Node)({ id: "twin", listen: "127.0.0.1:0", secret: "${SECRET}" });
    console.log(node.address, node.serveStatus("127.0.0.1:0"));
    setInterval(() => {}, 1000);`;
  const child = spawn(process.execPath, ["-e", program], { cwd: new URL("..", import.meta.url), stdio: ["ignore", "pipe", openSync("/dev/full", "w")] });
  t.after(() => child.kill("SIGKILL"));
  const [address, status] = String(await once(child.stdout, "data")).trim().split(" ");
  // The first server logs this, and then says it on its status port.
  const node = new Node({ id: "twin", seeds: [address], secret: SECRET });
  t.after(() => node.drain());
  await until("the first server knows of the second", async () => (await (await fetch(`http://${status}/readyz`)).text()).includes("twin"));
});
