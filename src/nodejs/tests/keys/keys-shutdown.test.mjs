// `closeOnSignal` releases key by key, and the next holder begins only after `onRelease` has ended.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:http";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../cluster.mjs";
import { DOWNLOAD_BYTES, NEEDS_SIGNALS, startDeploy } from "./deploy.mjs";
import { CLIENTS, ask, assertWaits, gate, heldBy, holderVia, join, route } from "./keyed-servers.mjs";

describe("a shutdown", { concurrency: true, ...NEEDS_SIGNALS }, () => {
  test("releases each key after its own handlers and requests, and the next holder waits for the save", async (t) => {
    const { next, old, releases, endsWell, open } = await startDeploy(t, {
      onRelease: `if (key === "saving") await step("save");`,
    });
    for (const key of ["unused", "saving", "handler", "request", "watched"]) {
      assert.equal(await holderVia(old, key), "old");
    }
    const clients = await Promise.all(
      Object.keys(CLIENTS).flatMap((kind) => [old, next].map((via) => join(t, via, "watched", kind))),
    );
    for (const { url } of [old, next]) {
      const [stream] = await once(request(`${url}/events?room=watched`, { agent: false }).end(), "response");
      stream.on("error", () => {}).resume();
    }
    (await join(t, next, "handler")).emit("move");
    const running = [old, next].map(({ url }) => ask(`${url}/slow?room=request`));
    await Promise.all([old.prints("handler"), old.prints("request", 2)]);

    old.signal("SIGTERM");
    await Promise.all(
      ["release unused shutdown", "release watched shutdown", "save"].map((line) => old.prints(line)),
    );
    assert.deepEqual([await holderVia(next, "unused"), await holderVia(next, "watched")], ["next", "next"]);
    await until("the clients are closed", () => clients.every(({ connected }) => !connected));
    const waiting = {
      handler: holderVia(next, "handler"),
      request: holderVia(old, "request"),
      save: join(t, next, "saving", "default").then((client) => client.emitWithAck("where")),
    };
    await assertWaits(Promise.race(Object.values(waiting)));
    assert.equal(releases().length, 3);
    for (const [name, holder] of Object.entries(waiting)) {
      open(name);
      assert.equal(await holder, "next", name);
    }
    assert.deepEqual(
      (await Promise.all(running)).map(({ text }) => text),
      ["old", "old"],
    );
    await endsWell();
    assert.equal(releases().length, 5);
  });

  test("serves held keys until their turn, sends free ones on, and lets forwarded requests finish", async (t) => {
    const shutdown = `beforeDisconnect: () => step("leaving"), beforeClose: () => step("closing")`;
    const { next, old, endsWell, open } = await startDeploy(t, { shutdown });
    assert.equal(await holderVia(old, "held"), "old");
    const arrived = gate();
    const forwarded = ask(`${old.url}${route((_, res) => arrived.open(res))}?room=${await heldBy(next)}`);
    const res = await arrived;
    old.signal("SIGTERM");
    await old.prints("leaving");
    assert.deepEqual([await holderVia(next, "held"), await holderVia(old, "free")], ["old", "next"]);
    open("leaving");
    await old.prints("closing");
    assert.deepEqual([await holderVia(old, "held"), await holderVia(old, "also free")], ["next", "next"]);
    open("closing");
    // Longer than a closing server keeps a connection without a request.
    await sleep(1500);
    res.end("finished");
    assert.equal((await forwarded).text, "finished");
    await endsWell();
  });

  test("runs disconnect handlers with the reason `forced close`, after onRelease", async (t) => {
    const { next, old, endsWell } = await startDeploy(t);
    assert.equal(await holderVia(old, "game"), "old");
    const clients = await Promise.all(
      Object.keys(CLIENTS).flatMap((kind) => [old, next].map((via) => join(t, via, "game", kind))),
    );
    old.signal("SIGTERM");
    await endsWell();
    assert.deepEqual(
      old.lines().filter((line) => /^(left|release) /.test(line)),
      ["release game shutdown", ...clients.map(() => "left forced close")],
    );
  });

  test("completes a download that another server forwards to a slow client", async (t) => {
    const { next, old, endsWell } = await startDeploy(t);
    assert.equal(await holderVia(old, "game"), "old");
    const [res] = await once(request(`${next.url}/download?room=game`, { agent: false }).end(), "response");
    old.signal("SIGTERM");
    let bytes = 0;
    for await (const chunk of res) {
      bytes += chunk.length;
      await sleep(10);
    }
    assert.equal(bytes, DOWNLOAD_BYTES);
    await endsWell();
  });

  test("frees a key whose save has failed, logs the error, and exits with code 1", async (t) => {
    const onRelease = `if (key === "lost") throw new Error("the disk is full");`;
    const { next, old, program, releases } = await startDeploy(t, { onRelease });
    await Promise.all([holderVia(old, "lost"), holderVia(old, "saved")]);
    old.signal("SIGTERM");
    assert.equal(await old.ended, 1);
    assert.match(program.stderr, /the release function has failed.*the disk is full/);
    assert.equal(releases().length, 2);
    assert.equal(await holderVia(next, "lost"), "next");
  });
});
