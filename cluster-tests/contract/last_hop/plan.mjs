// What a seed chooses.

import { createHash } from "node:crypto";
import { FAULTS } from "../balancer.mjs";

/** The limits of a Rust server: the bytes in the response to a poll, and the messages that wait for a client. */
const POLL_BYTES = 100_000;
export const BUFFER_MESSAGES = 4096;

/** `forwarders` are the servers that may get the later requests of a session. */
export function planOf(seed, forwarders) {
  // Each choice has a name, so that a new one leaves the others as they are.
  const fraction = (name) => createHash("sha256").update(`${seed} ${name}`).digest().readUInt32BE() / 2 ** 32;
  const chance = (name, probability) => fraction(name) < probability;
  const between = (name, least, most) => least + Math.floor(fraction(name) * (most - least + 1));
  const oneOf = (name, values) => values[between(name, 0, values.length - 1)];

  const roundTripMs = chance("is near", 0.15) ? 0 : between("round trip", 1, 300);
  const hasKeepUp = chance("has keepUp", 0.7);
  const isFlood = chance("is flood", 0.05);
  const count = Math.round(
    isFlood ? BUFFER_MESSAGES * 10 ** fraction("count") : 2000 ** Math.sqrt(fraction("count")),
  );
  const missedShare = hasKeepUp ? oneOf("kind", [0, 1, 1, fraction("missed")]) : 0;
  // In a flood, the upgrade meets a full buffer.
  const latestUpgrade = isFlood ? count - BUFFER_MESSAGES : count;
  return {
    roundTripMs,
    hasKeepUp,
    count,
    // The first messages are published while the client is away, and the others once it has joined, over `burstMs`.
    missed: Math.round(count * missedShare),
    burstMs: chance("is at once", 0.3) ? 0 : between("burst", 0, 200 + 6 * roundTripMs),
    meanBytes: isFlood ? 4 : Math.ceil(between("bytes", 0, 10 * POLL_BYTES) / count),
    binaryEvery: oneOf("binary", [0, 0, 1, 3]),
    // The WebSocket's setup ends `setupMs` after the client has this many messages. A time alone would miss the burst on a busy machine.
    upgradeAfter: chance("is early", 0.4) ? 0 : Math.floor(latestUpgrade * fraction("upgrade after") ** 2),
    setupMs: between("setup", 0, 20 + 2 * roundTripMs),
    forwarder: chance("is forwarded", 0.35) ? oneOf("forwarder", forwarders) : undefined,
    fault: chance("fails", isFlood ? 0.1 : 0.25) ? oneOf("fault", Object.keys(FAULTS)) : undefined,
  };
}
