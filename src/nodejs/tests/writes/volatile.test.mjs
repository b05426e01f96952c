// A game sends a volatile state to each room in every tick, and then an ordinary "over". Its idle players are on another server.

import assert from "node:assert/strict";
import { test } from "node:test";
import { io as connect } from "socket.io-client";
import { Emitter } from "../../dist/index.js";
import { SECRET, startCluster, until } from "../cluster.mjs";
import { webSocketTo } from "../differential/default-client.mjs";

const TICKS = 3;
/** The rooms of each game, and the bytes of a state. */
const GAMES =
  process.env.ROOMCAST_SLOW === "1"
    ? [
        [500, 100],
        [500, 2000],
        [500, 20_000],
        [100, 100_000],
      ]
    : [[24, 2000]];

test(
  "idle clients get every volatile state, and none after a later message",
  { timeout: 600_000 },
  async (t) => {
    const [sender, owner] = await startCluster(2, { pingInterval: 600_000, upgradeTimeout: 600_000 });
    const emitter = new Emitter({ seeds: [sender.node.address], secret: SECRET, listen: "127.0.0.1:0" });
    const players = [];
    t.after(async () => {
      players.forEach(({ client }) => client.disconnect());
      await emitter.close();
      await Promise.all([sender.io.close(), owner.io.close()]);
    });
    const { sockets } = owner.io.sockets;
    const isIdle = ({ client }) => {
      const conn = sockets.get(client.id)?.conn;
      return conn?.upgraded && conn.transport.writable;
    };
    owner.io.on("connection", (socket) => socket.join(socket.handshake.auth.room));
    while (players.length < GAMES[0][0]) {
      const room = `game ${players.length}`;
      // Every second WebSocket is forwarded.
      const route = webSocketTo(players.length % 2 ? sender : owner);
      const client = connect(owner.url, { forceNew: true, reconnection: false, auth: { room }, ...route });
      const got = [];
      client.onAny((event, tick, state) => got.push(event === "state" ? `${tick}: ${state.length}` : event));
      if (players.push({ client, room, got }) % 4 === 0)
        await until("they have upgraded", () => players.every(isIdle));
    }

    for (const [name, source] of [
      ["a server", sender.io],
      ["an emitter", emitter],
    ]) {
      for (const [rooms, bytes] of GAMES) {
        await t.test(`${name} sends ${bytes} bytes to ${rooms} rooms`, async () => {
          const playing = players.slice(0, rooms);
          const expected = [];
          const announce = (event) => {
            playing.forEach(({ room }) => source.to(room).emit(event));
            expected.push(event);
          };
          const settle = () =>
            until(`all have "${expected.at(-1)}"`, () =>
              playing.every((player) => player.got.includes(expected.at(-1)) && isIdle(player)),
            );
          announce("start");
          for (let tick = 0; tick < TICKS; tick++) {
            await settle();
            playing.forEach(({ room }) => source.to(room).volatile.emit("state", tick, "x".repeat(bytes)));
            expected.push(`${tick}: ${bytes}`);
          }
          announce("over");
          await settle();
          playing.forEach(({ got }) => assert.deepEqual(got.splice(0), expected));
        });
      }
    }
  },
);
