// After a loss, clients without replay are reconnected, unless the application listens for losses.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { exemptFromRebalancing, flush } from "../../dist/index.js";
import { startClient, startCluster, until } from "../cluster.mjs";
import { Page } from "../support/page.mjs";

const RECONNECTING = { reconnection: true, reconnectionDelay: 1000, transports: ["polling", "websocket"] };

/** A server with replay and connection state recovery. `overflow` makes its queue lose messages of another server. */
async function startPair(t) {
  const roomcast = { queueBytes: 1 << 20, keepMissed: true };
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

  test("an application that listens keeps its clients", async (t) => {
    const { server, connect, overflow } = await startPair(t);
    const { client } = await connect();
    const markStale = t.mock.method(server.node.rebalancing, "markStale");
    server.node.on("lost", () => {});
    await overflow();
    await until("the loss is handled", () => markStale.mock.callCount() > 0);
    await sleep(500);
    assert.equal(client.connected, true);
  });
});
