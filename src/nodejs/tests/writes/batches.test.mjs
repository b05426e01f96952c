// When broadcasts are written, and which connections get batches. `batches-differential.test.mjs` compares their content and order.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { Agent, createServer } from "node:https";
import { after, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { Adapter } from "socket.io-adapter";
import { Server as Oldest } from "socket.io-oldest";
import { RecentJoins } from "../../dist/joins.js";
import { VOLATILE } from "../../dist/serving.js";
import { prepareHangUp } from "../../dist/shutdown/hang-up.js";
import { Activity } from "../../dist/writes/activity.js";
import { BATCH_BYTES } from "../../dist/writes/batch.js";
import { REPLAY_AUTH, countPaths, deliverRemote, nextTick, readTogether, streamOf } from "./batches.mjs";
import {
  listen,
  metrics,
  startClient,
  startCluster,
  startConnecting,
  startServer,
  until,
} from "../cluster.mjs";

const MEMBERS = 4;
const servers = [];
after(() => Promise.all(servers.map(({ io }) => io.close())));

const range = (length) => Array.from({ length }, (_, number) => number);

async function startRoom(server, clientOptions) {
  servers.push((server ??= await startServer()));
  const members = [];
  while (members.length < MEMBERS) {
    const { client, socket } = await startClient(server, "/", clientOptions);
    socket.join(["room", "quiet"]);
    members.push({ client, socket, got: listen(client, "said") });
  }
  const room = server.io.to("room");
  /** Makes the room busy. The last of these broadcasts is held. */
  const warmUp = async () => {
    await nextTurn();
    for (let count = 0; count < 9; count++) {
      room.emit("warm");
      await nextTick();
    }
  };
  return { ...server, ...members[0], members, room, warmUp, paths: countPaths(server) };
}

async function receives(got, expected) {
  await until("the client has the last message", () => got.at(-1)?.[0] === expected.at(-1));
  assert.deepEqual(
    got.map(([first]) => first),
    expected,
  );
}

async function metric(status, name) {
  return Number(
    (await metrics(status))
      .split("\n")
      .find((line) => line.startsWith(`roomcast_${name} `))
      ?.split(" ")[1],
  );
}

/** Records the buffers that a stream is given past `ws`, which always passes a callback. */
function directWrites(t, socket) {
  const { mock } = t.mock.method(streamOf(socket), "write");
  return () =>
    mock.calls
      .map((call) => call.arguments)
      .flatMap((args) => (args.length === 1 && args[0].includes("said") ? args : []));
}

async function startTlsRoom() {
  // A pre-shared key needs no certificate.
  const psk = Buffer.alloc(16, 1);
  const tls = { ciphers: "PSK", maxVersion: "TLSv1.2" };
  const server = await startServer([], { http: createServer({ ...tls, pskCallback: () => psk }) });
  const agent = new Agent({
    ...tls,
    pskCallback: () => ({ psk, identity: "test" }),
    checkServerIdentity: () => undefined,
  });
  return startRoom({ ...server, url: server.url.replace("http", "https") }, { agent });
}

/** A pause of the process then neither makes a room quiet nor ends a hold. */
function stopClock(t) {
  const now = performance.now();
  t.mock.method(performance, "now", () => now);
}

test("a room is busy from its ninth broadcast until a pause, and a long turn does not hold it for ever", () => {
  const activity = new Activity();
  range(8).forEach((turn) => assert.equal(activity.next(turn, turn, true), "single"));
  for (const { turn, ms, isLocal = true, pace } of [
    { turn: 8, ms: 10, pace: "prompt" },
    { turn: 8, ms: 100, pace: "held" },
    { turn: 8, ms: 1100, pace: "held" },
    { turn: 8, ms: 1101, pace: "prompt" },
    { turn: 9, ms: 1350, isLocal: false, pace: "held" },
    { turn: 10, ms: 1601, pace: "single" },
    ...Array(7).fill({ turn: 10, ms: 1602, pace: "single" }),
    { turn: 11, ms: 3000, pace: "prompt" },
    { turn: 12, ms: 3251, pace: "single" },
  ]) {
    assert.equal(activity.next(turn, ms, isLocal), pace, `at ${ms} ms`);
  }
});

test("the first broadcast of a turn is held only during sustained bursts", () => {
  const activity = new Activity();
  const firsts = [8, 8, 8, 7, 8].map(
    (count, turn) => range(count).map(() => activity.next(turn, turn, true))[0],
  );
  assert.deepEqual(firsts, ["single", "prompt", "held", "held", "prompt"]);
});

test("only the later broadcasts of a busy room wait for the end of the turn", async (t) => {
  const { io, room, socket, warmUp } = await startRoom();
  stopClock(t);
  const isWritten = async (action) => {
    await nextTick();
    const before = streamOf(socket).bytesWritten;
    await action();
    return streamOf(socket).bytesWritten > before && socket.conn.writeBuffer.length === 0;
  };
  await warmUp();
  for (const target of [socket, io.to("quiet"), io.to("quiet"), ...Array(10).fill(io.to(socket.id))]) {
    assert.equal(await isWritten(() => room.emit("said")), false);
    assert.equal(await isWritten(() => target.emit("said")), true);
  }
  assert.equal(await isWritten(() => room.emit("said")), false);
  assert.equal(await isWritten(nextTurn), true);
  assert.equal(await isWritten(() => room.emit("said")), true, "the first of a turn");
});

test("a held batch drops no volatile message, and a stalled client gets none", async (t) => {
  const { io, room, socket, got, warmUp } = await startRoom();
  stopClock(t);
  const emitAll = (first) => {
    room.emit("said", first);
    room.volatile.emit("said", first + 1);
    deliverRemote(io.sockets, ["room"], ["said", first + 2], VOLATILE);
    socket.volatile.emit("said", first + 3);
  };
  await warmUp();
  streamOf(socket).cork();
  emitAll(0);
  await nextTurn();
  emitAll(10);
  streamOf(socket).uncork();
  socket.emit("said", "end");
  await receives(got, [0, 1, 2, 3, 10, "end"]);
});

test("a loop of volatile broadcasts delivers one for each tick", async (t) => {
  const { room, got, warmUp } = await startRoom();
  stopClock(t);
  await warmUp();
  for (const first of [0, 10]) {
    range(5).forEach((number) => room.volatile.emit("said", first + number));
    await nextTick();
  }
  room.emit("said", "end");
  await receives(got, [0, 10, "end"]);
});

test("every way to close a connection writes its held batch first", async (t) => {
  const { io, room, members, warmUp } = await startRoom();
  stopClock(t);
  await warmUp();
  room.emit("said", "last");
  members[0].socket.conn.close(true);
  members[1].socket.conn.close();
  members[2].socket.disconnect(true);
  await io.close();
  await until("all have gone", () => members.every(({ client }) => client.disconnected));
  members.forEach(({ got }) => assert.deepEqual(got, [["last"]]));
});

test("closing the transport or its WebSocket writes the held batch first", async (t) => {
  const { room, members, warmUp } = await startRoom();
  stopClock(t);
  await warmUp();
  room.emit("said", "last");
  const transports = members.map(({ socket }) => socket.conn.transport);
  transports[0].close();
  transports[1].socket.close();
  transports[2].socket.close(4001, "banned");
  transports[3].socket.terminate();
  await until("all have gone", () => members.every(({ client }) => client.disconnected));
  members.forEach(({ got }) => assert.deepEqual(got, [["last"]]));
});

test("over TLS, a written batch drops no volatile message, and a stalled client gets none", async (t) => {
  const { io, socket, got, warmUp } = await startTlsRoom();
  stopClock(t);
  await warmUp();
  await until("all is written", () => socket.conn.writeBuffer.length + streamOf(socket).writableLength === 0);
  for (const number of range(5)) {
    deliverRemote(io.sockets, ["room"], ["said", number], VOLATILE);
    await nextTurn();
  }
  streamOf(socket).cork();
  socket.volatile.emit("said", 5);
  await nextTurn();
  socket.volatile.emit("said", "dropped");
  streamOf(socket).uncork();
  socket.emit("said", "end");
  await receives(got, [...range(6), "end"]);
});

test("a busy room follows direct edits of its members", async () => {
  const server = await startRoom();
  const { io, room, socket, got, warmUp } = server;
  const other = await startClient(server);
  const otherGot = listen(other.client, "said");
  const ids = io.sockets.adapter.rooms.get("room");
  const original = new Set(ids);
  await warmUp();
  ids.delete(socket.id);
  ids.add(other.socket.id);
  room.emit("said", "swapped");
  ids.clear();
  original.forEach((id) => ids.add(id));
  room.emit("said", "restored");
  io.emit("said", "end");
  await receives(got, ["restored", "end"]);
  await receives(otherGot, ["swapped", "end"]);
  assert.deepEqual(ids, original);
});

test("wrappers of the adapter's methods get every broadcast, also with replay", async (t) => {
  for (const keepMissed of [false, true]) {
    const { io, room, warmUp } = await startRoom(await startServer([], { roomcast: { keepMissed } }), {
      auth: REPLAY_AUTH,
    });
    for (const name of ["apply", "computeExceptSids", "_encode"]) {
      await warmUp();
      const { mock } = t.mock.method(io.sockets.adapter, name);
      room.emit("said");
      assert.equal(mock.callCount(), 1, name);
      mock.restore();
    }
  }
});

test("process.exit writes the held batches", async (t) => {
  const child = spawn(
    process.execPath,
    [fileURLToPath(new URL("../fixtures/busy-exit.mjs", import.meta.url))],
    {
      stdio: ["ignore", "pipe", "inherit"],
    },
  );
  t.after(() => child.kill());
  const url = String(await once(child.stdout, "data")).trim();
  const clients = range(MEMBERS).map(() => startConnecting(url));
  const got = clients.map((client) => listen(client, "said"));
  await Promise.all(clients.map((client) => once(client, "disconnect")));
  got.forEach((list) => assert.deepEqual(list.flat(), range(21)));
});

test("an observer sees every packet", async () => {
  const { io, room, socket, warmUp, paths } = await startRoom();
  const { conn, client } = socket;
  let seen;
  const see = (...args) =>
    seen.push(...(JSON.stringify(args.filter((arg) => !arg.transport)).match(/seen \d/g) ?? []));
  const on = (emitter, event) => () => {
    emitter.on(event, see);
    return () => emitter.off(event, see);
  };
  const wrap = (object, name) => () => {
    const original = object[name];
    object[name] = function (...args) {
      see(args[0]);
      return original.apply(this, args);
    };
    return () => (object[name] = original);
  };
  // The first four begin while a batch is held.
  const observers = [
    on(conn, "packetCreate"),
    on(conn, "flush"),
    on(io.engine, "flush"),
    wrap(conn, "write"),
  ];
  observers.push(
    wrap(client, "writeToEngine"),
    wrap(conn.transport, "send"),
    wrap(Adapter.prototype, "broadcast"),
  );
  for (const [index, observe] of observers.entries()) {
    const { batched } = paths;
    await warmUp();
    assert.ok(paths.batched > batched);
    if (index >= 4) await nextTurn();
    seen = [];
    const stop = observe();
    range(3).forEach((number) => room.emit("said", `seen ${number}`));
    await nextTurn();
    stop();
    assert.deepEqual([...new Set(seen)], ["seen 0", "seen 1", "seen 2"], `observer ${index}`);
  }
});

test("a new flush listener sees the queued batches as ordinary packets", async () => {
  const { room, socket, warmUp } = await startRoom();
  await warmUp();
  streamOf(socket).cork();
  socket.emit("stalls");
  const [text, bytes] = ["é".repeat(100), Buffer.from([1, 2])];
  room.emit("said", text);
  room.emit("said", bytes);
  const flushed = once(socket.conn, "flush");
  streamOf(socket).uncork();
  const [packets] = await flushed;
  assert.deepEqual(
    packets.map(({ data }) => data),
    [`2["said","${text}"]`, '51-["said",{"_placeholder":true,"num":0}]', bytes],
  );
});

for (const [name, options, clientOptions] of [
  ["compression of every message", { perMessageDeflate: { threshold: 0 } }],
  ["the oldest Socket.IO", { Server: Oldest }],
  ["base64", {}, { query: { b64: 1 } }],
]) {
  test(`clients with ${name} get ordinary packets`, async () => {
    const { room, got, paths } = await startRoom(await startServer([], options), clientOptions);
    range(20).forEach((number) => room.emit("said", number, Buffer.alloc(1)));
    await receives(got, range(20));
    assert.deepEqual(paths, { batched: 0, single: 20 * MEMBERS });
  });
}

test("with compression, messages below the threshold and uncompressed ones are batched", async (t) => {
  const options = { perMessageDeflate: { threshold: 200 } };
  const negotiated = await startRoom(await startServer([], options));
  const plain = await startRoom(await startServer([], options), { perMessageDeflate: false });
  stopClock(t);
  const text = (bytes) => "é".padEnd(bytes - '42["said",""]'.length - 1, "x");
  for (const [{ room, got, warmUp, paths }, expected] of [
    [negotiated, [1, 0, 1, 0, 1]],
    [plain, [1, 1, 1, 1, 1]],
  ]) {
    await warmUp();
    const values = [text(199), text(200), Buffer.alloc(199), Buffer.alloc(200), text(5000)];
    const shares = values.map((value) => {
      const { batched } = paths;
      room.compress(value !== values.at(-1)).emit("said", value);
      return (paths.batched - batched) / MEMBERS;
    });
    assert.deepEqual(shares, expected);
    await receives(got, values);
  }
});

test("a batch waits for the compression of earlier messages, also before a close", async (t) => {
  const { io, room, socket, got, warmUp, paths } = await startRoom(
    await startServer([], { perMessageDeflate: true }),
  );
  stopClock(t);
  const settle = async () => {
    await nextTurn();
    await until("the connection is idle", () => socket.conn.transport.writable);
  };
  await warmUp();
  await settle();
  // `ws` reports no buffered bytes while it compresses this.
  socket.emit("said", Buffer.alloc(0));
  room.emit("said", 0);
  await settle();
  const [{ batched }, { bytesWritten }] = [paths, streamOf(socket)];
  const values = [1, 2, "x".repeat(9000), 3, "y".repeat(9000), 4];
  readTogether(values.map((value) => ({ nsp: io.sockets, rooms: ["room"], event: ["said", value] })));
  socket.conn.close();
  await receives(got, [Buffer.alloc(0), 0, ...values]);
  assert.equal(paths.batched - batched, 4 * MEMBERS);
  assert.ok(streamOf(socket).bytesWritten - bytesWritten < 1000, "the large ones are compressed");
});

test("with compression, a write that the kernel does not take at once adds no frame", async () => {
  const { room, socket, got } = await startRoom(await startServer([], { perMessageDeflate: true }));
  await until("the connection is idle", () => socket.conn.transport.writable);
  streamOf(socket).cork();
  room.compress(false).emit("said", 0);
  assert.equal(streamOf(socket).writableLength, 2 + '42["said",0]'.length);
  streamOf(socket).uncork();
  room.emit("said", 1);
  await receives(got, range(2));
});

test("broadcasts from another server are batched, and the metric counts both paths", async (t) => {
  const [here, there] = await startCluster(2);
  servers.push(there);
  const { got, node, paths } = await startRoom(here);
  stopClock(t);
  await until("the room is busy", () => there.io.to("room").emit("warm") && paths.batched > 0);
  range(20).forEach((number) => there.io.to("room").emit("said", number));
  await receives(got, range(20));
  assert.ok(paths.batched > 20 * MEMBERS && paths.single > 0);
  const status = node.serveStatus("127.0.0.1:0");
  for (const path of ["batched", "single"]) {
    await until(
      `the metric has the ${path} ones`,
      async () => (await metric(status, `client_deliveries_total{path="${path}"}`)) === paths[path],
    );
  }
});

test("forwarded WebSockets get batches", async () => {
  const [owner, other] = await startCluster(2);
  servers.push(other);
  const { room, got, members, paths } = await startRoom(owner, {
    transports: ["polling", "websocket"],
    upgrade: false,
  });
  members.forEach(({ client }) =>
    Object.assign(client.io.engine, { port: new URL(other.url).port })._probe("websocket"),
  );
  await until("all have upgraded", () => members.every(({ socket }) => socket.conn.upgraded));
  assert.ok(
    members.every(
      ({ client }) => new URL(client.io.engine.transport.ws.url).port === new URL(other.url).port,
    ),
  );
  range(20).forEach((number) => room.emit("said", number));
  await receives(got, range(20));
  assert.equal(paths.batched, 12 * MEMBERS);
});

test("batches are shared and limited, and count once toward the backlog limit", async () => {
  const { node, room, members } = await startRoom(
    await startServer([], { roomcast: { clientMemoryBytes: 1 << 20 } }),
  );
  const status = node.serveStatus("127.0.0.1:0");
  members.forEach(({ socket }) => streamOf(socket).cork());
  const emit = () => range(600).forEach(() => room.emit("said", "x".repeat(900)));
  emit();
  const [first, second] = members.map(({ socket }) => socket.conn.writeBuffer.at(-2));
  const { length } = Buffer.concat(first.buffers());
  assert.ok(first === second && length > BATCH_BYTES - 1000 && length <= BATCH_BYTES);
  await until(
    "the backlog is measured",
    async () => (await metric(status, "client_backlog_bytes")) > 600 * 900,
  );
  assert.ok((await metric(status, "client_backlog_bytes")) < 1 << 20);
  emit();
  await until("all are evicted", async () => (await metric(status, "slow_clients_total")) === MEMBERS);
});

test("a replay client gets a ping within every 64 KiB of batches", async () => {
  const { room, client, paths } = await startRoom(await startServer([], { roomcast: { keepMissed: true } }), {
    auth: REPLAY_AUTH,
  });
  const stretches = [0];
  let count = 0;
  client.io.engine.on("packet", ({ type, data }) => {
    if (type === "ping") return stretches.push(0);
    stretches[stretches.length - 1] += data.length;
    count += Number(data.includes('"said"'));
  });
  range(300).forEach(() => room.emit("said", "x".repeat(900)));
  await until("all have arrived", () => count === 300);
  assert.equal(paths.batched, 292 * MEMBERS);
  assert.ok(Math.max(...stretches) <= 64 << 10, String(stretches));
});

for (const [name, keepMissed] of [
  ["plain", false],
  ["replay", true],
]) {
  test(`idle ${name} clients get the same buffer directly, from quiet and busy rooms`, async (t) => {
    const server = await startServer([], { roomcast: { keepMissed } });
    const { io, room, members, warmUp } = await startRoom(server, { auth: REPLAY_AUTH });
    stopClock(t);
    const writes = members.map(({ socket }) => directWrites(t, socket));
    await nextTurn();
    io.to("quiet").emit("said", "text");
    await nextTick();
    io.to("quiet").emit("said", Buffer.alloc(1));
    await nextTick();
    readTogether(range(2).map((number) => ({ nsp: io.sockets, rooms: ["quiet"], event: ["said", number] })));
    await warmUp();
    room.emit("said", "held");
    // The end of the turn would race the positions of the replay.
    server.node.writes.stopBatching();
    for (const written of writes) {
      assert.equal(written().length, 4);
      written().forEach((buffer, index) => assert.equal(buffer, writes[0]()[index]));
    }
  });
}

test("a large quiet room follows joins, leaves and exceptions, also in a nested broadcast", async () => {
  const server = await startRoom();
  const { io, room, members, paths } = server;
  for (let count = 0; count < 32; count++) (await startClient(server)).socket.join("room");
  const [leaves, returns, excepted, listens] = members.map(({ socket }) => socket);
  room.emit("said", 0);
  [leaves, returns].forEach((socket) => socket.leave("room"));
  await nextTick();
  deliverRemote(io.sockets, ["room"], ["said", 1]);
  returns.join("room");
  listens.onAnyOutgoing((_, said) => said === 2 && room.emit("said", "nested"));
  excepted.to(["room", returns.id]).emit("said", 2);
  io.emit("said", "end");
  const expected = [[0], [0, "nested", 2], [0, 1, "nested"], [0, 1, "nested", 2]];
  for (const [index, { got }] of members.entries()) await receives(got, [...expected[index], "end"]);
  assert.deepEqual(paths, { batched: 0, single: 36 + 34 + 35 + 34 + 36 });
});

test("a replay client gets a ping within every 64 KiB of direct writes", async () => {
  const { io, client, socket } = await startRoom(await startServer([], { roomcast: { keepMissed: true } }), {
    auth: REPLAY_AUTH,
  });
  let packets = "";
  client.io.engine.on("packet", ({ type, data }) => (packets += type === "ping" ? "|" : data));
  for (const said of [...Array(30).fill("x".repeat(9000)), "the end"]) {
    io.to(socket.id).emit("said", said);
    await nextTurn();
  }
  await until("all have arrived", () => packets.includes("the end"));
  assert.ok(packets.split("|").every(({ length }) => length <= 64 << 10));
});

test("without batchWrites, engine.io writes every broadcast", async (t) => {
  const { room, socket, got } = await startRoom(await startServer([], { roomcast: { batchWrites: false } }));
  const written = directWrites(t, socket);
  room.emit("said", 0);
  await receives(got, [0]);
  assert.deepEqual(written(), []);
});

test("direct writes have the drain events, send callbacks and volatile drops of engine.io", async () => {
  const play = async (batchWrites) => {
    const { io, room, socket, got } = await startRoom(await startServer([], { roomcast: { batchWrites } }));
    const { conn } = socket;
    const log = [];
    const note = (name) => () => log.push([name, conn.transport.writable, conn.writeBuffer.length]);
    await nextTurn();
    conn.on("drain", note("connection"));
    conn.transport.on("drain", note("transport"));
    io.engine.on("drain", (drained) => drained === conn && note("engine")());
    for (const first of [0, 10]) {
      // The second time, the stream does not take the write.
      if (first > 0) streamOf(socket).cork();
      room.volatile.emit("said", first);
      room.volatile.emit("said", "dropped");
      socket.volatile.emit("said", "dropped");
      room.emit("said", first + 1);
      const sent = new Promise((resolve) =>
        conn.write(`2["said",${first + 2}]`, {}, () => resolve(note("callback")())),
      );
      note("emitted")();
      await nextTick();
      note("next tick")();
      streamOf(socket).uncork();
      await sent;
    }
    const events = [...log];
    await receives(got, [0, 1, 2, 10, 11, 12]);
    return events;
  };
  assert.deepEqual(await play(true), await play(false));
});

for (const [name, start] of [
  ["TCP", startRoom],
  ["TLS", startTlsRoom],
]) {
  test(`over ${name}, held batches stay out of writeBuffer`, async (t) => {
    const { room, socket, got, warmUp } = await start();
    stopClock(t);
    await warmUp();
    await nextTurn();
    await until(
      "all is written",
      () => socket.conn.transport.writable && streamOf(socket).writableLength === 0,
    );
    for (const number of range(30)) {
      room.emit("said", number, "x".repeat(1500));
      assert.equal(socket.conn.writeBuffer.length, 0);
      await nextTick();
    }
    await receives(got, range(30));
  });

  test(`over ${name}, a client that stops reading fills writeBuffer, and then gets all but the volatile messages`, async () => {
    const { room, client, socket, got, members } = await start();
    members.slice(1).forEach((member) => member.socket.join("others"));
    const target = room.except("others");
    const { ws } = client.io.engine.transport;
    ws.pause();
    let count = 0;
    while (socket.conn.writeBuffer.length < 16) {
      assert.ok(count < 10_000, "the kernel cannot have taken so much");
      target.emit("said", count++, "x".repeat(10_000));
      await nextTurn();
    }
    target.volatile.emit("said", "dropped");
    target.emit("said", count++);
    ws.resume();
    await receives(got, range(count));
  });
}

test("held batches that the stream does not take count toward the backlog limit", async (t) => {
  const { node, room, members, warmUp } = await startRoom(
    await startServer([], { roomcast: { clientMemoryBytes: 1 << 20 } }),
  );
  stopClock(t);
  const status = node.serveStatus("127.0.0.1:0");
  await warmUp();
  members.forEach(({ socket }) => streamOf(socket).cork());
  range(200).forEach(() => room.emit("said", "x".repeat(9000)));
  await until("all are evicted", async () => (await metric(status, "slow_clients_total")) === MEMBERS);
});

test("a failed direct write is a transport error", async () => {
  const { room, socket } = await startRoom();
  await nextTurn();
  const disconnected = once(socket, "disconnect");
  streamOf(socket).destroy();
  room.emit("said");
  assert.equal((await disconnected)[0], "transport error");
});

test("a held batch precedes any other packet, also if the application removes listeners", async (t) => {
  const { room, members, warmUp } = await startRoom();
  stopClock(t);
  await warmUp();
  room.emit("said", 0);
  const [direct, raw, removed, replaced] = members.map(({ socket }) => socket);
  removed.conn.removeAllListeners("packetCreate");
  const created = t.mock.fn();
  replaced.conn.removeAllListeners("packetCreate").on("packetCreate", created);
  room.emit("said", 1);
  assert.equal(created.mock.callCount(), 1);
  raw.conn.send('2["said",2]');
  [direct, removed, replaced].forEach((socket) => socket.emit("said", 2));
  room.emit("said", 3);
  for (const { got } of members) await receives(got, range(4));
});

test("a hang-up by the transport writes the held batch first", async (t) => {
  const { room, client, socket, got, warmUp } = await startRoom();
  stopClock(t);
  const written = directWrites(t, socket);
  await warmUp();
  room.emit("said", "last");
  prepareHangUp(socket.conn);
  socket.conn.onClose("transport close");
  assert.equal(written().length, 1);
  await until("the client has gone", () => client.disconnected);
  assert.deepEqual(got, [["last"]]);
});

test("a stream with writeShared gets buffers through it, until it refuses one", async (t) => {
  const { room, socket, got, warmUp } = await startRoom();
  stopClock(t);
  const stream = streamOf(socket);
  const write = stream.write.bind(stream);
  const written = directWrites(t, socket);
  stream.writeShared = (data) => {
    const isTaken = !data.includes('"said",2');
    if (isTaken) write(data);
    return isTaken;
  };
  room.emit("said", 0);
  await warmUp();
  [1, 2, 3].forEach((number) => room.emit("said", number, "x".repeat(1500)));
  await receives(got, range(4));
  assert.equal(written().length, 2);
});

test("observers and wrappers of ws see the broadcasts of a quiet room", async (t) => {
  const { room, members } = await startRoom();
  await nextTurn();
  const conns = members.map(({ socket }) => socket.conn);
  const created = t.mock.fn();
  conns[0].on("packetCreate", created);
  const spies = [
    created,
    t.mock.method(conns[1], "write"),
    t.mock.method(conns[2].transport.socket, "send"),
    t.mock.method(conns[3].transport.socket._sender, "sendFrame"),
  ];
  room.emit("said", 0, Buffer.alloc(1));
  spies.forEach(({ mock }, index) => assert.ok(mock.callCount() > 0, `observer ${index}`));
  for (const { got } of members) await receives(got, [0]);
});

test("a fake process.nextTick leaves no transport busy", async (t) => {
  const { io, socket, got } = await startRoom();
  const stream = streamOf(socket);
  const shared = [];
  stream.writeShared = (data) => shared.push(data) > 0;
  await nextTurn();
  const { mock } = t.mock.method(process, "nextTick", () => {});
  io.local.to(socket.id).emit("said", 0);
  mock.restore();
  stream.write(shared[0]);
  socket.emit("said", 1);
  await receives(got, [0, 1]);
});

test("the candidates for a late join include every one, in rooms of any size", () => {
  const joins = new RecentJoins();
  // Commands from other servers make the times unordered.
  range(1500).forEach((id) => joins.add(id, "room", id - (id % 7) * 5));
  for (const ids of [[1499], [3, 1470, 1498], range(1500)]) {
    for (const us of [0, 500, 1400, 1469, 1490, 1498]) {
      const visited = new Set();
      joins.forEachCandidate(new Set(ids), us, (id) => visited.add(id));
      assert.deepEqual(
        ids.filter((id) => joins.isAfter(id, "room", us) && !visited.has(id)),
        [],
      );
    }
  }
});
