// The page of the `chat` example on a phone, while its servers stall, crash and restart. Screenshots go to the folder `options.screenshots`.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { accessible, end, open, options } from "./browser.mjs";
import { chatOf, signal, start, stop } from "./chat-servers.mjs";

/** @typedef {import("playwright-core").Page} Page */

const PHONE = { viewport: { width: 390, height: 664 } };
const LONG_ROOM = "project_phoenix_release_planning_2027";

async function checkChat() {
  await start("a", "b", "c");
  const [ann, bob] = [await enter("a", "Ann"), await enter("b", "Bob")];
  for (const check of [
    namesThatLookTheSameAreOneRoom,
    aStallDelaysMessagesAndKeepsTheirNames,
    aMessageThatIsSentAgainAppearsOnce,
    equalMessagesOfTwoSendersBothAppear,
    aLongReplaySaysWhatIsNotShown,
    aRefusedMessageReturnsToItsField,
    longNamesAndWarningsLeaveRoomForMessages,
  ]) {
    await check(ann, bob);
    console.log(`passed ${check.name}`);
  }
}

/** @type {(ann: Page, bob: Page) => Promise<void>} */
async function namesThatLookTheSameAreOneRoom(ann, bob) {
  await join(bob, "lobby");
  for (const name of ["lobby ", "lobby", "\u00a0lob\u200bby"]) await join(ann, name, "lobby");
  await ann.getByTestId("person").getByText("Bob").waitFor();
  assert.equal(await ann.getByTestId("rooms").getByRole("listitem").count(), 1);
}

/** @type {(ann: Page, bob: Page) => Promise<void>} */
async function aStallDelaysMessagesAndKeepsTheirNames(ann, bob) {
  signal("a", "SIGSTOP");
  await say(ann, "one");
  await say(ann, "two");
  await sleep(10_000);
  await say(bob, "three");
  await received(bob, "three");
  assert.equal(await ann.getByTestId("unsent").count(), 2);
  await screenshot(ann, "stall");
  // Closing the page would lose them.
  const [question] = await Promise.all([ann.waitForEvent("dialog"), ann.close({ runBeforeUnload: true })]);
  assert.equal(question.type(), "beforeunload");
  await question.dismiss();
  signal("a", "SIGCONT");
  for (const page of [ann, bob]) for (const text of ["two", "three"]) await received(page, text);
  assert.deepEqual(await lines(ann), ["Bob: three", "you: one", "you: two"]);
  assert.deepEqual(await lines(bob), ["Ann: one", "Ann: two", "you: three"]);
  await isSettled(ann);
}

/** @type {(ann: Page, bob: Page) => Promise<void>} */
async function aMessageThatIsSentAgainAppearsOnce(ann, bob) {
  // The first message arrives, and the second does not. The page hears of neither.
  await ann.evaluate(() => {
    const { send } = WebSocket.prototype;
    WebSocket.prototype.send = function (data) {
      if (data.includes("four")) {
        WebSocket.prototype.send = send;
        this.onmessage = null;
      }
      send.call(this, data);
    };
  });
  await say(ann, "four");
  await received(bob, "four");
  signal("a", "SIGSTOP");
  await say(ann, "five");
  await stop("SIGKILL", "a");
  await start("a");
  for (const page of [ann, bob]) {
    await received(page, "five");
    assert.deepEqual((await texts(page)).slice(3), ["four", "five"]);
  }
  await isSettled(ann);
}

/** @param {Page} ann */
async function equalMessagesOfTwoSendersBothAppear(ann) {
  for (const name of ["Dan", "Eve"]) {
    const sender = io(chatOf("c"), { transports: ["websocket"] });
    await sender.emitWithAck("name", name);
    await sender.emitWithAck("message", { room: "lobby", text: "agreed", id: 1 });
    await ann.getByTestId("message-from").getByText(name).waitFor();
    sender.close();
  }
  assert.deepEqual((await texts(ann)).slice(-2), ["agreed", "agreed"]);
}

/** @param {Page} ann */
async function aLongReplaySaysWhatIsNotShown(ann) {
  const before = (await texts(ann)).length;
  await stop("SIGTERM", "a");
  // The sender comes and goes while the reader is away.
  const cat = io(chatOf("c"), { transports: ["websocket"] });
  await cat.emitWithAck("name", "Cat");
  for (let number = 1; number <= 560; number++)
    await cat.emitWithAck("message", { room: "lobby", text: `missed ${number}` });
  cat.close();
  await start("a");
  await received(ann, "missed 560");
  await ann.locator("#messages > :last-child").getByText("Replay complete").waitFor();
  const shown = await lines(ann);
  assert(
    shown.every((line) => line.startsWith("Cat: ")),
    shown.join(),
  );
  const note = await ann.getByTestId("dropped").innerText();
  assert.equal(note, `${before + 560 - shown.length} earlier messages are no longer shown.`);
  await screenshot(ann, "replay");
}

/** @param {Page} ann */
async function aRefusedMessageReturnsToItsField(ann) {
  await say(ann, "   ");
  assert.equal(await ann.getByTestId("text-input").inputValue(), "   ", "a blank message is not sent");
  const text = "x".repeat(5000);
  await say(ann, text);
  await ann.getByRole("alert").getByText("Could not send: the text has 5000 bytes").waitFor();
  assert.equal(await ann.getByTestId("text-input").inputValue(), text);
  // So does one that exceeds the limit of waiting messages.
  signal("a", "SIGSTOP");
  for (let number = 1; number <= 21; number++) await say(ann, `waiting ${number}`);
  await ann.getByRole("alert").getByText("20 messages are waiting").waitFor();
  signal("a", "SIGCONT");
  await received(ann, "waiting 20");
  await ann.getByTestId("send").click();
  await received(ann, "waiting 21");
  await isSettled(ann);
}

/** @param {Page} ann */
async function longNamesAndWarningsLeaveRoomForMessages(ann) {
  await ann.getByLabel("Your name").fill("W".repeat(32));
  for (const room of ["W".repeat(128), LONG_ROOM]) {
    await join(ann, room);
    await say(ann, "hello");
    await received(ann, "hello");
    await fits(ann);
  }
  await screenshot(ann, "long-names");
  await stop("SIGKILL", "a", "b", "c");
  await start("a", "b", "c");
  await ann.getByRole("alert").getByText("may be missing in 3 rooms").waitFor();
  assert.equal((await ann.getByRole("alert").innerText()).match(/missing/g).length, 1);
  await ann.getByTestId("verdict").getByText("Replay incomplete").waitFor();
  await screenshot(ann, "restart");
  await fits(ann);
  await accessible(ann);
  await ann.setViewportSize({ width: 1280, height: 720 });
  await screenshot(ann, "desktop");
  await fits(ann);
}

/** @type {(id: string, name: string) => Promise<Page>} */
async function enter(id, name) {
  const page = await open(chatOf(id), PHONE);
  await page.locator("#state[data-state=connected]").waitFor();
  await page.getByLabel("Your name").fill(name);
  return page;
}

/** @type {(page: Page, typed: string, room?: string) => Promise<void>} */
async function join(page, typed, room = typed) {
  await page.getByLabel("Room to join").fill(typed);
  await page.getByTestId("join").click();
  await page.getByRole("heading", { name: `Room ${room}` }).waitFor();
  await page.getByTestId("verdict").getByText("Joined").waitFor();
}

/** @type {(page: Page, text: string) => Promise<void>} */
async function say(page, text) {
  await page.getByTestId("text-input").fill(text);
  await page.getByTestId("send").click();
}

/** @param {Page} page */
async function isSettled(page) {
  await page.getByTestId("unsent").first().waitFor({ state: "detached" });
  await page.locator("#failure:empty").waitFor({ state: "attached" });
  assert.equal(await page.getByTestId("text-input").inputValue(), "");
}

/**
 * The page needs no scrolling, and the messages have some lines.
 * @param {Page} page
 */
async function fits(page) {
  const { width, height } = page.viewportSize();
  const size = await page.locator("html").evaluate((html) => [html.scrollWidth, html.scrollHeight]);
  assert.deepEqual(size, [width, height]);
  const list = await page.getByTestId("messages").boundingBox();
  assert(list.height >= 90, `the list is ${list.height} px high`);
}

/**
 * Each message with its sender, sorted.
 * @param {Page} page
 */
async function lines(page) {
  const senders = await page.getByTestId("message-from").allTextContents();
  return (await texts(page)).map((text, at) => `${senders[at]}: ${text}`).sort();
}

/** @param {Page} page */
const texts = (page) => page.getByTestId("message-text").allTextContents();

/** @type {(page: Page, text: string) => Promise<void>} */
const received = (page, text) => page.getByTestId("message-text").getByText(text, { exact: true }).waitFor();

/** @type {(page: Page, name: string) => Promise<unknown>} */
const screenshot = (page, name) => page.screenshot({ path: `${options.screenshots}/chat-${name}.png` });

await checkChat();
await end();
