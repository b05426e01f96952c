// What a server keeps of the messages that it delivered.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Log, readOffset } from "../dist/recovery/log.js";

/** Keeps a message of about 1,000 bytes, and returns its offset. */
function keep(log, rooms, except = []) {
  return log.keep({ rooms, except, payload: { body: Buffer.alloc(700), attachments: [] } }, 0).offset;
}

const offsets = (entries) => entries.map(({ offset }) => offset);

test("the rooms with the most messages lose theirs first", () => {
  const log = new Log(100_000, "server");
  const quiet = Array.from({ length: 10 }, () => keep(log, ["quiet"]));
  const first = keep(log, ["busy"]);
  for (let number = 0; number < 500; number++) {
    keep(log, [number % 2 ? "busy" : "busier"]);
    keep(log, ["busier"]);
  }
  assert.deepEqual(offsets(log.after(["quiet"], 0)), quiet);
  assert.equal(log.lostFor(["quiet"]), 0);
  const kept = ["busy", "busier"].map((room) => log.after([room], 0).length);
  assert.ok(kept.every((count) => count > 35 && count < 50), String(kept));
  // A client of the quiet room has a position; one that got a message that is lost has none.
  assert.ok(log.position(["quiet"], quiet[3], 0) > 0);
  assert.equal(log.position(["quiet"], first, 0), undefined);
  assert.equal(log.position(["busy"], quiet[3], 0), undefined);
});

test("a message is found once, in order, and not where it is excepted", () => {
  const log = new Log(100_000, "server");
  const both = keep(log, ["a", "b"]);
  const all = keep(log, [], ["c"]);
  const b = keep(log, ["b"]);
  assert.deepEqual(offsets(log.after(["a", "b"], 0)), [both, all, b]);
  assert.deepEqual(offsets(log.after(["b", "c"], 0)), [both, b]);
  assert.deepEqual(offsets(log.after(["a", "b"], log.position(["a", "b"], both, 0))), [all, b]);
});

test("old messages are forgotten, and a client that had them misses nothing", () => {
  const log = new Log(100_000, "server");
  const old = keep(log, ["a"]);
  log.forget(log.lastAt);
  assert.equal(log.has(old), false);
  const next = keep(log, ["a"]);
  assert.deepEqual(offsets(log.after(["a"], log.position(["a"], old, 0))), [next]);
});

test("messages to several rooms leave all of them, and clients of each know that one is lost", () => {
  const log = new Log(100_000, "server");
  const first = keep(log, ["a", "b"]);
  Array.from({ length: 1000 }, () => keep(log, ["a", "b"]));
  const kept = log.after(["b"], 0);
  assert.ok(kept.length < 100 && kept.every(({ payload }) => payload), String(kept.length));
  assert.deepEqual(kept, log.after(["a"], 0));
  assert.equal(log.position(["b"], first, 0), undefined);
  assert.ok(log.position(["b"], kept[0].offset, 0) > 0);
});

test("the numbers of emitters grow with each message", () => {
  const numbers = Array.from({ length: 3000 }, (_, number) => readOffset(`${number.toString(36)}@emitter`).at);
  assert.ok(numbers.every((at, index) => index === 0 || at > numbers[index - 1]));
});
