// A server with keys in a process that a test shuts down, and the server that stays.

import assert from "node:assert/strict";
import { SECRET, until } from "../cluster.mjs";
import { COMPLAINT, startProgram } from "../support/program.mjs";
import { linked, startKeyed } from "./keyed-servers.mjs";

export const NEEDS_SIGNALS = { skip: process.platform === "win32" && "needs signals" };
/** More than the buffers between the holder and the client can hold. */
export const DOWNLOAD_BYTES = 12 << 20;

/** Starts `old` as a program, and `next` in this process. In the program, `step(name)` prints the name, and waits for `open(name)`. */
export async function startDeploy(t, { onRelease = "", shutdown = "", drainTimeout = "20s", keys } = {}) {
  const next = await startKeyed("next", [], { keys });
  t.after(() => next.io.close());
  const roomcast = { id: "old", listen: "127.0.0.1:0", secret: SECRET, seeds: [next.node.address] };
  const program = startProgram(
    t,
    `
    import { serveByKey } from "roomcast";
    const step = (name) => (console.log(name), new Promise((resolve) => io.on(name, resolve)));
    const http = createServer(async (req, res) => {
      console.log("serve", req.url);
      if (req.url.startsWith("/slow")) await step("request");
      if (req.url === "/block") setTimeout(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0), 50);
      if (req.url.includes("/events")) return res.writeHead(200, { "Content-Type": "text/event-stream" }).write("data: 1\\n\\n");
      res.end(req.url.startsWith("/download") ? Buffer.alloc(${DOWNLOAD_BYTES}) : "old");
    });
    const io = new Server(http, { adapter: createAdapter(${JSON.stringify(roomcast)}) });
    io.use(async (socket, next) => {
      if (socket.handshake.auth.isSlow) await step("middleware");
      next();
    });
    io.on("connection", (socket) => {
      socket.on("move", async () => await step("handler"));
      socket.on("disconnect", (reason) => console.log("left", reason));
    });
    serveByKey(io, {
      keyOf: (req) => new URL(req.url, "http://x").searchParams.get("room"),
      async onRelease(key, reason) {
        console.log("release", key, reason);
        ${onRelease}
      },
    });
    closeOnSignal(io, { ${shutdown} });
    http.listen(0, "127.0.0.1", () => console.log(http.address().port));`,
    { ROOMCAST_DRAIN_TIMEOUT: drainTimeout },
  );
  await until("the program listens", () => program.lines().length > 0);
  await linked([next], 2);
  const old = { ...program, url: `http://127.0.0.1:${program.lines()[0]}` };
  const releases = () => program.lines().filter((line) => line.startsWith("release "));
  const endsWell = async () => {
    assert.equal(await program.ended, 0);
    assert.doesNotMatch(program.stderr, COMPLAINT);
  };
  return { next, old, program, releases, endsWell, open: (name) => next.io.serverSideEmit(name) };
}
