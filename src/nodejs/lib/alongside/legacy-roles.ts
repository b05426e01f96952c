// Runs one official adapter in three roles, over the same broker connections:
//
//   - The **responder** has the sockets of this server. It serves the requests and commands of legacy servers.
//   - The **subscriber** receives the broadcasts of legacy servers. It has no sockets, and passes each message to the roomcast adapter.
//   - The **publisher** sends the broadcasts, commands and requests of this server. It has no sockets, so nothing is delivered here twice.
//
// Everything that a publisher sends is marked. On a server that also gets the message over roomcast, it goes to the publisher, which responds on
// behalf of no client. Otherwise it goes to the responder or the subscriber. `cutover.ts` decides this by the stamp of the message.

/** Marks the messages of a publisher, as a prefix of the server id or as a field beside the data. Legacy servers ignore it. */
export const MARK = "roomcast";
/** Only publishers have a socket in this room. */
export const PUBLISHERS_ROOM = "\0roomcast";
/** A publisher responds to a stamped request with this prefix, followed by the roomcast id of its server. */
export const PUBLISHER_PREFIX = "\0roomcast:";
/**
 * The limit of this process's backlog for the broker, in bytes. While the broker is unreachable, its client would buffer everything.
 * Beyond the limit, legacy servers miss messages, with a warning.
 */
const MAX_BACKLOG_BYTES = 64 << 20;
/** The overhead of a message beside its data, in bytes. */
const MESSAGE_BYTES = 500;

export interface Options {
  rooms: Set<string>;
  except: Set<string>;
  flags?: any;
}

/** A server with `alongside`, as it describes itself in the legacy cluster. */
export interface DualServer {
  address: string;
}

/** The services that the roles need from the roomcast adapter. */
export interface Host {
  nsp: any;
  /** The roomcast id of this server. */
  name: string;
  rooms: Map<string, Set<string>>;
  sids: Map<string, Set<string>>;
  /** Whether a connected client, or one that may reconnect, may need the broadcasts to a room. */
  wants(room: string): boolean;
  /** Delivers a message to the local clients. */
  deliver(packet: any, opts: Options): void;
  /** Routes a stamped message. `handle` is called synchronously, and learns whether this copy is chosen over the roomcast copy. */
  route(stamp: string, handle: (isChosen: boolean) => void): void;
  /** Rejects if the response takes longer than the timeout of a request with these options. */
  withTimeout<T>(response: Promise<T>, opts?: Options): Promise<T>;
  /** The address at which other servers reach this one over roomcast. */
  address(): string;
  /** The encoded size of a value, in bytes. */
  sizeOf(value: unknown): number;
  /** Reports a message that could not be read or sent. */
  fail(error: unknown): void;
}

/** This process's backlog for the broker, in bytes. */
let backlogBytes = 0;

export class LegacyRoles {
  readonly responder: any;
  readonly publisher: any;
  /** The publisher that responds to stamped requests. It names this server, so that a timeout counts it once. */
  readonly namedPublisher: any;
  /** The publisher that sends without the mark, as a legacy server does. */
  readonly unmarkedPublisher: any;
  readonly subscriber: any;
  /** The packet that the subscriber received last. */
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
      // An adapter first encodes a message, and then looks up its sockets.
      encoder: { encode: (packet: unknown) => ((this.received = packet), []) },
      apply: (opts: Options) => host.deliver(this.received, opts),
    });
    this.publisher = derive(responder, {
      rooms: new Map(),
      sids: new Map(),
      nsp: derive(nsp, {
        sockets: new Map(),
        _onServerSideEmit: (args: any[]) => typeof args.at(-1) === "function" && args.at(-1)(MARK),
      }),
      encoder: { encode: () => [] },
      apply: ({ rooms }: Options, action: (socket: object) => void) => {
        if (rooms.has(PUBLISHERS_ROOM)) {
          action({
            id: responder.uid,
            handshake: {},
            rooms: [],
            data: { address: host.address() } satisfies DualServer,
          });
        }
      },
      serverCount: () => this.sendBounded(0, () => responder.serverCount()),
    });
    const name = PUBLISHER_PREFIX + host.name;
    this.namedPublisher = derive(this.publisher, {
      nsp: derive(this.publisher.nsp, {
        _onServerSideEmit: (args: any[]) => typeof args.at(-1) === "function" && args.at(-1)(name),
      }),
      apply: (_: Options, action: (socket: object) => void) =>
        action({ id: name, handshake: {}, rooms: [], data: {} }),
    });
    this.unmarkedPublisher = derive(this.publisher, { uid: responder.uid });
  }

  /** Sends through the broker client. Fails if the backlog is over its limit. */
  async sendBounded<T>(bytes: number, send: () => T | Promise<T>): Promise<T> {
    bytes += MESSAGE_BYTES;
    backlogBytes += bytes;
    try {
      if (backlogBytes > MAX_BACKLOG_BYTES) {
        throw new Error(`the backlog for the broker exceeds ${MAX_BACKLOG_BYTES >> 20} MiB`);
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

/** Creates an object that inherits from `from` and overrides these fields. */
export function derive(from: object, fields: object): any {
  return Object.assign(Object.create(from), fields);
}
