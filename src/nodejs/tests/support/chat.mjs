// Runs the Rust example `chat` as a server process. CHAT holds the path of its executable.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { SECRET } from "../cluster.mjs";

export const { CHAT } = process.env;

/** Starts a server that is killed after the test. `log` collects the lines of its standard error. */
export async function startChat(t, variables = {}, program = CHAT) {
  const addresses = Object.fromEntries(
    ["LISTEN", "HTTP", "ADMIN"].map((name) => [`ROOMCAST_${name}`, "127.0.0.1:0"]),
  );
  const child = spawn(program, ["--node"], {
    stdio: ["ignore", "pipe", "pipe"],
    env: { ...process.env, ROOMCAST_SECRET: SECRET, ...addresses, ...variables },
  });
  t.after(() => child.kill("SIGKILL"));
  const log = [];
  createInterface(child.stderr).on("line", (line) => log.push(line));
  const [line] = await once(createInterface(child.stdout), "line");
  const [, http, status, address] = /http=(\S+) admin=(\S+) listen=(\S+)/.exec(line);
  return { url: `http://${http}`, status, address, log, child };
}
