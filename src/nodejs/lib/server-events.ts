// Encodes server events, and refuses those that receivers would drop. The engine has the rules, in `quic/wire/server_events.rs`.

import { getNative } from "./native";
import type { Node } from "./node";
import { nextTick } from "./timers";
import { toJson } from "./values";

/** The most arguments that a listener or a callback gets. More could overflow the stack. */
export const MAX_ARGUMENTS = 4096;

export interface ServerEvent {
  /** The name, and the number of arguments unless that is 1. */
  names: string[];
  body: Buffer;
}

/** Throws if JSON cannot hold an argument. */
export function encodeServerEvent(event: unknown, args: unknown[]): ServerEvent {
  // Handlers of Rust servers take one value.
  const names = args.length === 1 ? [String(event)] : [String(event), String(args.length)];
  const data = args.length === 1 ? args[0] : args.length ? args : null;
  return { names, body: Buffer.from(toJson(data)) };
}

/**
 * Encodes an event of the application, or refuses it. An emitter then throws. A server warns and fails the acknowledgement, because an
 * exception would let a client end an application that relays its data.
 */
export function acceptServerEvent(node: Node, packet: unknown[]): ServerEvent | undefined {
  const ack = packet.length > 1 ? packet.at(-1) : undefined;
  const result = encodeOrRefuse(packet[0], packet.slice(1, typeof ack === "function" ? -1 : undefined));
  if (typeof result !== "string") {
    return result;
  }
  if (node.isEmitter) {
    throw new Error(result);
  }
  const name = isObject(packet[0]) ? "without a name" : JSON.stringify(String(packet[0]).slice(0, 80));
  node.warnings.warn("server event", `dropped the event ${name}: ${result}`);
  if (typeof ack === "function") {
    nextTick(() => ack(new Error(result), []));
  }
  return undefined;
}

function isObject(value: unknown): boolean {
  return typeof value === "object" && value !== null;
}

function encodeOrRefuse(event: unknown, args: unknown[]): ServerEvent | string {
  if (isObject(event)) {
    return "the name of a server event is an object";
  }
  try {
    const encoded = encodeServerEvent(event, args);
    const { names, body } = encoded;
    return getNative().serverEventFault(names[0], names.length > 1, body) ?? encoded;
  } catch (error) {
    if (error instanceof RangeError) {
      return `an argument of a server event is circular, too deep or too large for JSON: ${error.message}`;
    }
    throw error;
  }
}
