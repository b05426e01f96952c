// Builds the field `roomcast` of the CONNECT packet within a size limit.

import { Cursor } from "./cursor";

/** The number of groups that servers accept. */
const MAX_GROUPS = 1024;
/** A group that is this much older than the newest one would make 0.2.0 servers answer "incomplete" for all rooms. */
const LEGACY_SPREAD_MS = 30_000;

/** A room name, or `null` for the whole namespace. */
export type Room = string | null;

/** The point from which the replay of a frozen room resumes. Rooms share these objects, so they are never modified. */
export interface ResumePoint {
  readonly position: string | null;
  readonly seen: Cursor;
  /** Orders resume points: the highest one is sent first, and left out last. */
  readonly recency: number;
  /** The client's time at which it last heard the server. Only used with 0.2.0 servers. */
  readonly heardAtMs: number;
  /** Whether the room was last live on a 0.2.0 server. */
  readonly isLegacy: boolean;
}

/** The field `roomcast` in the auth payload. */
export interface HandshakeField {
  v: 2;
  was: string[];
  tickets: [Room, string][];
  groups: HandshakeGroup[];
  more?: true;
  /** `seen` and `away` are read by 0.2.0 servers, which apply them to all rooms. */
  seen: Record<string, number>;
  away: number;
}

/** The resume point of the next `rooms` tickets. */
export interface HandshakeGroup {
  rooms: number;
  position: string | null;
  seen: Record<string, number>;
  away?: number;
}

export interface Handshake {
  field: HandshakeField;
  /** The rooms whose tickets did not fit. */
  omitted: Set<Room>;
  /** The rooms that are older than the top-level `seen` and `away` claim. */
  uncovered: Set<Room>;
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
export function buildHandshake(
  rooms: FrozenRoom[],
  was: string[],
  maxBytes: number,
  nowMs: number,
): Handshake {
  const groups = groupRooms(rooms);
  const newestMs = groups.reduce((newest, { point }) => Math.max(newest, point.heardAtMs), -Infinity);
  const isRecent = ({ point }: RoomGroup): boolean => newestMs - point.heardAtMs <= LEGACY_SPREAD_MS;
  const awayMs = ({ point }: RoomGroup): number => Math.max(0, Math.ceil(nowMs - point.heardAtMs));

  const field: HandshakeField = { v: 2, was: [...was], tickets: [], groups: [], seen: {}, away: 0 };
  const covered = groups.filter(isRecent);
  const legacySeen = covered[0]?.point.seen.copy() ?? new Cursor();
  for (const group of covered) {
    legacySeen.intersect(group.point.seen);
    field.away = Math.max(field.away, awayMs(group));
  }
  // An empty cursor is always safe: it only makes a 0.2.0 server replay more.
  if (jsonBytes(legacySeen) <= maxBytes / 4) field.seen = legacySeen.toJSON();

  const omitted = new Set<Room>();
  const uncovered = new Set<Room>();
  let freeBytes = maxBytes - jsonBytes({ ...field, more: true });
  for (const group of groups) {
    const { point, tickets } = group;
    const header: HandshakeGroup = {
      rooms: tickets.length,
      position: point.position,
      seen: point.seen.toJSON(),
    };
    if (point.isLegacy) header.away = awayMs(group);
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
      if (!isRecent(group)) uncovered.add(entry[0]);
    }
    if (header.rooms > 0) field.groups.push(header);
  }
  if (omitted.size > 0) field.more = true;
  return { field, omitted, uncovered };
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
      const content = JSON.stringify([point.position, point.seen, point.isLegacy, point.heardAtMs]);
      group = byContent.get(content) ?? { point, tickets: [] };
      byContent.set(content, group);
      byPoint.set(point, group);
    }
    group.tickets.push([room, ticket]);
  }
  return [...byContent.values()];
}
