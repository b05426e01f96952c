// `closeOnSignal` and the discovery of instances under PM2. Only `ROOMCAST_SLOW=1` runs these tests, because they install PM2.

import assert from "node:assert/strict";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { startConnecting, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { PATIENT, installPm2, makePm2 } from "../support/pm2.mjs";
import { writeProgram } from "../support/program.mjs";

// `skip` is not used, because `ROOMCAST_REQUIRE_ALL=1` treats a skipped test as a missing tool.
if (process.env.ROOMCAST_SLOW === "1") {
  describe("under PM2", () => {
    const tools = mkdtempSync(join(tmpdir(), "roomcast-pm2-"));
    before(() => installPm2(tools));
    after(() => rmSync(tools, { recursive: true }));

    /** Starts a chat server with its own PM2 daemon. Each server notes the end of its shutdown in a file. */
    async function start(t, flags, hook = "") {
      const port = await stablePort();
      const folder = writeProgram(`
        import { appendFileSync } from "node:fs";
        const io = new Server(createServer().listen(${port}, "127.0.0.1"), { adapter: createAdapter() });
        io.on("connection", (socket) => socket.emit("pid", process.pid));
        closeOnSignal(io, { afterClose: () => { appendFileSync("closed", process.pid + "\\n"); ${hook} } });
        appendFileSync("started", process.pid + "\\n");`);
      const pm2 = makePm2(tools, folder);
      t.after(async () => {
        await pm2("kill");
        rmSync(folder, { recursive: true, force: true, maxRetries: 10 });
      });
      const read = (file) => (existsSync(join(folder, file)) ? readFileSync(join(folder, file), "utf8") : "");
      await pm2("start", "main.mjs", "--error", "errors", "--merge-logs", ...flags);
      const write = (file, text) => writeFileSync(join(folder, file), text);
      return {
        port,
        pm2,
        read,
        write,
        pids: (file) => read(file).split("\n").slice(0, -1).map(Number).sort(),
      };
    }

    for (const [command, servers, flags] of [
      ["reload", 2, ["-i", "2"]],
      ["restart", 2, ["-i", "2"]],
      ["restart", 2, ["-i", "2", "--shutdown-with-message"]],
      ["restart", 1, []],
      ["restart", 1, ["--shutdown-with-message"]],
    ]) {
      test(`${command} is graceful after \`${["pm2 start", ...flags].join(" ")}\``, async (t) => {
        const { port, pm2, read, pids } = await start(t, [...PATIENT, ...flags]);
        const options = {
          transports: ["polling"],
          reconnection: true,
          reconnectionDelayMax: 1000,
          timeout: 5000,
        };
        const clients = Array.from({ length: 4 }, () => startConnecting(`http://127.0.0.1:${port}`, options));
        t.after(() => clients.forEach((client) => client.close()));
        clients.forEach((client) => client.on("pid", (pid) => (client.pid = pid)));
        await until(
          "all are up",
          () => pids("started").length === servers && clients.every(({ pid }) => pid),
        );
        const old = pids("started");
        await pm2(command, "main");
        assert.deepEqual(pids("closed"), old);
        await until("all clients are on new servers", () => clients.every(({ pid }) => !old.includes(pid)));
        assert.doesNotMatch(read("errors"), /graceful shutdown/);
        clients.forEach((client) => client.close());
      });
    }

    test("declared instances in fork mode join each other, and others warn", async (t) => {
      const { pm2, read, write } = await start(t, PATIENT);
      write(
        "member.mjs",
        `
        import { writeFileSync } from "node:fs";
        import { Node } from "roomcast";
        const node = new Node();
        setInterval(() => writeFileSync(process.env.name + "-" + process.env.NODE_APP_INSTANCE, String(node.members().length)), 100);`,
      );
      write("package.json", JSON.stringify({ scripts: { start: "node member.mjs" } }));
      const apps = [
        { name: "chat", script: "member.mjs", instances: 2, exec_mode: "fork" },
        { name: "npm", script: "npm", args: "start", instances: 2 },
      ];
      write(
        "apps.json",
        JSON.stringify({
          apps: apps.map((app) => ({ ...app, error_file: `${app.name}.log`, merge_logs: true })),
        }),
      );
      await pm2("start", "apps.json");
      // Of two applications with one script, the later one warns.
      await until("the chat has started", () => read("chat-0") === "2" && read("chat-1") === "2");
      await pm2("start", "member.mjs", "--name", "tenant");
      await pm2(
        "start",
        "member.mjs",
        "--name",
        "tenant",
        "--force",
        "--error",
        "tenant.log",
        "--merge-logs",
      );
      const sizes = () =>
        ["chat", "npm", "tenant"].flatMap((name) => [read(`${name}-0`), read(`${name}-1`)]).join();
      await until("only the declared instances have joined", () => sizes() === "2,2,1,1,1,1");
      for (const log of ["npm.log", "tenant.log"]) {
        await until(`${log} has the warning`, () => read(log).includes("cannot find the other instances"));
      }
      assert.equal(read("chat.log"), "");
    });

    test("the default kill timeout is reported", async (t) => {
      const { read } = await start(t, ["-i", "1"]);
      await until("the warning is in the log", () =>
        read("errors").includes("start it with --kill-timeout 30000"),
      );
    });

    test("a failure in the last step reaches the application's log", async (t) => {
      const { pm2, read, pids } = await start(t, [...PATIENT, "-i", "1"], 'throw new Error("on purpose");');
      await until("the server is up", () => pids("started").length === 1);
      await pm2("stop", "main");
      assert.match(read("errors"), /afterClose failed during the graceful shutdown: Error: on purpose/);
    });
  });
}
