// Data beyond the limit of presence lists keeps its small fields.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fitData } from "../../dist/presence/data.js";

const LIMIT = 100;
const LARGE = "x".repeat(LIMIT);

function fit(data, limit = LIMIT) {
  const { text } = fitData(data, limit);
  assert.ok(Buffer.byteLength(text) <= limit, text);
  return JSON.parse(text);
}

test("data that fits is unchanged, up to the last byte", () => {
  const data = { user: "é", at: new Date(0), rooms: [1, { a: null }], none: undefined };
  const text = JSON.stringify(data);
  assert.deepEqual(fitData(data, Buffer.byteLength(text)), { text });
  assert.match(fitData(data, Buffer.byteLength(text) - 1).fault, /too large/);
  assert.deepEqual([fitData(undefined, LIMIT), fitData("ann", LIMIT)], [{ text: "{}" }, { text: '"ann"' }]);
});

test("the largest fields go, at any level", () => {
  const [medium, small] = ["m".repeat(60), "s".repeat(30)];
  assert.deepEqual(fit({ medium, small, user: "ann" }), { small, user: "ann" });
  assert.deepEqual(fit({ user: { photo: LARGE, name: "ann" }, list: [LARGE] }), { user: { name: "ann" } });
  const document = { secret: 1, toJSON: () => ({ id: 7, LARGE }) };
  assert.deepEqual(fit({ user: document }), { user: { id: 7 } });
  assert.deepEqual([fit(LARGE), fit([LARGE])], [{}, {}]);
  for (let limit = 2; limit < 120; limit++)
    fit({ a: { b: { c: "語", d: small }, e: 1 }, '"': medium }, limit);
});

test("neither many small fields nor a long name displace the key", () => {
  const flags = Object.fromEntries(Array.from({ length: 900 }, (_, n) => [n, 1]));
  for (const profile of [flags, { ["k".repeat(LIMIT - 24)]: 1 }]) {
    assert.equal(fit({ profile, user: "annabelle" }).user, "annabelle");
    assert.equal(fit({ profile, user: { name: "ann", LARGE } }).user.name, "ann");
  }
});

test("only the fields that JSON cannot hold go", () => {
  const user = { name: "ann", id: 1n };
  user.self = user;
  Object.defineProperty(user, "broken", { enumerable: true, get: () => assert.fail("unreadable") });
  assert.deepEqual(fit({ user, team: 3 }), { user: { name: "ann" }, team: 3 });
  assert.match(fitData({ id: 1n }, LIMIT).fault, /cannot be serialized/);
});

test("huge data is not read to its end", () => {
  let reads = 0;
  const grow = () => ({
    get left() {
      return (reads++, grow());
    },
    get right() {
      return (reads++, grow());
    },
  });
  const file = Object.assign(Buffer.alloc(1 << 20), { toJSON: () => void (reads = Infinity) });
  assert.equal(fit({ tree: grow(), file, user: { file, name: "ann" } }).user.name, "ann");
  assert.ok(reads < 10_000, String(reads));
});
