// A leaving server has the only copy of its sessions: a client waits for it if it is slow, and it loses none that is just arriving.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { hostOf } from "../../dist/recovery/adapter-host.js";
import { Recovery } from "../../dist/recovery/index.js";
import { listen, startClient, startCluster, until } from "../cluster.mjs";

for (const [state, expected] of Object.entries({ live: 2, leaving: 2, dead: 1 })) {
  test(`a session is searched ${expected} times if a ${state} server misses the first request`, async () => {
    const node = {
      serverId: () => "new",
      areLinksMissing: () => false,
      members: () => [{ id: "old", state }],
    };
    const host = hostOf({ node, nsp: { server: { opts: {} } } });
    let searches = 0;
    host.ask = async (_name, _data, { miss }) => {
      miss(searches++ === 0 ? ["old"] : []);
      return [];
    };
    await new Recovery(host, 10_000, 1 << 20).restore("pid", "myg3wjsb00@c9z8_NA-V7UUiTww");
    assert.equal(searches, expected);
  });
}

test("a session whose data is too deep costs no other session in a handover", async (t) => {
  const [closing, staying] = await startCluster(2, { connectionStateRecovery: {} });
  t.after(() => staying.io.close());
  const [deep, { client }] = [await startClient(closing), await startClient(closing)];
  t.after(() => [deep.client, client].forEach((it) => it.disconnect()));
  deep.socket.data.user = JSON.parse(`${'{"a":'.repeat(50_000)}1${"}".repeat(50_000)}`);
  closing.io.emit("n", 0);
  await once(client, "n");
  await Promise.all([once(client, "disconnect"), closing.io.close()]);
  client.io.uri = staying.url;
  await once(client.connect(), "connect");
  assert.equal(client.recovered, true);
});

for (const step of ["find", "take"]) {
  test(`a session survives if its client returns to a server that closes during the request ${step}`, async (t) => {
    const [home, closing] = await startCluster(2, { connectionStateRecovery: {} });
    t.after(() => home.io.close());
    const { client, socket } = await startClient(home);
    t.after(() => client.disconnect());
    const got = listen(client, "n");
    home.io.emit("n", 0);
    await until("the first message", () => got.length === 1);
    client.io.engine.close();
    await until("the disconnect", () => !socket.connected);
    home.io.emit("n", 1);

    const { host } = closing.io.of("/").adapter.recovery;
    const { ask } = host;
    const closed = new Promise((resolve) => {
      host.ask = (name, ...rest) => {
        const responses = ask(name, ...rest);
        if (name === step) resolve(closing.io.close());
        return responses;
      };
    });
    client.io.uri = closing.url;
    await Promise.all([once(client.connect().io, "close"), closed]);
    home.io.emit("n", 2);

    client.io.uri = home.url;
    await once(client.connect(), "connect");
    home.io.emit("n", 3);
    await until("the last message", () => got.at(-1)[0] === 3);
    assert.deepEqual([client.recovered, got.map(([number]) => number)], [true, [0, 1, 2, 3]]);
  });
}
