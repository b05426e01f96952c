// What servers tell each other about sessions, without a network: after a crash, and with servers of older versions.

import assert from "node:assert/strict";
import { after, before, beforeEach, mock, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ReplicaStore, Replicator } from "../dist/recovery/replication.js";
import { Recovery } from "../dist/recovery/index.js";
import { until } from "./cluster.mjs";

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
  const offset = from.recovery.keep({ ...message, isOwn: true });
  others.forEach((other) => other.recovery.keep(message, offset));
  return offset;
}

async function connect(server) {
  server.clients.set(pid, session);
  server.recovery.sessions.connect(session.sid, pid);
  await until("another server has a copy", () => [...servers.values()].some(({ recovery }) => recovery.replicas.find(pid)));
}

const missed = (restored) => restored && restored.missed().map(([text]) => text);

test("after a crash, each server says what it sent since the last message, which only the crashed one knew", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  await connect(a);
  emit(b, "early", a, c);
  const last = emit(a, "last");
  emit(b, "from b", a);
  emit(a, "from a", c);
  servers.delete("a");
  emit(c, "from c");
  const restored = await b.recovery.restore(pid, last);
  assert.deepEqual(missed(restored), ["from b", "from a", "from c"]);
  assert.deepEqual([restored.sid, restored.rooms, restored.data], [session.sid, session.rooms, session.data]);
  // The session is given once.
  assert.equal(await c.recovery.restore(pid, last), null);
});

test("a client gets what it missed, although the server crashes to which it came back first", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  a.recovery.sessions.connect(session.sid, pid);
  const last = emit(b, "last", a);
  emit(b, "missed", a);
  a.recovery.sessions.persist(session);
  mock.timers.tick(5000);
  c.recovery.keep({ rooms: ["elsewhere"], except: [], payload: { body: Buffer.from("[]"), attachments: [] } });
  // This answer does not reach the client.
  assert.deepEqual(missed(await c.recovery.restore(pid, last)), ["missed"]);
  c.clients.set(pid, session);
  await until("another server has a copy", () => [a, b].some(({ recovery }) => recovery.replicas.find(pid)?.copyOf === "c"));
  servers.delete("c");
  assert.deepEqual(missed(await b.recovery.restore(pid, last)), ["missed"]);
});

test("after a crash, a client starts anew when a message may be missing", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  await connect(a);
  const last = emit(a, "last");
  emit(b, "x".repeat(90_000));
  emit(b, "x".repeat(90_000));
  servers.delete("a");
  assert.equal(await c.recovery.restore(pid, last), null);
});

test("a late server does not stand in for one that is missing", async () => {
  let found = 0;
  const mute = (question) => (recovery, name, data) => (name === question ? undefined : recovery.serve(name, data));
  const [a, b] = ["a", "b"].map((id) => start(id));
  await connect(a);
  start("late", (recovery, name, data) => (found += name === "find") && mute("find")(recovery, name, data));
  const c = start("c", mute("take"));
  const last = emit(a, "last");
  emit(c, "from c");
  servers.delete("a");
  assert.equal(await b.recovery.restore(pid, last), null);
  assert.equal(found, 1);
});

test("the newest copy counts, and not that of a server that stood still", async () => {
  let still;
  const serve = (id) => (recovery, name, data) => (still === id ? undefined : recovery.serve(name, data));
  const [a, ...others] = ["a", "b", "c"].map((id) => start(id, serve(id)));
  const last = emit(a, "last");
  await connect(a);
  const old = others.find(({ recovery }) => recovery.replicas.find(pid));
  const other = others.find((server) => server !== old);
  still = old.id;
  mock.timers.tick(1000);
  a.clients.set(pid, { ...session, rooms: ["sid"] });
  await until("another server has a copy", () => other.recovery.replicas.find(pid));
  still = undefined;
  servers.delete("a");
  assert.deepEqual((await other.recovery.restore(pid, last)).rooms, ["sid"]);
});

test("the copy counts that was made last, whatever the clocks of the crashed servers say", async () => {
  const [c, d] = ["c", "d"].map((id) => start(id));
  const last = emit(c, "last", d);
  const tell = ({ recovery }, from, aheadMs, returns, rooms) => {
    const [now, start] = [Date.now() + aheadMs, Date.now() + aheadMs - 10_000];
    const copy = JSON.stringify({ session: { ...session, rooms }, start, returns });
    assert.ok(recovery.serve("copy", { from, now, isFirst: true, changed: [[pid, copy]], gone: [] }));
  };
  tell(c, "a", 60_000, 0, ["sid", "old"]);
  tell(d, "b", 0, 1, ["sid"]);
  assert.deepEqual((await d.recovery.restore(pid, last)).rooms, ["sid"]);
});

test("a server that stood still does not give a session that has moved on", async () => {
  const [a, b, c] = ["a", "b", "c"].map((id) => start(id));
  await connect(a);
  const last = emit(a, "last", b);
  servers.delete("a");
  assert.ok(await b.recovery.restore(pid, last));
  b.recovery.sessions.persist({ ...session, data: { name: "Bea" } });
  // It is back, and notices only now that the client was gone.
  servers.set("a", a);
  a.recovery.sessions.persist(session);
  assert.deepEqual((await c.recovery.restore(pid, last)).data, { name: "Bea" });
});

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

test("a server that stood still gives a session itself, as soon as it is linked again", async () => {
  const a = start("a");
  const b = start("b", (recovery, name, data) => (b.isLinked ? recovery.serve(name, data) : undefined));
  await connect(b);
  emit(a, "old", b);
  const offset = emit(a, "missed");
  // The client got this one when its server ran again, and before the messages of others.
  const last = emit(b, "new");
  b.isLinked = false;
  const restored = a.recovery.restore(pid, last);
  await sleep(100);
  b.recovery.keep({ rooms: ["room"], except: [], payload: { body: Buffer.from('["missed"]'), attachments: [] } }, offset);
  b.recovery.sessions.persist(session);
  b.isLinked = true;
  assert.deepEqual(missed(await restored), ["missed"]);
});

test("a client does not wait for ever for a server that is not linked again", { timeout: 60_000 }, async () => {
  const [a, b, , d] = ["a", "b", "c", "d"].map((id) => start(id));
  await connect(a);
  const last = emit(a, "last");
  d.isLinked = false;
  servers.delete("a");
  await b.recovery.restore(pid, last);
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
  await connect(a);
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

/** A server of the first version. */
function startOlder() {
  // It knows these questions, and sends and takes these fields.
  const known = ["find", "take", "heir", "hold", "inherit"];
  return start("old", async (recovery, name, { isNew: _, ...data }) => {
    const answer = known.includes(name) ? await recovery.serve(name, data) : undefined;
    if (name !== "take" || !answer) {
      return answer;
    }
    const { from, entries, sessions: [{ session, names, left }] } = answer;
    return { from, entries: entries.map(({ at: _, ...entry }) => entry), sessions: [{ session, names, left }] };
  });
}

test("a client of an older server that is busy comes back when that server answers", async () => {
  const [old, server] = [startOlder(), start("new")];
  const last = emit(old, "last", server);
  old.recovery.sessions.persist(session);
  emit(old, "missed");
  cut = ["old", "new"];
  const restored = server.recovery.restore(pid, last);
  await sleep(50);
  cut = [];
  assert.deepEqual(missed(await restored), ["missed"]);
});

test("a server that begins to close still takes what an older one gives it, and hands it on", async () => {
  const [closes, stays] = ["closes", "stays"].map((id) => start(id));
  await connect(closes);
  const last = emit(stays, "last", closes);
  const other = { ...session, pid: "other" };
  // As the first version gives sessions: it does not look at the answers.
  const closed = closes.recovery.close();
  assert.equal(closes.serve("heir", {}), undefined);
  closes.serve("hold", { rooms: session.rooms, from: "old" });
  const entries = [{ offset: last, rooms: ["room"], except: [], age: 10 }];
  closes.serve("inherit", { from: "old", entries, sessions: [{ session: other, names: session.rooms, left: 10_000 }] });
  await closed;
  servers.delete("closes");
  assert.deepEqual(missed(await stays.recovery.restore("other", last)), []);
});

test("sessions move between servers of this version and of the first one", async () => {
  const [old, server] = [startOlder(), start("new")];
  const first = emit(old, "first", server);
  old.recovery.sessions.persist(session);
  emit(server, "second", old);
  const restored = await server.recovery.restore(pid, first);
  assert.deepEqual(missed(restored), ["second"]);
  const [[, second]] = restored.missed();
  server.recovery.sessions.persist(session);
  emit(old, "third", server);
  // As the first version asks.
  assert.deepEqual(server.serve("find", { pid }), session.rooms);
  const { entries, sessions } = await server.serve("take", { pid, offset: second });
  const index = entries.findIndex(({ offset }) => offset === second);
  const later = entries.slice(index + 1).flatMap(({ body }) => body ?? []);
  assert.deepEqual(later.map((body) => Buffer.from(body, "base64").toString()), ['["third"]']);
  assert.deepEqual(sessions[0].session, session);
});

test("data that does not fit costs only its own client the copy", async () => {
  const [a, b] = ["a", "b"].map((id) => start(id));
  const odd = { large: "x".repeat(2 << 20), bigint: 1n };
  for (const [pid, data] of Object.entries(odd)) {
    a.clients.set(pid, { sid: pid, pid, rooms: [pid], data });
    a.recovery.sessions.connect(pid, pid);
  }
  await connect(a);
  assert.deepEqual(Object.keys(odd).map((pid) => b.recovery.replicas.find(pid)), [undefined, undefined]);
});

test("a server that closes hands over any number of sessions", async () => {
  const [a, b] = ["a", "b"].map((id) => start(id));
  const last = emit(a, "last");
  const pids = Array.from({ length: 20_001 }, (_, index) => `client ${index}`);
  pids.forEach((pid) => a.recovery.sessions.persist({ ...session, pid }));
  emit(a, "missed");
  await a.recovery.close();
  // Only one server has a session.
  assert.equal(await a.serve("find", { pid: pids[0] }), undefined);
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
  // Servers of 0.1.0 join what has the same name, in any order.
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
    const offsets = Array.from({ length: 50 }, () => recovery.keep({ ...message, isOwn: true }));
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

test("another server is asked only when something has changed, but for a rare sign of life", async () => {
  let [asked, told, count] = [0, 0, 1];
  const ask = async (name) => {
    asked += 1;
    return name === "copy" ? [++told] : ["b"];
  };
  const copy = { session: { ...session }, start: 0, returns: 0 };
  const copier = new Replicator({ serverId: "a", ask, servers: () => count }, () => [copy], 600_000);
  /** Looks so many times, and returns how often the other server was told something. */
  const look = async (times = 1) => {
    const before = told;
    for (let time = 0; time < times; time++) {
      await copier.sync();
    }
    return told - before;
  };
  await look(60);
  assert.equal(asked, 0);
  count = 2;
  assert.equal(await look(), 1);
  assert.equal(await look(60), 2);
  copy.session.data = { name: "Bea" };
  assert.equal(await look(), 1);
  // The other server may have gone.
  count = 3;
  assert.equal(await look(), 1);
  await copier.close();
});

test("a server without sessions tells nothing, until there are some again", async () => {
  const news = [];
  const ask = async (name, data) => (name === "copy" ? [news.push(data)] : ["b"]);
  const copy = { session, start: 0, returns: 0 };
  let sessions = [];
  const copier = new Replicator({ serverId: "a", ask, servers: () => 2 }, () => sessions, 1000, () => sessions.length > 0);
  for (let time = 0; time < 2; time++) {
    sessions = [copy];
    copier.start();
    await until("the other server has it", () => news.length > 0);
    sessions = [];
    await until("nothing is looked for any more", () => !copier.isRunning);
    const [first, ...later] = news.splice(0);
    assert.deepEqual([first.isFirst, first.changed.length, later.at(-1).gone], [true, 1, [pid]]);
  }
  await copier.close();
  assert.deepEqual(news, []);
});

test("copies take no more memory than they may", () => {
  const copies = new ReplicaStore(1000, 60_000);
  const news = { from: "a", now: 0, isFirst: true, gone: [] };
  const copy = JSON.stringify({ session });
  const changed = Array.from({ length: 100 }, (_, number) => [String(number), copy]);
  const kept = () => changed.filter(([pid]) => copies.find(pid)).length;
  assert.equal(copies.apply({ ...news, changed }), true);
  assert.equal(kept(), Math.floor(1000 / copy.length));
  assert.equal(copies.apply({ ...news, isFirst: false, changed: [["99", copy]], gone: ["0"] }), true);
  assert.equal(kept(), Math.floor(1000 / copy.length));
  assert.ok(copies.find("99"));
  // A server that was not told everything says so.
  assert.equal(copies.apply({ ...news, from: "b", isFirst: false, changed }), false);
  assert.equal(copies.apply({ ...news, changed: [] }), true);
  assert.equal(kept(), 0);
});
