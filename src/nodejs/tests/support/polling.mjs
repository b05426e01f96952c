// Raw Engine.IO requests, without a client library.

import { once } from "node:events";
import { WebSocket } from "ws";

/** Sends a long-polling request. */
export function poll(url, id, body, more = {}) {
  const path = `/socket.io/?EIO=4&transport=polling${id === undefined ? "" : `&sid=${encodeURIComponent(id)}`}`;
  const headers = { origin: "http://page.example", "accept-encoding": "gzip", ...more };
  return fetch(new URL(path, url), { method: body ? "POST" : "GET", body, headers });
}

/** Opens a session and returns its id. */
export async function begin(url) {
  return JSON.parse((await (await poll(url)).text()).slice(1)).sid;
}

/** Upgrades a session to a WebSocket. */
export async function upgrade(url, id) {
  const socket = new WebSocket(`${url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket&sid=${id}`);
  await once(socket, "open");
  socket.send("2probe");
  await once(socket, "message");
  socket.send("5");
  return socket;
}
