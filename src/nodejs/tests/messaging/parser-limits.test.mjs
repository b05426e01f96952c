// The Socket.IO parser's limits apply to packets from clients, not to messages between servers.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Decoder, Encoder } from "socket.io-parser";
import { listen, startClient, startCluster, until } from "../cluster.mjs";

/** A parser with custom limits. Its decoder takes no options. */
const withLimits = (limit) => {
  const limits = { maxAttachments: limit, maxPayloadElements: limit, maxBinaryDepth: limit };
  return {
    Encoder,
    Decoder: class extends Decoder {
      constructor() {
        super(limits);
      }
    },
  };
};

const many = Array.from({ length: 200 }, (_, number) => number);
const attachments = many.map((number) => Buffer.from([number]));
const deep = many.reduce((inner) => [inner], Buffer.from("deep"));
const large = {
  "many arguments": many,
  "many attachments": attachments,
  "binary data that is nested deeply": [deep],
};
const plain = (value) => JSON.parse(JSON.stringify(value));

for (const [name, options] of Object.entries({
  "the default limits": {},
  "own limits": { parser: withLimits(5) },
})) {
  test(
    `large messages reach clients of all servers, with ${name} for client packets`,
    { timeout: 250_000 },
    async (t) => {
      const servers = await startCluster(3, { ...options, connectionStateRecovery: {} });
      const started = await Promise.all(
        servers.map((server) => startClient(server, "/", { parser: withLimits(1000) })),
      );
      t.after(() => {
        started.forEach(({ client }) => client.disconnect());
        return Promise.all(servers.map(({ io }) => io.close()));
      });
      const seen = started.map(({ socket }) => {
        const seen = [];
        // An outgoing listener forces each server to decode the arguments.
        socket.onAnyOutgoing((event, ...args) => seen.push(args));
        return seen;
      });
      const got = started.map(({ client }) => listen(client, "large"));
      for (const args of Object.values(large)) {
        servers[0].io.emit("large", ...args);
      }
      const all = Object.keys(large).length;
      await until("all have everything", () => got.every(({ length }) => length === all));
      for (const [index, args] of Object.values(large).entries()) {
        got.forEach((got) => assert.deepEqual(plain(got[index].slice(0, args.length)), plain(args)));
        seen.forEach((seen) => assert.deepEqual(plain(seen[index].slice(0, args.length)), plain(args)));
      }

      // A reconnecting client receives the message that it missed.
      const { client, socket } = started[2];
      const gone = once(socket, "disconnect");
      client.io.engine.close();
      await gone;
      servers[0].io.emit("large", ...many);
      client.connect();
      await once(client, "connect");
      await until("it has what it missed", () => got[2].length === all + 1);
      assert.ok(client.recovered);

      // The limits still apply to packets from clients.
      const refused = once(started[1].socket, "disconnect");
      started[1].client.emit("large", ...many);
      await assert.rejects(refused, /^Error: invalid payload$/);
    },
  );
}
