// Makes `docs/dashboard.png`, the picture of the dashboard: `node picture.mjs '{"chromium":"/usr/bin/chromium"}'`. Needs the ports of the
// example `chat`.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { io } from "socket.io-client";
import { end, open } from "./browser.mjs";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const ROOMS = ["lobby", "rust", "music", "chess", "travel", "books", "films"];
const CLIENTS = 60;

const chat = spawn("cargo", ["run", "-q", "--example", "chat"], { cwd: ROOT, stdio: ["ignore", "pipe", "inherit"] });
await once(createInterface({ input: chat.stdout }), "line");
const clients = Array.from({ length: CLIENTS }, (_, at) => io(`http://127.0.0.1:${3001 + (at % 5) % 3}`, { transports: ["websocket"], forceNew: true }));
await Promise.all(clients.map((client, at) => client.emitWithAck("join", ROOMS[at % ROOMS.length])));
const talk = setInterval(() => {
  const at = Math.floor(Math.random() * CLIENTS);
  clients[at].emit("message", { room: ROOMS[at % ROOMS.length], text: "hello" });
}, 10);

const page = await open("http://127.0.0.1:9001/", { viewport: { width: 1280, height: 900 }, colorScheme: "light" });
await page.waitForFunction((clients) => document.querySelector("#tiles")?.textContent.includes(`Clients${clients}`), CLIENTS);
// The charts fill.
await page.waitForTimeout(57_000);
// The overview, without the tables below.
const { y, height } = await page.locator("#picture-part").boundingBox();
await page.screenshot({ path: `${ROOT}/docs/dashboard.png`, clip: { x: 0, y: 0, width: 1280, height: y + height + 16 } });
clearInterval(talk);
clients.forEach((client) => client.disconnect());
chat.kill("SIGTERM");
await end();
