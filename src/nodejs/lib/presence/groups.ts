// Groups the clients of a room by the application's key. A group exists exactly as long as it has a client.

/** A client in a room, on any server. */
export interface PresentClient {
  /** The id of the socket. */
  id: string;
  /** The id of its server: `Node.id`. */
  node: string;
  /**
   * Its `socket.data`, or the value that `presenceData` selects on its server; without the fields that JSON cannot hold, and the largest ones
   * beyond `maxDataBytes`. For a client of a Rust server, the value of `set_data`: parsed if it is a JSON object, array or string, and otherwise the text itself.
   */
  data: any;
}

/** An entry of a presence list: one key, such as a user, with one or more clients. */
export interface Present {
  key: string;
  /** The clients with this key, oldest first. */
  clients: PresentClient[];
}

export interface PresenceChange extends Present {
  /**
   * `came`: the first client with this key has joined. `changed`: another one has joined or left, or the data of a client has changed. `left`: the
   * last one has left, and `clients` is empty.
   */
  type: "came" | "changed" | "left";
}

/** Returns the key of a client. A client without a key is not in the list. */
export type PresenceKey = (client: PresentClient) => string | number | null | undefined;

/** How the clients in a room are listed. */
export interface PresenceOptions {
  /**
   * Returns the key of a client. Clients with the same key form one entry, for example the tabs of one user. A client whose key is `undefined` or
   * `null` is not in the list. Without this function, each client is its own entry.
   */
  key?: PresenceKey | undefined;
}

/**
 * A delta from the engine: the server number, the client id, and whether the client has left. If the client is in the room, the node id, the
 * Socket.IO server id and the data follow.
 */
type Change = [
  server: number,
  id: string,
  hasLeft: boolean,
  now: [node: string, server: string | null, data: string] | null,
];

/** A client that has joined. */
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
    /** Called when `key` throws. The client then has no key. */
    private readonly onKeyError: (error: unknown) => void,
  ) {}

  get size(): number {
    return this.groups.size;
  }

  list(): Present[] {
    return [...this.groups].map(([key, clients]) => ({ key, clients: [...clients.values()] }));
  }

  /** Applies client deltas. Returns the group changes, and the clients that have joined, even if they had left just before. */
  apply(changes: Change[]): { changes: PresenceChange[]; newcomers: Newcomer[] } {
    /** The keys whose clients have changed, each with whether its group existed before. */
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
      return exists || existed
        ? [{ type: !exists ? "left" : existed ? "changed" : "came", key, clients }]
        : [];
    });
    return { changes: groupChanges, newcomers };
  }

  /** Changes the group of a key. A client without a key is in none. */
  private updateGroup(
    touched: Map<string, boolean>,
    key: string | undefined,
    update: (group: Map<string, PresentClient>) => void,
  ): void {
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
      // The ids of native API clients are unique only on their server.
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

/** Parses the data of a client. Rust servers may send any text. */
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
