// A client that has gone, or was disconnected, is in no room, count or presence list, and gets no further broadcast.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import { Server } from "socket.io";
import { Server as Oldest } from "socket.io-oldest";
import { keepUp } from "../../dist/client.js";
import { countSockets, rejoin, watchPresence, watchPresenceCount } from "../../dist/index.js";
import { startCluster, startConnecting, until } from "../cluster.mjs";
import { KICKS, kick } from "./kicks.mjs";

describe("a disconnect command for a client that has stopped reading", () => {
  let servers;
  before(async () => (servers = await startCluster(2)));
  after(() => Promise.all(servers.map(({ io }) => io.close())));

  for (const way of KICKS) {
    test(way.name, async () => {
      const packets = (await (await kick(servers, way)).read(way.close))
        .split("\x1e")
        .map((packet) => packet.slice(0, 10));
      assert.deepEqual(
        packets.filter((packet) => packet.startsWith("4")),
        [...Array(6).fill('42["before'), "41"],
      );
    });
  }
});

/** Each ends a client whose middleware has put it into a room, and is waiting for `next`. */
const ENDS = {
  async "it disconnects"({ client, socket, next }) {
    next();
    await until("it is connected", () => client.connected);
    client.disconnect();
    await once(socket, "disconnect");
  },
  async "its server disconnects it"({ client, socket, next }) {
    next();
    await until("it is connected", () => client.connected);
    socket.on("disconnect", () => socket.join("farewell")).disconnect();
  },
  async "a middleware refuses it"({ client, next }) {
    next(new Error("refused"));
    await once(client, "connect_error");
  },
  async "it leaves during a middleware"({ client, socket, next }) {
    client.disconnect();
    await once(socket.conn, "close");
    next();
  },
  async "it leaves during a middleware that never ends"({ client, socket }) {
    client.disconnect();
    await once(socket.conn, "close");
  },
};

for (const [version, Class] of Object.entries({ newest: Server, oldest: Oldest })) {
  describe(`late joins leave no ghost, with the ${version} Socket.IO`, () => {
    let servers;
    before(async () => (servers = await startCluster(2, { Server: Class, roomcast: { keepMissed: true } })));
    after(() => Promise.all(servers.map(({ io }) => io.close())));

    for (const [index, [name, end]] of Object.entries(ENDS).entries()) {
      for (const hasKeepUp of [false, true]) {
        test(`${name}, ${hasKeepUp ? "with" : "without"} keepUp`, async (t) => {
          const path = `/${index}-${hasKeepUp}`;
          const [own, other] = servers.map(({ io }) => io.of(path));
          const [list, count] = await Promise.all([
            watchPresence(other, "early"),
            watchPresenceCount(other, "late"),
          ]);
          const waiting = new Promise((resolve) => own.use((socket, next) => resolve({ socket, next })));
          const client = startConnecting(servers[0].url + path, { autoConnect: false });
          t.after(() => client.disconnect());
          (hasKeepUp ? keepUp(client) : client).connect();
          const { socket, next } = await waiting;
          socket.join("early");
          await end({ client, socket, next });

          await new Promise(setImmediate);
          socket.join("late");
          await rejoin(socket, ["early", "later"]);
          other.in(socket.id).socketsJoin("late");
          assert.equal(await countSockets(other), 0);
          assert.deepEqual(
            [
              [...(await other.adapter.allRooms())],
              [...own.adapter.rooms.keys()],
              [...own.adapter.sids.keys()],
            ],
            [[], [], []],
          );
          await until("nobody is present", () => list.list().length === 0 && count.count === 0);
        });
      }
    }
  });
}
