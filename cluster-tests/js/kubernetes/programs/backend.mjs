// A backend without roomcast. Each request emits a message in the audience's format with `POST /emit`, and retries as the manual says.

import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

const TIMEOUT_MS = 10_000;
const RETRY_MS = 1000;
const RETRIED_STATUSES = [503, 504];
let count = 0;

createServer(async (_request, response) => {
  for (let retries = 0; !response.destroyed; retries++) {
    // Each attempt has its own author, because a failed one may still arrive, and different servers keep no common order.
    const text = `backend.${count++} 0 ${Date.now()}`;
    const { status, body } = await emit(text).catch((error) => ({ status: 0, body: error.cause ?? error }));
    if (status !== 0 && !RETRIED_STATUSES.includes(status)) {
      const error = status === 200 ? undefined : `status ${status}: ${body}`;
      response.setHeader("connection", "close").end(JSON.stringify({ text, error, retries }));
      return;
    }
    console.log(`retrying after status ${status}: ${body}`);
    await sleep(RETRY_MS);
  }
}).listen(3000);

process.once("SIGTERM", () => process.exit());

/**
 * Each call opens a connection, so the Service chooses a pod again.
 * @param {string} text
 */
async function emit(text) {
  const response = await fetch(String(process.env.EMIT_URL), {
    method: "POST",
    headers: { authorization: `Bearer ${process.env.EMIT_TOKEN}`, connection: "close" },
    body: JSON.stringify({ rooms: ["lobby"], event: "said", data: text, flush: true }),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  return { status: response.status, body: await response.text() };
}
