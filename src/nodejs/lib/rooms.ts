// The names of rooms. In memory anything can be a room, also what a client has sent; other servers know rooms by texts.

import { createHash } from "node:crypto";

/** A half of a character that takes two places in a string; and one without the other half, which no other server would take. */
const SURROGATE = /[\ud800-\udfff]/;
const LONE_SURROGATE = /\p{Surrogate}/gu;

/** Whether clients of other servers can be in the same room. */
export function isShared(room: unknown): boolean {
  return typeof room === "string" || typeof room === "number";
}

/** A room as a valid text. Never throws: a client may have sent `{ "toString": 1 }`. */
export function textOf(room: unknown): string {
  try {
    const text = String(room);
    // Nearly all have none, and this test takes less time.
    return SURROGATE.test(text) ? text.replace(LONE_SURROGATE, "\ufffd") : text;
  } catch {
    return "[object Object]";
  }
}

/** The name of a room in the cluster: its text, or a digest of what is no valid text. */
export function nameOf(room: unknown): string {
  const text = textOf(room);
  if (typeof room !== "string" || text === room) {
    return text;
  }
  // In this encoding, different strings have different bytes.
  return `sha256-${createHash("sha256").update(String(room), "utf16le").digest("base64url")}`;
}

/** Flags of a message: its names that could be numbers or texts are all numbers, or all texts. Without these flags, they are both. */
export const NUMBERS = 16;
export const TEXTS = 32;
/** How the text of a number begins, also that of `Infinity`. */
const LIKE_NUMBER = /^[-\dI]/;

/** The flags for these rooms. None if there are numbers and such texts together. */
export function typesOf(...lists: (Iterable<unknown> | undefined)[]): number {
  let types = 0;
  for (const rooms of lists) {
    for (const room of rooms ?? []) {
      if (typeof room === "number") {
        types |= NUMBERS;
      } else if (typeof room === "string" && LIKE_NUMBER.test(room) && twin(room) !== undefined) {
        types |= TEXTS;
      }
    }
  }
  return types === NUMBERS + TEXTS ? 0 : types;
}

/** The rooms of these that a name means, in a message with these flags. */
export function meant(name: string, flags: number, rooms: ReadonlyMap<any, unknown>): any[] {
  const number = flags & TEXTS ? undefined : twin(name);
  if (number === undefined) {
    return [name];
  }
  return flags & NUMBERS ? [number] : rooms.has(number) ? [name, number] : [name];
}

/** Whether there is another room of the same name. */
export function hasTwin(rooms: ReadonlyMap<any, unknown>, room: unknown): boolean {
  const other = twin(room);
  // A client may be in a room `undefined`.
  return other !== undefined && rooms.has(other);
}

/** The other room of the same name: 1 for "1" and the reverse; none for most. */
export function twin(room: unknown): any {
  if (typeof room !== "string") {
    return textOf(room);
  }
  const number = Number(room);
  return !Number.isNaN(number) && String(number) === room ? number : undefined;
}
