// Replay: `keepMissed`, `rejoin` and `keepUp`. `cluster-tests/contract` has the scenes that all languages play.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { Server } from "socket.io";
import msgpack from "socket.io-msgpack-parser";
import { keepUp } from "../../dist/client.js";
import { Emitter, createAdapter, rejoin } from "../../dist/index.js";
import { SECRET, listen, startCluster, startConnecting, startServer, until } from "../cluster.mjs";
import {
  Page,
  fieldWith,
  recordReplay,
  rejoinRooms,
  startReplayCluster,
  withPatientRejoin,
} from "../support/page.mjs";

const parsers = { "the default parser": {}, "socket.io-msgpack-parser": { parser: msgpack } };

for (const [name, options] of Object.entries(parsers)) {
  describe(`reconnecting clients with ${name}`, { timeout: 120_000 }, () => {
    let servers;

    before(async () => {
      servers = await withPatientRejoin(() =>
        startCluster(3, { ...options, roomcast: { keepMissed: true } }),
      );
      for (const { io } of servers) {
        io.on("connection", async (socket) => {
          socket.on("leave", (room, ack) => (socket.leave(room), ack()));
          socket.emit("joined", await rejoin(socket, socket.handshake.auth.rooms));
        });
      }
    });

    after(() => Promise.all(servers?.map(({ io }) => io.close()) ?? []));

    /** Connects a client that joins these rooms, and records its events. */
    async function start(t, { url }, rooms) {
      const client = keepUp(startConnecting(url, { ...options, autoConnect: false }));
      client.auth = { rooms };
      t.after(() => client.disconnect());
      const [got, rejoined] = [listen(client, "said"), listen(client, "rejoined")];
      const joined = once(client, "joined");
      client.connect();
      assert.deepEqual(await joined, [true]);
      return { client, got, rejoined };
    }

    async function leave(client) {
      const gone = once(client, "disconnect");
      client.io.engine.close();
      await gone;
    }

    async function reconnect(client, { url }) {
      client.io.uri = url;
      const joined = once(client, "joined");
      client.connect();
      return (await joined)[0];
    }

    test("a client receives missed messages once, in order and before newer messages", async (t) => {
      const [a, b, c] = servers;
      const { client, got } = await start(t, a, ["lobby", "other"]);
      // Numbered per target, because broadcasts to the whole namespace may overtake those to a room.
      const counts = { lobby: 0, all: 0 };
      const senders = { lobby: [], all: [] };
      const say = (server, to = "lobby") => {
        const number = counts[to]++;
        senders[to][number] = server;
        const rooms = { lobby: ["lobby", "other"].slice(number % 2), all: [] }[to];
        server.io.to(rooms).emit("said", to, number, Buffer.from([number % 7]), new Uint8Array(number % 3));
      };
      say(a);
      say(c);
      await until("the first messages are there", () => got.length === 2);
      await leave(client);
      for (const server of servers) {
        say(server);
        say(server, "all");
        say(server);
        server.io.to("elsewhere").emit("said", "not for this client");
        server.io.to("lobby").except("other").emit("said", "not for this client");
      }
      const talk = setInterval(
        () => servers.forEach((server, turn) => say(server, turn ? "lobby" : "all")),
        1,
      );
      assert.equal(await reconnect(client, b), true);
      await sleep(50);
      clearInterval(talk);
      await until("everything is there", () => got.length >= counts.lobby + counts.all);
      // Leaves time for a duplicate to arrive.
      await sleep(100);
      for (const [to, count] of Object.entries(counts)) {
        const numbers = got.filter(([room]) => room === to).map(([, number]) => number);
        // Order is guaranteed per origin: messages from a server that responds late arrive after those from the others.
        for (const server of servers) {
          const own = numbers.filter((number) => senders[to][number] === server);
          assert.deepEqual(
            own,
            own.toSorted((a, b) => a - b),
          );
        }
        assert.deepEqual(
          numbers.toSorted((a, b) => a - b),
          [...Array(count).keys()],
        );
      }
      for (const [, number, first, second, ...more] of got) {
        assert.deepEqual(
          [Buffer.from(first), second.byteLength ?? second.length, more],
          [Buffer.from([number % 7]), number % 3, []],
        );
      }
    });

    test("a client that has left a room receives broadcasts that exclude that room", async (t) => {
      const [a, b, c] = servers;
      const { client, got } = await start(t, a, ["lobby", "game"]);
      await client.emitWithAck("leave", "game");
      await leave(client);
      c.io.to("lobby").except("game").emit("said", "for the lobby");
      client.auth = { rooms: ["lobby"] };
      assert.equal(await reconnect(client, b), true);
      await until("it has the message", () => got.length === 1);
    });

    test("messages from before a client first joined a room are never replayed, whatever its handshake claims", async (t) => {
      const [a, b] = servers;
      const ann = await start(t, a, ["secret"]);
      a.io.to("secret").emit("said", "secret");
      await until("Ann has it", () => ann.got.length === 1);
      const [, ticket] = ann.rejoined.find(([room]) => room === "secret");
      const [, all] = ann.rejoined.find(([room]) => room === null);
      const spy = async (tickets) => {
        const auth = { rooms: ["secret"], roomcast: fieldWith(tickets) };
        const client = startConnecting(b.url, { ...options, auth });
        const { got, verdicts } = recordReplay(client);
        await until("it is there", () => verdicts.size === 2);
        client.disconnect();
        return got.length;
      };
      assert.equal(await spy([]), 0);
      assert.equal(
        await spy([
          ["secret", all],
          [null, ticket],
        ]),
        0,
      );
      assert.equal(await spy([["secret", "A".repeat(32)]]), 0);
      assert.equal(await spy([["secret", ticket]]), 1, "a ticket is what counts");
      // A malformed handshake field must not crash the server.
      for (const roomcast of [
        1,
        "x",
        [],
        { v: 2, groups: [{ seen: [] }] },
        { v: 2, tickets: 5 },
        JSON.parse("[".repeat(500) + "]".repeat(500)),
      ]) {
        const client = startConnecting(b.url, { ...options, auth: { rooms: [], roomcast } });
        await Promise.race([
          once(client, "joined"),
          once(client, "disconnect"),
          once(client, "connect_error"),
        ]);
        client.disconnect();
      }
      await leave(ann.client);
      a.io.to("secret").emit("said", "more");
      assert.equal(await reconnect(ann.client, b), true);
      assert.deepEqual(ann.got, [["secret"], ["more"]]);
    });

    test("user data is never mistaken for an offset", async (t) => {
      const [a] = servers;
      const { client, got } = await start(t, a, ["room"]);
      const auth = { rooms: ["room"], roomcast: fieldWith([]) };
      const observer = startConnecting(a.url, { ...options, auth });
      t.after(() => observer.disconnect());
      const { offsets } = recordReplay(observer);
      await once(observer, "joined");
      a.io.to("room").emit("said", 1);
      await until("the offset is known", () => offsets.length === 1 && got.length === 1);
      const [origin, number] = offsets[0].split(".");
      // The offset of the next message, an offset that would hide all later messages, and an empty one.
      const forged = [{ "~": `${origin}.${+number + 1}` }, { "~": `${origin}.9999999999999` }, { "~": "" }];
      for (const mark of forged) {
        for (const io of [a.io.volatile, a.io.local, a.io]) {
          const before = got.length;
          io.to("room").emit("said", mark);
          await until("it is there", () => got.length > before);
        }
      }
      await leave(client);
      a.io.to("room").emit("said", 2);
      assert.equal(await reconnect(client, a), true);
      await until("it has what it missed", () => got.length === 11);
      assert.deepEqual(got, [[1], ...forged.flatMap((mark) => [[mark], [mark], [mark]]), [2]]);
    });
  });
}

test(
  "a page whose handshake field has no version is a client without replay, and causes one warning",
  { timeout: 120_000 },
  async (t) => {
    const warnings = [];
    const logger = { warn: (line) => warnings.push(line), error: (line) => warnings.push(line) };
    const [a, b] = await startReplayCluster(t, 2, { roomcast: { logger } });
    a.io.on("connection", rejoinRooms);
    const roomcast = { seen: {}, away: 0, was: [], tickets: [] };
    const client = startConnecting(a.url, { auth: { rooms: ["room"], roomcast } });
    t.after(() => client.disconnect());
    const events = [];
    client.onAny((...event) => events.push(event));
    await once(client, "connect");
    const socket = a.io.sockets.sockets.get(client.id);
    await until("`rejoin` has resolved", () => socket.data.verdict === true);
    socket.join("other");

    const mark = { "~": "AAAAAAAA.1" };
    const expected = [];
    for (const { io } of [a, b]) {
      for (const target of [io.to("room"), io.to("other"), io]) {
        expected.push(["said", expected.length, mark]);
        target.emit(...expected.at(-1));
        await until("the message has arrived", () => events.length >= expected.length);
      }
    }
    assert.deepEqual(events, expected);
    const relevant = () => warnings.filter((line) => line.includes("without replay"));
    await until("the server has warned", () => relevant().length > 0);
    assert.equal(relevant().length, 1);
  },
);

test(
  "replay works together with connection state recovery, and reports missing messages",
  { timeout: 120_000 },
  async (t) => {
    const connectionStateRecovery = { maxDisconnectionDuration: 60_000 };
    const servers = await withPatientRejoin(() =>
      startCluster(2, {
        connectionStateRecovery,
        roomcast: { keepMissed: true, recoveryBytes: 20_000 },
      }),
    );
    t.after(() => Promise.all(servers.map(({ io }) => io.close())));
    const [a, b] = servers;
    const returns = [];
    servers.forEach(({ io }) =>
      io.on("connection", async (socket) => returns.push([socket.recovered, await rejoin(socket, "lobby")])),
    );
    const client = keepUp(startConnecting(a.url));
    t.after(() => client.disconnect());
    const [got, rejoined] = [listen(client, "said"), listen(client, "rejoined")];
    const numbers = () => got.map(([number]) => number);
    await until("it is there", () => returns.length === 1);
    a.io.to("lobby").emit("said", 0);
    await until("it has the first message", () => got.length === 1);
    const move = async (to) => {
      client.io.uri = to.url;
      client.connect();
      const [verdicts, connections] = [rejoined.length, returns.length];
      // One verdict is for broadcasts to the whole namespace. The client can have both before `rejoin` resolves.
      await until("it is back", () => rejoined.length === verdicts + 2 && returns.length === connections + 1);
    };

    const leave = async () => {
      const gone = once(client, "disconnect");
      client.io.engine.close();
      await gone;
    };
    await leave();
    a.io.to("lobby").emit("said", 1);
    b.io.to("lobby").emit("said", 2);
    await move(b);
    assert.deepEqual(
      [numbers().sort(), returns.at(-1)],
      [
        [0, 1, 2],
        [true, true],
      ],
    );

    await leave();
    for (let number = 3; number < 103; number++) {
      a.io.to("lobby").emit("said", number, "x".repeat(1000));
    }
    await move(b);
    assert.deepEqual(returns.at(-1), [false, false]);
    assert.deepEqual(
      rejoined.findLast(([room]) => room === "lobby").slice(2),
      [false, "evicted"],
      "the page knows",
    );
    assert.equal(new Set(numbers()).size, got.length, "nothing comes twice");
  },
);

/** Starts a server in a separate process, which emits every `pauseUs` microseconds, mostly to `room0`. */
async function startProcess(t, id, { node }, pauseUs = 1e12) {
  const own = Object.fromEntries(
    ["HTTP", "ADMIN", "LISTEN"].map((name) => [`ROOMCAST_${name}`, "127.0.0.1:0"]),
  );
  const cluster = { ROOMCAST_ID: id, ROOMCAST_SEEDS: node.address, ROOMCAST_SECRET: SECRET };
  const program = fileURLToPath(new URL("../returns-server.mjs", import.meta.url));
  const env = { ...process.env, ...own, ...cluster, ROOMS: "1", PAUSE_US: pauseUs };
  const server = spawn(process.execPath, [program], { env, stdio: ["ignore", "pipe", "inherit"] });
  t.after(() => server.kill("SIGKILL"));
  const [line] = await once(createInterface(server.stdout), "line");
  return { server, url: `http://${/http=(\S+)/.exec(line)[1]}`, address: /listen=(\S+)/.exec(line)[1] };
}

test("a client that has left a room gets no late messages there", { timeout: 120_000 }, async (t) => {
  const stays = await startServer([], { roomcast: { keepMissed: true } });
  t.after(() => stays.io.close());
  const stops = await startProcess(t, "stops", stays, 50_000);
  const client = keepUp(startConnecting(stops.url, { autoConnect: false }));
  t.after(() => client.disconnect());
  client.auth = { rooms: ["room0", "other"] };
  await once(client.connect(), "joined");
  client.disconnect();
  await until("the servers are linked", () => stays.node.members().length === 2);
  stops.server.kill("SIGSTOP");

  const [got, rejoined] = [listen(client, "said"), listen(client, "rejoined")];
  stays.io.on("connection", async (socket) => {
    await rejoin(socket, ["room0", "other"]);
    socket.leave("room0");
  });
  client.io.uri = stays.url;
  client.connect();
  await until("it has left", () => rejoined.some(([room, ticket]) => room === "room0" && !ticket));
  [got.length, rejoined.length] = [0, 0];
  stops.server.kill("SIGCONT");
  await until("it has messages to everybody again", () => got.filter(([room]) => room === "all").length > 2);
  assert.deepEqual(
    [...got, ...rejoined].filter(([room]) => room === "room0"),
    [],
  );
});

test("after a crash, a client catches up on a newly started server", { timeout: 120_000 }, async (t) => {
  const stays = await startServer([], { roomcast: { keepMissed: true } });
  t.after(() => stays.io.close());
  const start = (id) => startProcess(t, id, stays);
  const killed = await start("killed");
  const client = keepUp(startConnecting(killed.url, { autoConnect: false }));
  t.after(() => client.disconnect());
  client.auth = { rooms: ["lobby"] };
  const got = listen(client, "other");
  const connect = async ({ url }) => {
    client.io.uri = url;
    const joined = once(client, "joined");
    client.connect();
    return (await joined)[0];
  };
  await connect(killed);
  stays.io.to("lobby").emit("other", 1);
  await until("it has the first message", () => got.length === 1);
  const gone = once(client, "disconnect");
  killed.server.kill("SIGKILL");
  await gone;
  stays.io.to("lobby").emit("other", 2);
  assert.equal(await connect(await start("new")), true);
  assert.deepEqual(
    got.map(([number]) => number),
    [1, 2],
  );
});

test(
  "a connected client receives the messages of an emitter that exited while the client's server was stalled",
  { timeout: 120_000 },
  async (t) => {
    const stays = await startServer([], { roomcast: { keepMissed: true } });
    t.after(() => stays.io.close());
    const stalls = await startProcess(t, "stalls", stays);
    const client = keepUp(startConnecting(stalls.url, { autoConnect: false, auth: { rooms: ["lobby"] } }));
    t.after(() => client.disconnect());
    const got = listen(client, "other");
    await once(client.connect(), "joined");
    await until("the servers are linked", () => stays.node.members().length === 2);
    stalls.server.kill("SIGSTOP");
    const emitter = new Emitter({ seeds: [stays.node.address], secret: SECRET, keepMissed: true });
    emitter.to("lobby").emit("other", 1);
    // `close` may reject because of the unreachable server. The stall lasts at least 2.5 s.
    await Promise.allSettled([emitter.close(), sleep(2500)]);
    stalls.server.kill("SIGCONT");
    await until("it has the message", () => got.length > 0);
    assert.deepEqual(got, [[1]]);
  },
);

test(
  "a client is notified if the only server with an emitter's message crashes",
  { timeout: 120_000 },
  async (t) => {
    const alone = await startProcess(t, "alone", { node: { address: "" } });
    const client = keepUp(startConnecting(alone.url, { autoConnect: false, auth: { rooms: ["lobby"] } }));
    t.after(() => client.disconnect());
    const first = listen(client.connect(), "rejoined");
    await until("it has its tickets", () => first.length === 2);
    client.disconnect();
    const emitter = new Emitter({ seeds: [alone.address], secret: SECRET, keepMissed: true });
    emitter.to("lobby").emit("other", 1);
    await emitter.close();
    const next = await startProcess(t, "next", { node: alone });
    // Once a room is live there, the new server has the old server's ledger.
    const witness = await Page.open(t, next, ["other"]);
    await until("the room is live", () => witness.live.has("other"));
    alone.server.kill("SIGKILL");
    const verdicts = listen(client, "rejoined");
    client.io.uri = next.url;
    client.connect();
    await until("it has its verdicts", () => verdicts.length === 2);
    assert.deepEqual(
      verdicts.map(([, , , reason]) => reason),
      ["lost", "lost"],
    );
  },
);

test("a client moves between two Socket.IO servers of one process", { timeout: 120_000 }, async (t) => {
  const adapter = createAdapter({ listen: "127.0.0.1:0", secret: SECRET, keepMissed: true });
  const servers = [];
  for (let count = 0; count < 2; count++) {
    const http = createServer();
    const io = new Server(http, { adapter });
    // Two parts of an application call `rejoin` for the same room.
    io.on("connection", (socket) => [1, 2].forEach(() => void rejoin(socket, "lobby")));
    http.listen(0, "127.0.0.1");
    await once(http, "listening");
    servers.push({ io, url: `http://127.0.0.1:${http.address().port}` });
  }
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  const client = keepUp(startConnecting(servers[0].url));
  t.after(() => client.disconnect());
  const [got, rejoined] = [listen(client, "said"), listen(client, "rejoined")];
  await until("it has its tickets", () => rejoined.length === 3);
  let count = 0;
  const talk = setInterval(
    () => servers.forEach(({ io }, from) => io.to("lobby").emit("said", from, count)) ?? count++,
    1,
  );
  for (let turn = 1; turn <= 10; turn++) {
    await sleep(20);
    const gone = once(client, "disconnect");
    client.io.engine.close();
    await gone;
    await sleep(20);
    client.io.uri = servers[turn % 2].url;
    client.connect();
    await once(client, "connect");
  }
  clearInterval(talk);
  await until("it has everything", () => got.length >= 2 * count);
  for (const server of [0, 1]) {
    assert.deepEqual(
      got.filter(([from]) => from === server).map(([, number]) => number),
      [...Array(count).keys()],
    );
  }
});

test("an emitter's messages are replayed to a reconnecting client", { timeout: 120_000 }, async (t) => {
  const servers = await withPatientRejoin(() => startCluster(2, { roomcast: { keepMissed: true } }));
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  servers.forEach(({ io }) => io.on("connection", (socket) => void rejoin(socket, "lobby")));
  const emitter = new Emitter({ seeds: [servers[0].node.address], secret: SECRET, keepMissed: true });
  t.after(() => emitter.close());
  const client = keepUp(startConnecting(servers[0].url));
  t.after(() => client.disconnect());
  const [got, rejoined] = [listen(client, "said"), listen(client, "rejoined")];
  await until("it is there", () => rejoined.length === 2);
  emitter.to("lobby").emit("said", 1);
  await until("it has the first message", () => got.length === 1);
  const gone = once(client, "disconnect");
  client.io.engine.close();
  await gone;
  emitter.to("lobby").emit("said", 2);
  emitter.emit("said", 3);
  client.io.uri = servers[1].url;
  client.connect();
  await until("it has what it missed", () => got.length === 3);
  // Broadcasts to the whole namespace may arrive first.
  assert.deepEqual(got.flat().toSorted(), [1, 2, 3]);
  await until("it has the verdicts of its replay", () => rejoined.length >= 4);
  assert.ok(rejoined.every(([, , isComplete]) => isComplete));
});

test(
  "without `keepMissed`, messages have no offset, and `rejoin` only joins",
  { timeout: 120_000 },
  async (t) => {
    const server = await startServer();
    t.after(() => server.io.close());
    server.io.on("connection", async (socket) => {
      assert.equal(await rejoin(socket, ["a", 5]), true);
      server.io.to(5).emit("said", 1);
    });
    const client = keepUp(startConnecting(server.url));
    t.after(() => client.disconnect());
    const seen = [];
    client.onAny((...data) => seen.push(data));
    await until("it has the message", () => seen.length === 1);
    assert.deepEqual(seen, [["said", 1]]);
    await assert.rejects(rejoin(undefined, "a"), /expected a socket of Socket.IO/);
    const [socket] = server.io.of("/").sockets.values();
    await assert.rejects(rejoin(socket, "a", { since: new Date("never") }), /invalid since/);
  },
);
