// A leaving server has the only copy of its sessions, so a client waits for it if it is slow.

import assert from "node:assert/strict";
import { test } from "node:test";
import { hostOf } from "../../dist/recovery/adapter-host.js";
import { Recovery } from "../../dist/recovery/index.js";

for (const [state, expected] of Object.entries({ live: 2, leaving: 2, dead: 1 })) {
  test(`a session is searched ${expected} times if a ${state} server misses the first request`, async () => {
    const node = {
      serverId: () => "new",
      areLinksMissing: () => false,
      members: () => [{ id: "old", state }],
    };
    const host = hostOf({ node, nsp: { server: { opts: {} } } });
    let searches = 0;
    host.ask = async (_name, _data, { miss }) => {
      miss(searches++ === 0 ? ["old"] : []);
      return [];
    };
    await new Recovery(host, 10_000, 1 << 20).restore("pid", "myg3wjsb00@c9z8_NA-V7UUiTww");
    assert.equal(searches, expected);
  });
}
