// The three answers of the dashboard and of `roomcast status`, with real servers and clients: a healthy cluster, a bad release, a failed
// node and a split. It needs a network namespace of its own, and `nft`. Screenshots go to the folder `options.screenshots`.
import assert from "node:assert/strict";
import { execFile, execFileSync, fork } from "node:child_process";
import { once } from "node:events";
import { networkInterfaces } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { io } from "socket.io-client";
import { keepUp } from "../../src/nodejs/dist/client.js";
import { accessible, end, open, options } from "./browser.mjs";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {import("node:child_process").ChildProcess} ChildProcess */
/** @typedef {{ socket: import("socket.io-client").Socket, home: string, verdicts: string[] }} Client */

// The letter of an id is its domain.
const IDS = ["a1", "a2", "b1", "b2", "c1", "c2"];
const NODE_C = "127.0.12.0/24";
const NO_RELOAD = "No responding server has told a client to reload";
const VIEW = { viewport: { width: 1280, height: 900 }, bypassCSP: true };

/** @type {Set<ChildProcess>} */
const running = new Set();

async function checkSituations() {
  assert.deepEqual(Object.keys(networkInterfaces()), ["lo"], "a network namespace of its own");
  nft("add table ip faults; add chain ip faults input { type filter hook input priority 0; }");
  for (const situations of [[failedNode], [split], [healthy, badRelease]]) {
    for (const id of IDS) await start(id);
    const page = await dashboardOf("a1");
    await shows(page, "#tiles", "15 of 15");
    const clients = IDS.flatMap((id) => Array.from({ length: 4 }, () => connect(id)));
    await until(() => clients.every(({ verdicts }) => verdicts.length));
    await until(async () => {
      const { members } = await (await fetch(`http://${hostOf("a1")}:9001/status`)).json();
      return members.every((member) => member.clients === 4);
    });
    await shows(page, "#tiles", "Clients24");
    progress();
    for (const situation of situations) await situation(page, clients);
    await page.context().close();
    for (const { socket } of clients) socket.close();
    await Promise.all([...running].map((child) => child.kill("SIGKILL") && once(child, "exit")));
    nft("flush chain ip faults input");
  }
}

/** @param {Page} page */
async function healthy(page) {
  await shows(page, "#banner-title", "Healthy");
  await answers(page, "healthy", {
    failures: ["No current failure."],
    clients: [NO_RELOAD],
    actions: ["Nothing."],
  });
  assert.deepEqual(await page.locator(".band-name").allTextContents(), ["node-a", "node-b", "node-c"]);
  await accessible(page);
}

/** @type {(page: Page, clients: Client[]) => Promise<void>} */
async function badRelease(page, clients) {
  const children = [];
  for (const id of ["a3", "b3"]) {
    children.push(await start(id, { IS_QUIET: "1" }));
    await shows(page, `#members [data-row=${id}] .state.good`, "ready");
  }
  progress();
  for (const child of children) child.send("throw");
  await shows(page, "#banner-title", "2 servers crashed");
  await answers(page, "bad-release", {
    failures: ["a3 and b3 had run for less than a minute"],
    clients: [NO_RELOAD],
    actions: ["exit status of a3 and b3", "roll back"],
  });
  assert.deepEqual(reloaded(clients), []);
}

/** @type {(page: Page, clients: Client[]) => Promise<void>} */
async function failedNode(page, clients) {
  drop(`ip saddr ${NODE_C}`, `ip daddr ${NODE_C}`);
  const moved = clients.filter(({ home }) => home.startsWith("c"));
  for (const { socket } of moved) {
    socket.disconnect();
    socket.io.uri = `http://${hostOf("b1")}:3000`;
    socket.connect();
  }
  await shows(page, "#banner-title", "Domain node-c is unreachable (2 servers, about 8 clients)");
  await until(() => moved.every(({ verdicts }) => verdicts.length > 1));
  progress();
  await shows(page, "#losses", /^[\d,]+ messages? queued for servers that are gone or cut off/);
  await answers(page, "failed-node", {
    failures: ["c1 and c2 cannot be reached"],
    clients: [NO_RELOAD, "Unknown: clients that are still on c1 and c2"],
    actions: ["the network of node-c", "three named failure domains"],
  });
  assert.deepEqual(reloaded(clients), []);
  assert.doesNotMatch(await page.locator("#banner").innerText(), /lost/);
  await shows(page, "#tiles > :not(.bad)", "Lost in gaps");
  await shows(page, "#far .band-name", "node-c");
  await shows(page, "#notes", "has only node-a and node-b");
}

/** @type {(page: Page, clients: Client[]) => Promise<void>} */
async function split(page, clients) {
  drop(
    `ip protocol udp ip saddr ${NODE_C} ip daddr != ${NODE_C}`,
    `ip protocol udp ip daddr ${NODE_C} ip saddr != ${NODE_C}`,
  );
  const fenced = await dashboardOf("c1");
  await shows(fenced, "#banner-title", "Domains node-a and node-b are unreachable (4 servers");
  await answers(fenced, "split-minority", {
    failures: ["The domain of c1 and c2 is cut off"],
    clients: [
      "Clients on c1 and c2 were told to reload",
      "Flushes fail",
      "Replays can be incomplete because",
    ],
    actions: ["Restore the network"],
  });
  await fenced.context().close();
  await until(() => reloaded(clients).length >= 8);
  await answers(page, "split-majority", {
    clients: ["Unknown: clients that are still on c1 and c2"],
    actions: ["the network is split"],
  });
  nft("flush chain ip faults input");
  await shows(page, "#banner-title", "Healthy");
  await answers(page, "split-healed", { clients: ["were told to reload"] });
}

/**
 * Waits until the first screen and the command line both give these answers, and takes a screenshot.
 * @param {Page} page
 * @param {string} name
 * @param {Record<string, string[]>} expected Parts of sentences, by question.
 */
async function answers(page, name, expected) {
  for (const [question, texts] of Object.entries(expected))
    for (const text of texts) await shows(page, `#answer-${question}`, text);
  await page.screenshot({ path: `${options.screenshots}/dashboard-${name}.png`, fullPage: true });
  const { y, height } = await page.locator("#banner").boundingBox();
  assert(y + height < VIEW.viewport.height, "the answers are on the first screen");
  await until(async () => {
    const command = [path("../../src/nodejs/dist/cli.js"), "status", page.url()];
    const printed = await new Promise((resolve) =>
      execFile(process.execPath, command, (_, text) => resolve(text)),
    );
    console.error(printed);
    return Object.values(expected)
      .flat()
      .every((text) => printed.includes(text));
  });
  progress();
}

/** @type {(id: string, variables?: Record<string, string>) => Promise<ChildProcess>} */
async function start(id, variables = {}) {
  const env = {
    HOST: hostOf(id),
    ROOMCAST_ID: id,
    ROOMCAST_FAILURE_DOMAIN: `node-${id[0]}`,
    ROOMCAST_SECRET: "5f".repeat(32),
    ROOMCAST_LISTEN: `${hostOf(id)}:7946`,
    ROOMCAST_STATUS: `${hostOf(id)}:9001`,
    ROOMCAST_SEEDS: `${hostOf("a1")}:7946`,
    ROOMCAST_MISSED_TIME: "3m",
    ...variables,
  };
  const child = fork(path("dashboard-server.mjs"), { env });
  running.add(child);
  child.on("exit", () => running.delete(child));
  await once(child, "message");
  return child;
}

/** @type {(home: string) => Client} */
function connect(home) {
  const socket = keepUp(io(`http://${hostOf(home)}:3000`, { forceNew: true }));
  const verdicts = [];
  socket.on("rejoined", (room, ticket, isComplete, reason) => {
    if (room === "lobby") verdicts.push(isComplete ? "complete" : reason);
  });
  return { socket, home, verdicts };
}

/**
 * The test that runs this script has the deadline.
 * @param {() => boolean | Promise<boolean>} isDone
 */
async function until(isDone) {
  while (!(await isDone())) await sleep(200);
}

let steps = 0;
/** Prints a line, so that the test's deadline applies to each step separately. */
const progress = () => console.log(`passed ${steps++}`);

/** @param {Client[]} clients */
const reloaded = (clients) =>
  clients
    .filter(({ verdicts }) => verdicts.some((verdict) => verdict !== "complete"))
    .map(({ home }) => home);

/** @param {string} id */
const hostOf = (id) => `127.0.${parseInt(id[0], 16)}.${id[1]}`;

/** @param {string} id */
const dashboardOf = (id) => open(`http://${hostOf(id)}:9001/`, VIEW);

/** @param {string} relative */
const path = (relative) => fileURLToPath(new URL(relative, import.meta.url));

/** @param {string} commands */
const nft = (commands) => execFileSync("nft", [commands]);

/** @param {string[]} matches */
const drop = (...matches) => nft(matches.map((match) => `add rule ip faults input ${match} drop`).join(";"));

/** @type {(page: Page, selector: string, text: string | RegExp) => Promise<void>} */
const shows = (page, selector, text) => page.locator(selector).filter({ hasText: text }).waitFor();

// Playwright handles the signal, and only closes its browser.
process.on("SIGTERM", () => process.exit(1));
await checkSituations();
await end();
