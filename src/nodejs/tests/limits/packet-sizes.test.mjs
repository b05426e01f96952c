// Links between test servers have Ethernet's packet sizes. Workers on one machine have loopback's, so this file also covers those.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { test } from "node:test";
import { listen, startClient, startServer, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";

/** The UDP payload that fits into 1,500 bytes with IPv6. */
const ETHERNET_BYTES = 1452;

test("the test scripts give links the packet size of Ethernet", async (t) => {
  assert.equal(await largestPacket(t, ETHERNET_BYTES), ETHERNET_BYTES);
});

test("without their variable, links on loopback have larger packets", async (t) => {
  delete process.env.TEST_ROOMCAST_MTU;
  assert.ok((await largestPacket(t, 6000)) >= 6000);
});

/** Sends broadcasts between two servers until a packet has at least `bytes`, and returns the largest size. */
async function largestPacket(t, bytes) {
  // The first server advertises this socket, which relays between both.
  const relay = createSocket("udp4").bind(0, "127.0.0.1").unref();
  await once(relay, "listening");
  const advertise = `127.0.0.1:${relay.address().port}`;
  const port = await stablePort();
  let largest = 0;
  let otherPort;
  relay.on("message", (packet, from) => {
    largest = Math.max(largest, packet.length);
    if (from.port !== port) otherPort = from.port;
    relay.send(packet, from.port === port ? otherPort : port, "127.0.0.1");
  });
  const a = await startServer([], { roomcast: { listen: `127.0.0.1:${port}`, advertise } });
  t.after(() => a.io.close());
  const b = await startServer([advertise]);
  t.after(() => b.io.close());
  await until("the servers are linked", () => [a, b].every(({ node }) => node.members().length === 2));
  const { client } = await startClient(b);
  const got = listen(client, "data");

  await until(`a packet has ${bytes} bytes`, async () => {
    const sent = [100, 2000, 40_000, 300_000].map((size) => [randomBytes(size)]);
    for (const [data] of sent) a.io.emit("data", data);
    await until("the broadcasts arrive", () => got.length >= sent.length);
    assert.deepEqual(got.splice(0), sent);
    return largest >= bytes;
  });
  return largest;
}
