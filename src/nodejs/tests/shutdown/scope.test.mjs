// The scopes that count running work.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { KeyScope, keyScopes } from "../../dist/keys/key-scope.js";
import { Scope, Work } from "../../dist/scope.js";
import { handlersOf } from "../../dist/shutdown/handlers.js";

test("a scope waits for work that follows other work, and returns what outlasts the timeout", async () => {
  const scope = new Scope();
  const first = new Work([scope]);
  new Work([scope], 5);
  const finished = scope.finish(100);
  first.end();
  await Promise.resolve();
  const second = new Work([scope]);
  assert.deepEqual([await finished, scope.running.size], [[second], 0]);
});

test("the handlers of a key hold one use between them, until the last has ended", async () => {
  const [key, calls] = [new KeyScope(assert.ifError), []];
  const client = { share: () => (calls.push("share"), { end: () => calls.push("end") }) };
  const [first, second] = [new Work([key]), new Work([key])];
  const ended = Promise.all([key.outlast(client), key.outlast(client)]);
  first.end();
  await nextTurn();
  await nextTurn();
  assert.deepEqual(calls, ["share"]);
  second.end();
  await ended;
  assert.deepEqual(calls, ["share", "end"]);
});

test("a server follows at most 65,536 handlers, and their key forgets the same ones", () => {
  const [handlers, key, socket] = [handlersOf({}), new KeyScope(assert.ifError), { conn: {} }];
  keyScopes.set(socket.conn, key);
  const never = new Promise(() => {});
  const begin = () => handlers.call(() => never, undefined, [], socket);
  for (let count = 0; count < 65_536; count++) begin();
  assert.equal(key.running.size, 65_536);
  begin();
  assert.equal(key.running.size, 32_769);
});
