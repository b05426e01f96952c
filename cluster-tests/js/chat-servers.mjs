// Servers of the `chat` example, as processes that a script can stall, stop and kill. Their ports are fixed, so the script needs a network
// namespace of its own. `options.chat` is the program.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { options } from "./browser.mjs";

export const SECRET = "5f".repeat(32);
const IDS = ["a", "b", "c"];

/** @type {Map<string, import("node:child_process").ChildProcess>} */
const running = new Map();

/** @param {string} id */
export const chatOf = (id) => `http://127.0.0.1:${3001 + IDS.indexOf(id)}/`;

/** @param {string} id */
export const statusOf = (id) => `http://127.0.0.1:${9001 + IDS.indexOf(id)}/`;

/** @param {string[]} ids */
export async function start(...ids) {
  for (const id of ids) {
    const env = {
      ROOMCAST_ID: id,
      ROOMCAST_HTTP: new URL(chatOf(id)).host,
      ROOMCAST_ADMIN: new URL(statusOf(id)).host,
      ROOMCAST_LISTEN: `127.0.0.1:${7946 + IDS.indexOf(id)}`,
      ROOMCAST_SEEDS: "127.0.0.1:7946-7948",
      ROOMCAST_SECRET: SECRET,
    };
    const child = spawn(options.chat, ["--node"], { env, stdio: ["ignore", "pipe", "inherit"] });
    running.set(id, child);
    await once(child.stdout, "data");
  }
}

/** @type {(id: string, name: NodeJS.Signals) => boolean} */
export const signal = (id, name) => running.get(id).kill(name);

/** @type {(name: NodeJS.Signals, ...ids: string[]) => Promise<unknown>} */
export const stop = (name, ...ids) =>
  Promise.all(ids.map((id) => signal(id, name) && once(running.get(id), "exit")));
