// An `Emitter` retains its messages until the servers have them, and tells the application if they do not.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { describe, test } from "node:test";
import { Emitter } from "../../dist/index.js";
import { SECRET, listen, silentAddress, startClient, startServer, until } from "../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";

async function add(t, seeds) {
  const server = await startServer(seeds, { roomcast: { keepMissed: true } });
  t.after(() => server.io.close());
  server.io.on("connection", rejoinRooms);
  await server.node.ready();
  return server;
}

describe("an emitter", { timeout: 120_000, concurrency: true }, () => {
  test("that was paused while all servers were replaced delivers to the new ones, once and in order", async (t) => {
    const old = await add(t, []);
    const job = fork(new URL("../fixtures/paused-emitter.mjs", import.meta.url), [old.node.address], {
      execArgv: [],
    });
    t.after(() => job.kill("SIGKILL"));
    await once(job, "message");
    job.kill("SIGSTOP");
    const status = old.node.serveStatus("127.0.0.1:0");
    await until(
      "the server has given up on the emitter",
      async () => (await (await fetch(`http://${status}/status`)).json()).emitters === 0,
    );
    const fresh = await add(t, [old.node.address]);
    await old.io.close();
    const page = await Page.open(t, fresh, ["news"]);
    const { client, socket } = await startClient(fresh, "/", { auth: { rooms: ["news"] } });
    t.after(() => client.disconnect());
    const plain = listen(client, "said");
    job.send(fresh.node.address);
    job.kill("SIGCONT");
    assert.deepEqual(await once(job, "exit"), [0, null]);
    await until("the command has arrived", () => socket.rooms.has("extra") && plain.length >= 2);
    assert.deepEqual(
      [await page.receives(2), plain.flat(), page.verdicts.get("news")],
      [[1, 2], [1, 2], true],
    );
  });

  test("without a server keeps its messages for the next one, ahead of a later command", async (t) => {
    const first = await add(t, []);
    const second = await add(t, []);
    const emitter = new Emitter({ seeds: [first.node.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    const page = await Page.open(t, second, ["news"]);
    emitter.to("news").emit("said", "only the first server has this");
    await emitter.flush();
    await first.io.close();
    await until("the emitter is alone", () => emitter.node.members().length === 1);
    emitter.to("news").emit("said", "retained");
    emitter.in("news").disconnectSockets();
    const flushed = emitter.flush();
    await until("the engine has the message", () => emitter.node.outgoing.isEmpty());
    emitter.node.lookAt("test", [second.node.address]);
    await flushed;
    assert.deepEqual([await page.receives(1), page.verdicts.get("news")], [["retained"], true]);
  });

  test("raises `lost` before `close` resolves, and its `flush` rejects", async (t) => {
    const server = await add(t, []);
    const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET });
    const lost = listen(emitter.of("/other"), "lost");
    await emitter.flush();
    await server.io.close();
    emitter.emit("said", "to nobody");
    const flushed = assert.rejects(emitter.flush(), /1 messages for other servers were lost/);
    await emitter.close();
    assert.deepEqual(
      lost.map(([{ messages }]) => messages),
      [1],
    );
    await flushed;
    await assert.rejects(emitter.flush(), /the emitter is closed/);
  });

  test("can be closed while flushes wait for the first link", async (t) => {
    const server = await add(t, []);
    for (let round = 0; round < 5; round++) {
      const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET });
      emitter.emit("said", round);
      await assert.doesNotReject(
        Promise.all([emitter.flush(), emitter.flush(), emitter.close(), emitter.close()]),
      );
    }
  });

  test("reports a message that it drops before it is linked", async (t) => {
    const [server] = await startReplayCluster(t, 1);
    const emitter = new Emitter({ seeds: [await silentAddress()], secret: SECRET, queueBytes: 1000 });
    t.after(() => emitter.close());
    const lost = once(emitter, "lost");
    emitter.emit("said", "x".repeat(1000));
    assert.equal((await lost)[0].messages, 1);
    emitter.node.lookAt("test", [server.node.address]);
    await assert.rejects(emitter.flush(), /1 messages were lost/);
  });
});
