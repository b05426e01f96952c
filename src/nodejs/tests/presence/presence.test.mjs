// Presence: cluster-wide room member lists, for server applications and for official clients.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Server } from "socket.io";
import { listPresence } from "../../dist/client.js";
import { createAdapter, informPresence, watchPresence, watchPresenceCount } from "../../dist/index.js";
import {
  SECRET,
  listen,
  startClient,
  startCluster,
  startConnecting,
  startServer,
  until,
} from "../cluster.mjs";

const key = (client) => client.data.user;

/** The keys in a presence list, each with its client count. */
function people(list) {
  return Object.fromEntries(list.list().map(({ key, clients }) => [key, clients.length]));
}

/** Mirrors a list by applying its deltas to a snapshot, and checks after each batch that the mirror equals the list. */
function follow(list) {
  const mirror = people(list);
  list.on("change", (changes) => {
    for (const { type, key, clients } of changes) {
      assert.equal(type === "came", !(key in mirror), `${key} ${type}`);
      assert.equal(type === "left", clients.length === 0);
      if (type === "left") {
        delete mirror[key];
      } else {
        mirror[key] = clients.length;
      }
    }
    assert.deepEqual(mirror, people(list));
  });
  return mirror;
}

function becomes(actual, expected) {
  const text = JSON.stringify(Object.entries(expected).sort());
  return until(
    `it is ${text}, not ${JSON.stringify(actual())}`,
    () => JSON.stringify(Object.entries(actual()).sort()) === text,
  );
}

test("a client keeps one list per room", () => {
  const [socket, shown] = [new EventEmitter(), []];
  listPresence(socket, "people", (people, room) => shown.push([room, ...people]));
  // This delta is already included in the first snapshot.
  socket.emit("people", [["bob", 1]], false, "lobby");
  socket.emit(
    "people",
    [
      ["ann", 1],
      ["bob", 1],
    ],
    true,
    "lobby",
  );
  socket.emit("people", [["eve", 2]], true, "shop");
  socket.emit(
    "people",
    [
      ["ann", null],
      ["bob", 2],
    ],
    false,
    "lobby",
  );
  assert.deepEqual(shown, [
    ["lobby", ["ann", 1], ["bob", 1]],
    ["shop", ["eve", 2]],
    ["lobby", ["bob", 2]],
  ]);
});

test("starting a list late does not delay the client's other events, whatever the server supports", async (t) => {
  const server = new Server();
  t.after(() => server.close());
  server.listen(0);
  const { port } = server.httpServer.address();
  // With `retries`, a client sends each event only after the previous one is acknowledged. This server acknowledges nothing.
  const client = startConnecting(`http://127.0.0.1:${port}`, { retries: 1, ackTimeout: 600_000 });
  t.after(() => client.disconnect());
  const [[socket]] = await Promise.all([once(server, "connection"), once(client, "connect")]);
  const events = [];
  socket.onAny((event) => events.push(event));
  listPresence(client, "people", assert.fail);
  client.emit("said");
  await until("the server hears all", () => events.length === 2);
  assert.deepEqual(events, ["people?", "said"]);
});

describe("three servers", { timeout: 250_000 }, () => {
  let servers, killed;
  const warnings = [];
  const warned = (what) => until(`a warning says ${what}`, () => warnings.some((text) => what.test(text)));

  before(async () => {
    process.on("warning", ({ message }) => warnings.push(message));
    servers = await startCluster(3, { roomcast: { maxDataBytes: 100 } });
    // Started early, because the failure detector reacts faster to a peer that it has known for a few seconds.
    const program = fileURLToPath(new URL("present-server.mjs", import.meta.url));
    killed = spawn(process.execPath, [program, servers[0].node.address]);
    await once(killed.stdout, "data");
    for (const { io } of servers) {
      io.use((socket, next) => {
        socket.data.user = socket.handshake.auth.user;
        // Some sockets join rooms before they are connected, and some never connect.
        [socket.handshake.auth.early ?? []].flat().forEach((room) => socket.join(room));
        next(socket.handshake.auth.refused ? new Error("refused") : undefined);
      });
      io.on("connection", (socket) => {
        socket.on("join", (room, ack) => ack(socket.join(room)));
        socket.on("leave", (room, ack) => ack(socket.leave(room)));
      });
    }
  });

  after(async () => {
    killed?.kill("SIGKILL");
    await Promise.all(servers?.map(({ io }) => io.close()) ?? []);
  });

  async function connect(server, user, room) {
    const started = await startClient(servers[server], "/", { auth: { user } });
    await started.socket.join(room);
    return started;
  }

  test("a list tracks the clients of all servers", async (t) => {
    const ann = await connect(0, "ann", "r");
    const list = await watchPresence(servers[1].io.of("/"), "r", { key });
    const count = await watchPresenceCount(servers[2].io, "r");
    t.after(() => (list.close(), count.close()));
    assert.deepEqual([people(list), count.count, list.missing, count.missing], [{ ann: 1 }, 1, [], []]);
    const [{ clients }] = list.list();
    assert.deepEqual(clients, [{ id: ann.socket.id, node: servers[0].node.id, data: { user: "ann" } }]);

    const mirror = follow(list);
    // Two tabs of one person, on two servers.
    const second = await connect(2, "ann", "r");
    const bob = await connect(1, "bob", "r");
    const nobody = await connect(1, undefined, "r");
    await becomes(() => mirror, { ann: 2, bob: 1 });
    await until("the number is right", () => count.count === 4);
    ann.client.disconnect();
    nobody.client.disconnect();
    await becomes(() => mirror, { ann: 1, bob: 1 });

    // No event signals a change of `socket.data`.
    bob.socket.data.user = "bert";
    await becomes(() => mirror, { ann: 1, bert: 1 });
    bob.socket.data.user = "x".repeat(200);
    await becomes(() => mirror, { ann: 1 });
    await warned(/the limit is 100, the option maxDataBytes; the option presenceData selects/);
    bob.socket.data = { user: "bo", self: 1n };
    await becomes(() => mirror, { ann: 1, bo: 1 });
    bob.socket.data = { token: "x".repeat(200), user: "bobby" };
    await becomes(() => mirror, { ann: 1, bobby: 1 });
    await until("the number is still right", () => count.count === 2);
    bob.socket.data = { user: "bob" };
    await becomes(() => mirror, { ann: 1, bob: 1 });

    second.socket.leave("r");
    bob.client.disconnect();
    await becomes(() => mirror, {});
    await until("nobody is counted", () => count.count === 0);
  });

  test("other servers get the data that presenceData selects", async (t) => {
    const presenceData = ({ data: { user } }) => {
      if (user === "eve") {
        throw new Error("not for eve");
      }
      return { user };
    };
    const server = await startServer([servers[0].node.address], { roomcast: { presenceData } });
    const list = await watchPresence(servers[0].io, "secrets", { key: ({ data }) => data.user ?? "nobody" });
    t.after(() => (list.close(), server.io.close()));
    const { client, socket } = await startClient(server);
    socket.data = { user: "ann", token: "t".repeat(2000) };
    socket.join("secrets");
    await becomes(() => people(list), { ann: 1 });
    assert.deepEqual(list.list()[0].clients[0].data, { user: "ann" });
    socket.data.user = "eve";
    await becomes(() => people(list), { nobody: 1 });
    await warned(/`presenceData` threw: Error: not for eve/);
    client.disconnect();
    assert.throws(
      () => createAdapter({ presenceData: "user" }),
      /invalid option presenceData: expected a function, not "user"/,
    );
  });

  test("an exception in presenceData does not corrupt any list", async (t) => {
    let reads = 0;
    const presenceData = ({ data: { user } }) => {
      // The first read is the one that detects the change.
      if (user === "bob" && ++reads === 2) {
        throw new Error("only once");
      }
      return { user };
    };
    const server = await startServer([servers[0].node.address], { roomcast: { presenceData } });
    const lists = await Promise.all(
      ["red", "blue"].map((room) =>
        watchPresence(servers[0].io, room, { key: ({ data }) => data.user ?? "nobody" }),
      ),
    );
    t.after(() => (lists.forEach((list) => list.close()), server.io.close()));
    const { client, socket } = await startClient(server);
    socket.data = { user: "ann" };
    socket.join(["red", "blue"]);
    await becomes(() => lists.map(people), [{ ann: 1 }, { ann: 1 }]);
    socket.data.user = "bob";
    await until("it was read again", () => reads > 2);
    await becomes(() => lists.map(people), [{ bob: 1 }, { bob: 1 }]);
    client.disconnect();
  });

  test("long room names are supported", async (t) => {
    const room = "r".repeat(100_000);
    const { client } = await startClient(servers[1], "/", { auth: { user: "ann" } });
    const events = listen(client, "long people");
    const informing = informPresence(servers[1].io, "long people", { rooms: room, key, value: () => true });
    t.after(() => informing.close());
    await client.emitWithAck("join", room);
    const list = await watchPresence(servers[0].io, room, { key });
    t.after(() => list.close());
    assert.deepEqual([people(list), list.missing], [{ ann: 1 }, []]);
    await until("the client is informed", () => events.length > 0);
    const [[present, isComplete, of]] = events;
    assert.deepEqual([present, isComplete, of === room], [[["ann", true]], true, true]);
    client.disconnect();
    await becomes(() => people(list), {});
    await assert.rejects(
      watchPresence(servers[0].io, "r".repeat(5 << 20)),
      /room names over 512 bytes are limited to 4194304 bytes in total/,
    );
  });

  test("rejected clients are not listed, and neither is a socket in its own room", async (t) => {
    const list = await watchPresence(servers[0].io, "early");
    t.after(() => list.close());
    let changes = 0;
    list.on("change", () => (changes += 1));
    const refused = startConnecting(servers[1].url, { auth: { early: "early", refused: true } });
    await once(refused, "connect_error");
    const early = await startClient(servers[1], "/", { auth: { early: ["early", 7] } });
    await becomes(() => people(list), { [early.socket.id]: 1 });
    assert.equal(changes, 1);
    const own = await watchPresence(servers[2].io, early.socket.id);
    // The number 7 and the string "7" name the same room across the cluster.
    const seven = await watchPresence(servers[2].io, "7");
    assert.deepEqual([own.size, seven.size], [0, 1]);
    own.close();
    seven.close();
    early.client.disconnect();
  });

  test("a list restarts after a period without watchers", async () => {
    const { client, socket } = await connect(0, "ann", "again");
    for (const user of ["bob", "eve"]) {
      const count = await watchPresenceCount(servers[1].io, "again");
      const list = await watchPresence(servers[1].io, "again", { key });
      assert.deepEqual([people(list), count.count], [{ [socket.data.user]: 1 }, 1]);
      list.close();
      socket.data.user = user;
      const { client: second } = await connect(0, "second", "again");
      await until("only the number is told", () => count.count === 2);
      second.disconnect();
      await until("the second one has left", () => count.count === 1);
      count.close();
    }
    client.disconnect();
    await until("nobody watches the room", () => !servers[0].io.of("/").adapter.telling.rooms.has("again"));
  });

  test("an unresponsive server is reported as missing, and its clients are added later", async (t) => {
    const { client } = await connect(1, "late", "slow");
    const { telling } = servers[1].io.of("/").adapter;
    telling.update = () => {};
    // The other servers have to respond within this time, also on a busy machine.
    servers[0].io.of("/").adapter.requestsTimeout = 3000;
    const list = await watchPresence(servers[0].io, "slow", { key });
    t.after(() => list.close());
    assert.deepEqual([list.missing, people(list)], [[servers[1].node.id], {}]);
    servers[0].io.of("/").adapter.requestsTimeout = 5000;
    delete telling.update;
    telling.update();
    await becomes(() => people(list), { late: 1 });
    client.disconnect();
  });

  test("changes do not queue up while the application does not consume them", async (t) => {
    const { client, socket } = await connect(1, "ann", "busy");
    const { adapter } = servers[0].io.of("/");
    const list = await watchPresence(servers[0].io, "busy", { key });
    t.after(() => list.close());
    const waiting = [];
    adapter.serve = (...message) => waiting.push(message);
    for (let number = 0; number < 10; number++) {
      socket.leave("busy");
      await sleep(70);
      socket.join("busy");
      await sleep(70);
    }
    const { client: bob } = await connect(1, "bob", "busy");
    await until("there is a change", () => waiting.length > 0);
    assert.equal(waiting.length, 1);
    delete adapter.serve;
    adapter.serve(...waiting[0]);
    await becomes(() => people(list), { ann: 1, bob: 1 });
    client.disconnect();
    bob.disconnect();
  });

  test("socket data is compared in bounded batches", async (t) => {
    const crowd = servers[1].io.of("/crowd");
    let [most, now, user] = [0, 0, "nobody"];
    for (let number = 0; number < 3000; number++) {
      const id = `crowd-${number}`;
      const read = () => {
        if (now++ === 0) {
          setImmediate(() => ([most, now] = [Math.max(most, now), 0]));
        }
        return { user };
      };
      crowd.sockets.set(id, Object.defineProperty({ id }, "data", { get: read }));
      crowd.adapter.addAll(id, new Set([id, "r"]));
    }
    servers[0].io.of("/crowd");
    const list = await watchPresence(servers[0].io.of("/crowd"), "r", { key });
    t.after(() => list.close());
    assert.deepEqual([people(list), most], [{ nobody: 3000 }, 3000]);
    [most, user] = [0, "all"];
    // Each second, one batch of sockets is read, and its changes are reported.
    await becomes(() => people(list), { all: 3000 });
    assert.ok(most > 0 && most <= 2000, `${most} at a time`);
    for (const id of [...crowd.sockets.keys()]) {
      crowd.adapter.delAll(id);
      crowd.sockets.delete(id);
    }
    await becomes(() => people(list), {});
  });

  test("two Socket.IO servers in one process both report their clients", async (t) => {
    const adapter = createAdapter({
      listen: "127.0.0.1:0",
      secret: SECRET,
      seeds: [servers[0].node.address],
    });
    const list = await watchPresence(servers[0].io, "both", { key });
    const count = await watchPresenceCount(servers[0].io, "both");
    t.after(() => (list.close(), count.close()));
    const both = [];
    for (const user of ["ann", "bob"]) {
      const io = new Server(0, { adapter });
      t.after(() => io.close());
      const { client, socket } = await startClient({
        io,
        url: `http://127.0.0.1:${io.httpServer.address().port}`,
      });
      socket.data.user = user;
      socket.join("both");
      both.push({ io, client });
    }
    await becomes(() => people(list), { ann: 1, bob: 1 });
    const own = await watchPresence(both[0].io, "both", { key });
    assert.deepEqual([people(own), count.count], [{ ann: 1, bob: 1 }, 2]);
    await both[1].io.close();
    await becomes(() => people(list), { ann: 1 });
    await becomes(() => people(own), { ann: 1 });
    await until("one is counted", () => count.count === 1);
  });

  test("the clients of a killed server leave the list", async (t) => {
    const list = await watchPresence(servers[0].io, "hall", { key });
    t.after(() => list.close());
    await becomes(() => people(list), { ann: 1 });
    killed.kill("SIGKILL");
    await becomes(() => people(list), {});
    // No more requests are sent to the dead server.
    const url = `http://${servers[0].node.serveStatus("127.0.0.1:0")}/metrics`;
    const waiting = async () =>
      Number(/roomcast_outbox_frames\{peer="js"\} (\d+)/.exec(await (await fetch(url)).text())?.[1] ?? 0);
    const before = await waiting();
    await sleep(300);
    assert.ok((await waiting()) < before + 20, "frames for a dead server gather");
  });

  test("errors state what was expected", async () => {
    await assert.rejects(watchPresence({}, "r"), /expected a namespace like io.of/);
    await assert.rejects(
      watchPresence(servers[0].io, "r", { key: "user" }),
      /invalid option key: expected a function, not "user"/,
    );
    await assert.rejects(
      watchPresence(servers[0].io, "r", () => "ann"),
      /expected options, such as/,
    );
    for (const watch of [watchPresence, watchPresenceCount]) {
      await assert.rejects(watch(servers[0].io), /expected the name of a room/);
    }
    assert.throws(
      () => informPresence(servers[0].io, "disconnect", { value: () => 1 }),
      /invalid event name/,
    );
    assert.throws(() => informPresence(servers[0].io, "people", {}), /the option value is missing/);
    for (const rooms of [undefined, null, {}, ["r", undefined]]) {
      assert.throws(
        () => informPresence(servers[0].io, "people", { rooms, value: () => 1 }),
        /invalid option rooms: expected a room like/,
      );
    }
  });

  /** A client's list for a room after these events. */
  function seen(events, room) {
    const [lists, socket] = [new Map([[room, new Map()]]), new EventEmitter()];
    listPresence(socket, "people", (people, room) => lists.set(room, people));
    assert.ok(events.find(([, , of]) => of === room)?.[1] ?? true, "the first list is complete");
    events.forEach((event) => socket.emit("people", ...event));
    return Object.fromEntries(lists.get(room));
  }

  describe("a client that starts its list late", () => {
    let client, socket, informing;
    const lists = () => {
      const shown = {};
      return {
        shown,
        end: listPresence(
          client,
          "guests",
          (people, room) => (shown[room] = [...people.keys()].sort().join()),
        ),
      };
    };

    before(async () => {
      informing = servers.map(({ io }) =>
        informPresence(io, "guests", { rooms: ["party", "bar"], key, value: () => true }),
      );
      ({ client, socket } = await startClient(servers[0], "/", { auth: { user: "host" } }));
      const pushed = listen(client, "guests");
      socket.join(["party", "bar", "quiet"]);
      await until("nobody listens to the first lists", () => pushed.length === 2);
      client.off("guests");
    });

    after(() => {
      informing.forEach((inform) => inform.close());
      client.disconnect();
    });

    test("lists every member, even while 120 clients join", async () => {
      const names = Array.from({ length: 120 }, (_, number) => `guest ${number}`);
      const guests = names.map((user, number) =>
        startConnecting(servers[number % 3].url, { auth: { user } }),
      );
      const coming = guests.map((guest) => guest.emitWithAck("join", "party"));
      await coming[10];
      const { shown, end } = lists();
      // A second consumer, which handles the raw event without `listPresence`.
      const read = new Set();
      client.on("guests", (people, isComplete, room) => {
        if (room === "party") {
          if (isComplete) read.clear();
          people.forEach(([name, value]) => (value ? read.add(name) : read.delete(name)));
        }
      });
      client.emit("guests?");
      const all = [...names, "host"].sort().join();
      await until("everybody is shown", () => shown.party === all && [...read].sort().join() === all);
      assert.deepEqual(shown, { party: all, bar: "host" });
      end();
      client.off("guests");
      guests.forEach((guest) => guest.disconnect());
    });

    test("gets a snapshot for each list that it starts, and none for a closed list", async () => {
      // React does this in its strict mode.
      const [first, ended, last] = [lists(), lists(), lists()];
      ended.end();
      await until("there are lists", () => [first, last].every(({ shown }) => shown.bar === "host"));
      first.end();
      const bob = await connect(1, "bob", "bar");
      await until("the last list is right", () => last.shown.bar === "bob,host");
      assert.deepEqual([first.shown.bar, ended.shown], ["host", {}]);
      last.end();
      assert.ok(!client.hasListeners("guests"));
      bob.client.disconnect();
    });

    test("can start its list before connecting, and keeps it across reconnects", async () => {
      const early = startConnecting(servers[1].url, { auth: { user: "early", early: ["bar"] } });
      const shown = [];
      listPresence(early, "guests", (people) => shown.push([...people.keys()].sort().join()));
      await until("it has the list", () => shown.at(-1) === "early,host");
      early.disconnect();
      const bob = await connect(1, "bob", "bar");
      early.connect();
      await until("the list is right again", () => shown.at(-1) === "bob,early,host");
      [early, bob.client].forEach((client) => client.disconnect());
    });

    test("delivers all its events to the application, except the resync request", async () => {
      const [received, used] = [[], []];
      socket.onAny((event) => received.push(event));
      socket.use(([event], next) => (used.push(event), next()));
      await client.emitWithAck("guests?");
      client.emit("people?");
      await until("it hears another one", () => used.length > 0);
      informing[0].close();
      client.emit("guests?");
      await until("it hears what is no list any more", () => used.length > 1);
      assert.deepEqual(
        [received, used],
        [
          ["people?", "guests?"],
          ["people?", "guests?"],
        ],
      );
    });
  });

  test("a list has the newest data even if the client immediately joins another room", async () => {
    const lists = await Promise.all(["old", "new"].map((room) => watchPresence(servers[0].io, room)));
    const { client, socket } = await connect(1, "moves", "old");
    await until("it is listed", () => lists[0].size === 1);
    socket.data.step = 2;
    socket.join("new");
    await until("both lists are right", () =>
      lists.every((list) => list.list()[0]?.clients[0].data.step === 2),
    );
    lists.forEach((list) => list.close());
    client.disconnect();
  });

  test("lists are pushed in the selected rooms only", async (t) => {
    const selections = {
      one: "open",
      several: ["open", "7"],
      some: (room) => room !== "staff",
      promised: async () => true,
    };
    const { client } = await startClient(servers[0], "/", { auth: { user: "ann" } });
    const pushed = {};
    for (const [event, rooms] of Object.entries(selections)) {
      const informing = informPresence(servers[0].io, event, { rooms, key, value: () => true });
      t.after(() => informing.close());
      pushed[event] = listen(client, event);
    }
    for (const room of ["staff", 7, "open"]) {
      await client.emitWithAck("join", room);
    }
    const rooms = () =>
      Object.entries(pushed).map(([event, events]) => [
        event,
        events
          .map(([, , room]) => room)
          .sort()
          .join(),
      ]);
    await becomes(() => Object.fromEntries(rooms()), {
      one: "open",
      several: "7,open",
      some: "7,open",
      promised: "",
    });
    await warned(/`rooms` must return true or false, not a value of type object/);
    client.disconnect();
  });

  test("clients get their first list even if a server is stalled", async (t) => {
    const late = await connect(1, "late", "still");
    const { telling } = servers[1].io.of("/").adapter;
    const { adapter } = servers[0].io.of("/");
    const { requestsTimeout } = adapter;
    telling.update = () => {};
    // Longer than this test waits.
    adapter.requestsTimeout = 600_000;
    const informing = informPresence(servers[0].io, "still people", {
      rooms: "still",
      key,
      value: () => true,
    });
    t.after(() => (informing.close(), (adapter.requestsTimeout = requestsTimeout), delete telling.update));
    const { client } = await startClient(servers[0], "/", { auth: { user: "ann" } });
    const events = listen(client, "still people");
    await client.emitWithAck("join", "still");
    await until("there is a list", () => events.length > 0);
    assert.deepEqual(events, [[[["ann", true]], true, "still"]]);
    delete telling.update;
    telling.update();
    await becomes(() => seen(events, "still"), { ann: true, late: true });
    [client, late.client].forEach((client) => client.disconnect());
  });

  test("a reconnecting client gets a snapshot and no stale deltas", async (t) => {
    const server = await startServer([servers[0].node.address], { connectionStateRecovery: {} });
    t.after(() => server.io.close());
    informPresence(server.io, "people", { rooms: "back", key, value: () => true });
    const { client, socket } = await startClient(server);
    t.after(() => client.disconnect());
    const events = listen(client, "people");
    // Recovery needs the offset of a received message.
    const said = once(client, "said");
    server.io.emit("said");
    await said;
    socket.data.user = "ann";
    socket.join("back");
    await until("there is a list", () => events.length === 1);
    client.io.engine.close();
    await once(socket, "disconnect");
    const bob = await connect(0, "bob", "back");
    // A first snapshot waits only briefly for other servers, so this watch keeps Bob in the server's list.
    const list = await watchPresence(server.io, "back", { key });
    t.after(() => list.close());
    await becomes(() => people(list), { bob: 1 });
    // Leaves time for a stale delta, which must not be sent.
    await sleep(200);
    client.connect();
    await until("there is another list", () => events.length > 1);
    assert.ok(client.recovered);
    assert.deepEqual(
      [events[1][1], events[1][2], events[1][0].sort()],
      [
        true,
        "back",
        [
          ["ann", true],
          ["bob", true],
        ],
      ],
    );
    bob.client.disconnect();
  });

  test("watching a room does not keep the process alive", async () => {
    const program = `
      const { createAdapter, informPresence, watchPresence } = require("./dist");
      const io = new (require("socket.io").Server)({ adapter: createAdapter({ listen: "127.0.0.1:0" }) });
      informPresence(io, "people", { rooms: "r", value: () => 1 });
      watchPresence(io, "r").then((list) => console.log(list.size, list.missing));
    `;
    const options = { cwd: new URL("../..", import.meta.url), timeout: 60_000 };
    const { stdout } = await promisify(execFile)(process.execPath, ["-e", program], options);
    assert.equal(stdout, "0 []\n");
  });

  test("watches end when their server closes", async () => {
    const closes = servers.pop();
    const { client } = await startClient(closes, "/", { auth: { user: "last" } });
    await client.emitWithAck("join", "end");
    const watched = await watchPresence(servers[0].io, "end", { key });
    assert.deepEqual(people(watched), { last: 1 });
    const list = await watchPresence(closes.io, "end", { key });
    const ended = once(list, "close");
    const unfinished = watchPresence(closes.io, "other");
    await Promise.all([assert.rejects(unfinished, /closed/), closes.io.close()]);
    await ended;
    await assert.rejects(watchPresence(closes.io, "end"), /closed/);
    await becomes(() => people(watched), {});
    watched.close();
  });
});
