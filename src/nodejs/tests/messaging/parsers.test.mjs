// With a custom parser, the clients of all servers get what they would get from a single one.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { Emitter } from "../../dist/index.js";
import { CHAT, startChat } from "../support/chat.mjs";
import { SECRET, listen, startClient, startConnecting, startServer, until } from "../cluster.mjs";
import { PARSERS } from "../fixtures/parsers.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";

const OPTIONS = { timeout: 120_000 };

for (const [name, { parser, clientParser = parser, value }] of Object.entries(PARSERS)) {
  describe(name, () => {
    test("broadcasts, acknowledgements, emitters and replay", OPTIONS, async (t) => {
      const servers = await startReplayCluster(t, 2, { parser });
      const [nsp] = servers.map(({ io }) => io.of("/chat").on("connection", rejoinRooms));
      const options = { parser: clientParser, auth: { rooms: ["room"] } };
      const page = await Page.open(t, servers[0], ["room"], { path: "/chat", ...options });
      const plain = await Promise.all(servers.map((server) => startClient(server, "/chat", options)));
      const got = plain.map(({ client }) => listen(client, "said"));
      const clients = [page, ...plain].map(({ client }) => client.on("echo", (data, ack) => ack(data)));
      assert.deepEqual(
        await nsp.timeout(60_000).emitWithAck("echo", value),
        clients.map(() => value),
      );

      nsp.to("room").emit("said", "live", value);
      await page.receives(1);
      await page.drop(servers[0]);
      nsp.to("room").emit("said", "missed", value);
      assert.deepEqual(await page.connect(servers[1], ["room"]), [true]);
      const emitter = new Emitter({
        listen: "127.0.0.1:0",
        seeds: [servers[0].node.address],
        secret: SECRET,
        keepMissed: true,
        parser,
      });
      emitter.of("/chat").emit("said", "job", value);
      await emitter.close();
      for (const events of [page.got, ...got]) {
        await until("all have arrived", () => events.length >= 3);
        assert.deepEqual(
          events,
          ["live", "missed", "job"].map((text) => [text, value]),
        );
      }
    });

    test("connection state recovery on another server", OPTIONS, async (t) => {
      const servers = await startReplayCluster(t, 2, { parser, connectionStateRecovery: {} });
      const page = new Page(t, servers[0], [], { parser: clientParser, prepare: (client) => client });
      await once(page.client.connect(), "connect");
      servers[0].io.emit("said", value);
      await page.receives(1);
      await page.drop(servers[0]);
      servers[0].io.emit("said", value);
      page.client.io.uri = servers[1].url;
      await once(page.client.connect(), "connect");
      assert.deepEqual([page.client.recovered, await page.receives(2)], [true, [value, value]]);
    });
  });
}

test("a server that cannot read a format says so, and its own events arrive", OPTIONS, async (t) => {
  const warn = t.mock.method(process, "emitWarning", () => {});
  const { parser } = PARSERS.JSON;
  const custom = await startServer([], { parser });
  const standard = await startServer([custom.node.address]);
  t.after(() => Promise.all([custom.io.close(), standard.io.close()]));
  await standard.node.ready();
  const clients = await Promise.all([startClient(custom, "/", { parser }), startClient(standard)]);
  clients.forEach(({ client }) => client.on("echo", (data, ack) => ack(data)));
  custom.io.emit("said", 1);
  await until("it warns", () =>
    warn.mock.calls.some((call) => /another Socket.IO parser/.test(call.arguments[0])),
  );
  assert.deepEqual(await standard.io.timeout(60_000).emitWithAck("echo", 2), [2, 2]);
});

test(
  "events of a source without the parser are encoded for clients that expect converted arguments",
  OPTIONS,
  async (t) => {
    const { parser } = PARSERS["each argument converted"];
    const [server] = await startReplayCluster(t, 1, { parser });
    const { client } = await startClient(server, "/", { parser });
    const emitter = new Emitter({ listen: "127.0.0.1:0", seeds: [server.node.address], secret: SECRET });
    emitter.emit("said", { a: 1 }, "text");
    assert.deepEqual(await Promise.all([once(client, "said"), emitter.close()]), [
      [{ a: 1 }, "text"],
      undefined,
    ]);
  },
);

test(
  "a Rust server says that it cannot read a custom format",
  { ...OPTIONS, skip: !CHAT && "CHAT is not set" },
  async (t) => {
    const rust = await startChat(t);
    const client = startConnecting(rust.url);
    await once(client, "connect");
    const { io, node } = await startServer([rust.address], { parser: PARSERS.JSON.parser });
    t.after(() => io.close());
    await node.ready();
    io.emit("said", 1);
    await until("it warns", () => rust.log.some((line) => line.includes("another Socket.IO parser")));
    await io.close();
  },
);

test("an event that looks like an envelope reaches nobody", OPTIONS, async (t) => {
  const servers = await startReplayCluster(t, 2);
  const { client } = await startClient(servers[1]);
  const forged = Buffer.from('\x01\x06\0\0\x002["x"]');
  const received = [];
  client.onAny((event) => received.push(event));
  servers[0].io.emit("~rc.parser", forged);
  servers[0].io.emit("last");
  await once(client, "last");
  assert.deepEqual(
    received.filter((event) => event !== "rejoined"),
    ["last"],
  );
});
