// One cluster of a Node.js server and a Rust server: the example `chat`, whose path is in CHAT.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { after, before, describe, test } from "node:test";
import { keepUp, listPresence } from "../dist/client.js";
import { countSockets, rejoin } from "../dist/index.js";
import { balance } from "./support/balancer.mjs";
import { SECRET, listen, startClient, startConnecting, startServer, until } from "./cluster.mjs";

const { CHAT } = process.env;

describe("with a Rust server", { skip: !CHAT && "CHAT is not set", timeout: 250_000 }, () => {
  let server, chat, rust, here, there;

  before(async () => {
    server = await startServer();
    chat = spawn(CHAT, ["--node"], {
      stdio: ["ignore", "pipe", "inherit"],
      env: {
        ...process.env,
        ROOMCAST_SECRET: SECRET,
        ROOMCAST_ID: "rust",
        ROOMCAST_LISTEN: "127.0.0.1:0",
        ROOMCAST_SEEDS: server.node.address,
        ROOMCAST_HTTP: "127.0.0.1:0",
        ROOMCAST_ADMIN: "127.0.0.1:0",
      },
    });
    const [line] = await once(createInterface(chat.stdout), "line");
    rust = `http://${/http=(\S+)/.exec(line)[1]}`;
    await until("they know each other", async () => (await server.io.of("/").adapter.serverCount()) === 2);
    await until("they are linked", () => server.node.members().every(({ state }) => state === "live"));
    here = await startClient(server);
    there = startConnecting(rust);
    await once(there, "connect");
    assert.equal((await there.emitWithAck("join", "lobby")).ok, true);
  });

  after(async () => {
    here?.client.disconnect();
    there?.disconnect();
    chat?.kill();
    await server?.io.close();
  });

  test("broadcasts from Node.js to Rust, with binary data", async () => {
    const got = listen(there, "news");
    server.io.emit("news", "all", Buffer.from([1, 2]));
    server.io.to("elsewhere").emit("news", "nobody");
    server.io.except("lobby").emit("news", "others");
    here.socket.to("lobby").emit("news", "room", { a: 1 });
    await until("both are there", () => got.length === 2);
    assert.deepEqual(got, [["all", Buffer.from([1, 2])], ["room", { a: 1 }]]);
  });

  test("broadcasts from Rust to Node.js, and the answers of clients", async () => {
    here.socket.join("lobby");
    const got = [];
    here.client.on("message", (message) => got.push(message));
    [here.client, there].forEach((client) => client.on("seen?", (_, ack) => ack(true)));
    const seen = once(there, "seen");
    const message = { room: "lobby", text: "h\u00e4llo", data: Buffer.from("x"), id: 7 };
    assert.equal((await there.emitWithAck("message", message)).ok, true);
    assert.deepEqual(await seen, [{ room: "lobby", id: 7, by: 1, of: 1 }]);
    assert.deepEqual([got[0].text, got[0].node, Buffer.from(got[0].data).toString()], ["h\u00e4llo", "rust", "x"]);
  });

  test("a page lists who is in its room although it begins late", async () => {
    const shown = {};
    const end = listPresence(there, "people", (people, room) => (shown[room] = people.size));
    await until("it has the list", () => shown.lobby === 2);
    end();
  });

  test("a client that moves between Rust and Node.js misses nothing", async (t) => {
    const keeping = await startServer([server.node.address], { roomcast: { keepMissed: true } });
    t.after(() => keeping.io.close());
    keeping.io.on("connection", (socket) => void rejoin(socket, "cafe"));
    await until("it is linked", () => keeping.node.members().length === 3 && !keeping.node.whyNotReady());
    const client = keepUp(startConnecting(rust));
    t.after(() => client.disconnect());
    const got = [];
    client.on("message", ({ text, data }) => got.push(text + Buffer.from(data ?? [])));
    const rejoined = listen(client, "rejoined");
    await once(client, "connect");
    const join = () => client.emitWithAck("join", "cafe");
    assert.equal((await join()).ok, true);
    // A room that it leaves again.
    assert.equal((await client.emitWithAck("join", "bar")).ok, true);
    assert.equal((await client.emitWithAck("leave", "bar")).ok, true);
    await until("it has its tickets", () => rejoined.length === 4);
    assert.deepEqual(rejoined.pop(), ["bar", null, true]);
    const say = async (number) => {
      keeping.io.to("cafe").except("bar").emit("message", { text: `node ${number}` });
      keeping.io.to("cafe").except("cafe").emit("message", { text: "not for it" });
      assert.equal((await there.emitWithAck("message", { room: "cafe", text: `rust ${number}`, data: Buffer.from("!") })).ok, true);
    };
    const expected = [];
    for (const [number, url] of [keeping.url, rust, keeping.url].entries()) {
      const gone = once(client, "disconnect");
      client.io.engine.close();
      await gone;
      await say(number);
      expected.push(`node ${number}`, `rust ${number}!`);
      client.io.uri = url;
      client.connect();
      await once(client, "connect");
      if (url === rust) {
        await join();
      }
      await until("it knows that it has everything", () => rejoined.length === 2 * number + 5);
      assert.deepEqual(got.toSorted(), expected.toSorted());
    }
    assert.ok(rejoined.every(([, ticket]) => ticket));
    // One server of the cluster keeps no messages. That counts only when it emits during a gap.
    assert.deepEqual(rejoined.map(([, , isComplete]) => isComplete), Array(9).fill(true));
    await Promise.all([once(client, "disconnect"), client.io.engine.close()]);
    server.io.to("cafe").emit("message", { text: "not kept" });
    client.connect();
    await until("it has its verdicts", () => rejoined.length === 11);
    assert.deepEqual(rejoined.findLast(([room]) => room === "cafe").slice(2), [false, "unkept"]);
  });

  test("emitWithAck asks clients of Rust servers", async () => {
    [here.client, there].forEach((client, index) => client.on("ask", (data, ack) => ack([index, data])));
    const answers = await server.io.to("lobby").timeout(20_000).emitWithAck("ask", "?");
    assert.deepEqual(answers.sort(), [[0, "?"], [1, "?"]]);
  });

  test("a socket of a Rust server is reached by its id", async () => {
    const got = listen(there, "own");
    server.io.to(there.id).emit("own", 1);
    server.io.to(there.id).except("lobby").emit("own", "not for it");
    const [rust] = (await server.io.fetchSockets()).filter(({ id }) => id === there.id);
    rust.emit("own", 2);
    rust.join(there.id);
    server.io.to(there.id).emit("own", 3);
    server.io.emit("own", 4);
    await until("the last one is there", () => got.some(([number]) => number === 4));
    assert.deepEqual(got, [[1], [2], [3], [4]]);
    rust.leave(there.id);
  });

  test("sockets of Rust servers are listed, moved and disconnected", async () => {
    assert.equal((await there.emitWithAck("name", "Ann")).ok, true);
    const sockets = await server.io.in("lobby").fetchSockets();
    const [rust] = sockets.filter(({ id }) => id === there.id);
    assert.deepEqual([sockets.length, rust.data, [...rust.rooms]], [2, "Ann", ["lobby"]]);
    assert.equal(await countSockets(server.io), 2);
    assert.equal(await countSockets(server.io.to(["lobby", "elsewhere", there.id])), 2);
    assert.equal(await countSockets(server.io.to("lobby").except(here.socket.id)), 1);
    server.io.in(there.id).socketsJoin("far");
    await until("its room is listed", async () => (await server.io.of("/").adapter.allRooms()).has("far"));
    const got = listen(there, "moved");
    server.io.in("lobby").socketsJoin("other");
    server.io.to("other").emit("moved", 1);
    await until("it has joined", () => got.length === 1);
    server.io.in("other").socketsLeave("other");
    server.io.to("other").emit("moved", 2);
    server.io.emit("moved", 3);
    await until("it has left", () => got.length >= 2);
    assert.deepEqual(got, [[1], [3]]);
    const gone = once(there, "disconnect");
    server.io.in("lobby").disconnectSockets();
    await gone;
  });

  test("clients need no sticky sessions", async () => {
    server.io.on("connection", (socket) => {
      socket.on("join", (room, ack) => ack({ ok: !socket.join(room) }));
      socket.on("message", (message, ack) => ack({ ok: server.io.to(message.room).emit("message", message) }));
    });
    let last = 0;
    server.io.engine.generateId = () => `own: \u00fc ${++last}`;
    const url = await balance([server.url, rust]);
    const transports = [["polling"], ["polling", "websocket"], ["websocket"]];
    const clients = transports.concat(transports, transports).map((transports) => startConnecting(url, { transports }));
    await Promise.all(clients.map((client) => once(client, "connect")));
    const got = clients.map((client) => listen(client, "message"));
    const ask = async (...question) => {
      const answers = await Promise.all(clients.map((client) => client.emitWithAck(...question)));
      assert.ok(answers.every(({ ok }) => ok));
    };
    await ask("join", "everywhere");
    await ask("message", { room: "everywhere", text: "hello" });
    await until("each has the messages of all", () => got.every(({ length }) => length === clients.length));
    assert.ok(clients.every(({ connected }) => connected));
    clients.forEach((client) => client.disconnect());
  });
});
