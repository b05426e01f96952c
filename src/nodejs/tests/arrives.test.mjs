// What clients and servers get from another server is what they get from their own.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { WebSocket } from "ws";
import { listen, startClient, startCluster, until } from "./cluster.mjs";

describe("two servers", { timeout: 250_000 }, () => {
  let servers, client, socket;

  before(async () => {
    servers = await startCluster(2, { allowEIO3: true });
    ({ client, socket } = await startClient(servers[1]));
  });

  after(async () => {
    client?.disconnect();
    await Promise.all(servers?.map(({ io }) => io.close()) ?? []);
  });

  test("volatile messages for an idle client arrive, although its server was busy", async () => {
    const numbers = Array.from({ length: 20 }, (_, number) => number);
    // Any of them may be dropped on its way, but not each time.
    await until("all of them arrive", async () => {
      const got = listen(client, "volatile");
      const others = listen(client, "ordinary");
      for (const number of numbers) {
        servers[0].io.emit("ordinary", number);
        servers[0].io.volatile.emit("volatile", number);
      }
      // They leave with the next turn of the event loop. Then it stands until all are there, and reads them together.
      await setImmediate();
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 300);
      await until("the others are there", () => others.length === numbers.length);
      servers[0].io.emit("end");
      await once(client, "end");
      client.off();
      return got.length === numbers.length;
    });
  });

  test("volatile messages keep their place among others", async () => {
    const got = listen(client, "moved");
    for (let round = 0; round < 200; round++) {
      await setImmediate();
      if (round % 20 === 0) {
        // The first messages to a new room can make others wait.
        socket.join(`room ${round}`);
      }
      servers[0].io.emit("moved", 3 * round);
      servers[0].io.volatile.emit("moved", 3 * round + 1);
      servers[0].io.emit("moved", 3 * round + 2);
    }
    await until("the last one is there", () => got.at(-1)?.[0] === 599);
    assert.deepEqual(got.map(([number]) => number), got.map(([number]) => number).sort((a, b) => a - b));
    assert.ok(got.length > 400);
  });

  test("messages keep their order across namespaces, and come before the end of the connection", async () => {
    servers[1].io.of("/chat");
    const main = (await startClient(servers[1])).client;
    const chat = main.io.socket("/chat");
    await once(chat, "connect");
    const got = [];
    main.on("said", (number) => got.push(number));
    chat.on("said", (number) => got.push(number));
    const [here, there] = ["/", "/chat"].map((path) => servers[0].io.of(path));
    [here, there, there, here, there].forEach((namespace, number) => namespace.emit("said", number));
    servers[0].io.disconnectSockets(true);
    await once(chat, "disconnect");
    assert.deepEqual(got, [0, 1, 2, 3, 4]);
    ({ client, socket } = await startClient(servers[1]));
  });

  test("compress(false) counts on every server", async () => {
    const compressed = [];
    socket.conn.on("packetCreate", ({ data, options }) => /said/.test(data) && compressed.push(options.compress));
    servers[0].io.compress(false).emit("said", 1);
    servers[0].io.emit("said", 2);
    servers[0].io.compress(true).emit("said", 3);
    await until("all are there", () => compressed.length === 3);
    assert.deepEqual(compressed, [false, true, true]);
  });

  test("serverSideEmit has the values that emit has", async () => {
    const date = new Date(0);
    const bytes = Buffer.from([0, 255]);
    const args = [bytes, new Uint8Array(bytes), { list: [new Uint8Array(bytes).buffer, date] }, date, undefined, { type: "Buffer" }];
    const expected = [bytes, bytes, { list: [bytes, date.toJSON()] }, date.toJSON(), null, { type: "Buffer" }];
    servers[1].io.on("values", (...values) => values.pop()(values));
    servers[1].io.on("one", (value, ack) => ack(value));
    assert.deepEqual(await servers[0].io.serverSideEmitWithAck("values", ...args), [expected]);
    for (const [index, arg] of args.entries()) {
      assert.deepEqual(await servers[0].io.serverSideEmitWithAck("one", arg), [expected[index]]);
    }
    // Which is what clients get.
    client.on("values", (...values) => values.pop()(values));
    assert.deepEqual(await servers[0].io.timeout(20_000).emitWithAck("values", ...args), [expected]);
  });

  test("a disconnect handler that throws keeps no other client connected", async () => {
    const clients = [];
    for (const server of [servers[0], servers[0], servers[1]]) {
      clients.push(await startClient(server));
    }
    clients.forEach(({ socket }) => socket.join("leaves"));
    clients[0].socket.on("disconnect", () => {
      throw new Error("on purpose");
    });
    const gone = clients.map(({ client }) => once(client, "disconnect"));
    assert.throws(() => servers[0].io.in("leaves").disconnectSockets(), /on purpose/);
    assert.deepEqual((await Promise.all(gone)).map(([reason]) => reason), Array(3).fill("io server disconnect"));
  });

  test("a client of version 2 answers, whatever id the program has given it", async (t) => {
    const { io, url } = servers[1];
    t.mock.method(io.engine, "generateId", () => "user.7");
    const old = new WebSocket(`${url.replace("http", "ws")}/socket.io/?EIO=3&transport=websocket`);
    t.after(() => old.close());
    const [{ id }] = await once(io, "connection");
    assert.equal(id, "user.7");
    old.on("message", (data) => {
      const [, number] = /^42(\d+)\["ask"\]$/.exec(data) ?? [];
      if (number) {
        old.send(`43${number}["yes"]`);
      }
    });
    assert.deepEqual(await servers[0].io.to(id).timeout(20_000).emitWithAck("ask"), ["yes"]);
  });
});
