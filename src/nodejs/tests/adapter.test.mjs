import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, mock, test } from "node:test";
import msgpack from "socket.io-msgpack-parser";
import { encode } from "../dist/records.js";
import { listen, metrics, startClient, startCluster, startConnecting, until } from "./cluster.mjs";

const parsers = { "the default parser": {}, "socket.io-msgpack-parser": { parser: msgpack } };

for (const [name, options] of Object.entries(parsers)) {
  describe(`three servers with ${name}`, { timeout: 250_000 }, () => {
    let servers, clients, sockets;

    before(async () => {
      servers = await startCluster(3, options);
      const started = await Promise.all(servers.map((server) => startClient(server, "/", options)));
      clients = started.map(({ client }) => client);
      sockets = started.map(({ socket }) => socket);
    });

    after(async () => {
      clients?.forEach((client) => client.disconnect());
      await Promise.all(servers?.map(({ io }) => io.close()) ?? []);
    });

    /** How many of the messages that `emit` sends each client gets: exactly so many. */
    async function reaches(expected, emit, from = 0) {
      const event = `event-${Math.random()}`;
      const got = clients.map((client) => listen(client, event));
      const ends = clients.map((client) => listen(client, `${event}-end`));
      emit(event);
      servers[from].io.emit(`${event}-end`);
      // Right after a join, a message to the new room may come after a later one to everyone.
      await until(`${expected} are there, not ${got.map(({ length }) => length)}`, () =>
        expected.every((count, index) => got[index].length >= count && ends[index].length === 1),
      );
      assert.deepEqual(got.map(({ length }) => length), expected);
    }

    test("a number does not reach the room that is named by its text", async () => {
      sockets[1].join("5");
      await reaches([0, 0, 0], (event) => servers[0].io.to(5).emit(event));
      sockets[1].leave("5");
    });

    test("a broadcast reaches every client", async () => {
      await reaches([1, 1, 1], (event) => servers[0].io.emit(event, 1, "2", { three: [] }));
      await reaches([1, 0, 1], (event) => sockets[1].broadcast.emit(event), 1);
      await reaches([0, 0, 1], (event) => servers[2].io.local.emit(event), 2);
      await reaches([0, 1, 0], (event) => servers[0].io.to(sockets[1].id).emit(event));
    });

    test("what was emitted before a client connected is not for it", async () => {
      const got = listen(clients[0], "late");
      const { adapter } = servers[0].io.of("/");
      const head = { kind: adapter.packets.kind, flags: 2, rooms: [], except: [], socket: null, attachments: [] };
      const { body, text } = adapter.packets.encode(["late"]);
      for (const beforeUs of [1, Infinity]) {
        adapter.deliver(head, body ?? Buffer.from(text), beforeUs);
      }
      // What is delivered is written with the next message of another server.
      await reaches([1, 1, 1], (event) => servers[1].io.emit(event), 1);
      assert.equal(got.length, 1);
    });

    test("messages of other servers that come together are written together, in order", async () => {
      const polling = await startClient(servers[1], "/", { ...options, transports: ["polling"] });
      const got = [clients[1], polling.client].map((client) => listen(client, "many"));
      const tcp = sockets[1].conn.transport.socket._socket;
      const writes = ["_write", "_writev"].map((name) => mock.method(tcp, name));
      // What a server sends to its own client in between has its place, too.
      sockets[1].onAnyOutgoing((event, number) => number === 50 && sockets[1].emit("many", "50, by itself"));
      for (let number = 0; number < 100; number++) {
        servers[0].io.emit("many", number);
      }
      // The messages leave with the next turn of the event loop; then it stands until they are all there.
      await new Promise((resolve) => setImmediate(resolve));
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 500);
      await until("all are there", () => got[0].length > 100 && got[1].length === 100);
      sockets[1].offAnyOutgoing();
      polling.client.disconnect();
      const numbers = Array.from({ length: 100 }, (_, number) => [number]);
      assert.deepEqual(got[1], numbers);
      numbers.splice(50, 0, ["50, by itself"]);
      assert.deepEqual(got[0], numbers);
      const count = writes.reduce((sum, { mock }) => sum + mock.callCount(), 0);
      assert.ok(count < 50, `${count} writes for 100 messages`);
    });

    test("what a client gets in one go is written in one go", async () => {
      const got = listen(clients[1], "burst");
      const tcp = sockets[1].conn.transport.socket._socket;
      const writes = ["_write", "_writev"].map((name) => mock.method(tcp, name));
      for (let number = 0; number < 100; number++) {
        sockets[1].emit("burst", number);
      }
      await until("all are there", () => got.length === 100);
      assert.deepEqual(got, Array.from({ length: 100 }, (_, number) => [number]));
      const count = writes.reduce((sum, { mock }) => sum + mock.callCount(), 0);
      assert.ok(count < 10, `${count} writes for 100 messages`);
    });

    test("a volatile message reaches clients that can take it", async () => {
      const got = clients.map((client) => listen(client, "volatile"));
      // Any of them may be dropped, but not all.
      await until("each has got one", () => {
        servers[0].io.volatile.emit("volatile");
        return got.every(({ length }) => length > 0);
      });
    });

    test("arguments arrive as they were, binary data too", async () => {
      const args = ["\u00e4\u{1f600}", 1.5, null, { a: [Buffer.from("one"), true] }, Buffer.from([0, 255])];
      const got = once(clients[2], "data");
      servers[0].io.emit("data", ...args);
      const plain = (value) => JSON.parse(JSON.stringify(value));
      assert.deepEqual(plain(await got), plain(args));
    });

    test("texts of every length arrive, also where the head of a WebSocket frame grows", async () => {
      const around = (bytes) => Array.from({ length: 30 }, (_, index) => bytes - 30 + index);
      const texts = [0, ...around(126), ...around(1 << 16), 1 << 18].map((length) => `\u00e4${"x".repeat(length)}`);
      const got = [0, 1].map((server) => listen(clients[server], "text"));
      texts.forEach((text) => servers[0].io.emit("text", text));
      await until("all are there", () => got.every(({ length }) => length === texts.length));
      got.forEach((lists) => assert.deepEqual(lists.flat(), texts));
    });

    test("rooms: a join counts on every server at once", async () => {
      for (let round = 0; round < 20; round++) {
        const room = `room-${round}`;
        const emit = (event) => {
          sockets[1].join(room);
          servers[0].io.to(room).emit(event);
        };
        await reaches([0, 1, 0], emit);
      }
    });

    test("several rooms, excepted rooms and numbers as names", async () => {
      sockets[0].join(["a", "b", 7]);
      sockets[1].join(["a", "b"]);
      sockets[2].join(["b", 7]);
      await reaches([1, 1, 1], (event) => servers[0].io.to("a").to("b").emit(event));
      await reaches([0, 0, 1], (event) => servers[1].io.to("b").except("a").emit(event), 1);
      await reaches([0, 1, 0], (event) => servers[1].io.except(7).emit(event), 1);
      await reaches([1, 0, 1], (event) => servers[1].io.to(7).emit(event), 1);
      await reaches([1, 1, 0], (event) => sockets[2].to("b").emit(event), 2);
      sockets[1].leave("a");
      await reaches([1, 0, 0], (event) => servers[0].io.to("a").emit(event));
    });

    test("sockets of other servers join a number as a number", async () => {
      servers[0].io.in(sockets[1].id).socketsJoin(42);
      await reaches([0, 1, 0], (event) => servers[0].io.to(42).emit(event));
      await reaches([0, 1, 0], (event) => servers[1].io.to(42).emit(event), 1);
      // What JSON cannot hold is left out alone.
      sockets[1].data = { name: "b", large: 1n, call() {} };
      assert.deepEqual((await servers[0].io.in(42).fetchSockets()).map(({ data }) => data), [{ name: "b" }]);
      sockets[1].leave(42);
      await reaches([0, 0, 0], (event) => servers[0].io.to(42).emit(event));
    });

    test("a number and the same text are two rooms", async () => {
      sockets.forEach((socket, index) => socket.join(index === 1 ? "42" : 42));
      await reaches([0, 1, 0], (event) => servers[0].io.to("42").emit(event));
      await reaches([1, 0, 1], (event) => servers[1].io.to(42).emit(event), 1);
      await reaches([1, 0, 1], (event) => servers[2].io.except("42").emit(event), 2);
      assert.equal((await servers[0].io.in("42").fetchSockets()).length, 1);
      servers[0].io.socketsLeave("42");
      await reaches([0, 0, 0], (event) => servers[0].io.to("42").emit(event));
      await reaches([1, 0, 1], (event) => servers[0].io.to(42).emit(event));
      servers[1].io.socketsLeave(42);
      await reaches([0, 0, 0], (event) => servers[1].io.to(42).emit(event), 1);
    });

    test("what is no name of an event is an error, and disconnects nobody", async () => {
      for (const name of [undefined, null, Symbol("news"), {}]) {
        assert.throws(() => servers[0].io.emit(name), /expected the name of an event/);
      }
      const heard = new Promise((resolve) => servers[1].io.once("5", resolve));
      servers[0].io.serverSideEmit(5, "five");
      assert.equal(await heard, "five");
      await reaches([1, 1, 1], (event) => servers[0].io.emit(event));
    });

    test("a message for thousands of rooms comes once", async () => {
      const rooms = Array.from({ length: 5000 }, (_, room) => `many-${room}`);
      servers[0].io.socketsJoin(rooms.slice(0, 500));
      await reaches([1, 1, 1], (event) => servers[0].io.to(rooms).emit(event, 1));
      await reaches([0, 0, 0], (event) => servers[0].io.except(rooms).emit(event));
      servers[0].io.socketsLeave(rooms);
      await reaches([0, 0, 0], (event) => servers[0].io.to(rooms).emit(event));
    });

    test("a room with a long name", async () => {
      const room = "x".repeat(5000);
      sockets[1].join(room);
      await reaches([0, 1, 0], (event) => servers[0].io.to(room).emit(event));
      sockets[1].leave(room);
    });

    test("what is too large for other servers is an error if one needs it, and reaches the local clients", async () => {
      const { io } = servers[0];
      await reaches([1, 0, 0], (event) => {
        assert.throws(() => io.emit(event, Buffer.alloc(17 << 20)), /larger than a frame/);
      });
      sockets[0].join("export");
      await reaches([1, 0, 0], (event) => io.to("export").emit(event, Buffer.alloc(17 << 20)));
      sockets[0].leave("export");
    });

    test("rooms that a client names end no process, however many they are", async () => {
      const { io } = servers[0];
      const rooms = Array.from({ length: 65_537 }, (_, room) => String(room));
      sockets.slice(0, 2).forEach((socket) => socket.join("0"));
      await reaches([1, 0, 0], (event) => io.to(rooms).emit(event));
      await assert.rejects(io.to(rooms).timeout(500).emitWithAck("ask"), /timed out/);
      io.to(rooms).socketsJoin("new");
      io.in("nobody").socketsJoin(rooms);
      io.in("nobody").socketsLeave(rooms);
      await assert.rejects(io.to(rooms).fetchSockets(), /65537 rooms are named: the limit is 65536/);
      assert.deepEqual(sockets.map(({ rooms }) => rooms.has("new")), [true, false, false]);
      sockets[0].leave("new");
      sockets[1].leave("0");
    });

    test("sockets join and leave rooms from afar", async () => {
      servers[0].io.in(sockets[1].id).socketsJoin(["far", 8]);
      await reaches([0, 1, 0], (event) => servers[0].io.to("far").emit(event));
      assert.ok(sockets[1].rooms.has("far"));
      servers[2].io.in("far").socketsLeave("far");
      await until("it has left", () => !sockets[1].rooms.has("far"));
      servers[0].io.local.socketsJoin("near");
      await reaches([1, 0, 0], (event) => servers[1].io.to("near").emit(event), 1);
    });

    test("room events", async () => {
      const events = [];
      const { adapter } = servers[1].io.of("/");
      for (const event of ["create-room", "join-room", "leave-room", "delete-room"]) {
        adapter.on(event, (room) => room === "events" && events.push(event));
      }
      sockets[1].join("events");
      sockets[1].leave("events");
      assert.deepEqual(events, ["create-room", "join-room", "leave-room", "delete-room"]);
      adapter.removeAllListeners();
    });

    test("fetchSockets lists the sockets of all servers", async () => {
      sockets[1].data = { name: "b" };
      sockets[1].join("fetch");
      // As the middleware for sessions does: it cannot be sent.
      const { handshake } = sockets[1];
      handshake.sessionStore = { handshake };
      const all = await servers[0].io.fetchSockets();
      assert.deepEqual(all.map(({ id }) => id).sort(), sockets.map(({ id }) => id).sort());
      const [one, ...others] = await servers[0].io.in("fetch").fetchSockets();
      assert.equal(others.length, 0);
      assert.deepEqual([one.id, one.data, one.handshake.headers.host], [
        sockets[1].id, { name: "b" }, sockets[1].handshake.headers.host,
      ]);
      assert.ok(one.rooms.has("fetch"));
      assert.equal((await servers[0].io.local.fetchSockets()).length, 1);
      await reaches([0, 1, 0], (event) => one.emit(event));
      assert.equal("sessionStore" in one.handshake, false);
      assert.equal((await servers[2].io.allSockets()).size, 3);
      const rooms = await servers[0].io.of("/").adapter.allRooms();
      assert.ok(["fetch", ...sockets.map(({ id }) => id)].every((room) => rooms.has(room)));
    });

    test("emitWithAck gathers the answers of all clients", async () => {
      clients.forEach((client, index) => client.on("ask", (data, ack) => ack([index, data])));
      const answers = await servers[0].io.timeout(20_000).emitWithAck("ask", Buffer.from("x"));
      assert.deepEqual(answers.map(([index]) => index).sort(), [0, 1, 2]);
      assert.ok(answers.every(([, data]) => Buffer.from(data).toString() === "x"));
      assert.deepEqual(await servers[0].io.to("nobody").timeout(20_000).emitWithAck("ask", 1), []);
      assert.deepEqual(await servers[1].io.local.timeout(20_000).emitWithAck("ask", 1), [[1, 1]]);
      assert.deepEqual(await servers[1].io.to(sockets[2].id).timeout(20_000).emitWithAck("ask", 1), [[2, 1]]);
      // A listener may ask something else while the question is sent.
      clients[0].on("ask too", (ack) => ack("too"));
      const others = [];
      const listener = (event) => event === "ask" && others.push(servers[0].io.local.timeout(20_000).emitWithAck("ask too"));
      sockets[0].onAnyOutgoing(listener);
      assert.equal((await servers[0].io.timeout(20_000).emitWithAck("ask", 1)).length, 3);
      sockets[0].offAnyOutgoing(listener);
      assert.deepEqual(await Promise.all(others), [["too"]]);
      clients[2].off("ask");
      const late = servers[0].io.timeout(1000).emitWithAck("ask", 1);
      assert.equal(await servers[0].io.of("/").adapter.serverCount(), 3);
      await assert.rejects(late, (error) => error.responses.length === 2 && /timed out/.test(error.message));
    });

    test("serverSideEmit reaches the other servers", async () => {
      const got = [];
      servers.forEach(({ io }, index) => io.on("event", (...args) => got.push([index, ...args])));
      servers[0].io.serverSideEmit("event");
      servers[0].io.serverSideEmit("event", [1]);
      servers[0].io.serverSideEmit("event", 1, "2", null);
      await until("all are there", () => got.length === 6);
      assert.deepEqual(got.filter(([index]) => index === 2).map(([, ...args]) => args), [[], [[1]], [1, "2", null]]);
    });

    test("a server event or a response beyond the limits fails its call", async () => {
      const nested = (depth) => JSON.parse("[".repeat(depth) + "]".repeat(depth));
      const call = (...args) => servers[0].io.serverSideEmitWithAck(...args);
      servers[1].io.on("nest", (depth, ...rest) => rest.at(-1)(nested(depth)));
      assert.deepEqual(await call("nest", 256, nested(256), ...Array(4094)), [nested(256)]);
      await assert.rejects(call("nest", 257), /its response is unreadable/);
      await assert.rejects(call("nest", 100_000));
      await assert.rejects(call({ toString: 1 }), /name of a server event is an object/);
      await assert.rejects(call("nest", 1, ...Array(4096)), /more than 4096 arguments/);
      await assert.rejects(call("nest", 1, nested(257)), /more than 256 levels/);
      await assert.rejects(call("nest", 1, nested(100_000)), /too deep/);
      await assert.rejects(call("newListener"), /reserved/);
      assert.deepEqual(await call("error", "without a listener"), []);
    });

    test("serverSideEmit with answers", async () => {
      servers.forEach(({ io }, index) => io.on("question", (data, ack) => ack([index, data])));
      const answers = await servers[1].io.serverSideEmitWithAck("question", "?");
      assert.deepEqual(answers.sort(), [[0, "?"], [2, "?"]]);
      // Nobody waits for servers that do not listen.
      servers[2].io.removeAllListeners("question");
      assert.deepEqual(await servers[1].io.serverSideEmitWithAck("question", "?"), [[0, "?"]]);
      servers[2].io.on("question", () => {});
      await assert.rejects(servers[1].io.serverSideEmitWithAck("question", "?"), (error) => {
        assert.equal(error.message, "timeout reached: only 1 responses received out of 2");
        assert.deepEqual([error.responses, error.missing], [[[0, "?"]], [servers[2].node.id]]);
        return true;
      });
    });

    test("one namespace may wait less for answers, and keeps nothing of them", async () => {
      const { adapter } = servers[1].io.of("/");
      const before = adapter.requestsTimeout;
      adapter.requestsTimeout = 50;
      servers[0].io.on("slow", (ack) => setTimeout(ack, before / 2, "late"));
      const answers = servers[1].io.serverSideEmitWithAck("slow");
      assert.ok(adapter.requests.size > 0);
      await assert.rejects(answers, /only 0 responses received/);
      assert.equal(adapter.requests.size, 0);
      adapter.requestsTimeout = before;
    });

    test("namespaces, also dynamic ones, are apart", async () => {
      servers.forEach(({ io }) => io.of(/^\/dynamic-\d+$/));
      const others = await Promise.all([
        dynamic(servers[0], "/dynamic-1"), dynamic(servers[1], "/dynamic-1"), dynamic(servers[2], "/dynamic-2"),
      ]);
      const got = others.map((client) => listen(client, "x"));
      await until("it is counted", async () => (await servers[0].io.of("/dynamic-1").adapter.serverCount()) === 2);
      servers[0].io.of("/dynamic-1").emit("x", 1);
      await until("it is there", () => got[1].length === 1);
      assert.deepEqual([got[0].length, got[2].length], [1, 0]);
      others.forEach((client) => client.disconnect());
    });

    async function dynamic({ url }, path) {
      const client = startConnecting(url + path, options);
      await once(client, "connect");
      return client;
    }

    test("a message that cannot be read costs that message, and is counted if it was for clients", async () => {
      const { node } = servers[1];
      const status = node.serveStatus("127.0.0.1:0");
      const drops = async () => Number(/^roomcast_client_drops_total\S* (\d+)/m.exec(await metrics(status))[1]);
      const before = await drops();
      const warning = once(process, "warning");
      const to = { kind: name.includes("msgpack") ? "SocketIoBytes" : "SocketIoText", flags: 2, rooms: [], except: [], attachments: [] };
      const other = { ...to, kind: name.includes("msgpack") ? "SocketIoText" : "SocketIoBytes" };
      const hostile = [
        [{ ask: [0, 0, "ServerEvent", ["event"], to] }, "{"],
        [{ emit: other }, "[]"],
      ];
      servers[1].io.on("event", () => {});
      for (const [head, payload] of hostile) {
        servers[0].io.of("/").adapter.native.send(encode([[head, payload]]));
      }
      assert.match(String(await warning), /dropped a message/);
      await reaches([1, 1, 1], (event) => servers[0].io.emit(event));
      assert.equal(await drops(), before + 1);
    });

    test("sockets are disconnected from afar, and a server that leaves ends questions", async () => {
      assert.equal(await servers[0].io.of("/").adapter.serverCount(), 3);
      const gone = once(clients[1], "disconnect");
      servers[0].io.in(sockets[1].id).disconnectSockets(true);
      await gone;
      servers[2].io.removeAllListeners("question");
      const begun = new Promise((resolve) => servers[2].io.on("question", resolve));
      const failed = assert.rejects(servers[1].io.serverSideEmitWithAck("question", "?"), { responses: [[0, "?"]] });
      await begun;
      clients[2].disconnect();
      await servers[2].io.close();
      await failed;
      await until("it is not counted", async () => (await servers[0].io.of("/").adapter.serverCount()) === 2);
    });
  });
}
