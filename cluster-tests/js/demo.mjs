// The README's steps for the `chat` example. With the option `expires`, server `a` stays away until the missed message has expired.
// The option `screenshot` names a file for a picture of the verdict.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { accessible, end, open, options } from "./browser.mjs";

const input = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const texts = (page) => page.getByTestId("message-text").allTextContents();
const received = (page, text) => page.getByTestId("message-text").getByText(text).waitFor();
const reaches = (page, state) => page.locator(`#state[data-state=${state}]`).waitFor();

/** Asks the test to type into the chat's terminal, and waits until the chat has responded. */
async function request(step) {
  console.log(step);
  await input.next();
}

async function join(page, room) {
  await page.getByLabel("Room to join").fill(room);
  await page.getByTestId("join").click();
  await page.getByRole("heading", { name: `Room ${room}` }).waitFor();
  await page.getByTestId("verdict").getByText("Joined").waitFor();
}

async function send(page, text) {
  await page.getByTestId("text-input").fill(text);
  await page.getByTestId("send").click();
  await page
    .getByTestId("message")
    .filter({ hasText: text })
    .getByText(/seen by|nobody else/)
    .waitFor();
}

async function replayLogBytes(port) {
  const response = await fetch(`http://127.0.0.1:${port}/status`);
  return (await response.json()).memory.missed;
}

const view = { viewport: { width: 1000, height: 640 } };
const [ann, bob] = await Promise.all([
  open("http://127.0.0.1:3001/", view),
  open("http://127.0.0.1:3002/", view),
]);
await Promise.all([join(ann, "lobby"), join(bob, "lobby")]);
await send(bob, "before");
await received(ann, "before");

await request("stop a");
await reaches(ann, "disconnected");
// A log keeps a small record of expired messages, so its size only tells whether it holds a long one.
const missed = options.expires ? "x".repeat(4000) : "while away";
await send(bob, missed);
if (options.expires) {
  for (const port of [9002, 9003]) {
    while ((await replayLogBytes(port)) >= missed.length) await sleep(50);
  }
}
await request("start a");
await reaches(ann, "connected");
const verdict = await ann.getByTestId("verdict").nth(1).textContent();
assert.equal(await ann.locator("#text:focus").count(), 1, "a disconnect does not interrupt typing");
await join(ann, "lobby");
await send(ann, "after");
await received(bob, "after");
assert.equal(await ann.getByTestId("verdict").count(), 2, "joining again gives no new verdict");
if (options.screenshot) await ann.screenshot({ path: options.screenshot });

if (options.expires) {
  assert.match(verdict, /^Replay incomplete \(expired\)/);
  assert.deepEqual(await texts(ann), ["before", "after"]);
  // The warning outlasts successful actions and complete verdicts.
  await join(ann, "rust");
  assert.match(await ann.getByRole("alert").innerText(), /Some messages may be missing in lobby \(expired\)/);
  await accessible(ann);
  await ann.getByRole("button", { name: "Dismiss" }).click();
} else {
  assert.match(verdict, /^Replay complete/);
  assert.deepEqual(await texts(ann), ["before", missed, "after"]);
}
for (const page of [ann, bob]) assert.equal(await page.locator("#error").innerText(), "");
await end();
