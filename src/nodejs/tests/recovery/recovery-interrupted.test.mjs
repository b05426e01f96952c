// Connection state recovery delivers each missed message once, even if the recovery is interrupted or delayed.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { startClient, startCluster, startConnecting, startServer, until } from "../cluster.mjs";

const upTo = (last) => Array.from({ length: last }, (_, index) => index + 1);

/** Closes a client's connection, and waits until its server has noticed. */
async function leave(client, servers) {
  const [socket] = servers.flatMap(({ io }) => io.sockets.sockets.get(client.id) ?? []);
  const gone = once(socket, "disconnect");
  client.io.engine.close();
  await gone;
}

describe(
  "missed messages arrive once although the connection breaks during recovery",
  { timeout: 250_000 },
  () => {
    let servers, proxy;
    /** The bytes that the proxy still passes to clients before it breaks all connections, once. Later connections go to the other server. */
    let left = Infinity;

    before(async () => {
      servers = await startCluster(2, { connectionStateRecovery: {} });
      const urls = servers.map(({ url }) => new URL(url));
      const open = new Set();
      proxy = createServer((client) => {
        const server = connect(urls[0].port, "127.0.0.1");
        open.add(client);
        client
          .on("error", () => {})
          .on("close", () => open.delete(client) && server.destroy())
          .pipe(server);
        server.on("error", () => {}).on("close", () => client.destroy());
        server.on("data", (part) => {
          client.write(part.subarray(0, left));
          left -= part.length;
          if (left <= 0) {
            left = Infinity;
            urls.reverse();
            open.forEach((client) => client.destroySoon());
          }
        });
      });
      await once(proxy.listen(0, "127.0.0.1"), "listening");
    });

    after(async () => {
      await Promise.all(servers.map(({ io }) => io.close()));
      proxy.close();
    });

    for (const transport of ["polling", "websocket"]) {
      test(`with ${transport}`, async (t) => {
        const proxyUrl = `http://127.0.0.1:${proxy.address().port}`;
        const client = startConnecting(proxyUrl, {
          transports: [transport],
          reconnection: true,
          reconnectionDelay: 1,
          reconnectionDelayMax: 1,
        });
        await once(client, "connect");
        t.after(() => client.disconnect());
        const got = [];
        client.on("n", (number) => got.push(number));
        let last = 0;
        const emit = () => servers[1].io.emit("n", ++last);
        emit();
        await until("the first message is there", () => got.length === 1);
        // With fewer bytes, the new connection breaks before it is open, and the official client waits for 20 s.
        for (let bytes = 300; bytes < 2500; bytes += 100) {
          await leave(client, servers);
          upTo(10).forEach(emit);
          left = bytes;
          await until("all are there", () => client.connected && got.includes(last));
          left = Infinity;
          assert.ok(client.recovered);
          assert.deepEqual(got, upTo(last), `the connection has ended after ${bytes} bytes`);
        }
      });
    }
  },
);

test(
  "a recovering client receives messages emitted while its middlewares run",
  { timeout: 250_000 },
  async (t) => {
    const server = await startServer([], { connectionStateRecovery: { skipMiddlewares: false } });
    const { io } = server;
    const { client } = await startClient(server);
    t.after(() => {
      client.disconnect();
      return io.close();
    });
    const got = [];
    client.on("n", (number) => got.push(number));
    io.emit("n", 1);
    await until("the first message is there", () => got.length === 1);
    await leave(client, [server]);
    io.emit("n", 2);
    io.use(async (socket, next) => {
      io.emit("n", 3);
      await sleep(10);
      io.to(socket.id).emit("n", 4);
      next();
    });
    io.once("connection", () => io.emit("n", 5));
    client.connect();
    await until("all are there", () => got.includes(5));
    assert.deepEqual([client.recovered, got], [true, upTo(5)]);
  },
);
