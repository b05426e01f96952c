// A test client: the official client, with its events buffered until the test takes them. No event is dropped silently.

/** The parts of a socket of `socket.io-client` that the cluster uses. */
export interface ClientSocket {
  connected: boolean;
  emit(event: string, ...data: any[]): unknown;
  emitWithAck(event: string, ...data: any[]): Promise<any>;
  on(event: string, listener: (...data: any[]) => void): unknown;
  onAny(listener: (event: string, ...data: any[]) => void): unknown;
  connect(): unknown;
  disconnect(): unknown;
}

/** Waits until a condition holds, or fails with the description and the trace of the cluster. */
export type Wait = (condition: () => boolean, describe: () => string) => Promise<void>;

/** The maximum number of buffered events. Beyond it, `next` fails, because a test would otherwise not notice the dropped events. */
const MAX_EVENTS = 100_000;

/**
 * A client from `Cluster.client`, which buffers events until the test takes them. Clients are numbered from 0 in the order of their creation,
 * and their errors also name their current server, as in `s2: no event "said" came to client 1`.
 */
export class TestClient {
  private readonly events: [event: string, ...data: unknown[]][] = [];
  private isFull = false;

  /** @internal */
  constructor(
    /** The socket of `socket.io-client`. */
    readonly socket: ClientSocket,
    private readonly name: string,
    /** The name of the server that the client uses now. */
    private readonly server: () => string,
    private readonly wait: Wait,
  ) {
    socket.onAny((...event) => {
      this.isFull ||= this.events.length === MAX_EVENTS;
      if (!this.isFull) {
        this.events.push(event);
      }
    });
  }

  /** Emits an event with these arguments. */
  emit(event: string, ...data: unknown[]): void {
    this.socket.emit(event, ...data);
  }

  /** Emits an event, and resolves with its acknowledgement. */
  async emitWithAck(event: string, ...data: unknown[]): Promise<any> {
    let response: unknown[] | undefined;
    this.socket.emit(event, ...data, (...args: unknown[]) => (response = args));
    await this.wait(
      () => response !== undefined,
      () => `${this.server()}: ${this.name} got no acknowledgement of ${JSON.stringify(event)}`,
    );
    return response?.[0];
  }

  /** Takes the oldest event of this name, or waits for one. Resolves with its argument, or with an array if it has several. */
  async next(event: string): Promise<any> {
    const find = (): number => this.events.findIndex(([name]) => name === event);
    const others = (): string =>
      [...new Set(this.events.map(([name]) => JSON.stringify(name)))].join(", ") || "none";
    await this.wait(
      () => this.isFull || find() >= 0,
      () =>
        `${this.server()}: no event ${JSON.stringify(event)} came to ${this.name}; other events: ${others()}`,
    );
    if (this.isFull) {
      throw new Error(
        `${this.server()}: ${this.name} has received more than ${MAX_EVENTS} events that the test has not taken`,
      );
    }
    const [[, ...data]] = this.events.splice(find(), 1);
    return data.length > 1 ? data : data[0];
  }

  /** The number of received events of this name that `next` has not taken. */
  count(event: string): number {
    return this.events.filter(([name]) => name === event).length;
  }
}
