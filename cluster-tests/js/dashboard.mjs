// The dashboard of server `a` of three, whose address is `a`. When this prints "shown", the test kills server `b`.
import assert from "node:assert/strict";
import { accessible, end, open, options } from "./browser.mjs";

const LARGE = { width: 1280, height: 1000 };
const PHONE = { width: 360, height: 760 };

const shows = (page, table, id, label, text) =>
  page.locator(`[data-testid=${table}] [data-row="${id}"] [data-label="${label}"]`).filter({ hasText: text }).waitFor();
const drawn = (page, id, state) => page.locator(`[data-testid=picture] [data-node="${id}"][data-state=${state}]`).waitFor();
const happened = (page, text) => page.getByTestId("events").getByRole("listitem").filter({ hasText: text }).first().waitFor();
const tile = (page, name, value) => page.waitForFunction(([name, value]) => {
  const tiles = [...document.querySelectorAll("#tiles > div")];
  return tiles.find((tile) => tile.children[0].textContent === name)?.children[1].textContent === value;
}, [name, value]);

// Another version of the page's server answers from now on.
const answer = (page, change, path = "status") => page.route(`**/${path}`, async (route) => {
  const response = await route.fetch();
  const report = await response.json();
  change(report);
  await route.fulfill({ response, json: report });
});
const { version } = await (await fetch(`${options.a}status`)).json();

async function overview(page) {
  await tile(page, "Live servers", "3 of 3");
  await tile(page, "Links up", "3 of 3");
  await page.getByTestId("banner").getByText("Healthy", { exact: true }).waitFor();
  for (const id of ["a", "b", "c"]) {
    await shows(page, "members", id, "State", "ready");
    await shows(page, "members", id, "Version", version);
    await drawn(page, id, "ready");
  }
  for (const id of ["b", "c"]) await shows(page, "links", id, "Round trip", "ms");
}

// axe needs what the policy of the page forbids.
for (const view of [{ viewport: LARGE, colorScheme: "light" }, { viewport: PHONE, colorScheme: "dark" }]) {
  const page = await open(options.a, { ...view, bypassCSP: true });
  await overview(page);
  await accessible(page);
  const { scrollWidth, innerWidth } = await page.evaluate(() => ({ scrollWidth: document.documentElement.scrollWidth, innerWidth }));
  assert(scrollWidth <= innerWidth, `${scrollWidth} px on a screen of ${innerWidth} px`);
  await page.context().close();
  console.log(view.colorScheme);
}

const page = await open(options.a, { viewport: LARGE });
await overview(page);
await answer(page, ({ servers }) => servers.forEach((server) => (server.version = null)), "cluster");
await shows(page, "members", "b", "Version", "\u2013");
await page.unrouteAll({ behavior: "wait" });
await answer(page, (report) => {
  Object.assign(report, { version: "7.1.0", moods: 7 });
  report.links.forEach((link) => Object.assign(link, { version: "7.2.0", state: link.peer === "c" ? "resting" : link.state }));
  report.members.forEach((member) => member.id === "c" && (member.state = "resting"));
});
await answer(page, (report) => {
  report.moods = 7;
  report.servers.forEach((server) => Object.assign(server, { version: server.id === "a" ? "7.1.0" : "7.2.0", state: server.id === "c" ? "resting" : server.state }));
}, "cluster");
await shows(page, "members", "a", "Version", "7.1.0");
await shows(page, "members", "b", "Version", "7.2.0");
await shows(page, "members", "c", "State", "resting");
await happened(page, "c is resting");
await page.unrouteAll({ behavior: "wait" });
// The longest name, of wide letters: every column and every label can still be seen.
const long = "W".repeat(63);
await answer(page, ({ members, links }) => {
  members.forEach((member) => member.id === "c" && (member.id = long));
  links.forEach((link) => link.peer === "c" && (link.peer = long));
});
await answer(page, ({ servers }) => servers.forEach((server) => server.id === "c" && (server.id = long)), "cluster");
await shows(page, "links", long, "State", "up");
await drawn(page, long, "ready");
assert.deepEqual(await page.evaluate(() => {
  const tables = [...document.querySelectorAll(".scroll")].filter((table) => table.scrollWidth > table.clientWidth);
  const { left, right } = document.querySelector("#picture svg").getBoundingClientRect();
  const labels = [...document.querySelectorAll("#picture text")].filter((label) => {
    const place = label.getBoundingClientRect();
    return place.left < left - 1 || place.right > right + 1;
  });
  return [...tables, ...labels].map((cut) => cut.textContent);
}), []);
await page.unrouteAll({ behavior: "wait" });
await overview(page);
assert.equal(await page.getByTestId("self").textContent(), "a");
console.log("shown");
await happened(page, "link to b is down");
await shows(page, "members", "b", "State", "crashed");
await drawn(page, "b", "ended");
await tile(page, "Live servers", "2 of 3");
await happened(page, "b has crashed");
await page.locator("#incidents li").filter({ hasText: /^\d\d:\d\d:\d\db crashed/ }).waitFor();
await page.getByTestId("banner").getByText(/1 server (crashed|missing)/).first().waitFor();
await end();
