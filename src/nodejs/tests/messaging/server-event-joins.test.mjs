// A join in the handler of a server event takes effect from the time of the event, however long that waits for the event loop.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Emitter } from "../../dist/index.js";
import { SECRET, listen, startClient, startCluster, until } from "../cluster.mjs";

/** Long enough for a heartbeat, after which a sender forgets the broadcasts that no join needs. */
const STALL_MS = 600;

const [here, there] = await startCluster(2, { roomcast: { requestsTimeout: 60_000 } });
const emitter = new Emitter({ seeds: [there.node.address], secret: SECRET, listen: "127.0.0.1:0" });
await emitter.flush();
const { client, socket } = await startClient(there);
there.io.on("invite", (room, ack) => {
  socket.join(room);
  void nextTurn().then(ack);
});
there.io.of("/chat");
const chat = await startClient(there, "/chat");
there.io.on("invite to chat", (room) => chat.socket.join(room));
after(async () => {
  await emitter.close();
  await Promise.all([here.io.close(), there.io.close()]);
});

for (const [name, sender, node, ...ack] of [
  ["an emitter", emitter, emitter.node],
  ["a server that expects a response", here.io, here.node, () => {}],
  ["a server", here.io, here.node],
]) {
  test(`the client of a busy server gets the next broadcast from ${name}`, async () => {
    const received = listen(client, name);
    sender.serverSideEmit("invite", name, ...ack);
    sender.to(name).emit(name);
    node.outgoing.flush();
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, STALL_MS);
    await until("the broadcast arrives", () => received.length === 1);
  });
}

test("the handler can join a room of another namespace", async () => {
  const received = listen(chat.client, "welcome");
  here.io.serverSideEmit("invite to chat", "hall");
  here.io.of("/chat").to("hall").emit("welcome");
  here.node.outgoing.flush();
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, STALL_MS);
  await until("the broadcast arrives", () => received.length === 1);
});

test("a server event carries boxed values as JSON does", async () => {
  const received = new Promise((resolve) => there.io.on("boxed", (...args) => resolve(args)));
  here.io.serverSideEmit("boxed", new Number(1), [new String("text")], { flag: new Boolean(false) });
  assert.deepEqual(await received, [1, ["text"], { flag: false }]);
});
