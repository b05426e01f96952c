// Keys among the workers of `node:cluster`, which share a port and take turns with its connections.

import assert from "node:assert/strict";
import { test } from "node:test";
import { metrics, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { COMPLAINT, startProgram } from "../support/program.mjs";
import { CLIENTS, ask, holderVia, join } from "./keyed-servers.mjs";

const OPTIONS = { skip: process.platform !== "linux" && "needs Linux" };

/** Two workers that count each key's requests to `/count` in memory, and save the count in a file. `cue` replaces them one by one. */
async function startWorkers(t, keyOf = "keyOf") {
  const port = await stablePort();
  const program = startProgram(
    t,
    `
    import { existsSync, readFileSync, writeFileSync } from "node:fs";
    import { setTimeout as sleep } from "node:timers/promises";
    import { serveByKey } from "roomcast";
    if (cluster.isPrimary) {
      const fork = () => once(cluster.fork(), "listening");
      await Promise.all([fork(), fork()]);
      console.log("started");
      await cue();
      for (const worker of Object.values(cluster.workers)) {
        await fork();
        worker.process.kill();
        console.log("exit", ...(await once(worker, "exit")));
      }
      console.log("replaced");
    } else {
      const counts = new Map();
      const keyOf = (req) => new URL(req.url, "http://x").searchParams.get("room");
      const http = createServer((req, res) => {
        const key = keyOf(req);
        if (!req.url.startsWith("/count")) return res.end(String(cluster.worker.id));
        counts.set(key, (counts.get(key) ?? (existsSync(key) ? Number(readFileSync(key)) : 0)) + 1);
        res.end(String(counts.get(key)));
      });
      const node = new Node();
      const io = new Server(http, { adapter: createAdapter(node) });
      io.on("connection", (socket) =>
        socket.on("where", (reply) => {
          const isDirect = socket.conn.transport.socket?._socket._handle?.fd >= 0;
          reply(String(cluster.worker.id) + (socket.conn.transport.name === "polling" || isDirect ? "" : " forwarded"));
        }),
      );
      serveByKey(io, {
        keyOf: ${keyOf},
        async onRelease(key) {
          await sleep(50);
          if (counts.has(key)) writeFileSync(key, String(counts.get(key)));
          counts.delete(key);
        },
      });
      closeOnSignal(io);
      console.log("status", await node.serveStatus("127.0.0.1:0"));
      http.listen(${port}, "127.0.0.1");
    }`,
  );
  await program.prints("started");
  const sum = async (metric) => {
    const addresses = program.lines().flatMap((line) => /^status (.*)/.exec(line)?.[1] ?? []);
    const pages = await Promise.all(addresses.map(metrics));
    return pages.reduce(
      (total, page) => total + Number(new RegExp(`^roomcast_${metric} (\\d+)`, "m").exec(page)[1]),
      0,
    );
  };
  return { program, sum, url: `http://127.0.0.1:${port}` };
}

async function assertPassed(port, t) {
  for (const kind of Object.keys(CLIENTS)) {
    const places = [];
    for (let turn = 0; turn < 4; turn++) {
      places.push(await (await join(t, port, kind, kind)).emitWithAck("where"));
    }
    places.push(await holderVia(port, kind), await holderVia(port, kind));
    assert.deepEqual(places, Array(6).fill(places.at(-1)), kind);
  }
  assert.ok((await port.sum("passed_websockets_total")) > 0);
  assert.deepEqual([await port.sum("forwarded_clients"), await port.sum("keys")], [0, 3]);
}

test("all clients of a key reach one worker, and their WebSockets are passed", OPTIONS, async (t) => {
  await assertPassed(await startWorkers(t), t);
});

test("they do so too if keyOf awaits", OPTIONS, async (t) => {
  await assertPassed(await startWorkers(t, "(req) => sleep(5, keyOf(req))"), t);
});

test("a deploy refuses no keyed request, and loses no count", OPTIONS, async (t) => {
  const { program, url } = await startWorkers(t);
  let isOver = false;
  const count = async (key) => {
    for (let expected = 1, isLast = false; !isLast; expected++) {
      isLast = isOver;
      const { status, text } = await ask(`${url}/count?room=${key}`, { method: "POST" });
      assert.deepEqual([status, text], [200, String(expected)], key);
    }
  };
  const visitNewKeys = async () => {
    for (let number = 0; !isOver; number++) await holderVia({ url }, `new-${number}`);
  };
  const deploy = async () => {
    await until(
      "both workers hold keys",
      async () => (await holderVia({ url }, `probe-${Math.random()}`)) === "2",
    );
    program.cue();
    await program.prints("replaced");
    isOver = true;
  };
  t.after(() => (isOver = true));
  await Promise.all([...["a", "b", "c", "d"].map(count), visitNewKeys(), deploy()]);
  assert.deepEqual(
    program.lines().filter((line) => line.startsWith("exit")),
    ["exit 0 null", "exit 0 null"],
  );
  assert.doesNotMatch(program.stderr, COMPLAINT);
});
