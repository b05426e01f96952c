// Code that was written for the Redis adapter: rooms that are database ids, and calls that cannot work.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { Emitter } from "../../dist/index.js";
import { SECRET, listen, startClient, startCluster } from "../cluster.mjs";

const warnings = [];
const ignore = () => {};
const logger = { error: ignore, warn: (text) => warnings.push(text), info: ignore, debug: ignore };
const [here, there] = await startCluster(2, { roomcast: { logger } });
const emitter = new Emitter({ seeds: [there.node.address], secret: SECRET, listen: "127.0.0.1:0", logger });
after(async () => {
  await emitter.close();
  await Promise.all([here.io.close(), there.io.close()]);
});

async function startMember(t, rooms) {
  const member = await startClient(there);
  t.after(() => member.socket.disconnect(true));
  member.socket.join(rooms);
  return member;
}

test("other servers list rooms with their types, and can make a socket leave and join them", async (t) => {
  const rooms = [42, "43", 1.5, "1.5", "\x0244", "half \ud83c"];
  const { socket } = await startMember(t, rooms);
  const fetch = async () => (await here.io.in(socket.id).fetchSockets())[0];
  const fetched = await fetch();
  assert.deepEqual(fetched.rooms, socket.rooms);
  assert.deepEqual(await here.io.of("/").adapter.allRooms(), socket.rooms);
  fetched.rooms.forEach((room) => room === socket.id || fetched.leave(room));
  assert.deepEqual([...(await fetch()).rooms], [socket.id]);
  fetched.join(rooms);
  assert.deepEqual([...(await fetch()).rooms], [socket.id, ...rooms]);
});

test("a call that names numbers and numeric strings keeps them apart", async (t) => {
  const [number, text] = [await startMember(t, [7]), await startMember(t, ["7", 8, "8"])];
  const ids = async (selection) => (await selection.fetchSockets()).map(({ id }) => id);
  assert.deepEqual(await ids(here.io.to(7).except("7")), [number.socket.id]);
  assert.deepEqual(await ids(here.io.to([9, "7"])), [text.socket.id]);
  here.io.in("7").socketsLeave(8);
  assert.deepEqual([await ids(here.io.to(8)), await ids(here.io.to("8"))], [[], [text.socket.id]]);
});

test("an emitter warns once about callbacks, and still sends the events", async (t) => {
  const { client } = await startMember(t, []);
  const received = listen(client, "said");
  emitter.emit("said", 1, assert.fail);
  emitter.emit("said", 2, assert.fail);
  emitter.emit("end");
  await once(client, "end");
  assert.deepEqual(received, [
    [1, null],
    [2, null],
  ]);
  assert.equal(warnings.filter((text) => text.includes('the callback for "said" is never called')).length, 1);
});
