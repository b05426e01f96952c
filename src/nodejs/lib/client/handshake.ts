// Builds the field `roomcast` of the CONNECT packet within a size limit.

import type { Cursor } from "./cursor";

/** The number of groups that servers accept. */
const MAX_GROUPS = 1024;

/** A room name, or `null` for the whole namespace. */
export type Room = string | null;

/** The point from which the replay of a frozen room resumes. Rooms share these objects, so they are never modified. */
export interface ResumePoint {
  readonly position: string | null;
  readonly seen: Cursor;
  /** Orders resume points: the highest one is sent first, and left out last. */
  readonly recency: number;
}

/** The field `roomcast` in the auth payload. */
export interface HandshakeField {
  v: 2;
  was: string[];
  tickets: [Room, string][];
  groups: HandshakeGroup[];
  more?: true;
}

/** The resume point of the next `rooms` tickets. */
export interface HandshakeGroup {
  rooms: number;
  position: string | null;
  seen: Record<string, number>;
}

export interface Handshake {
  field: HandshakeField;
  /** The rooms whose tickets did not fit. */
  omitted: Set<Room>;
}

export interface FrozenRoom {
  room: Room;
  ticket: string;
  point: ResumePoint;
}

/** Rooms with equal resume points. */
interface RoomGroup {
  point: ResumePoint;
  tickets: [Room, string][];
}

/** Builds a field whose JSON has at most `maxBytes`, unless even a field without tickets is larger. */
export function buildHandshake(rooms: FrozenRoom[], was: string[], maxBytes: number): Handshake {
  const field: HandshakeField = { v: 2, was: [...was], tickets: [], groups: [] };
  const omitted = new Set<Room>();
  let freeBytes = maxBytes - jsonBytes({ ...field, more: true });
  for (const { point, tickets } of groupRooms(rooms)) {
    const header: HandshakeGroup = {
      rooms: tickets.length,
      position: point.position,
      seen: point.seen.toJSON(),
    };
    const headerBytes = jsonBytes(header) + 1;
    header.rooms = 0;
    for (const entry of tickets) {
      const bytes = jsonBytes(entry) + 1 + (header.rooms === 0 ? headerBytes : 0);
      if (bytes > freeBytes || field.groups.length === MAX_GROUPS) {
        omitted.add(entry[0]);
        continue;
      }
      freeBytes -= bytes;
      header.rooms += 1;
      field.tickets.push(entry);
    }
    if (header.rooms > 0) field.groups.push(header);
  }
  if (omitted.size > 0) field.more = true;
  return { field, omitted };
}

/** An upper bound for the size of a text in UTF-8. */
export function textBytes(text: string): number {
  return text.length + 2 * (text.match(/[\u0080-\uffff]/g)?.length ?? 0);
}

function jsonBytes(value: unknown): number {
  return textBytes(JSON.stringify(value));
}

/** Groups rooms by the content of their resume points. The most recent group comes first, and so does the most recent room of a group. */
function groupRooms(rooms: FrozenRoom[]): RoomGroup[] {
  const byPoint = new Map<ResumePoint, RoomGroup>();
  const byContent = new Map<string, RoomGroup>();
  for (const { room, ticket, point } of [...rooms].sort((a, b) => b.point.recency - a.point.recency)) {
    let group = byPoint.get(point);
    if (!group) {
      const content = JSON.stringify([point.position, point.seen]);
      group = byContent.get(content) ?? { point, tickets: [] };
      byContent.set(content, group);
      byPoint.set(point, group);
    }
    group.tickets.push([room, ticket]);
  }
  return [...byContent.values()];
}
