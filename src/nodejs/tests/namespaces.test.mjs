// Clients decide how many dynamic namespaces there are.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mock, test } from "node:test";
import { startClient, startCluster, startConnecting, until } from "./cluster.mjs";

test("only namespaces with clients count, and a client of a further one is refused", { timeout: 120_000 }, async (t) => {
  const servers = await startCluster(2, { connectionStateRecovery: {}, roomcast: { maxNamespaces: 2 } });
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  const [{ io, url }, other] = servers;
  const long = `/${"x".repeat(255)}`;
  for (const name of [long, ...Array.from({ length: 100 }, (_, number) => `/${number}`)]) {
    io.of(name);
  }
  const refusal = async (name) => (await once(startConnecting(url + name), "connect_error"))[0].message;
  assert.equal(await refusal(long), "invalid namespace");

  const [first, second] = [await startClient(servers[0], "/98"), await startClient(servers[0], "/99")];
  other.io.of("/99").emit("said", "from another server");
  assert.equal((await once(second.client, "said"))[0], "from another server");
  assert.equal(await refusal("/0"), "too many namespaces are in use");
  const third = await startClient(servers[0], "/99");
  first.client.disconnect();
  await until("a namespace is unused", () => io.of("/98").sockets.size === 0);
  const fourth = await startClient(servers[0], "/0");
  [second, third, fourth].forEach(({ client }) => client.disconnect());

  const { adapter } = io.of(long);
  // Socket.IO may close it twice at the same time.
  const close = mock.method(adapter.recovery, "close");
  await Promise.all([adapter.close(), adapter.close()]);
  assert.equal(close.mock.callCount(), 1);
  // Else it keeps the adapter for ever.
  assert.ok(adapter.recovery.timer._destroyed);
});
