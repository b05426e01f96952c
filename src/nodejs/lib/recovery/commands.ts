// The commands `socketsJoin`, `socketsLeave` and `disconnectSockets`, as they affect disconnected clients. (pure)
//
// Socket.IO applies a command only to connected sockets, so a recovery would undo it. Here, a command ends each session that it would have changed.
// Changing the session instead would skip the application's `disconnect` and room handlers, and the session may be on its way to another server.

import { twin } from "../rooms";

/** How long a command is remembered for sessions in transit, in milliseconds. It exceeds the time limits of transfers and handovers. */
const RETENTION_MS = 30_000;
/** The limit of remembered commands, each of which counts once, and once more for each of its names. */
const MAX_WEIGHT = 65_536;

/** All rooms are cluster names. */
export interface Command {
  op: "Join" | "Leave" | "Disconnect";
  /** The rooms to join or leave. */
  names: string[];
  /** The selected rooms. Empty for the whole namespace. */
  rooms: string[];
  except: string[];
  /** Selects only the socket whose id begins with this. */
  socket?: string;
}

interface Entry {
  command: Command;
  /** The arrival time, in milliseconds. */
  at: number;
}

/** Whether a command would have changed the client with this id and these rooms. */
export function affects(
  { op, names, rooms, except, socket = "" }: Command,
  sid: string,
  own: string[],
): boolean {
  const joined = new Set(own);
  const isIn = (room: string) => joined.has(room);
  // The rooms 1 and "1" share a name, so that name does not show whether the client is excepted.
  const isExcepted = except.some((room) => isIn(room) && twin(room) === undefined);
  if (isExcepted || !sid.startsWith(socket) || (rooms.length > 0 && !rooms.some(isIn))) {
    return false;
  }
  return op === "Disconnect" || (op === "Leave" ? names.some(isIn) : !names.every(isIn));
}

/** A command can reach a session's previous server after the session has left, and its next server before it arrives. The next server remembers it. */
export class RecentCommands {
  private readonly entries: Entry[] = [];
  private weight = 0;
  private forgottenAt = -Infinity;

  add(command: Command, now: number): void {
    this.entries.push({ command, at: now });
    this.weight += weigh(command);
    if (this.weight > MAX_WEIGHT) {
      this.forgetWhile(() => this.weight > MAX_WEIGHT * 0.9);
    }
  }

  /** The commands from a time on, or `undefined` if one of them is forgotten. */
  since(time: number): Entry[] | undefined {
    const first = this.entries.findLastIndex(({ at }) => at < time) + 1;
    return this.forgottenAt < time ? this.entries.slice(first) : undefined;
  }

  expire(now: number): void {
    this.forgetWhile((at) => at < now - RETENTION_MS);
  }

  private forgetWhile(isDue: (at: number) => boolean): void {
    let count = 0;
    for (const { command, at } of this.entries) {
      if (!isDue(at)) {
        break;
      }
      this.weight -= weigh(command);
      this.forgottenAt = at;
      count += 1;
    }
    this.entries.splice(0, count);
  }
}

function weigh({ names, rooms, except }: Command): number {
  return 1 + names.length + rooms.length + except.length;
}
