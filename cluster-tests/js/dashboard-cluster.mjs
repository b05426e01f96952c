// The dashboard in situations that the real servers of `dashboard.mjs` do not produce. Fixtures answer `/cluster` and `/status`.
import assert from "node:assert/strict";
import { accessible, end, open, options } from "./browser.mjs";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {Omit<ClusterReport, "time_unix_ms">} Fixture */

const IDS = ["n1", "n2", "n3", "n4", "n5"];
const MARKUP = "<img src=x onerror=alert(1)><b>n6</b>";

/** Prints a line after each check, so that the test's deadline applies to each check separately. */
async function checkClusterViews() {
  // axe needs `bypassCSP`. It also means that only the page's own escaping keeps markup out.
  const page = await open(options.a, { viewport: { width: 1280, height: 1000 }, bypassCSP: true });
  // The clock keeps running, but the checks can skip the page's own timeouts.
  await page.clock.install();
  await serve(page, [cluster(IDS)]);
  await page.reload();
  const checks = [aLinkBetweenOtherServersIsShownAsBroken, aSplitHasTwoSides, accessible, aRolloutIsHealthy, markupIsShownAsText, aStaleReportIsNotHealthy, alternatingServersRepeatNoEvents];
  for (const [index, check] of checks.entries()) {
    await check(page);
    console.log(`passed ${index}`);
  }
  await page.context().close();
}

/** @param {Page} page */
async function aLinkBetweenOtherServersIsShownAsBroken(page) {
  // Only one end reports the link.
  const links = [{ peer: "n2", state: "silent", error: null }];
  await serve(page, [cluster(IDS, { n4: { links } }, [problem("link_down", ["n4", "n2"], "n4 has no link to n2")])]);
  await banner(page, "bad", "Partial partition: 1 link down");
  await banner(page, "bad", "n4 has no link to n2");
  await drawn(page.locator(".link.down[data-from=n2][data-to=n4]"));
  await drawn(page.locator(".link.up[data-from=n2][data-to=n3]"));
  await page.locator("#tiles").getByText("9 of 10").waitFor();
  await page.locator('#members [data-row=n2] [data-label="Links down"]').getByText("to n4").waitFor();
  await event(page, "n4 has no link to n2").first().waitFor();
}

/** @param {Page} page */
async function aSplitHasTwoSides(page) {
  const unreachable = { state: "unreachable", metrics: null };
  await serve(page, [cluster(IDS, { n2: unreachable, n5: unreachable }, [problem("unreachable", ["n2", "n5"], "n2 and n5 are unreachable")])]);
  await banner(page, "bad", "2 of 5 servers unreachable");
  for (const id of ["n1", "n3", "n4"]) await drawn(page.getByTestId("reachable").locator(`[data-node=${id}][data-state=ready]`));
  for (const id of ["n2", "n5"]) await drawn(page.getByTestId("unreachable").locator(`[data-node=${id}]`));
  await page.getByRole("heading", { name: "Reachable: 3 servers, 30 clients" }).waitFor();
  await page.getByRole("heading", { name: "Unreachable: 2 servers" }).waitFor();
  await drawn(page.locator(".link.unknown[data-from=n2][data-to=n5]"));
}

/** @param {Page} page */
async function aRolloutIsHealthy(page) {
  const old = { state: "too_old", version: "0.2.0", metrics: null };
  const starting = { state: "starting", links: [{ peer: "n3", state: "connecting", error: null }] };
  await serve(page, [cluster(IDS, { n2: starting, n4: old, n5: old })]);
  await banner(page, "good", "0.10.0 on 3 servers, 0.2.0 on 2 servers");
  await drawn(page.locator(".link.connecting[data-from=n2][data-to=n3]"));
  await drawn(page.locator(".link.unknown[data-from=n4][data-to=n5]"));
  await page.getByTestId("unreachable").waitFor({ state: "hidden" });
}

/** @param {Page} page */
async function markupIsShownAsText(page) {
  const changes = { n1: { links: [{ peer: MARKUP, state: "down", error: MARKUP }] }, [MARKUP]: { version: MARKUP, why_not_ready: MARKUP } };
  await serve(page, [cluster(["n1", MARKUP], changes, [problem("link_down", ["n1", MARKUP], `n1 has no link to ${MARKUP}`)])]);
  await banner(page, "bad", `n1 has no link to ${MARKUP}`);
  await page.getByTestId("members").getByRole("rowheader", { name: MARKUP }).waitFor();
  await drawn(page.locator("#picture title").filter({ hasText: MARKUP }));
  await event(page, MARKUP).first().waitFor();
  assert.equal(await page.locator("img, b:not([id])").count(), 0);
}

/** @param {Page} page */
async function aStaleReportIsNotHealthy(page) {
  await serve(page, [cluster(IDS)]);
  await banner(page, "good", "Healthy");
  await event(page, `no longer reported: n1 has no link to ${MARKUP}`).first().waitFor();
  await page.getByTestId("pause").click();
  await banner(page, "neutral", "Paused");
  await page.getByTestId("pause").click();
  await banner(page, "good", "Healthy");
  // `/cluster` hangs, while `/status` reports a new server.
  await serve(page, [cluster([...IDS, "n7"])], { hangs: true });
  await page.waitForRequest("**/cluster");
  await page.clock.fastForward(7000);
  await page.getByTestId("banner").getByText("Health unknown").waitFor();
  await page.locator("#links [data-row=n7]").waitFor();
  await drawn(page.locator("[data-node=n7]"));
  await serve(page, [cluster(IDS)]);
  await page.clock.fastForward(2000);
  await banner(page, "good", "Healthy");
  // Each gap starts a new line.
  await page.waitForFunction(() => (document.querySelector("#chart-clients path")?.getAttribute("d")?.match(/M/g)?.length ?? 0) > 1);
}

/** @param {Page} page */
async function alternatingServersRepeatNoEvents(page) {
  const ids = [...IDS, "n8"];
  await serve(page, ["n1", "n2"].map((node) => ({ ...cluster(ids), node })));
  await event(page, "n8 joined").first().waitFor();
  for (let answers = 0; answers < 3; answers += 1) await page.waitForResponse("**/status");
  // The page adopts the view of another server once the first one stops responding.
  await serve(page, [{ ...cluster(ids), node: "n3" }]);
  await page.clock.fastForward(10_000);
  await page.getByRole("heading", { name: "Links of n3" }).waitFor();
  assert.equal(await event(page, "n8 joined").count(), 1);
}

/**
 * Responds with the given reports in rotation. Playwright uses the newest route, so no request reaches the real server in between.
 * @param {Page} page
 * @param {Fixture[]} reports
 */
async function serve(page, reports, { hangs = false } = {}) {
  let clusterTurn = 0, statusTurn = 0;
  await page.route("**/cluster", async (route) => {
    if (!hangs) await route.fulfill({ json: { ...reports[clusterTurn++ % reports.length], time_unix_ms: Date.now() } });
  });
  await page.route("**/status", (route) => route.fulfill({ json: statusOf(reports[statusTurn++ % reports.length]) }));
}

/**
 * A cluster report as the first server would return it.
 * @param {string[]} ids
 * @param {Record<string, Partial<ServerReport>>} changes How servers differ from a healthy one.
 * @param {Problem[]} problems
 * @returns {Fixture}
 */
function cluster(ids, changes = {}, problems = []) {
  const metrics = {
    uptime_ms: 60_000, emits_per_second: 2.5, delivered_per_second: 10, backlog_frames: 0, backlog_bytes: 0, backlog_age_ms: 0,
    lost: 0, dropped: 0, memory_bytes: 0, memory_limit_bytes: 64 << 20, resident_bytes: null,
  };
  const servers = ids.map((id, at) => ({
    id, address: `127.0.0.1:${7001 + at}`, state: "ready", version: "0.10.0", why_not_ready: null, relayed_by: null,
    clients: 10, rooms: 2, metrics, links: [], ...changes[id],
  }));
  return { node: ids[0], healthy: !problems.length, problems, servers };
}

/**
 * A `/status` with the same servers, all of them linked.
 * @param {Fixture} report
 */
function statusOf({ node, servers }) {
  const members = servers.map(({ id, address, clients, rooms }) => ({ id, address, clients, rooms, incarnation: 1, state: "live", since_ms_ago: 0 }));
  const links = servers.filter(({ id }) => id !== node).map(({ id }) => ({
    peer: id, incarnation: 1, state: "up", round_trip_us: 500, uptime_ms: 0, links: 1, queue_frames: 0, queue_bytes: 0,
    lost_sent: 0, lost_received: 0, drops: { too_large: 0 },
  }));
  return { cluster: "fixture", node, version: "0.10.0", started_unix_ms: IDS.indexOf(node), seeds: [], members, links };
}

/** @type {(kind: string, servers: string[], message: string) => Problem} */
const problem = (kind, servers, message) => ({ kind, servers, message, since_unix_ms: Date.now() });

/** @type {(page: Page, grade: Grade, text: string) => Promise<void>} */
const banner = (page, grade, text) => page.locator(`[data-testid=banner][data-grade=${grade}]`).filter({ hasText: text }).waitFor();

/** @type {(page: Page, text: string) => import("playwright-core").Locator} */
const event = (page, text) => page.getByTestId("events").getByRole("listitem").filter({ hasText: text });

/**
 * A horizontal or vertical line has no area, so Playwright would not call it visible.
 * @param {import("playwright-core").Locator} part
 */
const drawn = (part) => part.waitFor({ state: "attached" });

await checkClusterViews();
await end();
