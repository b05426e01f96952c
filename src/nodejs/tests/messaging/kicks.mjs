// Disconnects clients that have stopped reading.

import assert from "node:assert/strict";
import { once } from "node:events";
import { get } from "node:http";
import { text } from "node:stream/consumers";
import { WebSocket } from "ws";
import { countSockets } from "../../dist/index.js";
import { until } from "../cluster.mjs";
import { begin, poll } from "../support/polling.mjs";

/** More than the system buffers for a connection. */
const BACKLOG = Array(6).fill("x".repeat(1 << 20));

/** Each connects, calls `fill` and reads nothing. It returns its port, and a function that reads on and returns the rest as a text. */
const STALLED = {
  async websocket(url, auth, fill) {
    const socket = new WebSocket(`${url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket`).on(
      "error",
      () => {},
    );
    await once(socket, "message");
    socket.send(`40${auth}`);
    await once(socket, "message");
    socket.pause();
    await fill();
    const read = async () => {
      const got = [];
      socket.on("message", (packet) => got.push(String(packet).slice(0, 20))).resume();
      await until("the DISCONNECT packet", () => got.includes("41"));
      socket.close();
      await until("the end of the WebSocket", () => socket.readyState === WebSocket.CLOSED);
      return got.join("\x1e");
    };
    return { port: socket._socket.localPort, read };
  },
  async polling(url, auth, fill) {
    const id = await begin(url);
    await poll(url, id, `40${auth}`);
    await (await poll(url, id)).text();
    await fill();
    const [response] = await once(
      get(`${url}/socket.io/?EIO=4&transport=polling&sid=${encodeURIComponent(id)}`, { agent: false }),
      "response",
    );
    response.on("error", () => {});
    const read = async (isClosing) => {
      const rest = `${await text(response)}\x1e${await (await poll(url, id)).text()}`;
      // Otherwise a timer of engine.io would keep this process running for 30 s.
      await (isClosing ? poll(url, id) : poll(url, id, "1"));
      return rest;
    };
    return { port: response.socket.localPort, read };
  },
};

export const KICKS = Object.keys(STALLED).flatMap((transport) =>
  ["its server", "another server"].flatMap((from) =>
    [false, true].map((close) => ({
      name: `${transport}, by ${from}, close: ${close}`,
      transport,
      from,
      close,
    })),
  ),
);

/** Returns the stalled client, once it is in no room and a further message has been broadcast to it. */
export async function kick([own, other], { name: room, transport, from, close }) {
  const client = await STALLED[transport](own.url, JSON.stringify({ room }), async () => {
    [...own.io.sockets.sockets.values()].find(({ handshake }) => handshake.auth.room === room).join(room);
    BACKLOG.forEach((data) => own.io.local.to(room).emit("before", data));
  });
  const { io } = from === "its server" ? own : other;
  io.in(room).disconnectSockets(close);
  io.to(room).emit("after");
  io.emit("after");
  // This request follows the command.
  assert.equal(await countSockets(io.in(room)), 0);
  assert.ok(!own.io.sockets.adapter.rooms.has(room));
  return client;
}
