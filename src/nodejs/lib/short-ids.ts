// Resolves the socket ids that Rust servers show for clients of this one: socketioxide's ids have 16 characters, and those of Node.js 20.

const SHORT_ID = /^[\w-]{16}$/;

export class ShortIds {
  /** Built when a selection first names a possible short id, so most servers never pay for it. */
  private index: Map<string, string> | undefined;

  constructor(private readonly sockets: ReadonlyMap<string, unknown>) {}

  add(id: string): void {
    this.index?.set(short(id), id);
  }

  delete(id: string): void {
    this.index?.delete(short(id));
  }

  /** Adds the full ids of the sockets whose short ids are among some rooms. */
  expand<T extends Set<any> | undefined>(rooms: T): T {
    let expanded: Set<any> | undefined;
    for (const room of rooms ?? []) {
      const id = typeof room === "string" && room.length === 16 ? this.find(room) : undefined;
      if (id !== undefined) {
        (expanded ??= new Set(rooms)).add(id);
      }
    }
    return (expanded as T) ?? rooms;
  }

  /** The full id of a socket here. */
  find(name: string): string | undefined {
    if (!SHORT_ID.test(name)) {
      return undefined;
    }
    this.index ??= new Map(Array.from(this.sockets.keys(), (id) => [short(id), id]));
    return this.index.get(name);
  }
}

/** For a client of version 2, the full id begins with the namespace. */
export function short(id: string): string {
  return id.slice(id.lastIndexOf("#") + 1).slice(0, 16);
}
