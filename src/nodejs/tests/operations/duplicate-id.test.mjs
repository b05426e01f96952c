// A second process starts with the id of one that still serves clients, as after `kubectl delete pod --force` in a StatefulSet.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { CHAT, startChat } from "../support/chat.mjs";
import { listen, metrics, startConnecting, startServer, until } from "../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";
import { poll } from "../support/polling.mjs";

const LIMIT = { timeout: 250_000 };
const RUST = { ...LIMIT, skip: !CHAT && "CHAT is not set" };

const SERVERS = {
  "Node.js": async (t, seed) => {
    const { io, node, url } = await startServer(seed ? [seed] : [], {
      roomcast: { id: "chat-0", keepMissed: true },
    });
    t.after(() => io.close());
    return { url, address: node.address, status: node.serveStatus("127.0.0.1:0") };
  },
  Rust: (t, seed) => startChat(t, { ROOMCAST_ID: "chat-0", ROOMCAST_SEEDS: seed }),
};

/** A server that keeps running, with a `keepUp` client in the lobby. */
async function startWitness(t) {
  const [server] = await startReplayCluster(t, 1);
  server.io.on("connection", rejoinRooms);
  return { ...server, page: await Page.open(t, server, ["lobby"]) };
}

async function startClient(t, { url }, transport) {
  const client = startConnecting(url, { transports: [transport] });
  t.after(() => client.disconnect());
  await once(client, "connect");
  return client;
}

for (const [language, start] of Object.entries(SERVERS)) {
  describe(`a server in ${language} whose id is taken`, language === "Rust" ? RUST : LIMIT, () => {
    test("disconnects its clients and rejects new ones, and clients of other servers are notified", async (t) => {
      const witness = await startWitness(t);
      const old = await start(t, witness.node.address);
      await until("it is a member", () => witness.node.members()[1]?.state === "live");
      const clients = [await startClient(t, old, "websocket"), await startClient(t, old, "polling")];
      const ends = clients.map((client) => once(client, "disconnect"));
      const newer = await start(t, witness.node.address);
      for (const [reason] of await Promise.all(ends)) {
        assert.match(reason, /^transport /, "only then does a client reconnect by itself");
      }
      assert.equal((await poll(old.url)).status, 503);
      assert.match(await metrics(old.status), /^roomcast_conflict 1/m);
      assert.match(
        await (await fetch(`http://${old.status}/readyz`)).text(),
        /another process uses the server id chat-0/,
      );
      await until("the page is told", () => witness.page.verdicts.get("lobby") === "lost");
      await startClient(t, newer, "websocket");
    });

    test("behaves the same without a third server", async (t) => {
      const old = await start(t);
      const end = once(await startClient(t, old, "websocket"), "disconnect");
      await start(t, old.address);
      await end;
    });
  });
}

test(
  "two pods with the same name and different UIDs are both members, and lose no messages",
  RUST,
  async (t) => {
    const witness = await startWitness(t);
    const startPod = (uid) =>
      startChat(t, { POD_NAME: "chat-0", ROOMCAST_POD_UID: uid, ROOMCAST_SEEDS: witness.node.address });
    const old = await startPod("aaaaaaaa-1111");
    const client = await startClient(t, old, "websocket");
    await startPod("bbbbbbbb-2222");
    const live = () =>
      witness.node
        .members()
        .filter(({ state }) => state === "live")
        .map(({ id }) => id);
    await until(
      "both are members",
      () => live().includes("chat-0.aaaaaa") && live().includes("chat-0.bbbbbb"),
    );
    const got = listen(witness.page.client, "message");
    await client.emitWithAck("message", { room: "lobby", text: "from the old pod" });
    await until("the message has arrived", () => got.length === 1);
    const warnings = old.log.filter((line) => !line.includes("this process stood still"));
    assert.deepEqual([witness.page.verdicts.get("lobby"), warnings], [true, []]);
  },
);
