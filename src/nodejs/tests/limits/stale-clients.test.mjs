// After a loss, clients without replay are reconnected, unless an option turns that off.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { exemptFromRebalancing, flush, serveByKey } from "../../dist/index.js";
import { startClient, startCluster } from "../cluster.mjs";
import { Page } from "../support/page.mjs";

const RECONNECTING = { reconnection: true, reconnectionDelay: 1000, transports: ["polling", "websocket"] };

/** A server with replay and connection state recovery. `overflow` makes its queue lose messages of another server. */
async function startPair(t, options = {}) {
  const roomcast = { queueBytes: 1 << 20, keepMissed: true, ...options };
  const [sender, server] = await startCluster(2, { roomcast, connectionStateRecovery: {} });
  t.after(() => Promise.all([sender.io.close(), server.io.close()]));
  const connect = async (options) => {
    const { client, socket } = await startClient(server, "/", options);
    t.after(() => client.disconnect());
    return { client, socket };
  };
  const overflow = async () => {
    // A round trip, after which the sender knows all rooms.
    await sender.io.timeout(60_000).fetchSockets();
    const read = t.mock.method(server.node.incoming, "read", () => {});
    for (let number = 0; number < 30; number++) {
      sender.io.emit("large", "x".repeat(50_000));
      await flush(sender.io, { timeout: 60_000 });
    }
    read.mock.restore();
    server.node.catchUp();
  };
  return { server, connect, overflow };
}

describe("after a loss", { timeout: 200_000, concurrency: true }, () => {
  test("a client reconnects and is not recovered, unless it has replay or is exempt", async (t) => {
    const { server, connect, overflow } = await startPair(t);
    const [{ client }, exempt] = [await connect(RECONNECTING), await connect()];
    exemptFromRebalancing(exempt.socket);
    server.node.on("lost", () => {});
    const page = await Page.open(t, server, []);
    const pageId = page.client.id;
    // As if the client got a message after the loss, whose offset would make it recoverable.
    t.mock.method(server.io.of("/").adapter, "lose", () => {});
    const [ended, returned] = [once(client, "disconnect"), once(client, "connect")];
    await overflow();
    assert.equal((await ended)[0], "transport close");
    await returned;
    assert.equal(client.recovered, false);
    assert.deepEqual([exempt.client.connected, page.client.id], [true, pageId]);
  });

  test("a client's key is saved and released, unless one of its clients is exempt", async (t) => {
    const { server, connect, overflow } = await startPair(t);
    const steps = [];
    serveByKey(server.io, {
      keyOf: ({ url }) => new URL(`http://x${url}`).searchParams.get("game"),
      onRelease: (key, reason) => void steps.push(`${key} ${reason}`),
    });
    const play = (game) => connect({ query: { game } });
    const [neighbour, exempt, moving] = [await play("stays"), await play("stays"), await play("moves")];
    exemptFromRebalancing(exempt.socket);
    const left = new Promise((resolve) => moving.socket.on("disconnect", () => resolve([...steps])));
    await overflow();
    assert.deepEqual(await left, ["moves rebalance"]);
    assert.deepEqual([exempt.client.connected, neighbour.client.connected], [true, true]);
  });

  test("the option keeps the clients", async (t) => {
    const { server, connect, overflow } = await startPair(t, { reconnectOnLoss: false });
    const { client } = await connect();
    const lost = once(server.node, "lost");
    await overflow();
    await lost;
    await sleep(500);
    assert.equal(client.connected, true);
  });
});
