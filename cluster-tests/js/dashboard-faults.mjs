// The dashboard of three real clusters: chat servers that restart and crash, servers with keys, and containers that vanish from the DNS. It
// needs the namespaces of `containers/host.mjs`. Screenshots go to the folder `options.screenshots`.
import assert from "node:assert/strict";
import { execFile, fork } from "node:child_process";
import { once } from "node:events";
import { fileURLToPath } from "node:url";
import { accessible, end, open, options } from "./browser.mjs";
import { SECRET, start, statusOf, stop } from "./chat-servers.mjs";
import { Instance, startHost } from "./containers/host.mjs";
import { until } from "./kubernetes/site.mjs";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {import("node:child_process").ChildProcess} ChildProcess */

const DESKTOP = { width: 1280, height: 900 };
const PHONE = { width: 390, height: 844 };
// A crash becomes a missing server after a minute.
const TIMEOUT_MS = 150_000;

/** The scenes mostly wait, so they run side by side. */
async function checkFaults() {
  await startHost();
  const containers = [await startContainer("x"), await startContainer("y"), await startContainer("z")];
  const [holder] = [await startKeyed(1), await startKeyed(2), await startKeyed(3)];
  await start("a", "b", "c");
  // Chromium aborts a page load when a network interface changes, so all pages are opened first.
  const pages = [];
  for (const url of [statusOf("a"), "http://127.0.1.2:9001/", `http://${containers[0].address}:9001/`]) {
    const page = await open(url, { viewport: DESKTOP, bypassCSP: true });
    page.setDefaultTimeout(TIMEOUT_MS);
    await isHealthy(page, "3 of 3");
    pages.push(page);
  }
  await Promise.all([
    aCrashAfterARestart(pages[0]).then(() => theOwnServerCrashes(pages[0])),
    aKeyHasAConflict(pages[1], holder),
    aContainerVanishes(pages[2], containers),
  ]);
}

/** @param {Page} page */
async function aCrashAfterARestart(page) {
  await stop("SIGTERM", "b");
  await isHealthy(page, "2 of 2");
  await start("b");
  await isHealthy(page, "3 of 3");
  await stop("SIGKILL", "c");
  await shows(page, "#banner-title", "1 server crashed");
  await shows(page, "#tiles .bad", "Live servers2 of 31 missing");
  await agree(page, "1 server missing", "c has not been replaced", "2 servers instead of 3");
  await shows(page, "#tiles .bad", "Live servers2 of 31 missing");
  assert.deepEqual(
    [(await status(page, "--expect", "2"))[0], (await status(page, "--expect", "3"))[0]],
    [0, 1],
  );
  const causes = page.locator("#incidents li").filter({ hasText: "a server has ended after another one" });
  assert.deepEqual(
    (await causes.allTextContents()).map((text) => /\(.*\)/.exec(text)[0]),
    ["(b, c)"],
  );
  await screenshots(page, "missing");
  await start("c");
  await isHealthy(page, "3 of 3");
}

/** @param {Page} page */
async function theOwnServerCrashes(page) {
  await stop("SIGKILL", "a");
  await shows(page, "#members [data-row=a] [data-label=State]", "no answerwas ready");
  await shows(page, "#members [data-row=b] [data-label=State]", "unknownwas ready");
  assert.doesNotMatch(await page.locator("header, #tiles").allInnerTexts().then(String), /ready|3 of 3/);
  assert.equal(await page.locator(".state.good, #picture .live, #picture .link.up").count(), 0);
  const marker = await page
    .locator("#members-title")
    .evaluate((it) => getComputedStyle(it, "::after").content);
  assert.match(marker, /last known, \d\d:\d\d:\d\d/);
  const links = await page.locator("#other-servers a").evaluateAll((all) => all.map((link) => link.href));
  assert.deepEqual(links, [statusOf("b"), statusOf("c")]);
  await screenshots(page, "outage");
  await start("a");
  await shows(page, "#tiles", "Live servers3 of 3");
  await page.locator("#elsewhere").waitFor({ state: "hidden" });
}

/** @type {(page: Page, holder: ChildProcess) => Promise<void>} */
async function aKeyHasAConflict(page, holder) {
  for (const key of ["one", "two"]) assert.equal(await claim(1, key), true);
  await shows(page, "#tiles > :not(.bad)", "Keys2no conflicts");
  await shows(page, "#members [data-row=k1]", "holds 2 keys, 0 conflicts");
  holder.kill("SIGSTOP");
  await until("another server takes the key", () => claim(2, "one"));
  holder.kill("SIGCONT");
  await agree(page, "Key state lost on 1 server", "k1 lost unsaved state");
  await page.locator("#banner[data-grade=bad]").waitFor();
  await shows(page, "#tiles .bad", "Keys21 conflict");
  await shows(page, "#members [data-row=k1] .state.bad", "key conflict");
  await screenshots(page, "key-conflict");
  await shows(page, ".band-name", "europe-west4-a");
}

/** @type {(page: Page, containers: Instance[]) => Promise<void>} */
async function aContainerVanishes(page, [, y, z]) {
  await z.stop("SIGKILL");
  await agree(page, "1 server missing", "z has not been replaced");
  await startContainer("replacement");
  await isHealthy(page, "3 of 3");
  await y.stop("SIGTERM");
  await isHealthy(page, "2 of 2");
}

/** @param {string} id */
async function startContainer(id) {
  const instance = await Instance.start([options.chat, "--node"], {
    ROOMCAST_ID: id,
    ROOMCAST_CONTAINER: "true",
    ROOMCAST_HTTP: ":3000",
    ROOMCAST_ADMIN: ":9001",
    ROOMCAST_LISTEN: ":7946",
    ROOMCAST_SEEDS: "chat.internal.:7946",
    ROOMCAST_SECRET: SECRET,
  });
  instance.list();
  return instance;
}

/** @param {number} number */
async function startKeyed(number) {
  const host = `127.0.1.${number}`;
  const env = {
    HOST: host,
    HAS_KEYS: "1",
    ROOMCAST_ID: `k${number}`,
    ROOMCAST_FAILURE_DOMAIN: `europe-west4-${"abc"[number - 1]}`,
    ROOMCAST_LISTEN: `${host}:7946`,
    ROOMCAST_STATUS: `${host}:9001`,
    ROOMCAST_SEEDS: "127.0.1.1:7946",
    ROOMCAST_SECRET: SECRET,
  };
  const child = fork(path("dashboard-server.mjs"), { env });
  await once(child, "message", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  return child;
}

/** @type {(number: number, key: string) => Promise<boolean>} */
const claim = async (number, key) => (await fetch(`http://127.0.1.${number}:3000/${key}`)).json();

/**
 * Waits until the page has this headline and these failures, and checks that the command line says the same.
 * @type {(page: Page, headline: string, ...failures: string[]) => Promise<void>}
 */
async function agree(page, headline, ...failures) {
  await shows(page, "#banner-title", headline);
  for (const text of failures) await shows(page, "#answer-failures", text);
  const [code, printed] = await status(page);
  console.log(printed);
  assert(code === 1 && failures.every((text) => printed.includes(text)), printed);
}

/** The exit code and the output of the command line's check. @type {(page: Page, ...options: string[]) => Promise<[number, string]>} */
function status(page, ...options) {
  const command = [path("../../src/nodejs/dist/cli.js"), "status", "--check", ...options, page.url()];
  return new Promise((resolve) =>
    execFile(process.execPath, command, (error, printed) => resolve([Number(error?.code ?? 0), printed])),
  );
}

/** @type {(page: Page, servers: string) => Promise<void>} */
async function isHealthy(page, servers) {
  await shows(page, "#tiles", `Live servers${servers}`);
  await shows(page, "#banner-title", "Healthy");
}

/** @type {(page: Page, name: string) => Promise<void>} */
async function screenshots(page, name) {
  for (const size of [PHONE, DESKTOP]) {
    await page.setViewportSize(size);
    await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
    await page.screenshot({
      path: `${options.screenshots}/dashboard-${name}-${size.width}.png`,
      fullPage: true,
    });
  }
  await accessible(page);
}

/** @param {string} relative */
const path = (relative) => fileURLToPath(new URL(relative, import.meta.url));

/** @type {(page: Page, selector: string, text: string | RegExp) => Promise<void>} */
const shows = (page, selector, text) => page.locator(selector).filter({ hasText: text }).waitFor();

await checkFaults();
await end();
