// A class can extend the adapter's factory, but its methods are never called.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";
import { Server } from "socket.io";
import { createAdapter } from "../../dist/index.js";

test("only a subclass with methods causes a warning, once, which names them", async () => {
  const warnings = [];
  const ignore = () => {};
  const factory = createAdapter({
    logger: { error: ignore, warn: (text) => warnings.push(text), info: ignore, debug: ignore },
  });
  class Empty extends factory {}
  class Audited extends Empty {
    broadcast() {}
  }
  class Counted extends Audited {
    addAll() {}
  }
  const servers = [factory, Empty, Counted].map((adapter) => new Server(createServer(), { adapter }));
  servers.forEach((io) => io.of("/other"));
  await Promise.all(servers.map((io) => io.close()));
  assert.deepEqual(
    warnings.flatMap((text) => text.match(/methods of .*?\./) ?? []),
    ["methods of Counted are ignored: addAll, broadcast."],
  );
});
