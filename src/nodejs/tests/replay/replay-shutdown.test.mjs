// Replay when a process ends: by an exception, or while it still emits.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { flush } from "../../dist/index.js";
import { SECRET, until } from "../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";
import { PACKAGE } from "../support/project.mjs";

/** A server in a process of its own. It runs `code` at the first message from this process. */
async function startProcess(t, { node }, code) {
  const options = { listen: "127.0.0.1:0", secret: SECRET, seeds: [node.address], keepMissed: true };
  const program = `const { Server } = require("socket.io"), { createAdapter } = require("./dist");
    const io = new Server({ adapter: createAdapter(${JSON.stringify(options)}) });
    process.on("message", () => { ${code} });
    io.of("/").adapter.node.ready().then(() => process.send("ready"));`;
  const child = spawn(process.execPath, ["-e", program], {
    cwd: PACKAGE,
    stdio: ["ignore", "ignore", "ignore", "ipc"],
  });
  t.after(() => child.kill("SIGKILL"));
  await once(child, "message");
  return child;
}

async function startAbsentPage(t, server) {
  server.io.on("connection", rejoinRooms);
  const page = await Page.open(t, server, ["news"], { transports: ["polling", "websocket"] });
  await page.drop(server);
  return page;
}

test("servers that throw make no client reload, whether or not they have emitted", async (t) => {
  const [server] = await startReplayCluster(t, 1);
  const page = await startAbsentPage(t, server);
  for (const code of ["", "", `io.to("news").emit("said", "last");`]) {
    const child = await startProcess(t, server, `${code} throw new Error("no database");`);
    child.send("go");
    assert.deepEqual(await once(child, "exit"), [1, null]);
  }
  assert.deepEqual(await page.connect(server, ["news"]), [true]);
  assert.deepEqual(page.texts, ["last"]);
});

test(
  "a message after the drain does not overtake earlier ones in a replay that waits for a server",
  { skip: process.platform === "win32" },
  async (t) => {
    const [server, leaving] = await startReplayCluster(t, 2);
    const page = await startAbsentPage(t, server);
    const slow = await startProcess(t, server, "");
    const running = once(leaving.io.httpServer, "request");
    const fetched = fetch(leaving.url, { headers: { connection: "close" } });
    const [, response] = await running;
    leaving.io.to("news").emit("said", "early");
    const closed = leaving.io.close();
    await leaving.node.drain();
    leaving.io.to("news").emit("said", "late");
    await flush(leaving.io);
    response.end();
    await Promise.all([closed, fetched]);

    server.io.to("news").emit("said", "other");
    slow.kill("SIGSTOP");
    // The engine's thread still responds until the main thread has taken the signal.
    if (process.platform === "linux")
      await until("it has stopped", () =>
        /^State:\s+T/m.test(readFileSync(`/proc/${slow.pid}/status`, "utf8")),
      );
    const verdicts = page.connect(server, ["news"]);
    await until("the partial replay has arrived", () => page.texts.includes("other"));
    slow.kill("SIGCONT");
    assert.deepEqual(await verdicts, [true]);
    assert.deepEqual(page.texts, ["other", "early", "late"]);
  },
);
