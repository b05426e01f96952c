// Keeps the figures of `@socket.io/admin-ui` right. Its `packetCreate` listener only counts packets and bytes, so shared frames bypass the
// listener, and their sums go to the same counters.

import { recognizer } from "../internals/recognize";
import type { Instrumented, Server } from "../internals/types";
import { nextTick } from "../timers";
import type { Message } from "./batch";

const isOriginalListener = recognizer("adminListener");
const counters = new WeakMap<Server, AdminCounters>();

export function isAdminListener(server: Instrumented | undefined, listener: object): boolean {
  return isOriginalListener(listener) && typeof server?._eventBuffer?.push === "function";
}

export class AdminCounters {
  private packets = 0;
  private bytes = 0;

  private constructor(private readonly server: Instrumented) {}

  static of(server: Server): AdminCounters {
    if (!counters.has(server)) {
      counters.set(server, new AdminCounters(server));
    }
    return counters.get(server)!;
  }

  /** Stands for this many calls of the listener with each packet of a message. */
  add(message: Message, calls: number): void {
    if (this.packets === 0) {
      nextTick(() => this.report());
    }
    this.packets += calls * message.parts.length;
    this.bytes += calls * message.dataBytes;
  }

  private report(): void {
    this.server._eventBuffer?.push("packetsOut", undefined, this.packets);
    this.server._eventBuffer?.push("bytesOut", undefined, this.bytes);
    this.packets = this.bytes = 0;
  }
}
