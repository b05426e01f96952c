// The clients in a room, grouped by the keys of the user.

/** A client in a room, on any server. */
export interface PresentClient {
  /** The id of the socket. */
  id: string;
  /** The name of its server: `Node.id`. */
  node: string;
  /**
   * Its `socket.data`, or what `presenceData` on its server selects; an empty object if this is longer than `maxDataBytes`, or if JSON cannot
   * hold it. For a client of a Rust server, the value of `set_data`: what JSON says if it is an object, a list or a string in JSON, otherwise
   * the text itself.
   */
  data: any;
}

/** Someone who is in a room, with one client or with several. */
export interface Present {
  key: string;
  /** The clients with this key, the first one first. */
  clients: PresentClient[];
}

export interface PresenceChange extends Present {
  /**
   * `came`: the first client with this key has come. `changed`: another one has come or left, or a client has other data. `left`: the last
   * one has left, and `clients` is empty.
   */
  type: "came" | "changed" | "left";
}

/** Returns the key of a client. A client without a key is not in the list. */
export type PresenceKey = (client: PresentClient) => string | number | null | undefined;

/** How the clients in a room are listed. */
export interface PresenceOptions {
  /**
   * Returns the key of a client. Clients with the same key are one entry, for example the tabs of one person. A client whose key is `undefined`
   * or `null` is not in the list. Without this function, each client is an entry of its own.
   */
  key?: PresenceKey | undefined;
}

/**
 * A change as the engine tells of it: the number of the server, the id of the client, and whether the client has left. If it is in the room,
 * the name of the server, the id of the Socket.IO server and the data follow.
 */
type Change = [server: number, id: string, hasLeft: boolean, now: [node: string, server: string | null, data: string] | null];

/** A client that has come. */
interface Newcomer {
  id: string;
  /** The id of its Socket.IO server, if it has one. */
  server: string | null;
}

interface KnownClient {
  key: string | undefined;
  text: string;
}

export class Groups {
  /** All clients, those without a key included. */
  readonly known = new Map<string, KnownClient>();
  private readonly groups = new Map<string, Map<string, PresentClient>>();

  constructor(
    private readonly key: PresenceKey | undefined,
    /** Is told of errors in `key`. The client has no key then. */
    private readonly onKeyError: (error: unknown) => void,
  ) {}

  get size(): number {
    return this.groups.size;
  }

  list(): Present[] {
    return [...this.groups].map(([key, clients]) => ({ key, clients: [...clients.values()] }));
  }

  /** Applies changes of clients. Returns the changes of groups, and the clients that have come, even if they had left just before. */
  apply(changes: Change[]): { changes: PresenceChange[]; newcomers: Newcomer[] } {
    /** Keys whose clients have changed, each with whether it was there before. */
    const touched = new Map<string, boolean>();
    const newcomers: Newcomer[] = [];
    for (const [number, id, hasLeft, now] of changes) {
      const name = `${number} ${id}`;
      const before = this.known.get(name);
      if (!now) {
        this.known.delete(name);
        this.updateGroup(touched, before?.key, (group) => group.delete(name));
        continue;
      }
      const [node, server, text] = now;
      if (hasLeft || !before) {
        newcomers.push({ id, server });
      }
      if (before?.text !== text) {
        const client = { id, node, data: readData(text) };
        const key = this.keyOf(client, server);
        if (before?.key !== key) {
          this.updateGroup(touched, before?.key, (group) => group.delete(name));
        }
        this.known.set(name, { key, text });
        this.updateGroup(touched, key, (group) => group.set(name, client));
      }
    }
    const groupChanges = [...touched].flatMap(([key, existed]): PresenceChange[] => {
      const clients = [...(this.groups.get(key)?.values() ?? [])];
      const exists = clients.length > 0;
      return exists || existed ? [{ type: !exists ? "left" : existed ? "changed" : "came", key, clients }] : [];
    });
    return { changes: groupChanges, newcomers };
  }

  /** Changes the group of a key. A client without a key is in none. */
  private updateGroup(touched: Map<string, boolean>, key: string | undefined, update: (group: Map<string, PresentClient>) => void): void {
    if (key === undefined) {
      return;
    }
    const group = this.groups.get(key) ?? new Map<string, PresentClient>();
    touched.set(key, touched.get(key) ?? group.size > 0);
    update(group);
    if (group.size > 0) {
      this.groups.set(key, group);
    } else {
      this.groups.delete(key);
    }
  }

  private keyOf(client: PresentClient, server: string | null): string | undefined {
    if (!this.key) {
      // The ids of clients of the native API are unique on their server only.
      return server === null ? `${client.node} ${client.id}` : client.id;
    }
    try {
      const key = this.key(client);
      if (key === null || key === undefined) {
        return undefined;
      }
      if (typeof key !== "string" && typeof key !== "number") {
        // Two objects would have the same key.
        throw new TypeError(`expected a string or a number as the key, not ${typeof key}`);
      }
      return String(key);
    } catch (error) {
      this.onKeyError(error);
      return undefined;
    }
  }
}

/** The data of a client. Rust servers tell of any text. */
function readData(text: string): unknown {
  if (text === "") {
    return {};
  }
  try {
    return /^\s*[[{"]/.test(text) ? JSON.parse(text) : text;
  } catch {
    return text;
  }
}
