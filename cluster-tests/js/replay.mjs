// Official clients with `keepUp` that connect and drop on demand, for `tests/real_time/replay.rs`.
//
// Each line of standard input is a call `{op, page, ...}`, answered by one line of JSON.
import { once } from "node:events";
import { createInterface } from "node:readline";
import { Manager } from "socket.io-client";
import { keepUp } from "../../src/nodejs/dist/client.js";

const pages = new Map();

const operations = {
  // A `plain` client does not use `keepUp`. With `dropAfter`, a client drops its connection once, after receiving that many messages.
  open({ page, url, nsp = "/", auth, plain, dropAfter }) {
    const manager = new Manager(url, { transports: ["websocket"], autoConnect: false, reconnection: false });
    const socket = manager.socket(nsp, { auth });
    const state = { got: [], verdicts: {} };
    if (!plain) keepUp(socket);
    socket.on("said", (...data) => {
      if (typeof data.at(-1) === "function") data.pop()(true);
      if (state.got.push(data.length === 1 ? data[0] : data) === dropAfter) socket.io.engine.close();
    });
    socket.on("rejoined", (room, ticket, isComplete, reason) => {
      state.verdicts[room ?? "*"] = ticket === null ? "left" : isComplete ? "complete" : reason;
    });
    pages.set(page, { socket, state });
  },
  async connect({ page, url, auth }) {
    const { socket, state } = pages.get(page);
    state.verdicts = {};
    socket.io.uri = url;
    socket.auth = { ...socket.auth, ...auth };
    await once(socket.connect(), "connect");
    return socket.id;
  },
  async drop({ page }) {
    const { socket } = pages.get(page);
    const gone = once(socket, "disconnect");
    socket.io.engine.close();
    await gone;
  },
  // Pauses or resumes reading from the connection.
  pause({ page, isPaused }) {
    pages.get(page).socket.io.engine.transport.ws[isPaused ? "pause" : "resume"]();
  },
  state({ page }) {
    const { socket, state } = pages.get(page);
    return { ...state, isConnected: socket.connected };
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const { op, ...call } = JSON.parse(line);
  console.log(JSON.stringify((await operations[op](call)) ?? null));
}
process.exit(0);
