// The Node.js server of `test_keys_scenes.py`, which describes it. `fixtures/documents/server.rs` is the same in Rust.

import { appendFileSync, existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { buffer, text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(new URL("../../../src/nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { closeOnSignal, createAdapter, serveByKey } = require("./dist/index.js");

const { ROOMCAST_ID: holder, ROOMCAST_HTTP, STORE, IDLE_MS, OPTIONS = "" } = process.env;
/** The edits of each loaded document. */
const documents = new Map();

const routes = {
  "/state": (_, name) => ({ holder, edits: name && load(name) }),
  async "/edit"(request, name) {
    const edit = await text(request);
    load(name).push(edit);
    return { holder };
  },
  async "/slow"(_, name) {
    console.log("a slow request has begun");
    await sleep(7000);
    load(name).push("slow");
    return { holder };
  },
  async "/upload"(request) {
    const body = await buffer(request);
    return { holder, bytes: body.length, sum: body.reduce((sum, byte) => sum + byte, 0) };
  },
  "/holds": async (request) => keys.holds(await text(request)),
  "/claim": async (request) => keys.claim(await text(request)),
  async "/adopt"(request) {
    const key = await text(request);
    try {
      keys.adopt(key);
      return true;
    } catch {
      return false;
    }
  },
};

const http = createServer(async (request, response) => {
  const [path] = request.url.split("?");
  if (path === "/events") {
    response.writeHead(200, { "content-type": "text/event-stream" }).write(`data: ${holder}\n\n`);
  } else {
    response.end(JSON.stringify(await routes[path](request, keyOf(request))));
  }
});
const io = new Server(http, { adapter: createAdapter() });
const lookUp = (request) => sleep(20).then(() => keyOf(request));
const keys = serveByKey(io, {
  keyOf: OPTIONS === "none" ? undefined : OPTIONS === "async" ? lookUp : keyOf,
  onRelease: save,
  idleMs: Number(IDLE_MS),
  rebalance: OPTIONS === "rebalance",
});

io.on("connection", (socket) => {
  const name = keyOf(socket.handshake);
  load(name);
  socket.on("edit", (edit, acknowledge) => {
    load(name).push(edit);
    acknowledge(holder);
  });
  socket.on("slow", async (ms) => {
    console.log("a slow handler has begun");
    await sleep(ms);
    load(name).push("slow");
  });
  if (socket.handshake.query.player) {
    socket.on("disconnect", (reason) => {
      record(name, reason === "forced close" ? "closed" : "left");
      // This throws an error after the release function.
      documents.get(name).length = 0;
    });
  }
  socket.emit("holder", holder);
});

function keyOf({ url }) {
  const name = new URL(url, "http://x").searchParams.get("doc");
  if (name === "unreadable") throw new Error("the key is unreadable");
  return name;
}

function load(name) {
  if (!documents.has(name)) {
    record(name, "load");
    const file = `${STORE}/${name}.json`;
    documents.set(name, existsSync(file) ? JSON.parse(readFileSync(file, "utf8")) : []);
  }
  return documents.get(name);
}

async function save(name, reason) {
  const edits = documents.get(name);
  if (!documents.delete(name)) return;
  // A holder that began too early would load the old file.
  await sleep(100);
  writeFileSync(`${STORE}/${name}.json`, JSON.stringify(edits));
  record(name, reason);
}

function record(name, step) {
  appendFileSync(`${STORE}/${name}.journal`, `${holder} ${step}\n`);
}

closeOnSignal(io);
http.listen(Number(ROOMCAST_HTTP.split(":")[1]), "127.0.0.1", () => {
  const admin = io.of("/").adapter.node.serveStatus("127.0.0.1:0");
  console.log(`ready http=127.0.0.1:${http.address().port} admin=${admin}`);
});
