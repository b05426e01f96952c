// Copies the values that an application has attached to a request. Data travels. Prototypes, functions and services cannot, so they come from a
// stand-in: the value in the same place of the session's handshake. (pure)
//
// An event emitter, a cyclic value and a value over the limit come from the handshake as a whole, so a check of them misses a later logout.

import { EventEmitter } from "node:events";

/** The limit for the values of one request, in characters. */
const MAX_LENGTH = 16_384;
const MAX_DEPTH = 8;
/** The approximate length of the JSON around a value. */
const OVERHEAD = 12;

export type Snapshot =
  | string
  | number
  | boolean
  | null
  | ["undefined" | "opaque"]
  | ["date" | "number" | "bigint" | "buffer", string]
  | ["array" | "set" | "map", Snapshot[]]
  | ["object" | "instance", Record<string, Snapshot>];

export class Snapshots {
  /** Whether a snapshot so far needs a stand-in. */
  needsStandIn = false;
  private room = MAX_LENGTH;

  /** A property that does not fit, or has a cycle, is opaque as a whole. */
  take(owner: object, name: string): Snapshot {
    const { room } = this;
    const snapshot = this.ofProperty(owner, name, MAX_DEPTH);
    if (this.room >= 0) {
      return snapshot;
    }
    this.room = room;
    return this.opaque();
  }

  /** Runs no getter. */
  private ofProperty(owner: object, name: string, depth: number): Snapshot {
    const { value, get } = Object.getOwnPropertyDescriptor(owner, name) ?? {};
    this.room -= name.length;
    return get ? this.opaque() : this.ofValue(value, depth);
  }

  private ofValue(value: any, depth: number): Snapshot {
    const hasLength = typeof value === "string" || Buffer.isBuffer(value) || Array.isArray(value);
    this.room -= depth === 0 ? Infinity : OVERHEAD + (hasLength ? value.length : 0);
    if (this.room < 0) return null;
    if (value === null || typeof value === "string" || typeof value === "boolean" || Number.isFinite(value))
      return value;
    if (value === undefined) return ["undefined"];
    if (typeof value === "number") return ["number", String(value)];
    if (typeof value === "bigint") return ["bigint", String(value)];
    if (typeof value !== "object" || value instanceof EventEmitter) return this.opaque();
    if (value instanceof Date) return ["date", String(value.getTime())];
    if (Buffer.isBuffer(value)) return ["buffer", value.toString("base64")];
    const prototype = Object.getPrototypeOf(value);
    const list = LISTS.get(prototype);
    if (list) {
      const items = [];
      for (const item of value) {
        if (this.room < 0) break;
        items.push(this.ofValue(item, depth - 1));
      }
      return [list, items];
    }
    const isPlain = prototype === Object.prototype || prototype === null;
    this.needsStandIn ||= !isPlain;
    const fields = Object.keys(value).map((name) => [name, this.ofProperty(value, name, depth - 1)]);
    return [isPlain ? "object" : "instance", Object.fromEntries(fields)];
  }

  private opaque(): Snapshot {
    this.needsStandIn = true;
    return ["opaque"];
  }
}

export function restoreFields(fields: Record<string, Snapshot>, standIn: any): Record<string, any> {
  return Object.fromEntries(
    Object.entries(fields).map(([name, field]) => [name, restore(field, standIn?.[name])]),
  );
}

function restore(snapshot: Snapshot, standIn: any): any {
  if (!Array.isArray(snapshot)) {
    return snapshot;
  }
  const items = (list: Snapshot[]): any[] => {
    const standIns = standIn?.[Symbol.iterator] ? [...standIn] : [];
    return list.map((item, index) => restore(item, standIns[index]));
  };
  switch (snapshot[0]) {
    case "undefined":
      return undefined;
    case "opaque":
      return standIn;
    case "date":
      return new Date(Number(snapshot[1]));
    case "number":
      return Number(snapshot[1]);
    case "bigint":
      return BigInt(snapshot[1]);
    case "buffer":
      return Buffer.from(snapshot[1], "base64");
    case "array":
      return items(snapshot[1]);
    case "set":
      return new Set(items(snapshot[1]));
    case "map":
      return new Map(items(snapshot[1]));
    case "object":
      return restoreFields(snapshot[1], standIn);
    case "instance": {
      // Only the stand-in itself has its private fields.
      const isEqual =
        JSON.stringify(new Snapshots().take({ standIn }, "standIn")) === JSON.stringify(snapshot);
      return isEqual ? standIn : withFields(Object(standIn), restoreFields(snapshot[1], standIn));
    }
  }
}

/** An object with the class and the hidden properties of `model`, but other data. */
function withFields(model: object, fields: object): object {
  const hidden: PropertyDescriptorMap = Object.getOwnPropertyDescriptors(model);
  Object.keys(model).forEach((name) => delete hidden[name]);
  return Object.create(Object.getPrototypeOf(model), {
    ...hidden,
    ...Object.getOwnPropertyDescriptors(fields),
  });
}

const LISTS = new Map<object, "array" | "set" | "map">([
  [Array.prototype, "array"],
  [Set.prototype, "set"],
  [Map.prototype, "map"],
]);
