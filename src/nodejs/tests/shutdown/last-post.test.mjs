// A long-polling client that is between two polls does not know yet that its session is closing.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { Server } from "socket.io";
import { hangUp } from "../../dist/shutdown/hang-up.js";

test("an event that is posted before the last poll is delivered once", { timeout: 20_000 }, async (t) => {
  const httpServer = createServer();
  const io = new Server(httpServer);
  t.after(() => io.close());
  await once(httpServer.listen(0, "127.0.0.1"), "listening");
  let url = `http://127.0.0.1:${httpServer.address().port}/socket.io/?EIO=4&transport=polling`;
  const request = async (body) => (await fetch(url, body && { method: "POST", body })).text();
  const { sid } = JSON.parse((await request()).slice(1));
  url += `&sid=${sid}`;
  const [[socket]] = await Promise.all([once(io, "connection"), request("40")]);
  await request();
  const got = [];
  socket.on("say", (text) => got.push(text));
  hangUp(socket.conn);
  assert.equal(await request('42["say","last"]'), "ok");
  await request();
  assert.deepEqual(got, ["last"]);
  assert.equal(socket.connected, false);
});
