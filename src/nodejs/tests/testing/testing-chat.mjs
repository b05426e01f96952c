// A chat with replay and flushes, for the tests of hosts in `roomcast/testing`.

import { createServer } from "node:http";
import { Server } from "socket.io";
import { keepUp } from "../../dist/client.js";
import { createAdapter, flush, rejoin } from "../../dist/index.js";

/** The event `say` is acknowledged with "flushed", or with the error of the flush. */
export function serve(options) {
  const io = new Server(createServer().listen(0, "127.0.0.1"), {
    adapter: createAdapter({ ...options, keepMissed: true }),
  });
  io.on("connection", (socket) => {
    socket.on("say", (text, ack) => {
      io.to("lobby").emit("said", text);
      flush(io, { timeout: 50_000 }).then(
        () => ack("flushed"),
        ({ message, missing }) => ack({ message, missing }),
      );
    });
    void rejoin(socket, "lobby");
  });
  return { io, options };
}

/** Connects a client with replay. Its `verdicts` has "complete" or the reason for each `rejoined` of the lobby. */
export async function join(cluster, server) {
  // A replay can include the 50 ms before a join.
  await cluster.sleep(200);
  const verdicts = [];
  const prepare = (socket) =>
    keepUp(socket).on(
      "rejoined",
      (room, _ticket, isComplete, reason) => room && verdicts.push(isComplete ? "complete" : reason),
    );
  const client = await cluster.client(server, { prepare });
  await cluster.eventually(() => verdicts.length > 0);
  return Object.assign(client, { verdicts });
}
