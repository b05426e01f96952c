// Runs one official adapter in three roles, over the same broker connections:
//
//   - The **responder** has the sockets of this server. It serves the requests and commands of legacy servers.
//   - The **subscriber** receives the broadcasts of legacy servers. It has no sockets, and passes each message to the roomcast adapter.
//   - The **publisher** sends the broadcasts, commands and requests of this server. It has no sockets, so nothing is delivered here twice.
//
// Everything that a publisher sends is marked. On a server that also gets the message over roomcast, it goes to the publisher, which responds on
// behalf of no client. Otherwise it goes to the responder or the subscriber. `cutover.ts` decides this by the stamp of the message.

/** Old servers ignore it: in front of the id of a server, or beside the data of a message. */
export const MARK = "roomcast";
/** Only ghosts have a socket in this room. */
export const PUBLISHERS_ROOM = "\0roomcast";
/** A ghost answers a stamped request with this text, followed by the name of its server on roomcast. */
export const PUBLISHER_PREFIX = "\0roomcast:";
/** The most bytes that may wait for the broker in this process. While the broker is away, its client would keep everything. */
const MAX_BACKLOG_BYTES = 64 << 20;
/** What a message takes besides its data, in bytes. */
const MESSAGE_BYTES = 500;

export interface Options {
  rooms: Set<string>;
  except: Set<string>;
  flags?: any;
}

/** A server with `alongside`, as it describes itself in the old cluster. */
export interface DualServer {
  address: string;
  /** Whether it takes messages from the old cluster until it is linked. Servers of 0.2.0 do not. */
  hasCutover?: boolean;
}

/** What the adapter of this server does for it. */
export interface Host {
  nsp: any;
  /** The name of this server on roomcast. */
  name: string;
  rooms: Map<string, Set<string>>;
  sids: Map<string, Set<string>>;
  /** Whether a client may want what is sent to a room: one that is there, or one that may come back. */
  wants(room: string): boolean;
  /** Delivers a message to the clients here. */
  deliver(packet: any, opts: Options): void;
  /** Takes a stamped message. `handle` is called at once, and learns whether this copy counts instead of the one from roomcast. */
  route(stamp: string, handle: (isChosen: boolean) => void): void;
  /** Rejects if an answer takes longer than a request with these options may. */
  withTimeout<T>(response: Promise<T>, opts?: Options): Promise<T>;
  /** Where other servers find this one over roomcast. */
  address(): string;
  /** How many bytes something takes when it is sent. */
  sizeOf(value: unknown): number;
  /** A message could not be read or sent. */
  fail(error: unknown): void;
}

/** The bytes that wait for the broker in this process. */
let backlogBytes = 0;

export class LegacyRoles {
  readonly responder: any;
  readonly publisher: any;
  /** The ghost for stamped requests. It names this server, so that a timeout counts it once. */
  readonly namedPublisher: any;
  /** The ghost that sends without the mark, as an old server does. */
  readonly unmarkedPublisher: any;
  readonly subscriber: any;
  /** The message that the ear has last heard. */
  received: unknown;

  constructor(
    readonly host: Host,
    createAdapter: (nsp: any) => any,
  ) {
    const { nsp, rooms, sids } = host;
    const responder = createAdapter(nsp);
    this.responder = Object.assign(responder, { rooms, sids });
    this.subscriber = derive(responder, {
      // With connection state recovery, the official adapter would add its own offsets to messages.
      nsp: derive(nsp, { server: { opts: {} } }),
      hasRoom: host.wants,
      // An adapter first encodes a message, and then looks for its sockets.
      encoder: { encode: (packet: unknown) => ((this.received = packet), []) },
      apply: (opts: Options) => host.deliver(this.received, opts),
    });
    this.publisher = derive(responder, {
      rooms: new Map(),
      sids: new Map(),
      nsp: derive(nsp, { sockets: new Map(), _onServerSideEmit: (args: any[]) => typeof args.at(-1) === "function" && args.at(-1)(MARK) }),
      encoder: { encode: () => [] },
      apply: ({ rooms }: Options, action: (socket: object) => void) => {
        if (rooms.has(PUBLISHERS_ROOM)) {
          action({ id: responder.uid, handshake: {}, rooms: [], data: { address: host.address(), hasCutover: true } satisfies DualServer });
        }
      },
      serverCount: () => this.sendBounded(0, () => responder.serverCount()),
    });
    const name = PUBLISHER_PREFIX + host.name;
    this.namedPublisher = derive(this.publisher, {
      nsp: derive(this.publisher.nsp, { _onServerSideEmit: (args: any[]) => typeof args.at(-1) === "function" && args.at(-1)(name) }),
      apply: (_: Options, action: (socket: object) => void) => action({ id: name, handshake: {}, rooms: [], data: {} }),
    });
    this.unmarkedPublisher = derive(this.publisher, { uid: responder.uid });
  }

  /** Sends something through the client of the broker. Fails if too much waits there already. */
  async sendBounded<T>(bytes: number, send: () => T | Promise<T>): Promise<T> {
    bytes += MESSAGE_BYTES;
    backlogBytes += bytes;
    try {
      if (backlogBytes > MAX_BACKLOG_BYTES) {
        throw new Error(`more than ${MAX_BACKLOG_BYTES >> 20} MiB wait for the broker`);
      }
      return await send();
    } catch (error) {
      this.host.fail(error);
      throw error;
    } finally {
      backlogBytes -= bytes;
    }
  }
}

export function publishMethod(adapter: any): "doPublish" | "publish" {
  return adapter.doPublish ? "doPublish" : "publish";
}

/** An object with these fields, and otherwise those of another one. */
export function derive(from: object, fields: object): any {
  return Object.assign(Object.create(from), fields);
}
