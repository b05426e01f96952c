// A new server with seeds lets handshakes wait until it has reached the cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect } from "node:net";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { listen, silentAddress, startClient, startConnecting, startServer, until } from "../cluster.mjs";

const UPGRADE =
  "GET /socket.io/?EIO=4&transport=websocket HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";

describe("a new server", { timeout: 200_000 }, () => {
  test("lets handshakes wait, and its earlier messages reach the servers that it finds", async (t) => {
    const old = await startServer();
    const { client: reader } = await startClient(old);
    const [said, hellos] = [listen(reader, "said"), listen(old.io, "hello")];
    const server = await startServer([await silentAddress()]);
    const members = [];
    server.io.on("connection", () => members.push(server.node.members().length));
    server.io.emit("said", "early");
    server.io.serverSideEmit("hello");
    const clients = ["polling", "websocket"].map((it) => startConnecting(server.url, { transports: [it] }));
    t.after(() => {
      [reader, ...clients].forEach((client) => client.disconnect());
      return Promise.all([old.io.close(), server.io.close()]);
    });
    const connected = Promise.all(clients.map((client) => once(client, "connect")));

    // A client that gives up does no harm.
    const impatient = connect(new URL(server.url).port, "127.0.0.1");
    impatient.write(UPGRADE);
    await until("the handshakes wait", () => server.node.questions.size === 3);
    impatient.resetAndDestroy();
    await sleep(50);

    server.node.lookAt("test", [old.node.address]);
    await connected;
    assert.deepEqual(members, [2, 2]);
    server.io.emit("said", "late");
    await until("the last message has arrived", () => said.at(-1)?.[0] === "late");
    assert.deepEqual([said, hellos], [[["early"], ["late"]], [[]]]);
  });

  test("refuses the waiting handshakes when it closes", async () => {
    const server = await startServer([await silentAddress()]);
    const response = fetch(`${server.url}/socket.io/?EIO=4&transport=polling`);
    await until("the handshake waits", () => server.node.questions.size === 1);
    await server.io.close();
    assert.equal((await response).status, 503);
  });

  test("does not search on if the ports of its seeds are closed", async (t) => {
    const gone = await startServer();
    const { address } = gone.node;
    await gone.io.close();
    const server = await startServer([address]);
    t.after(() => server.io.close());
    await until("the search has ended", () => !server.node.engine.isSearching());
    // It is ready only after the longest search.
    assert.notEqual(server.node.whyNotReady(), null);
  });
});
