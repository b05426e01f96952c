// The number 7 and the string "7" are different rooms with the same name in the cluster. Flags give the type of all rooms in a message. This
// module covers the rest: messages that name both types, and the rooms in responses. Servers that do not know these forms ignore them.
//
// Replay, presence and counts treat both as one room, and a Redis emitter's name selects both. Python servers ignore the hints, and `allRooms()`
// lists their rooms as strings. A room that is neither a string nor a finite number has its string form on other servers.

import { NUMBERS, TEXTS, textOf, twin, typesOf } from "./rooms";

/** The prefix of a type hint and of a typed room. Alone, as the first excepted room of a request, it asks for rooms with their types. */
export const TYPED = "\x02";
/** The limit of hints for the single rooms of one list. Further names mean both rooms. */
const MAX_HINTS = 256;

/** A list of rooms in a message: selected, excepted, or to be left. */
export type RoomList = "r" | "e" | "l";

/** The hints for a message without type flags. They travel as excepted rooms, and each gives the type of a whole list or of one name in it. */
export function hintsFor(
  rooms: Iterable<unknown>,
  except: Iterable<unknown> | undefined,
  left: Iterable<unknown>,
): string[] {
  if (!hasNumber(rooms) && !hasNumber(except) && !hasNumber(left)) {
    return [];
  }
  return [
    ...hintsOfList("r", new Set(rooms)),
    ...hintsOfList("e", new Set(except)),
    ...hintsOfList("l", new Set(left)),
  ];
}

/** Reads the hints among the excepted rooms of a message, if it has any. The result returns the type flag for a name in `list`. */
export function readHints(except: string[], list: RoomList): ((name: string) => number) | undefined {
  if (!except[0]?.startsWith(TYPED)) {
    return undefined;
  }
  const hints = except.filter((room) => room.startsWith(TYPED + list));
  const types = new Map(hints.map((hint) => [hint.slice(3), hint[2] === "n" ? NUMBERS : TEXTS]));
  return (name) => types.get(name) ?? types.get("") ?? 0;
}

/** A room as JSON carries it. */
export function valueOf(room: unknown): string | number {
  return typeof room === "string" || (typeof room === "number" && Number.isFinite(room))
    ? room
    : textOf(room);
}

/** Whether the room's text is not enough to name it. */
export function needsType(room: unknown): boolean {
  return valueOf(room) !== textOf(room);
}

/** A room for a response that can only hold strings. */
export function toTyped(room: unknown): string {
  const text = textOf(room);
  return needsType(room) || text.startsWith(TYPED) ? TYPED + JSON.stringify(valueOf(room)) : text;
}

export function fromTyped(text: string): any {
  try {
    return text.startsWith(TYPED) ? valueOf(JSON.parse(text.slice(TYPED.length))) : text;
  } catch {
    // A server without typed rooms has a room with this name.
    return text;
  }
}

function hasNumber(rooms: Iterable<unknown> = []): boolean {
  for (const room of rooms) {
    if (typeof room === "number") {
      return true;
    }
  }
  return false;
}

function hintsOfList(list: RoomList, rooms: Set<unknown>): string[] {
  const hint = (type: number, name: string) => `${TYPED}${list}${type === NUMBERS ? "n" : "s"}${name}`;
  const common = typesOf(rooms);
  if (common !== 0) {
    return [hint(common, "")];
  }
  const single = [...rooms].filter((room) => typesOf([room]) !== 0 && !rooms.has(twin(room)));
  return single.slice(0, MAX_HINTS).map((room) => hint(typesOf([room]), textOf(room)));
}
