// Copies of sessions on another server, in case their own server crashes.
//
// Each server that has clients chooses another one and tells it their sessions: all of them once, then what changes. It looks for
// changes once a second, because nothing says when `socket.data` changes.

import { setImmediate as turn, setTimeout as sleep } from "node:timers/promises";
import type { Host, Session } from "./host";
import { readOffset } from "./log";

/** How long a change of a session may wait before another server knows it, in milliseconds. */
const PAUSE_MS = 1000;
/** After this many pauses without a change, the other server gets a sign of life. */
const MOST_PAUSES = 30;
/** How many sessions are looked at before other work has its turn. */
const SESSIONS_A_TURN = 500;
/** The length of the sessions in one message, in characters. */
const PART_LENGTH = 256 * 1024;
/** Longer sessions have no copy. */
const MAX_LENGTH = 1 << 20;

export interface Copy {
  session: Session;
  /** The client needs nothing older than this. On the clock of its server. */
  start: number;
  /** How many times the client came back. */
  returns: number;
}

interface News {
  from: string;
  /** The time on the clock of the server. */
  now: number;
  /** Whether nothing was told before. */
  isFirst: boolean;
  /** Sessions as JSON, by the private id of the client. */
  changed: [string, string][];
  gone: string[];
}

/** Tells another server which sessions are here. */
export class Copier {
  /** The other server, once it is chosen. */
  private server: string | undefined;
  /** The copy that the other server has of each session, and the last round in which the session was here. */
  private readonly told = new Map<string, { text: string; round: number }>();
  /** Begins anywhere, so that many namespaces give their signs of life one after the other. */
  private round = Math.floor(Math.random() * MOST_PAUSES);
  /** How many servers there were when this one looked last. */
  private count = 0;
  private isFirst = true;
  private isRunning = false;
  private isClosing = false;

  constructor(
    private readonly host: Pick<Host, "serverId" | "ask" | "servers">,
    private readonly sessions: () => Iterable<Copy>,
    /** After how long without a sign of life the other server drops the copies, in milliseconds. */
    private readonly silenceMs: number,
    /** Whether there are clients, also some that are just coming back. */
    private readonly isNeeded: () => boolean,
  ) {}

  /** Looks for changes from now on, until no session is left. */
  begin(): void {
    if (!this.isRunning) {
      this.isRunning = true;
      void this.run();
    }
  }

  /** This server closes: its copies must not be used any more. */
  async close(): Promise<void> {
    this.isClosing = true;
    if (this.server !== undefined) {
      this.isFirst = true;
      await this.tell([], []);
    }
  }

  private async run(): Promise<void> {
    let pause = Math.random() * PAUSE_MS;
    do {
      await sleep(pause, undefined, { ref: false });
      pause = PAUSE_MS;
      await this.look();
    } while (!this.isClosing && (this.told.size > 0 || this.isNeeded()));
    // The next sessions may go to another server.
    [this.server, this.isFirst, this.isRunning] = [undefined, true, false];
  }

  private async look(): Promise<void> {
    this.round += 1;
    let changed: News["changed"] = [];
    let length = 0;
    let count = 0;
    for (const copy of this.sessions()) {
      // Chosen only now: a server without clients tells nothing.
      this.server ??= await this.choose();
      if (this.server === undefined || this.isClosing) {
        return;
      }
      const { pid } = copy.session;
      const text = write(copy);
      const told = this.told.get(pid);
      if (text !== undefined && told?.text === text) {
        told.round = this.round;
      } else if (text !== undefined) {
        this.told.set(pid, { text, round: this.round });
        changed.push([pid, text]);
        length += text.length;
      }
      count += 1;
      if (length > PART_LENGTH) {
        if (!(await this.tell(changed, []))) {
          return;
        }
        [changed, length] = [[], 0];
      } else if (count % SESSIONS_A_TURN === 0) {
        await turn();
      }
    }
    const gone = [...this.told].filter(([, { round }]) => round !== this.round).map(([pid]) => pid);
    gone.forEach((pid) => this.told.delete(pid));
    if (this.server === undefined || this.isClosing) {
      return;
    }
    const before = this.count;
    this.count = this.host.servers();
    const pauses = Math.max(1, Math.min(MOST_PAUSES, Math.floor(this.silenceMs / 4 / PAUSE_MS)));
    // The other server may have gone.
    if (changed.length > 0 || gone.length > 0 || this.count !== before || this.round % pauses === 0) {
      await this.tell(changed, gone);
    }
  }

  private async choose(): Promise<string | undefined> {
    const servers = this.host.servers() > 1 ? await this.host.ask("holder", {}) : [];
    return servers[Math.floor(Math.random() * servers.length)];
  }

  /** Returns whether the other server has everything. If not, all of it is told again, perhaps to another one. */
  private async tell(changed: News["changed"], gone: string[]): Promise<boolean> {
    const { host: { serverId: from }, isFirst, server } = this;
    this.isFirst = false;
    const news: News = { from, now: Date.now(), isFirst, changed, gone };
    // The end of this server does not wait for one that stands still.
    const [isKept] = await this.host.ask("copy", news, { server, waitMs: this.isClosing ? PAUSE_MS : undefined });
    if (!isKept) {
      // If that server only stood still, it has to drop its copies, because nobody tells it what changes.
      void this.host.ask("copy", { from, now: Date.now(), isFirst: true, changed: [], gone: [] }, { server });
      [this.server, this.isFirst] = [undefined, true];
      this.told.clear();
    }
    return !!isKept;
  }
}

interface Source {
  copies: Map<string, string>;
  /** Added to a time of that server, gives the time on this one. */
  clock: number;
  /** The last values of `clock`. */
  clocks: number[];
  /** When the last news came. */
  at: number;
  /** When the last news was sent, on the clock of that server. */
  toldAt: number;
}

/** A copy, and what is known of the server that it comes from. */
interface FoundCopy {
  copy: Copy;
  copyOf: string;
  clock: number;
  toldAt: number;
}

/** The copies that this server keeps for other servers. */
export class Copies {
  private readonly sources = new Map<string, Source>();
  private length = 0;

  constructor(
    private readonly maxLength: number,
    private readonly maxMs: number,
  ) {}

  /** Takes news; returns whether everything that was told before is here. */
  learn({ from, now, isFirst, changed, gone }: News): boolean {
    if (isFirst) {
      this.drop(from);
      this.sources.set(from, { copies: new Map(), clock: 0, clocks: [], at: 0, toldAt: 0 });
    }
    const source = this.sources.get(from);
    if (!source) {
      return false;
    }
    source.at = Date.now();
    // News can come late. The clocks have changed only if several pieces say so.
    source.clocks = [...source.clocks.slice(-2), source.at - now];
    source.clock = Math.min(...source.clocks);
    source.toldAt = now;
    gone.forEach((pid) => this.remove(source, pid));
    for (const [pid, text] of changed) {
      this.remove(source, pid);
      // Clients that have no room here start anew after a crash.
      if (this.length + text.length <= this.maxLength) {
        source.copies.set(pid, text);
        this.length += text.length;
      }
    }
    return true;
  }

  /** The newest copy, and the server that it comes from. A client may have been on several servers. */
  find(pid: string): FoundCopy | undefined {
    const found: FoundCopy[] = [];
    for (const [copyOf, { copies, clock, toldAt }] of this.sources) {
      const text = copies.get(pid);
      if (text !== undefined) {
        found.push({ copy: JSON.parse(text), copyOf, clock, toldAt });
      }
    }
    return found.sort((a, b) => b.copy.returns - a.copy.returns || b.toldAt - a.toldAt)[0];
  }

  /** Finds a copy, and removes all copies of the session. */
  take(pid: string): FoundCopy | undefined {
    const found = this.find(pid);
    this.sources.forEach((source) => this.remove(source, pid));
    return found;
  }

  /** When a message was sent by a server whose copies are here. */
  timeOf(offset: string): number | undefined {
    const { at, server } = readOffset(offset);
    const source = this.sources.get(server);
    return source && at + source.clock;
  }

  /** Drops the copies of servers that have been silent for longer than clients may stay away. */
  forget(): void {
    const now = Date.now();
    this.sources.forEach(({ at }, from) => at + this.maxMs < now && this.drop(from));
  }

  private drop(from: string): void {
    this.sources.get(from)?.copies.forEach(({ length }) => (this.length -= length));
    this.sources.delete(from);
  }

  private remove({ copies }: Source, pid: string): void {
    this.length -= copies.get(pid)?.length ?? 0;
    copies.delete(pid);
  }
}

/** A copy as JSON. None if the data is too large, or JSON cannot hold it: then the client starts anew after a crash. */
function write(copy: Copy): string | undefined {
  try {
    const text = JSON.stringify(copy);
    return text.length > MAX_LENGTH ? undefined : text;
  } catch {
    return undefined;
  }
}
