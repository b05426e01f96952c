// Whatever HTTP defines as case-insensitive is accepted in any letter case, by Node.js and Rust servers.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:http";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { CHAT, startChat } from "../support/chat.mjs";
import { listen, startConnecting, startServer, until } from "../cluster.mjs";
import { begin, poll } from "../support/polling.mjs";

const TOKEN = "Change-Me";
process.env.ROOMCAST_EMIT_TOKEN = TOKEN;

const POST = {
  "CONTENT-TYPE": "Text/PLAIN; CharSet=Utf-8",
  "transfer-ENCODING": "CHUNKED",
  EXPECT: "100-CONTINUE",
  CONNECTION: "CLOSE",
};
const UPGRADE = {
  CONNECTION: "Keep-Alive, UPGRADE",
  UPGRADE: "WebSocket",
  "SEC-WEBSOCKET-VERSION": "13",
  "SEC-WEBSOCKET-KEY": `${"A".repeat(22)}==`,
};

const SERVERS = {
  "Node.js": async (t, seed) => {
    const { io, node, url } = await startServer(seed ? [seed] : []);
    t.after(() => io.close());
    return { url, address: node.address, status: node.serveStatus("127.0.0.1:0") };
  },
  Rust: (t, seed) => startChat(t, seed ? { ROOMCAST_SEEDS: seed } : {}),
};

/** Sends the body after `100 Continue`. Returns the status. */
async function post(url, headers, body) {
  const sent = request(url, { method: "POST", headers: { ...POST, ...headers } });
  sent.on("continue", () => sent.end(body)).on("error", () => {});
  const [response] = await once(sent, "response");
  await text(response);
  sent.destroy();
  return response.statusCode;
}

for (const [language, start] of Object.entries(SERVERS)) {
  const options = { skip: language === "Rust" && !CHAT && "CHAT is not set", timeout: 250_000 };

  test(`in ${language}, POST /emit ignores letter case except in the token`, options, async (t) => {
    const { url, status } = await start(t);
    const client = startConnecting(url);
    t.after(() => client.disconnect());
    const got = listen(client, "said");
    await once(client, "connect");
    const emit = (AUTHORIZATION) =>
      post(
        `http://${status}/emit`,
        { AUTHORIZATION, "CONTENT-TYPE": "Application/JSON" },
        '{"event":"said"}',
      );
    for (const wrong of [`Bearer ${TOKEN.toLowerCase()}`, `Basic ${TOKEN}`, `bearer${TOKEN}`, "bearer"])
      assert.equal(await emit(wrong), 401, wrong);
    for (const scheme of ["bearer", "BEARER", "bEaReR  "])
      assert.equal(await emit(`${scheme} ${TOKEN}`), 200, scheme);
    await until("the client has the events", () => got.length === 3);
  });

  test(`in ${language}, forwarding ignores letter case`, options, async (t) => {
    const owner = await start(t);
    const other = await start(t, owner.address);
    await until(
      "requests are forwarded",
      async () => (await poll(other.url, await begin(owner.url), "40")).ok,
    );
    const id = await begin(owner.url);
    const url = `${other.url}/socket.io/?EIO=4&sid=${id}&transport=`;
    assert.equal(await post(`${url}polling`, {}, "40"), 200);
    await until("the client is connected", async () =>
      (await (await poll(other.url, id)).text()).includes('40{"sid"'),
    );
    const [response, socket] = await once(request(`${url}websocket`, { headers: UPGRADE }).end(), "upgrade");
    socket.destroy();
    assert.equal(response.statusCode, 101);
  });
}
