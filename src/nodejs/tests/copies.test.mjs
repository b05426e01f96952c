// What servers tell each other about sessions, without a network, also after a crash.

import assert from "node:assert/strict";
import { after, before, beforeEach, mock, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Recovery } from "../dist/recovery/index.js";

const pid = "p".repeat(20);
const session = { sid: "sid", pid, rooms: ["sid", "room"], data: { name: "Ann" } };
let servers;
/** Two servers that cannot reach each other. */
let cut;

before(() => mock.timers.enable({ apis: ["Date", "setInterval"], now: Date.now() }));
after(() => mock.timers.reset());
beforeEach(() => ([servers, cut] = [new Map(), []]));

/** A server, and the sessions of its clients. Others ask it with `serve`. */
function start(id, serve = (recovery, name, data) => recovery.serve(name, data), { maxMs = 60_000, maxBytes = 100_000 } = {}) {
  const clients = new Map();
  // Those of this test: the servers of earlier ones still ask.
  const known = servers;
  const copy = (value) => JSON.parse(JSON.stringify(value));
  const server = { id, clients, isLinked: true, serve: (name, data) => serve(recovery, name, data) };
  const recovery = new Recovery({
    serverId: id,
    silenceMs: 1000,
    hold: () => {},
    whenHeld: () => undefined,
    release: () => {},
    areLinksMissing: () => [...known.values()].some(({ isLinked }) => !isLinked),
    isAnyAlive: (names) => names.some((name) => known.has(name)),
    noticeCrashes: () => {},
    servers: () => known.size,
    ask: async (name, data, { server: only, miss, waitMs } = {}) => {
      const others = [...known].filter(([other]) => other !== id && [undefined, other].includes(only));
      const asked = others.filter(([other]) => server.isLinked && !(cut.includes(id) && cut.includes(other)));
      miss?.(others.filter((other) => !asked.includes(other)).map(([other]) => other));
      if (cut.length > 0 && asked.length < others.length) {
        mock.timers.tick(waitMs);
      }
      const answers = await Promise.all(asked.map(([, { serve }]) => serve(name, copy(data))));
      return answers.filter(Boolean).map(copy);
    },
    decode: ({ body }, offset) => [...JSON.parse(body), offset],
    session: (client) => clients.get(client.pid),
    disconnect: () => {},
  }, maxMs, maxBytes);
  servers.set(id, server);
  return Object.assign(server, { recovery });
}

/** Sends a message to the room, which has members on some servers. Returns its offset. */
function emit(from, text, ...others) {
  mock.timers.tick(1000);
  const message = { rooms: ["room"], except: [], payload: { body: Buffer.from(JSON.stringify([text])), attachments: [] } };
  const offset = from.recovery.keep(message);
  others.forEach((other) => other.recovery.keep(message, offset));
  return offset;
}

function connect(server) {
  server.clients.set(pid, session);
  server.recovery.sessions.connect(session.sid, pid);
}

const missed = (restored) => restored && restored.missed().map(([text]) => text);

test("a server that stood still gives a session away when it has what others sent meanwhile", async () => {
  const [a, b] = [start("a"), start("b")];
  const last = emit(a, "last", b);
  b.recovery.sessions.persist(session);
  const offset = emit(a, "missed");
  b.isLinked = false;
  mock.timers.tick(1000);
  const restored = a.recovery.restore(pid, last);
  await sleep(100);
  b.recovery.keep({ rooms: ["room"], except: [], payload: { body: Buffer.from('["missed"]'), attachments: [] } }, offset);
  b.isLinked = true;
  assert.deepEqual(missed(await restored), ["missed"]);
});

test("a client does not wait for ever for a server that is not linked again", { timeout: 60_000 }, async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const [a, b, , d] = ["a", "b", "c", "d"].map((id) => start(id));
  const last = emit(a, "last");
  b.recovery.sessions.persist(session);
  cut = [b.id, d.id];
  const { host } = b.recovery;
  const { ask } = host;
  host.ask = (...request) => ((now += 4000), ask(...request));
  assert.equal(await b.recovery.restore(pid, last), null);
});

test("a client starts anew when messages were lost on their way to its server", async () => {
  const [a, b] = [start("a"), start("b")];
  const last = emit(a, "last", b);
  b.recovery.sessions.persist(session);
  mock.timers.tick(1);
  b.recovery.log.loseAll(Date.now());
  assert.equal(await b.recovery.restore(pid, last), null);
  // With a newer message, the client was there when the others were lost.
  const next = emit(a, "next", b);
  b.recovery.sessions.persist(session);
  assert.deepEqual(missed(await b.recovery.restore(pid, next)), []);
});

/** Two servers reach each other again, and one gets what the other has sent meanwhile. */
async function link(server, offset) {
  await sleep(100);
  server.recovery.keep({ rooms: ["room"], except: [], payload: { body: Buffer.from('["missed"]'), attachments: [] } }, offset);
  cut = [];
}

test("a client gets what its server missed, because that could not reach another one", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  cut = ["a", "b"];
  const offset = emit(b, "missed", c);
  const last = emit(c, "last", a, b);
  a.recovery.sessions.persist(session);
  const restored = c.recovery.restore(pid, last);
  await link(a, offset);
  assert.deepEqual(missed(await restored), ["missed"]);
});

test("a server that cannot be reached from everywhere has not crashed", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  connect(a);
  cut = ["a", "b"];
  const offset = emit(b, "missed", c);
  const last = ["1", "2", "3"].map((text) => emit(c, text, a, b)).at(-1);
  const restored = b.recovery.restore(pid, last);
  await sleep(50);
  a.recovery.sessions.persist(session);
  await link(a, offset);
  assert.deepEqual(missed(await restored), ["missed"]);
});

test("a client gets nothing twice that comes late to its new server", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  cut = ["b", "c"];
  const offset = emit(b, "late", a);
  const last = ["1", "2", "3"].map((text) => emit(a, text, b, c)).at(-1);
  a.recovery.sessions.persist(session);
  assert.deepEqual(missed(await c.recovery.restore(pid, last)), []);
  assert.deepEqual(c.recovery.sessions.clientsWith(offset), [session.sid]);
  assert.deepEqual(c.recovery.sessions.clientsWith(emit(b, "new")), []);
});

test("a client of a server that is busy comes back when that server answers", async () => {
  const [old, server] = [start("old"), start("new")];
  const last = emit(old, "last", server);
  old.recovery.sessions.persist(session);
  emit(old, "missed");
  cut = ["old", "new"];
  const restored = server.recovery.restore(pid, last);
  await sleep(50);
  cut = [];
  assert.deepEqual(missed(await restored), ["missed"]);
});

test("a server that closes hands over any number of sessions", async () => {
  const [a, b] = ["a", "b"].map((id) => start(id));
  const last = emit(a, "last");
  const pids = Array.from({ length: 20_001 }, (_, index) => `client ${index}`);
  pids.forEach((pid) => a.recovery.sessions.persist({ ...session, pid }));
  emit(a, "missed");
  await a.recovery.close();
  // Only one server has a session.
  assert.equal((await a.serve("find", { pid: pids[0] })).names, undefined);
  servers.delete("a");
  for (const pid of [pids[0], pids.at(-1)]) {
    assert.deepEqual(missed(await b.recovery.restore(pid, last)), ["missed"]);
  }
});

test("a client that comes back while its server hands the sessions over changes nothing for the others", async () => {
  const pids = ["first", "second"];
  const a = start("a");
  let [parcel, name] = [];
  const b = start("b", async (recovery, question, data) => {
    if (question === "hold") {
      parcel = await a.serve("take", { pid: pids[0], offset: last });
      name = data.from;
    }
    return recovery.serve(question, data);
  });
  const last = emit(a, "last");
  pids.forEach((pid) => a.recovery.sessions.persist({ ...session, pid }));
  emit(a, "missed");
  await a.recovery.close();
  servers.delete("a");
  assert.deepEqual(parcel.sessions.map(({ session }) => session.pid), [pids[0]]);
  // A batch with the name of the handover would become part of its log.
  assert.notEqual(parcel.from, name);
  assert.deepEqual(missed(await b.recovery.restore(pids[1], last)), ["missed"]);
});

for (const question of ["heir", "hold", "inherit"]) {
  test(`two servers that close at the same time hand their sessions to a third one: after "${question}"`, async () => {
    const a = start("a");
    let closed;
    const b = start("b", async (recovery, name, data) => {
      const answer = await recovery.serve(name, data);
      if (name === question) {
        closed ??= recovery.close();
      }
      return answer;
    });
    const c = start("c");
    const last = emit(a, "last", b, c);
    a.recovery.sessions.persist(session);
    emit(a, "missed");
    await a.recovery.close();
    await closed;
    ["a", "b"].forEach((id) => servers.delete(id));
    assert.deepEqual(missed(await c.recovery.restore(pid, last)), ["missed"]);
  });
}

test("a server that closes gives the newest messages when there is no time for all", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const options = { maxBytes: 100_000_000 };
  const a = start("a", undefined, options);
  let [open, mostOpen] = [0, 0];
  const b = start("b", async (recovery, name, data) => {
    if (name === "inherit") {
      mostOpen = Math.max(mostOpen, ++open);
      await sleep(1);
      open -= 1;
      now += 400;
    }
    return recovery.serve(name, data);
  }, options);
  for (const pid of ["old", "new"]) {
    a.clients.set(pid, { ...session, pid });
    a.recovery.sessions.connect(session.sid, pid);
  }
  const offsets = Array.from({ length: 40 }, (_, number) => emit(a, `${number} ${"x".repeat(300_000)}`));
  a.clients.forEach((session) => a.recovery.sessions.persist(session));
  await a.recovery.close();
  servers.delete("a");
  assert.ok(mostOpen > 1 && now < 14_000, `${mostOpen} at a time, ${now} ms`);
  assert.equal(await b.recovery.restore("old", offsets[12]), null);
  assert.equal(missed(await b.recovery.restore("new", offsets[36])).length, 3);
});

test("what servers hand over takes half of the memory at most", async () => {
  const heir = start("heir");
  const message = { rooms: ["room"], except: [], payload: { body: Buffer.from(`["${"x".repeat(500)}"]`), attachments: [] } };
  const last = [];
  for (let number = 0; number < 10; number++) {
    const { recovery, clients } = start("closing");
    clients.set(String(number), { ...session, pid: String(number) });
    recovery.sessions.connect(session.sid, String(number));
    const offsets = Array.from({ length: 50 }, () => recovery.keep(message));
    last.push(offsets.at(-2));
    clients.forEach((session) => recovery.sessions.persist(session));
    await recovery.close();
    servers.delete("closing");
  }
  const { log, sessions } = heir.recovery;
  const logs = new Set([log, ...sessions.all().map(({ origin }) => origin.log)]);
  const bytes = [...logs].reduce((sum, { bytes }) => sum + bytes, 0);
  assert.ok(logs.size === 11 && bytes > 30_000 && bytes <= 50_000, `${bytes} bytes in ${logs.size} logs`);
  // The newest are still there.
  for (const [number, offset] of last.entries()) {
    assert.equal(missed(await heir.recovery.restore(String(number), offset))?.length, 1);
  }
});

test("nothing is left of clients that left for good", () => {
  const { recovery } = start("a");
  recovery.sessions.connect(session.sid, pid);
  mock.timers.tick(10_000);
  assert.equal(recovery.sessions.clients.size, 0);
  recovery.sessions.persist(session);
  mock.timers.tick(70_000);
  assert.equal(recovery.sessions.stored.size, 0);
});

test("clients may stay away for ever", async (t) => {
  const setInterval = t.mock.method(globalThis, "setInterval");
  const [a, b] = ["a", "b"].map((id) => start(id, undefined, { maxMs: Infinity }));
  // A timer takes no longer time, and ends at once instead.
  setInterval.mock.calls.forEach(({ arguments: [, ms] }) => assert.ok(ms < 2 ** 31, String(ms)));
  const last = emit(a, "last");
  a.recovery.sessions.persist(session);
  emit(a, "missed");
  await a.recovery.close();
  servers.delete("a");
  await sleep(10);
  assert.deepEqual(missed(await b.recovery.restore(pid, last)), ["missed"]);
});

const leave = { op: "Leave", names: ["room"], rooms: ["sid"], except: [] };

for (const question of ["take", "inherit"]) {
  test(`a command ends a session that is on its way with "${question}"`, async () => {
    const serve = async (recovery, name, data) => {
      const answer = name === "take" ? await recovery.serve(name, data) : undefined;
      if (name === question) {
        b.recovery.command(leave);
      }
      return answer ?? recovery.serve(name, data);
    };
    const [a, b] = ["a", "b"].map((id) => start(id, serve));
    const last = emit(a, "last");
    a.recovery.sessions.persist(session);
    if (question === "inherit") {
      await a.recovery.close();
    }
    assert.equal(await b.recovery.restore(pid, last), null);
  });
}

test("a command from before the disconnect does not end a session that moves", async () => {
  const [a, b] = ["a", "b"].map((id) => start(id));
  const last = emit(a, "last");
  b.recovery.command(leave);
  mock.timers.tick(10);
  a.recovery.sessions.persist(session);
  assert.ok(await b.recovery.restore(pid, last));
});

test("a session that arrives after more commands than a server remembers is not restored", async () => {
  const a = start("a", (recovery, name, data) => {
    for (let count = name === "take" ? 25_000 : 0; count > 0; count--) {
      b.recovery.command({ ...leave, rooms: ["other"] });
    }
    return recovery.serve(name, data);
  });
  const b = start("b");
  const last = emit(a, "last");
  a.recovery.sessions.persist(session);
  assert.equal(await b.recovery.restore(pid, last), null);
});

test("a session that is requested while its handover is in flight is not left on two servers", async () => {
  const a = start("a");
  let taken;
  const b = start("b", async (recovery, name, data) => {
    if (name === "inherit") {
      taken = a.serve("take", { pid, offset: last });
      await sleep(10);
    }
    return recovery.serve(name, data);
  });
  const last = emit(a, "last");
  a.recovery.sessions.persist(session);
  await a.recovery.close();
  assert.equal(await taken, undefined);
  assert.ok(await b.recovery.restore(pid, last));
});

test("a session does not go to a second successor if the first one may have it", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  const { host } = a.recovery;
  const { ask } = host;
  host.ask = async (name, data, options) => {
    const answers = await ask(name, data, options);
    return name === "inherit" && options.server === "b" ? (options.miss(["b"]), []) : answers;
  };
  a.recovery.sessions.persist(session);
  await a.recovery.close();
  assert.deepEqual([a, b, c].map(({ recovery }) => recovery.sessions.all().length), [0, 1, 0]);
});

test("a loss ends a session, also if its client presents a later offset", async () => {
  const a = start("a");
  a.recovery.sessions.persist(session);
  a.recovery.lose();
  assert.equal(await a.recovery.restore(pid, emit(a, "later")), null);
});

test("a client starts anew if its missed messages expire after a return that has delivered nothing", async () => {
  const a = start("a");
  connect(a);
  const last = emit(a, "last");
  a.recovery.sessions.persist(session);
  emit(a, "missed");
  for (const expected of [["missed"], null]) {
    mock.timers.tick(55_000);
    assert.deepEqual(missed(await a.recovery.restore(pid, last)), expected);
    a.recovery.sessions.persist(session);
  }
});

test("a client starts anew if a room that it has left has evicted a message for it", async () => {
  const a = start("a");
  connect(a);
  const payload = { body: Buffer.from("[]"), attachments: [] };
  const last = a.recovery.keep({ rooms: ["sid"], except: [], payload });
  emit(a, "missed");
  a.recovery.sessions.changeRoom(pid, "room", false);
  a.recovery.sessions.persist({ ...session, rooms: ["sid"] });
  emit(a, "x".repeat(100_000));
  assert.equal(await a.recovery.restore(pid, last), null);
});

test("a client starts anew if it has missed more joins and leaves than a server remembers", async () => {
  const a = start("a");
  connect(a);
  const last = emit(a, "last");
  emit(a, "missed");
  for (let number = 0; number <= 1024; number++) {
    a.recovery.sessions.changeRoom(pid, "room", number % 2 === 1);
  }
  a.recovery.sessions.persist({ ...session, rooms: ["sid"] });
  assert.equal(await a.recovery.restore(pid, last), null);
});
