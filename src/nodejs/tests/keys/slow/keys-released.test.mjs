// Servers with keys share a cluster with servers that have none. With `KEYS_BESIDE`, those run the released package in that folder.

import assert from "node:assert/strict";
import { test } from "node:test";
import { join as joinPath } from "node:path";
import { pathToFileURL } from "node:url";
import { SECRET, until } from "../../cluster.mjs";
import { startProgram } from "../../support/program.mjs";
import { PACKAGE } from "../../support/project.mjs";
import { CLIENTS, closeAll, heldBy, holderVia, join, linked, startKeyed } from "../keyed-servers.mjs";

const { KEYS_BESIDE } = process.env;

async function startWithoutKeys(t, id, seed) {
  const entry = pathToFileURL(joinPath(KEYS_BESIDE ?? PACKAGE, "dist/index.js"));
  const program = startProgram(
    t,
    `
    import old from "${entry}";
    const node = new old.Node(${JSON.stringify({ id, listen: "127.0.0.1:0", secret: SECRET, seeds: [seed] })});
    const http = createServer((_, res) => res.end("${id}"));
    const io = new Server(http, { adapter: old.createAdapter(node) });
    io.on("greet", (reply) => reply("${id}"));
    old.closeOnSignal(io);
    const status = await node.serveStatus("127.0.0.1:0");
    http.listen(0, "127.0.0.1", () => console.log(http.address().port, status));`,
  );
  await until("it listens", () => program.lines().length > 0);
  const [port, status] = program.lines()[0].split(" ");
  return { id, program, status, url: `http://127.0.0.1:${port}` };
}

test("servers without keys come to no harm", async (t) => {
  const a = await startKeyed("a", []);
  const b = await startKeyed("b", [a.node.address]);
  t.after(() => closeAll([a, b]));
  // They are the majority.
  const others = await Promise.all(["x", "y", "z"].map((id) => startWithoutKeys(t, id, a.node.address)));
  await linked([a, b], 5);

  const key = await heldBy(a);
  assert.equal(await holderVia(b, key), "a");
  for (const kind of Object.keys(CLIENTS)) {
    assert.equal(await (await join(t, b, key, kind)).emitWithAck("where"), "a");
  }
  const transportOptions = { websocket: { port: new URL(others[0].url).port } };
  assert.equal(await (await join(t, b, key, "default", { transportOptions })).emitWithAck("where"), "a");
  await a.io.close();
  assert.equal(await holderVia(b, key), "b");

  assert.deepEqual((await b.io.serverSideEmitWithAck("greet")).sort(), ["x", "y", "z"]);
  for (const other of others) {
    assert.equal(await holderVia(other, key), other.id);
    const page = await (await fetch(`http://${other.status}/metrics`)).text();
    assert.match(page, /^roomcast_violations_total 0$/m);
    assert.doesNotMatch(other.program.stderr, /key|Error/i);
  }
  assert.deepEqual(
    b.logged.filter((line) => line.includes("too old")),
    [],
  );
});
