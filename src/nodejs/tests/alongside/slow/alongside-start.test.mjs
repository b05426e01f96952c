// Servers with `alongside` reach each other through the old cluster until roomcast links them. Each message arrives once and in order.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Cutovers } from "../../../dist/alongside/cutover.js";
import {
  NEVER_MS,
  TEST_OPTIONS,
  startProxy,
  startServer,
  startUnlinked,
  untilCutOver,
  untilLinked,
  untilSubscribed,
} from "../alongside-servers.mjs";
import { startClient, startConnecting, until } from "../../cluster.mjs";
import { KINDS, closing } from "../old-adapters.mjs";

const range = (from, to) => Array.from({ length: to - from + 1 }, (_, index) => from + index);
const numbersFrom = (events, { name }) =>
  events.filter(([from]) => from === name).map(([, number]) => number);

/** Checks that the requests and commands of each sender reach each server once. */
async function checkRequests(senders, servers) {
  const names = servers.map(({ name }) => name).sort();
  for (const { io, name, adapter } of senders) {
    assert.equal(await adapter.serverCount(), servers.length);
    assert.deepEqual((await io.fetchSockets()).map(({ data }) => data.on).sort(), names);
    assert.equal(
      await adapter.countSockets({ rooms: new Set(["all"]), except: new Set(), flags: {} }),
      servers.length,
    );
    const rooms = await adapter.allRooms();
    assert.deepEqual(
      names.filter((name) => rooms.has(name)),
      names,
    );
    assert.deepEqual((await io.timeout(10_000).emitWithAck("name")).sort(), names);
    assert.deepEqual(
      (await io.serverSideEmitWithAck("name")).sort(),
      names.filter((other) => other !== name),
    );
    io.in("all").socketsJoin("more");
    await until("all have joined", () => servers.every(({ socket }) => socket.rooms.has("more")));
    io.in("all").socketsLeave("more");
    await until("all have left", () => servers.every(({ socket }) => !socket.rooms.has("more")));
  }
}

for (const [kind, createOld] of Object.entries(KINDS)) {
  test(
    `${kind}: no message is lost or duplicated before, while or after new servers link, even with a wrong secret`,
    TEST_OPTIONS,
    async () => {
      const old = await startServer("old", await createOld());
      const linking = await Promise.all(
        ["a", "b", "c"].map(async (name) => startUnlinked(name, await createOld())),
      );
      const stranger = await startUnlinked("stranger", await createOld(), { secret: "6e".repeat(32) });
      const senders = [...linking, stranger];
      const servers = [old, ...senders];
      await untilSubscribed(old, servers);
      await checkRequests([linking[0]], servers);

      let last = 0;
      const emit = () => {
        last += 1;
        for (const { io, name } of senders) {
          (last % 2 ? io : io.to("all")).emit("n", name, last);
          io.serverSideEmit("n", name, last);
        }
      };
      emit();
      senders.forEach(({ link }) => link(linking[0]));
      await until(
        "three are linked",
        () => (emit(), linking.every(({ adapter }) => adapter.native.servers() === 3)),
      );
      const linkedAt = last;
      await until("more is emitted", () => (emit(), last > linkedAt + 20));
      await checkRequests([linking[0], stranger], servers);
      // A late duplicate would arrive before this message.
      emit();
      for (const server of servers) {
        for (const sender of senders) {
          for (const events of server === sender ? [server.got] : [server.got, server.heard]) {
            await until(`${server.name} has the last message of ${sender.name}`, () =>
              numbersFrom(events, sender).includes(last),
            );
            assert.deepEqual(
              numbersFrom(events, sender),
              range(1, last),
              `from ${sender.name} to ${server.name}`,
            );
          }
        }
      }
      linking[0].io.in("stranger").disconnectSockets();
      await until("the client is disconnected", () => !stranger.client.connected);
    },
  );
}

/** Two new servers. Messages 1 to 5 are stuck in Redis, and 6 to 10 have arrived over roomcast. */
async function startWithStalledRedis(createOld, roomcast) {
  const proxy = await startProxy();
  const old = await startServer("old", await createOld());
  const sender = await startUnlinked("sender", await createOld());
  const receiver = await startUnlinked("receiver", await createOld(proxy.port), roomcast);
  await untilSubscribed(old, [sender, receiver]);
  const emit = (from, to) => range(from, to).forEach((number) => sender.io.emit("n", "sender", number));
  const received = async (count) => {
    await until(`${count} messages have arrived`, () => receiver.got.length >= count);
    return numbersFrom(receiver.got, sender);
  };
  let copies = 0;
  const { deliver } = receiver.adapter;
  receiver.adapter.deliver = (head, body, ...rest) => {
    copies += body.includes('"sender",10');
    deliver.call(receiver.adapter, head, body, ...rest);
  };
  proxy.pause();
  closing.push(proxy.resume);
  emit(1, 5);
  sender.node.outgoing.flush();
  receiver.link(sender);
  await untilLinked([sender, receiver]);
  emit(6, 10);
  await until("roomcast has brought its copies", () => copies > 0);
  return { proxy, sender, receiver, emit, received };
}

for (const [kind, createOld] of Object.entries(KINDS).filter(([kind]) => kind.includes("redis"))) {
  test(
    `${kind}: roomcast does not overtake a slow Redis, and then works without it`,
    TEST_OPTIONS,
    async () => {
      const { proxy, sender, receiver, emit, received } = await startWithStalledRedis(createOld);
      proxy.resume();
      assert.deepEqual(await received(10), range(1, 10));
      await untilCutOver(sender, receiver);

      proxy.pause();
      emit(11, 15);
      assert.deepEqual(await received(15), range(1, 15));
      const { client } = await startClient(receiver, receiver.io.of("/later").name);
      closing.push(() => client.close());
      client.on("n", (...args) => receiver.got.push(args));
      sender.io.of("/later").emit("n", "sender", 16);
      assert.deepEqual(await received(16), range(1, 16));
      proxy.resume();
      await receiver.adapter.serverCount();
    },
  );
}

for (const [kind, createOld] of Object.entries(KINDS).filter(([kind]) => kind.includes("redis"))) {
  test(
    `${kind}: messages and commands sent after linking reach a client that their sender added to a room before linking`,
    TEST_OPTIONS,
    async () => {
      const proxy = await startProxy();
      const old = await startServer("old", await createOld());
      const sender = await startUnlinked("sender", await createOld());
      const receiver = await startUnlinked("receiver", await createOld(proxy.port));
      await untilSubscribed(old, [sender, receiver]);
      const { io } = sender;
      proxy.pause();
      closing.push(proxy.resume);
      io.in("receiver").socketsJoin("first");
      sender.node.outgoing.flush();
      receiver.link(sender);
      await untilLinked([sender, receiver]);
      io.serverSideEmit("linked");
      // With sharded Redis, a broadcast to one room would need the subscription of that room.
      io.to(["first", "empty"]).emit("n", "sender", 1);
      io.in("first").socketsJoin("second");
      io.in("receiver").socketsLeave("first");
      io.emit("n", "sender", 2);
      const { id, lastNumber } = sender.adapter.cutovers;
      await until(
        "roomcast has brought its copies",
        () => receiver.adapter.cutovers.senders.get(id)?.highest >= lastNumber,
      );
      proxy.resume();
      await until("the last message has arrived", () => numbersFrom(receiver.got, sender).includes(2));
      assert.deepEqual([...receiver.socket.rooms], [receiver.socket.id, "all", "receiver", "second"]);
      assert.deepEqual(numbersFrom(receiver.got, sender), [1, 2]);
      await untilCutOver(sender, receiver);
    },
  );
}

test(
  "a Redis that stalls during the cutover delays messages for a limited time, and its late copies arrive once",
  TEST_OPTIONS,
  async () => {
    const { proxy, sender, receiver, received } = await startWithStalledRedis(
      KINDS["@socket.io/redis-adapter"],
      { requestsTimeout: 200 },
    );
    await until("the roomcast copies are delivered", () => numbersFrom(receiver.got, sender).includes(10));
    let hasPassed = false;
    receiver.client.on("end", () => (hasPassed = true));
    // A marker without a stamp travels through Redis only, behind the other copies.
    sender.adapter.legacy.responder.uid = "old";
    sender.adapter.legacy.send(
      "broadcast",
      { type: 2, data: ["end"] },
      { rooms: new Set(), except: new Set(), flags: {} },
    );
    proxy.resume();
    await until("Redis has delivered everything", () => hasPassed);
    assert.deepEqual(
      (await received(10)).sort((a, b) => a - b),
      range(1, 10),
    );
  },
);

test("a message has the same recovery offset on an unlinked server", TEST_OPTIONS, async () => {
  const createOld = KINDS["@socket.io/redis-adapter"];
  const old = await startServer("old", await createOld());
  const servers = await Promise.all(
    ["a", "b"].map(async (name) =>
      startUnlinked(name, await createOld(), {}, { connectionStateRecovery: {} }),
    ),
  );
  await untilSubscribed(old, servers);
  servers[0].io.emit("n", 1);
  await until("both clients have it", () => servers.every(({ got }) => got.length > 0));
  assert.equal(servers[0].got[0].length, 2);
  assert.deepEqual(servers[1].got, servers[0].got);
});

test("a server event does not wait for an unlinked server without a listener", TEST_OPTIONS, async () => {
  const createOld = KINDS["@socket.io/redis-adapter"];
  const old = await startServer("old", await createOld());
  const servers = await Promise.all(
    ["a", "b", "c"].map(async (name) => startUnlinked(name, await createOld())),
  );
  await untilSubscribed(old, servers);
  servers[1].io.removeAllListeners("name");
  assert.deepEqual((await servers[0].io.serverSideEmitWithAck("name")).sort(), ["c", "old"]);
});

for (const [kind, createOld] of Object.entries(KINDS).filter(([kind]) => kind.includes("redis"))) {
  test(`${kind}: a server that has left roomcast still reaches all clients once`, TEST_OPTIONS, async () => {
    const old = await startServer("old", await createOld());
    const [sender, receiver] = await Promise.all(
      ["sender", "receiver"].map(async (name) => startUnlinked(name, await createOld())),
    );
    await untilSubscribed(old, [sender, receiver]);
    receiver.link(sender);
    await untilLinked([sender, receiver]);
    await untilCutOver(sender, receiver);
    const check = async (servers, last) => {
      await until(`all have message ${last}`, () =>
        servers.every(({ got }) => numbersFrom(got, sender).includes(last)),
      );
      servers.forEach(({ got }) => assert.deepEqual(numbersFrom(got, sender), range(1, last)));
    };
    await sender.node.drain();
    sender.io.emit("n", "sender", 1);
    await check([old, receiver], 1);
    // A duplicate for the sender's client would arrive before this message.
    old.io.emit("n", "sender", 2);
    await check([old, sender, receiver], 2);
    await sender.io.close();
    sender.io.emit("n", "sender", 3);
    await check([old, receiver], 3);
  });
}

/** A receiver of numbered messages from one sender, without a network. */
function createReceiver(count) {
  const [sender, receiver] = [0, 1].map(() => new Cutovers(NEVER_MS, () => {}));
  const stamps = [undefined, ...range(1, count).map(() => sender.nextStamp(0))];
  const got = [];
  const fromLegacy = (number) => receiver.fromLegacy(stamps[number], (counts) => counts && got.push(number));
  const fromRoomcast = (number, provesLink, bytes = 1) => {
    const take = () => got.push(number);
    receiver.fromRoomcast(stamps[number], {
      bytes,
      linkedUs: provesLink ? 0 : undefined,
      take,
      skip: () => {},
      defer: () => take,
    });
  };
  return { got, fromLegacy, fromRoomcast };
}

/** All interleavings of two lists. */
function* merges(left, right) {
  if (left.length === 0 || right.length === 0) {
    return yield [...left, ...right];
  }
  for (const rest of merges(left.slice(1), right)) {
    yield [left[0], ...rest];
  }
  for (const rest of merges(left, right.slice(1))) {
    yield [right[0], ...rest];
  }
}

test("each message arrives once and in order, however the copies from the two clusters interleave", () => {
  const all = range(1, 6);
  // The link begins at `first`, and roomcast may resend one earlier broadcast.
  for (const first of all) {
    for (const request of range(first, 7)) {
      for (const resent of [[], ...range(1, first - 1).map((number) => [number])]) {
        for (const order of merges(
          all,
          [...resent, ...range(first, 6)].map((number) => -number),
        )) {
          const { got, fromLegacy, fromRoomcast } = createReceiver(6);
          order.forEach((number) =>
            number > 0 ? fromLegacy(number) : fromRoomcast(-number, -number === request),
          );
          assert.equal(got.join(), all.join(), `${order} with the request ${request}`);
        }
      }
    }
  }
});

test("held copies are released at the queue limits", () => {
  for (const [count, bytes] of [
    [10_002, 1],
    [18, 1 << 20],
  ]) {
    const { got, fromLegacy, fromRoomcast } = createReceiver(count);
    range(2, count - 1).forEach((number) => fromRoomcast(number, true, bytes));
    assert.deepEqual(got, []);
    fromRoomcast(count, true, bytes);
    range(1, count).forEach(fromLegacy);
    assert.deepEqual(got, [...range(2, count), 1]);
  }
});

for (const [kind, createOld] of Object.entries(KINDS)) {
  test(
    `${kind}: a namespace that reopens while its previous adapter is closing receives from the old cluster`,
    TEST_OPTIONS,
    async () => {
      const old = await startServer("old", await createOld());
      const both = await startUnlinked(
        "both",
        await createOld(),
        {},
        { cleanupEmptyChildNamespaces: true, connectionStateRecovery: {} },
      );
      const games = both.io.of(/^\/game-/).on("connection", (socket) => socket.join("all"));
      const connect = async () => {
        const client = startConnecting(`${both.url}/game-1`);
        closing.push(() => client.close());
        const [[socket]] = await Promise.all([once(games, "connection"), once(client, "connect")]);
        return { client, socket };
      };
      const first = await connect();
      const { adapter } = first.socket.nsp;
      // The handover of its sessions lasts until the namespace is open again.
      const close = adapter.recovery.close.bind(adapter.recovery);
      const reopened = once(both.io.of("/"), "new_namespace");
      adapter.recovery.close = () => reopened.then(close);
      first.client.io.engine.close();
      await once(first.socket, "disconnect");
      const { client } = await connect();
      await adapter.close();
      await both.adapter.serverCount();
      const game = old.io.of("/game-1");
      for (const [event, target] of [
        ["to all", game],
        ["to a room", game.to("all")],
      ]) {
        let count = 0;
        client.on(event, () => (count += 1));
        await until(`messages ${event} arrive`, () => (target.emit(event), count >= 10));
      }
    },
  );
}
