// Lost messages, beside the replay verdicts that clients received.

/** @param {Topology} topology */
function showOutcomes({ outcomes, queuedForAbsent, now }) {
  $("outcomes").hidden = !outcomes || !(outcomes.lost || Object.keys(outcomes.replays).length);
  if (!outcomes) return;
  const { lost, replays, last_lost_unix_ms, last_incomplete_unix_ms } = outcomes;
  /** @param {number | null} time */
  const last = (time) => (time ? `, the last ${timeAgo(time, now)}` : "");
  const others = lost - queuedForAbsent;
  const losses = [
    others &&
      `Up to ${count(others, "message")} lost between servers${queuedForAbsent ? "" : last(last_lost_unix_ms)}.`,
    queuedForAbsent &&
      `${count(queuedForAbsent, "message")} queued for servers that are gone or cut off. Clients with replay get these on another server, or are told to reload.`,
  ];
  write($("losses"), losses.filter(Boolean).join(" ") || "No losses between servers reported.");
  const { complete, incomplete, reasons } = verdictsOf(replays);
  const failures = incomplete
    ? `${number(incomplete)} incomplete (${reasons})${last(last_incomplete_unix_ms)}`
    : "none incomplete";
  write(
    $("replays"),
    complete || incomplete
      ? `Replays: ${number(complete)} complete, ${failures}.`
      : "No returning client has got a verdict yet.",
  );
  $("replays").className = isRecent(last_incomplete_unix_ms, now)
    ? "bad"
    : complete && !incomplete
      ? "good"
      : "";
}

/**
 * The final verdicts. `pending` is left out, because another verdict follows it.
 * @param {Outcomes["replays"]} replays
 */
function verdictsOf(replays) {
  const failures = Object.entries(replays).filter(([verdict]) => !["complete", "pending"].includes(verdict));
  return {
    complete: replays.complete ?? 0,
    incomplete: sum(failures.map(([, times]) => times)),
    reasons: failures.map(([reason, times]) => `${number(times)} ${reason}`).join(", "),
  };
}
