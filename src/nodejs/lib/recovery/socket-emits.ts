// Distinguishes `socket.emit` from `io.to(socket.id).emit`. With connection state recovery, Socket.IO calls the adapter with the same arguments for
// both, but only the second is also for the members of that room on other servers.
//
// As with Socket.IO's own adapters, other local clients that have joined the room of that id can receive a `socket.emit`.

interface Emitting {
  id: string;
  emit: (...args: unknown[]) => boolean;
}

export class SocketEmits {
  /** The id of the socket whose `emit` is running and has not reached the adapter yet. */
  private emitting: string | undefined;
  private readonly tracked = new WeakSet<Emitting>();

  /** Wraps `emit` of a socket that connects. */
  track(socket: Emitting): void {
    if (this.tracked.has(socket)) {
      return;
    }
    this.tracked.add(socket);
    const own = Object.hasOwn(socket, "emit") ? socket.emit : undefined;
    const emit = (...args: unknown[]): boolean => {
      this.emitting = socket.id;
      try {
        // Looked up on each call, because instrumentation may replace the prototype method.
        return (own ?? (Object.getPrototypeOf(socket) as Emitting).emit).apply(socket, args);
      } finally {
        this.emitting = undefined;
      }
    };
    Object.defineProperty(socket, "emit", { value: emit, writable: true, configurable: true });
  }

  /** Whether the current call of the adapter comes from `emit` of this socket. */
  isEmitting(id: string): boolean {
    return this.emitting === id;
  }

  /** Ends the current `emit`. Broadcasts that listeners make during its delivery are not part of it. */
  end(): void {
    this.emitting = undefined;
  }
}
