// A client is in the room of a job until the worker says that it is done. The worker emits before it can have heard of the join.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { listen, startClient, startCluster, until } from "../cluster.mjs";

const JOBS = 20;

const [member, worker] = await startCluster(2, { roomcast: { requestsTimeout: 60_000 } });
const { client, socket } = await startClient(member);
member.io.on("begin", (room) => socket.join(room));
member.io.on("done", (room) => {
  socket.leave(room);
  member.io.sockets.adapter.emit("job-ended");
});
after(() => Promise.all([member.io.close(), worker.io.close()]));

/** Uses up the budget for announcements first, as other clients do. */
function joinAmongOthers(room) {
  for (const name of [`${room} a`, `${room} b`, room]) {
    socket.join(name);
    member.node.outgoing.flush();
  }
}

const ended = () => once(member.io.sockets.adapter, "job-ended");

const SIGNALS = {
  async "a server event"(room, emitResult) {
    joinAmongOthers(room);
    emitResult();
    worker.io.serverSideEmit("done", room);
    await ended();
  },
  async "the response to a server event"(room, emitResult) {
    worker.io.sockets.once("job", (respond) => {
      joinAmongOthers(room);
      emitResult();
      respond();
    });
    await member.io.serverSideEmitWithAck("job");
    socket.leave(room);
  },
  async "a server event right after the one that joins the room"(room, emitResult) {
    worker.io.serverSideEmit("begin", room);
    emitResult();
    worker.io.serverSideEmit("done", room);
    await ended();
  },
  async "that second event, with one of another namespace in between"(room, emitResult) {
    worker.io.serverSideEmit("begin", room);
    emitResult();
    worker.io.of("/admin").serverSideEmit("statistics");
    worker.io.serverSideEmit("done", room);
    await ended();
  },
  async "that second event, after a blocked event loop"(room, emitResult) {
    worker.io.serverSideEmit("begin", room);
    emitResult();
    worker.node.outgoing.flush();
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 80);
    worker.io.serverSideEmit("done", room);
    worker.node.outgoing.flush();
    await ended();
  },
  async "a response right after the server event that joins the room"(room, emitResult) {
    worker.io.sockets.once("job", (respond) => {
      worker.io.serverSideEmit("begin", room);
      emitResult();
      respond();
    });
    await member.io.serverSideEmitWithAck("job");
    socket.leave(room);
  },
};

for (const [signal, play] of Object.entries(SIGNALS)) {
  test(`each result arrives before ${signal}`, async () => {
    const received = listen(client, signal);
    const rooms = Array.from({ length: JOBS }, (_, job) => `${signal} ${job}`);
    for (const room of rooms) await play(room, () => worker.io.to(room).emit(signal, room));
    socket.emit(signal, "end");
    await until("the last message arrives", () => received.flat().includes("end"));
    assert.deepEqual(received.flat(), [...rooms, "end"]);
  });
}

test("a join in the handler of a server event gets only the sender's later broadcasts", async () => {
  const received = listen(client, "private");
  const rooms = Array.from({ length: JOBS }, (_, job) => `private ${job}`);
  for (const room of rooms) {
    const later = once(client, "private");
    worker.io.to(room).emit("private", "before");
    worker.io.serverSideEmit("begin", room);
    worker.io.to(room).emit("private", room);
    await later;
  }
  await until("the last message arrives", () => received.flat().includes(rooms.at(-1)));
  assert.deepEqual(received.flat(), rooms);
});
