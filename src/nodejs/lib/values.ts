// What servers say to each other with `serverSideEmit`, as JSON. Values arrive as those of `emit` do: binary data as a Buffer, a Date as a text.

import { isBoxedPrimitive } from "node:util/types";
import { toBuffer } from "./packets";

/** Throws when JSON cannot hold the value. */
export function toJson(value: unknown): string {
  return JSON.stringify(replace(value, writable)) ?? "null";
}

export function fromJson(json: string): any {
  const value = JSON.parse(json);
  return json.includes('"type":"Buffer"') ? replace(value, revived) : value;
}

/** Replaces the objects in a value for which `convert` returns something. */
function replace(value: any, convert: (object: any) => unknown): unknown {
  if (typeof value !== "object" || value === null) {
    return value;
  }
  const converted = convert(value);
  if (converted !== undefined) {
    return converted;
  }
  const next = (item: unknown) => replace(item, convert);
  return Array.isArray(value) ? value.map(next) : Object.fromEntries(Object.entries(value).map(([name, item]) => [name, next(item)]));
}

/** JSON knows how to write a Buffer, but no other binary data. */
function writable(object: any): unknown {
  if (typeof object.toJSON === "function" || isBoxedPrimitive(object)) {
    return object;
  }
  return ArrayBuffer.isView(object) || object instanceof ArrayBuffer ? toBuffer(object) : undefined;
}

/** Makes Buffers of what JSON has for them, which is also what servers without this function get. */
function revived({ type, data }: any): unknown {
  return type === "Buffer" && Array.isArray(data) ? Buffer.from(data) : undefined;
}
