// The dashboard in situations that the real servers of `dashboard.mjs` do not produce. Fixtures answer `/cluster` and `/status`.
import assert from "node:assert/strict";
import { accessible, end, open, options } from "./browser.mjs";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {Omit<ClusterReport, "time_unix_ms"> & { ownLinks?: Record<string, Partial<LinkReport>> }} Fixture `ownLinks` changes `/status`. */

const IDS = ["n1", "n2", "n3", "n4", "n5"];
// The clock of the servers. It only advances by 1 ms for each report, so that ages do not depend on the speed of the test.
let serverTime = Date.UTC(2020, 0);
const MARKUP = "<img src=x onerror=alert(1)><b>n6</b>";

/** Prints a line after each check, so that the test's deadline applies to each check separately. */
async function checkClusterViews() {
  // axe needs `bypassCSP`. It also means that only the page's own escaping keeps markup out.
  const page = await open(options.a, { viewport: { width: 1280, height: 1000 }, bypassCSP: true });
  // The clock keeps running, but the checks can skip the page's own timeouts.
  await page.clock.install();
  await serve(page, [cluster(IDS)]);
  await page.reload();
  const checks = [
    // The first check needs an event log without trouble.
    aRestartShowsNothingRed,
    aLinkBetweenOtherServersIsShownAsBroken,
    aSplitHasTwoSides,
    accessible,
    aRolloutIsHealthy,
    markupIsShownAsText,
    aStaleReportIsNotHealthy,
    aServerHasOneState,
    lossesCountOnceBesideVerdicts,
    onlyRecentTroubleIsRed,
    problemsFitAPhone,
    alternatingServersRepeatNoEvents,
    serversAreGroupedByDomain,
    noLabelCoversAnother,
  ];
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
  await serve(page, [
    cluster(IDS, { n4: { links } }, [problem("link_down", ["n4", "n2"], "n4 has no link to n2")]),
  ]);
  await shows(page, "#banner-title", "Not healthy: link_down");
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
  await serve(page, [
    cluster(IDS, { n2: unreachable, n5: unreachable }, [
      problem("unreachable", ["n2", "n5"], "n2 and n5 are unreachable"),
    ]),
  ]);
  await banner(page, "bad", "Not healthy: unreachable");
  for (const id of ["n1", "n3", "n4"])
    await drawn(page.getByTestId("reachable").locator(`[data-node=${id}][data-state=ready]`));
  for (const id of ["n2", "n5"]) await drawn(page.getByTestId("unreachable").locator(`[data-node=${id}]`));
  await page.getByRole("heading", { name: "Reachable: 3 servers, 30 clients" }).waitFor();
  await page.getByRole("heading", { name: "Unreachable: 2 servers" }).waitFor();
  await drawn(page.locator(".link.unknown[data-from=n2][data-to=n5]"));
}

/** @param {Page} page */
async function aRolloutIsHealthy(page) {
  // A server without the feature `status` cannot report.
  const mute = { state: "too_old", version: "0.11.0", metrics: null };
  const starting = { state: "starting", links: [{ peer: "n3", state: "connecting", error: null }] };
  await serve(page, [cluster(IDS, { n2: starting, n4: mute, n5: mute })]);
  await banner(page, "good", "0.11.0 on 2 servers, 0.10.0 on 3 servers");
  await drawn(page.locator(".link.connecting[data-from=n2][data-to=n3]"));
  await drawn(page.locator(".link.unknown[data-from=n4][data-to=n5]"));
  await page.getByTestId("unreachable").waitFor({ state: "hidden" });
}

/** @param {Page} page */
async function markupIsShownAsText(page) {
  const changes = {
    n1: { links: [{ peer: MARKUP, state: "down", error: MARKUP }] },
    [MARKUP]: { version: MARKUP, why_not_ready: MARKUP },
  };
  const report = cluster(["n1", MARKUP], changes, [
    problem("link_down", ["n1", MARKUP], `n1 has no link to ${MARKUP}`),
  ]);
  await serve(page, [
    {
      ...report,
      assessment: {
        headline: MARKUP,
        failures: [MARKUP],
        clients: [MARKUP],
        actions: [MARKUP],
        queued_for_absent: 0,
      },
      incidents: [incident("refused", MARKUP)],
      outcomes: outcomesWith({ replays: { [MARKUP]: 1 } }),
    },
  ]);
  for (const part of ["#incidents", "#replays", "#banner-title", "#answers"]) await shows(page, part, MARKUP);
  await banner(page, "bad", `n1 has no link to ${MARKUP}`);
  await page.getByTestId("members").getByRole("rowheader", { name: MARKUP }).waitFor();
  await drawn(page.locator("#picture title").filter({ hasText: MARKUP }));
  await event(page, MARKUP).first().waitFor();
  assert.equal(await page.locator("img, b:not([id])").count(), 0);
}

/** @param {Page} page */
async function serversAreGroupedByDomain(page) {
  const near = { failure_domain: MARKUP };
  const far = { failure_domain: "node2", state: "unreachable", metrics: null };
  const domains = [
    { name: MARKUP, servers: ["n1", "n3"] },
    { name: "node2", servers: ["n2"] },
  ];
  await serve(page, [
    {
      ...cluster(["n1", "n2", "n3"], { n1: near, n2: far, n3: near }, [
        problem("fenced", ["n1", "n3"], "n1 and n3 are fenced"),
      ]),
      domains,
    },
  ]);
  await banner(page, "bad", "n1 and n3 are fenced");
  await shows(page, "#domains .bad", `${MARKUP}2 servers, 2 fenced, 20 clientsn1, n3`);
  await shows(page, "#domains .bad", "node21 server, 1 unreachable");
  await shows(page, "#members [data-row=n2]", "in node2");
  await accessible(page);
  await serve(page, [
    {
      ...cluster(["n1", "n3"], { n1: near, n3: near }),
      domains: domains.slice(0, 1),
      notes: [`all share ${MARKUP}`],
    },
  ]);
  await shows(page, "#notes", `all share ${MARKUP}`);
  await banner(page, "good", "Healthy");
  await serve(page, [cluster(IDS)]);
  await page.locator("#domains-part").waitFor({ state: "hidden" });
}

/** @param {Page} page */
async function noLabelCoversAnother(page) {
  for (const [servers, zones] of [
    [3, 3],
    [4, 2],
    [5, 5],
    [6, 3],
    [9, 3],
    [10, 10],
    [30, 3],
  ]) {
    const ids = Array.from({ length: servers }, (_, at) => `chat-7d9f8c6b54-${servers}x${at + 10}z`);
    const zoneOf = (at) => `europe-west4-${"abcdefghij"[at % zones]}`;
    const changes = Object.fromEntries(ids.map((id, at) => [id, { failure_domain: zoneOf(at) }]));
    await serve(page, [cluster(ids, changes)]);
    await drawn(page.locator(`[data-node=${ids[0]}]`));
    for (const width of [320, 390, 700, 1280]) {
      await page.setViewportSize({ width, height: 900 });
      const { names, overlaps } = await labelsOf(page);
      assert.deepEqual(overlaps, [], `${servers} servers at ${width} px`);
      assert.equal(names.filter((name) => name.startsWith("europe-west4-")).length, zones);
    }
  }
}

/**
 * The horizontal labels of the picture and the pairs among them that overlap, once it is drawn for its width.
 * @param {Page} page
 * @returns {Promise<{ names: string[], overlaps: string[] }>}
 */
async function labelsOf(page) {
  const found = await page.waitForFunction(() => {
    const picture = document.querySelector("#near-picture svg");
    if (picture.viewBox.baseVal.width !== picture.parentElement.clientWidth) return null;
    const labels = [...picture.querySelectorAll("text:not([transform])")];
    const covers = (one, other) => {
      const [a, b] = [one, other].map((label) => label.getBoundingClientRect());
      // A line's box is higher than its letters.
      return a.left < b.right && b.left < a.right && a.top + 2 < b.bottom && b.top + 2 < a.bottom;
    };
    const overlaps = labels.flatMap((one, at) =>
      labels
        .slice(at + 1)
        .flatMap((other) => (covers(one, other) ? `${one.textContent} and ${other.textContent}` : [])),
    );
    return { names: labels.map((label) => label.textContent), overlaps };
  });
  return found.jsonValue();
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
  await page.waitForFunction(
    () => (document.querySelector("#chart-clients path")?.getAttribute("d")?.match(/M/g)?.length ?? 0) > 1,
  );
}

/** @param {Page} page */
async function aRestartShowsNothingRed(page) {
  await event(page, "link to n2 is up").waitFor();
  const n1 = { links: [{ peer: "n2", state: "down", error: null }] };
  for (const state of ["leaving", "ended", "starting", "ready"]) {
    await serve(page, [
      {
        ...cluster(IDS, { n1, n2: { state } }),
        ownLinks: { n2: { state: "down" } },
        incidents: [incident("restarted", "n3")],
      },
    ]);
    await drawn(page.locator(`[data-node=n2][data-state=${state}]`));
    await event(page, "link to n2 is down").waitFor();
    await shows(page, "#incidents", "n3 restarted");
    assert.deepEqual(await redParts(page), [], state);
  }
}

/** @param {Page} page */
async function aServerHasOneState(page) {
  // `/status` still says that all servers are live and linked.
  const changes = { n1: { state: "not_ready" }, n2: { state: "unreachable", metrics: null } };
  await serve(page, [
    cluster(IDS, changes, [
      problem("unreachable", ["n2"], "n2 is unreachable"),
      problem("blocked", ["n3"], "n3 is blocked"),
    ]),
  ]);
  await shows(page, "header", "not ready");
  await shows(page, "#members [data-row=n2] [data-label=State]", /unreachable$/);
  await shows(page, "#members [data-row=n2] [data-label=Clients]", "last known");
  await shows(page, "#members [data-row=n3] [data-label=State]", "event loop blocked");
  await shows(page, "#links [data-row=n2]", "down\u2013\u2013");
  await shows(page, "#tiles", "1 not ready, 1 unreachable");
}

/** @param {Page} page */
async function lossesCountOnceBesideVerdicts(page) {
  const report = cluster(["n1", "n2"]);
  for (const { metrics } of report.servers) metrics.lost = 10;
  await serve(page, [{ ...report, outcomes: outcomesWith({ lost: 10 }) }]);
  await shows(page, "#tiles > div", /^Lost in gaps10\D/);
  await shows(page, "#replays:not(.good)", "No returning client has got a verdict");
  await serve(page, [
    { ...report, outcomes: outcomesWith({ lost: 10, replays: { complete: 4, pending: 2 } }) },
  ]);
  await shows(page, "#replays.good", "4 complete, none incomplete");
}

/** @param {Page} page */
async function onlyRecentTroubleIsRed(page) {
  const times = {
    last_lost_unix_ms: serverTime,
    last_dropped_unix_ms: serverTime,
    last_incomplete_unix_ms: serverTime,
  };
  const outcomes = outcomesWith({ lost: 10, dropped: 1, replays: { complete: 4, expired: 1 }, ...times });
  const ended = { state: "ended", metrics: null };
  // n3 has restarted after its crash, and has then left in order.
  const incidents = [
    incident("crashed", "n2"),
    incident("restarted", "n3", 100_000),
    incident("crashed", "n3", 120_000),
  ];
  const report = {
    ...cluster(IDS, { n1: { outcomes }, n2: ended, n3: ended }),
    incidents,
    incomplete_causes: [{ message: MARKUP, time_unix_ms: serverTime }],
    outcomes,
    ownLinks: { n2: { lost_sent: 10 } },
  };
  await serve(page, [{ ...report, ...health([problem("crashed", ["n2"], "n2 crashed")]) }]);
  await banner(page, "bad", "Not healthy: crashed");
  await shows(page, "#incidents .bad", "n2 crashed");
  await shows(page, "#incidents .warn", `Replays can be incomplete: ${MARKUP}`);
  await shows(page, "#members [data-row=n2] .state.bad", "crashed");
  await shows(page, "#members [data-row=n3] .state.neutral", "ended");
  await shows(page, "#links [data-row=n2]", /closed.*10 \/ 0/);
  await drawn(page.locator("[data-node=n2] .bad"));
  for (const name of ["Lost in gaps", "Dropped"]) await shows(page, "#tiles .bad", name);
  await shows(page, "#replays.bad", "4 complete, 1 incomplete (1 expired)");
  await accessible(page);
  serverTime += 61_000;
  await serve(page, [report]);
  await banner(page, "good", "2 crashes in the last 10 minutes");
  await page.clock.fastForward(61_000);
  await page.locator("#links .bad").waitFor({ state: "detached" });
  await shows(page, "#members [data-row=n2] .state.neutral", "crashed");
  assert.deepEqual(await redParts(page), []);
}

/** @param {Page} page */
async function problemsFitAPhone(page) {
  await page.setViewportSize({ width: 390, height: 664 });
  const pods = IDS.map((id) => `chat-production-7d9f8c6b54-x2x${id}`);
  const message = `${pods[0]} cannot be reached from ${pods.slice(1).join(", ")}: the network is split, or a process is stalled, or a machine has failed`;
  const problems = pods.map((id) => problem("unreachable", [id], message));
  await serve(page, [
    { ...cluster([...IDS, ...pods], {}, problems), incidents: pods.map((id) => incident("crashed", id)) },
  ]);
  await page.waitForFunction(() => {
    const part = document.querySelector("#banner");
    const fits =
      part.getBoundingClientRect().bottom + scrollY <= innerHeight &&
      document.documentElement.scrollWidth <= innerWidth;
    return fits && part.textContent.includes("5 problems in detail");
  });
}

/** @param {Page} page */
async function alternatingServersRepeatNoEvents(page) {
  const ids = [...IDS, "n8"];
  await serve(
    page,
    ["n1", "n2"].map((node) => ({ ...cluster(ids), node })),
  );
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
  let clusterTurn = 0,
    statusTurn = 0;
  await page.route("**/cluster", async (route) => {
    if (!hangs)
      await route.fulfill({
        json: { ...reports[clusterTurn++ % reports.length], time_unix_ms: ++serverTime },
      });
  });
  await page.route("**/status", (route) =>
    route.fulfill({ json: statusOf(reports[statusTurn++ % reports.length]) }),
  );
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
    uptime_ms: 60_000,
    emits_per_second: 2.5,
    delivered_per_second: 10,
    backlog_frames: 0,
    backlog_bytes: 0,
    backlog_age_ms: 0,
    lost: 0,
    dropped: 0,
    memory_bytes: 0,
    memory_limit_bytes: 64 << 20,
    resident_bytes: null,
  };
  const servers = ids.map((id, at) => ({
    id,
    address: `127.0.0.1:${7001 + at}`,
    state: "ready",
    version: "0.10.0",
    why_not_ready: null,
    relayed_by: null,
    clients: 10,
    rooms: 2,
    metrics,
    links: [],
    ...changes[id],
  }));
  const lists = { incidents: [], incomplete_causes: [], domains: [], notes: [] };
  return { node: ids[0], servers, outcomes: outcomesWith({}), ...lists, ...health(problems) };
}

/**
 * The fields of a report that follow from its problems.
 * @param {Problem[]} problems
 */
function health(problems) {
  const [first] = problems;
  const assessment = {
    headline: first ? `Not healthy: ${first.kind}` : "Healthy",
    failures: first ? [first.message] : [],
    clients: [],
    actions: [],
    queued_for_absent: 0,
  };
  return { healthy: !first, problems, assessment };
}

/**
 * A `/status` with the same servers, all of them linked.
 * @param {Fixture} report
 */
function statusOf({ node, servers, ownLinks }) {
  const members = servers.map(({ id, address, clients, rooms }) => ({
    id,
    address,
    clients,
    rooms,
    incarnation: 1,
    state: "live",
    since_ms_ago: 0,
  }));
  const links = servers
    .filter(({ id }) => id !== node)
    .map(({ id }) => ({
      peer: id,
      incarnation: 1,
      state: "up",
      round_trip_us: 500,
      uptime_ms: 0,
      links: 1,
      queue_frames: 0,
      queue_bytes: 0,
      lost_sent: 0,
      lost_received: 0,
      drops: { too_large: 0 },
      ...ownLinks?.[id],
    }));
  return {
    cluster: "fixture",
    node,
    version: "0.10.0",
    started_unix_ms: IDS.indexOf(node),
    seeds: [],
    members,
    links,
  };
}

/** @type {(kind: string, servers: string[], message: string) => Problem} */
const problem = (kind, servers, message) => ({ kind, servers, message, since_unix_ms: serverTime });

/** @type {(kind: string, server: string, ageMs?: number) => Incident} */
const incident = (kind, server, ageMs = 0) => ({
  kind,
  server,
  message: `${server} ${kind}`,
  time_unix_ms: serverTime - ageMs,
});

/** @type {(changes: Partial<Outcomes>) => Outcomes} */
const outcomesWith = (changes) => ({
  lost: 0,
  dropped: 0,
  replays: {},
  last_lost_unix_ms: null,
  last_dropped_unix_ms: null,
  last_incomplete_unix_ms: null,
  ...changes,
});

/** @type {(page: Page, selector: string, text: string | RegExp) => Promise<void>} */
const shows = (page, selector, text) => page.locator(selector).filter({ hasText: text }).waitFor();

/**
 * The red elements, at a moment when the page shows a current, healthy report.
 * @param {Page} page
 */
async function redParts(page) {
  const parts = await page.waitForFunction(
    () =>
      document.querySelector("#banner[data-grade=good]") &&
      [...document.querySelectorAll(":is(.bad, .cut-off, .link.down):not(#legend *)")].map(
        (part) => part.outerHTML,
      ),
  );
  return parts.jsonValue();
}

/** @type {(page: Page, grade: Grade, text: string) => Promise<void>} */
const banner = (page, grade, text) =>
  page.locator(`[data-testid=banner][data-grade=${grade}]`).filter({ hasText: text }).waitFor();

/** @type {(page: Page, text: string) => import("playwright-core").Locator} */
const event = (page, text) => page.getByTestId("events").getByRole("listitem").filter({ hasText: text });

/**
 * A horizontal or vertical line has no area, so Playwright would not call it visible.
 * @param {import("playwright-core").Locator} part
 */
const drawn = (part) => part.waitFor({ state: "attached" });

await checkClusterViews();
await end();
