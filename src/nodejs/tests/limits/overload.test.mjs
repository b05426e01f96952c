// A burst waits, and an overflow or a mute client costs only those whom it concerns.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { describe, test } from "node:test";
import { Emitter, flush } from "../../dist/index.js";
import { SECRET, listen, startClient, startServer, until } from "../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";

const slowTest = process.env.ROOMCAST_SLOW === "1" ? test : () => {};
const QUEUE_BYTES = 1 << 20;
const TEXT = "x".repeat(50_000);
/** More messages of that size than fit into the queue. */
const FLOOD = range(30);

function range(length) {
  return Array.from({ length }, (_, number) => number);
}

function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Two servers. `whileBlocked` runs a function, and lets `server` read its queue only when its engine has everything from `sender`. */
async function startPair(t, keepMissed) {
  const [server] = await startReplayCluster(t, 1, { roomcast: { queueBytes: QUEUE_BYTES } });
  server.io.on("connection", rejoinRooms);
  const sender = await startServer([server.node.address], { roomcast: { keepMissed } });
  t.after(() => sender.io.close());
  await until("the servers have met", async () => (await sender.io.of("/").adapter.serverCount()) === 2);
  const whileBlocked = async (emit) => {
    // A round trip, after which the sender knows all rooms.
    await sender.io.timeout(60_000).fetchSockets();
    const read = t.mock.method(server.node.incoming, "read", () => {});
    await emit();
    await flush(sender.io, { timeout: 60_000 });
    const lost = once(server.node, "lost");
    read.mock.restore();
    server.node.catchUp();
    await lost;
  };
  return { server, sender, whileBlocked };
}

/** A page whose `reloads` are the rooms of its incomplete verdicts. */
async function openPage(t, server, rooms) {
  const page = Object.assign(await Page.open(t, server, rooms), { reloads: [] });
  await until("its rooms are live", () => [null, ...rooms].every((room) => page.live.has(room)));
  page.client.on("rejoined", (room, _ticket, isComplete) => isComplete || page.reloads.push(room));
  return page;
}

/** Waits until the pages have everything that is queued for them. */
function settle({ io }, pages) {
  io.emit("end");
  return Promise.all(pages.map(({ client }) => once(client, "end")));
}

describe("an overflow of the queue", { timeout: 200_000, concurrency: true }, () => {
  test("costs no kept message, and nobody reloads", async (t) => {
    const { server, sender, whileBlocked } = await startPair(t, true);
    const [page, quiet] = await Promise.all([
      openPage(t, server, ["busy", "other"]),
      openPage(t, server, ["quiet"]),
    ]);
    const local = listen(page.client, "local");
    await whileBlocked(async () => {
      FLOOD.forEach((number) => sender.io.to("busy").emit("said", number, TEXT));
      // It fits into the queue, but must not overtake the others.
      sender.io.to("other").emit("said", "small");
      await flush(sender.io, { timeout: 60_000 });
      server.io.to("busy").emit("local", 1);
    });
    await page.receives(FLOOD.length + 1);
    await settle(sender, [page, quiet]);
    assert.deepEqual([page.texts, local, page.reloads, quiet.reloads], [[...FLOOD, "small"], [[1]], [], []]);
  });

  test("leaves the cursor of a client that disconnects before the dropped messages", async (t) => {
    const { server, sender, whileBlocked } = await startPair(t, true);
    const page = await openPage(t, server, ["busy"]);
    const gone = once(page.client, "disconnect");
    server.node.once("lost", () => server.io.of("/").sockets.forEach(({ conn }) => conn.close()));
    await whileBlocked(() => {
      FLOOD.forEach((number) => sender.io.to("busy").emit("said", number, TEXT));
      sender.io.to("busy").emit("said", "small");
    });
    await gone;
    assert.deepEqual(await page.connect(server, ["busy"]), [true]);
    assert.deepEqual(page.texts, [...FLOOD, "small"]);
  });

  test("replays nothing to a client that a waiting command removes", async (t) => {
    const { server, sender, whileBlocked } = await startPair(t, true);
    const [removed, staying] = await Promise.all([
      openPage(t, server, ["secret"]),
      openPage(t, server, ["secret"]),
    ]);
    // The engine can begin the catch-up while the command is still in the queue.
    server.io.on("part", (number) => number === 19 && block(300));
    await whileBlocked(() => {
      range(20).forEach((number) => sender.io.serverSideEmit("part", number, TEXT));
      sender.io.in(removed.client.id).socketsLeave("secret");
      sender.io.to("secret").emit("said", "later", TEXT);
    });
    await staying.receives(1);
    await settle(sender, [removed, staying]);
    assert.deepEqual([removed.texts, staying.texts], [[], ["later"]]);
  });

  test("is reported once to each recipient of a message that no log has", async (t) => {
    const { server, sender, whileBlocked } = await startPair(t, false);
    const pages = await Promise.all(
      [["busy", "quiet"], ["quiet"], [], []].map((rooms) => openPage(t, server, rooms)),
    );
    const [, , named, joining] = pages.map(({ client }) => client.id);
    for (const _ of range(2)) {
      await whileBlocked(() => {
        sender.io.in(joining).socketsJoin("busy");
        FLOOD.forEach((number) => sender.io.to(["busy", named]).emit("said", number, TEXT));
      });
      await settle(sender, pages);
      assert.deepEqual(
        pages.map(({ reloads }) => reloads.splice(0)),
        [["busy"], [], [null], ["busy"]],
      );
    }
  });
});

describe("a job's burst", { timeout: 200_000 }, () => {
  async function startJob(t, roomcast) {
    const server = await startServer([], { roomcast });
    const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET });
    t.after(() => emitter.close().then(() => server.io.close()));
    const got = [];
    server.io.on("part", (number) => got.push(number));
    return { server, emitter, got };
  }

  test("goes to the engine in pieces, and keeps its order", async (t) => {
    const { emitter, got } = await startJob(t);
    await emitter.flush();
    const { mock } = t.mock.method(emitter.adapter, "send");
    FLOOD.forEach((number) => emitter.serverSideEmit("part", number, TEXT));
    assert.equal(mock.callCount(), 4);
    await until("all have arrived", () => got.length === FLOOD.length);
    assert.deepEqual(got, FLOOD);
  });

  test("has 512 MiB, unless a limit is set", async (t) => {
    const { server, emitter } = await startJob(t);
    const limited = new Emitter({ seeds: [server.node.address], secret: SECRET, memoryBytes: "64MiB" });
    assert.deepEqual(
      [server, emitter, limited].map(({ node }) => node.engine.memoryBytes() >> 20),
      [64, 512, 64],
    );
    await limited.close();
  });

  slowTest("arrives whole if it begins before the link, and exceeds the budget of a server", async (t) => {
    const { emitter, got } = await startJob(t, { queueBytes: "256MiB" });
    range(2000).forEach((number) => emitter.serverSideEmit("part", number, TEXT));
    await emitter.close();
    await until("all have arrived", () => got.at(-1) === 1999);
    assert.deepEqual(got, range(2000));
  });

  slowTest("keeps its order on a slow server whose replay asks a faster one", async (t) => {
    const { server, sender } = await startPair(t, true);
    const pages = await Promise.all(
      [["secret"], [], [], ["other"]].map((rooms) => openPage(t, server, rooms)),
    );
    const [, joining, named, returning] = pages;
    const witness = await startClient(sender);
    const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    await Promise.all([emitter.flush(), returning.drop(server)]);
    // A server that reads nothing would count as blocked.
    const { incoming, engine } = server.node;
    const timer = setInterval(incoming.read.bind(incoming, engine, Infinity), 300);
    const read = t.mock.method(incoming, "read", () => {});
    range(100).forEach((number) => emitter.serverSideEmit("part", number, TEXT));
    emitter.in("secret").socketsLeave("secret");
    emitter.in(joining.client.id).socketsJoin("new");
    ["secret", "new", named.client.id, witness.client.id].forEach((room) =>
      emitter.to(room).emit("said", room),
    );
    await once(witness.client, "said");
    await Promise.all([returning.connect(server, ["other"]), emitter.flush()]).finally(() => {
      clearInterval(timer);
      read.mock.restore();
      server.node.catchUp();
    });
    await settle({ io: emitter }, pages);
    assert.deepEqual(
      pages.map(({ texts }) => texts),
      [[], ["new"], [named.client.id], []],
    );
  });

  slowTest("outlasts the drain timeout if the process exits while the emitter closes", async (t) => {
    const { server, got } = await startJob(t, { queueBytes: 4 * QUEUE_BYTES });
    server.io.on("part", () => block(40));
    const program = `
      const { Emitter } = await import("${new URL("../../dist/index.js", import.meta.url)}");
      const emitter = new Emitter({ seeds: ["${server.node.address}"], secret: "${SECRET}" });
      await emitter.flush();
      for (let number = 0; number < 300; number++) emitter.serverSideEmit("part", number, "x".repeat(${TEXT.length}));
      emitter.close();
      setTimeout(() => process.exit(), 100);`;
    await once(
      spawn(process.execPath, ["--input-type=module", "--eval", program], {
        stdio: ["ignore", "ignore", "inherit"],
      }),
      "exit",
    );
    await until("all have arrived", () => got.length === 300);
  });

  slowTest("waits for a slow event loop", async (t) => {
    const { server, emitter, got } = await startJob(t, { queueBytes: 4 * QUEUE_BYTES });
    server.io.on("part", () => block(20));
    range(300).forEach((number) => emitter.serverSideEmit("part", number, TEXT));
    await emitter.flush();
    await until("all have arrived", () => got.length === 300);
  });
});

slowTest("a client that never acknowledges stops no other request", { timeout: 400_000 }, async (t) => {
  const [asker, server] = await startReplayCluster(t, 2);
  const [mute, polite] = [await startClient(server), await startClient(server)];
  const updates = listen(mute.client, "update");
  polite.client.on("question", (ack) => ack("yes"));
  const { adapter } = asker.io.of("/");
  // Without the timers of Socket.IO, which would keep this process running.
  const opts = { rooms: new Set([mute.socket.id]), flags: { timeout: 400_000 } };
  for (let sent = 1000; sent <= 17_000; sent += 1000) {
    range(1000).forEach(() =>
      adapter.broadcastWithAck(
        { type: 2, data: ["update"] },
        opts,
        () => {},
        () => {},
      ),
    );
    await until("the events are delivered", () => updates.length === sent);
  }
  assert.deepEqual(await asker.io.to(polite.socket.id).timeout(60_000).emitWithAck("question"), ["yes"]);
  assert.equal((await asker.io.timeout(60_000).fetchSockets()).length, 2);
  await flush(asker.io, { timeout: 60_000 });
  await until(
    "the evicted callbacks are freed",
    () => mute.socket.acks.size <= 16_384 && adapter.requests.size <= 16_384,
  );
  await server.io.close();
});
