// Tells busy rooms from quiet ones, and notices when a busy room is not batched. (pure)

/** A room is busy after this many broadcasts, until it has none for `PAUSE_MS`. */
const QUIET_BROADCASTS = 8;
const PAUSE_MS = 250;
/** The pause after a turn with that many broadcasts. Otherwise the long turns of an overloaded server would make its rooms quiet. */
const BURST_PAUSE_MS = 2000;
/** After this many such turns in a row, the first broadcast of a turn is held too. A turn then costs one write for each member instead of three. */
const SUSTAINED_BURSTS = 2;
/** In a long turn, a local broadcast ends a hold of this age. It must far exceed the time to write to all members, or each write causes the next. */
const HOLD_MS = 1000;
/** A busy room is slow if more than this share of its deliveries is not batched, and the excess adds up to `SLOW_BROADCASTS` whole broadcasts. */
export const SLOW_SHARE = 0.25;
const SLOW_BROADCASTS = 16;
/** The shortest interval between two explanations for one room. */
const EXPLAIN_MS = 10_000;

/** A broadcast goes by itself, as a batch that is written at once, or as one that waits for the end of the turn. */
export type Pace = "single" | "prompt" | "held";

export class Activity {
  private broadcasts = 0;
  private broadcastsInTurn = 0;
  private bursts = 0;
  private lastMs = -Infinity;
  private turn = -1;
  private heldSinceMs = Infinity;
  private slowExcess = 0;
  private explainedMs = -Infinity;

  /** Records that this share of the last broadcast was not batched. Returns whether an explanation is due. */
  countSlow(share: number): boolean {
    this.slowExcess = Math.min(this.slowExcess + share, SLOW_BROADCASTS);
    if (this.slowExcess < SLOW_BROADCASTS || this.lastMs - this.explainedMs < EXPLAIN_MS) {
      return false;
    }
    this.slowExcess = 0;
    this.explainedMs = this.lastMs;
    return true;
  }

  /** Records a broadcast. Only the application's own are prompt: it may block right after them. */
  next(turn: number, nowMs: number, isLocal: boolean): Pace {
    const isFirst = turn !== this.turn;
    if (isFirst) {
      this.turn = turn;
      this.heldSinceMs = Infinity;
      const wasBurst = this.broadcastsInTurn >= QUIET_BROADCASTS;
      const pauseMs = nowMs - this.lastMs;
      this.broadcasts = pauseMs > (wasBurst ? BURST_PAUSE_MS : PAUSE_MS) ? 0 : this.broadcasts;
      this.bursts = wasBurst && pauseMs <= PAUSE_MS ? this.bursts + 1 : 0;
      this.broadcastsInTurn = 0;
    }
    this.broadcastsInTurn += 1;
    this.lastMs = nowMs;
    this.slowExcess = Math.max(0, this.slowExcess - SLOW_SHARE);
    if (this.broadcasts < QUIET_BROADCASTS) {
      this.broadcasts += 1;
      return "single";
    }
    if (isLocal && ((isFirst && this.bursts < SUSTAINED_BURSTS) || nowMs - this.heldSinceMs > HOLD_MS)) {
      this.heldSinceMs = Infinity;
      return "prompt";
    }
    this.heldSinceMs = Math.min(this.heldSinceMs, nowMs);
    return "held";
  }
}
