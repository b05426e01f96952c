// A process that forgets to close its emitters is told so, before the servers refuse further ones.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Emitter } from "../../dist/index.js";
import { SECRET, startServer } from "../cluster.mjs";

test(
  "many open emitters cause one warning, and closed ones do not count",
  { timeout: 120_000 },
  async (t) => {
    const server = await startServer();
    const warnings = [];
    const ignore = () => {};
    const logger = { error: ignore, warn: (text) => warnings.push(text), info: ignore, debug: ignore };
    const create = () =>
      new Emitter({ seeds: [server.node.address], secret: SECRET, listen: "127.0.0.1:0", logger });
    const count = () => warnings.filter((text) => String(text).includes("emitters are open")).length;
    await create().close();
    const emitters = Array.from({ length: 31 }, create);
    t.after(() =>
      Promise.allSettled(emitters.map((emitter) => emitter.close())).then(() => server.io.close()),
    );
    emitters[0].of("/other");
    assert.equal(count(), 0);
    emitters.push(create());
    assert.equal(count(), 1);
    emitters.push(create());
    assert.equal(count(), 1);
  },
);
