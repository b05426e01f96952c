// Socket.IO servers as frameworks create them: from a copy of their own, or before there is an HTTP server.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, realpathSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { Server } from "socket.io";
import { Node, createAdapter } from "../../dist/index.js";
import { SECRET, until } from "../cluster.mjs";

/** Creates its adapter as Socket.IO 2 and 3 do. */
const OLD_SERVER = 'class { constructor({ adapter }) { new adapter({ name: "/", server: this }); } }';

for (const [layout, copy, entry, code] of [
  ["nested", "@some/framework/node_modules/socket.io", "index.cjs", 'module.exports = require("socket.io");'],
  ["hoisted", "socket.io", "index.cjs", 'module.exports = require("socket.io");'],
  ["imported", "@some/framework/node_modules/socket.io", "index.mjs", 'export { default } from "socket.io";'],
]) {
  test(`the error for an old Socket.IO names the framework and its ${layout} copy`, async (t) => {
    const folder = realpathSync(mkdtempSync(join(tmpdir(), "roomcast-embedded-")));
    t.after(() => rmSync(folder, { recursive: true }));
    const modules = join(folder, "node_modules");
    for (const [path, text] of [
      [`${copy}/package.json`, '{ "main": "lib/index.js" }'],
      [`${copy}/lib/index.js`, `module.exports = ${OLD_SERVER};`],
      [`@some/framework/${entry}`, code],
    ]) {
      mkdirSync(dirname(join(modules, path)), { recursive: true });
      writeFileSync(join(modules, path), text);
    }
    const { default: OldServer } = await import(pathToFileURL(join(modules, "@some/framework", entry)));
    const node = new Node({ listen: "127.0.0.1:0" });
    t.after(() => node.drain());
    const message = `roomcast needs socket.io 4.4 or newer: update @some/framework, which uses the older copy in ${join(modules, copy)}`;
    assert.throws(() => new OldServer({ adapter: createAdapter(node) }), { message });
  });
}

test("a server that was never attached closes, and leaves the cluster", async (t) => {
  const options = { listen: "127.0.0.1:0", secret: SECRET };
  const node = new Node(options);
  t.after(() => node.drain());
  const io = new Server({ adapter: createAdapter({ ...options, id: "unattached", seeds: [node.address] }) });
  const isLive = () => node.members().some(({ id, state }) => id === "unattached" && state === "live");
  await until("it has joined", isLive);
  await io.close();
  await until("it has left", () => !isLive());
});
