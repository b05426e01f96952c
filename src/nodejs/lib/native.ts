// Loads the addon, which is written in Rust: `addon.rs` says what its functions do.

import { loadAddon } from "./addon-loader";

export { getPlatform } from "./addon-loader";

export interface NativeNamespace {
  join(room: string, sinceUs?: number): void;
  leave(room: string): void;
  hold(room: string): void;
  setClients(clients: number): number;
  admitFirstClient(): boolean;
  now(): number;
  servers(): number;
  check(order: string, payloadBytes: number): void;
  send(records: Buffer): string[];
  takeWatched(): string;
  watch(room: string, onlySize: boolean, number: number, timeoutMs: number): NativeWatch;
  origin(): string;
  stamp(): number;
  session(id: string, handshake: string): NativeSession | null;
  unkept(rooms: string[]): void;
  unsent(rooms?: string[]): void;
  unreadable(rooms: string[]): void;
  close(): void;
}

export interface NativeSession {
  gated(): boolean;
  connected(): { head: string; payload: Buffer }[] | null;
  admitted(): { head: string; payload: Buffer }[] | null;
  join(rooms: string[], sinceUs?: number): void;
  rejoin(request: number, rooms: string[], sinceMs?: number): string[];
  joined(rooms: string[]): void;
  left(room: string, lastBroadcast: number, isDisconnecting: boolean): boolean;
  takeHeld(lastBroadcast: number): { head: string; payload: Buffer }[];
  read(): void;
  written(bytes: number): void;
  unreadable(): void;
  takeNewTickets(): { head: string; payload: Buffer } | null;
  takeLocal(rooms: (string | null)[]): { head: string; payload: Buffer }[];
  close(): void;
}

export interface NativeWatch {
  take(): string;
  size(): number;
  close(): void;
}

export interface NativeDetour {
  more(): void;
  connect(connection: number, early: Buffer): void;
  hangUp(): void;
  end(): void;
}

export interface NativeLog {
  take(memory: Buffer): number;
  piecesLeft(): number;
  close(): void;
}

export interface NativePipe {
  read(memory: Buffer): number | null;
  write(data: Buffer): number;
  forwarder(): number | null;
  admit(name: string, isUpgrade: boolean): boolean;
  shutDown(): void;
  close(): void;
}

export interface NativePipeListener {
  takeKeyUse(connection: number): NativeKeyUse | null;
  accept(connection: number, number: number): NativePipe | null;
}

export interface NativePassing {
  expect(port: string): boolean;
  pass(session: string, port: string, descriptor: number, request: string): boolean;
  take(number: number): number | null;
}

export interface NativeSessionTable {
  hasPool(): boolean;
  markStale(sessions: number[]): void;
  open(): number;
  end(session: number): void;
  setExempt(session: number, isExempt: boolean): void;
  setKey(session: number, key: string): void;
  claim(session: number): boolean;
}

export interface NativeKeyUse {
  key(): string;
  isEnding(): boolean;
  releaseIfClosing(): boolean;
  hasExpired(): boolean;
  share(): NativeKeyUse;
  end(isProof: boolean): void;
}

export interface NativeKeyRoute {
  pipe(number: number): NativePipe | null;
  upgrade(number: number, head: string): NativeDetour;
  end(): void;
}

export interface KeyRefusal {
  status: number;
  reason: string;
}

/** A string is a session id that names the probable holder. */
export type KeyPlace = NativeKeyUse | string | NativeKeyRoute | KeyRefusal;

export interface NativeKeys {
  check(key: string): void;
  look(key: string, isClient: boolean): KeyPlace | null;
  search(id: number, key: string, isClient: boolean, address: string | null, port: number): void;
  take(id: number): KeyPlace;
  claim(id: number, key: string): void;
  adopt(key: string): void;
  requestMs(): number;
  holds(key: string): boolean;
  isLeaving(forwarder: number): boolean;
  beginReleasing(id: number, clientsPerSlice: number, intervalMs: number, timeoutMs: number): void;
  hasLostWork(): boolean;
  beginRelease(release: number): void;
  endRelease(release: number, error?: string): void;
  awaitReleases(id: number, isFinal: boolean): void;
}

export interface NativeNode {
  enableKeys(idleMs: number, hasRoutes: boolean, rebalances: boolean): NativeKeys;
  passing?(): NativePassing | null;
  sessionTable(): NativeSessionTable | null;
  id(): string;
  address(): string;
  beginPolls(session: string, token: string): void;
  isRepeatedPoll(request: number, session: string, token: string): boolean | null;
  lookAt(source: string, addresses: string[]): void;
  setSeeds(seeds: string[], error?: string): void;
  nameSession(id: string): string;
  isElsewhere(id: string): boolean;
  /** `head` has the method, the address, and names and values of headers, in JSON. */
  ask(number: number, id: string, address: string, port: number, head: string, body: Buffer): NativeDetour;
  askUpgrade(number: number, id: string, address: string, port: number, head: string): NativeDetour;
  takeReadyPipes(): number[];
  listenWithPipes(): NativePipeListener | null;
  connectPipe(detour: NativeDetour, number: number, early: Buffer): NativePipe | null;
  take(memory: Buffer): number;
  piecesLeft(): number;
  countUnreadable(): void;
  countDeliveries(batched: number, single: number): void;
  reportSlowPath(reason: string, remedy: string): void;
  backlogLimit(): number;
  backlogCeiling(heapBytes: number): number;
  drainTimeoutMs(): number;
  memoryBytes(): number;
  queueBytes(): number;
  reportBacklog(bytes: number, evicted: number[]): void;
  uploadWarning(bytes: number): string | null;
  endWakeUps(): void;
  hasSettings(): boolean;
  reportPort(port: string): void;
  setListening(isListening: boolean): void;
  open(namespace: string, server: string, receiver: number, isBinary: boolean, keeps: boolean): NativeNamespace;
  awaitsCluster(): boolean;
  isSearching(): boolean;
  admitHandshake(id: number): void;
  whyNotReady(): string | null;
  members(): string;
  serveStatus(address: string): string;
  link(id: number): void;
  flush(id: number): void;
  flushServer(id: number, timeoutMs: number): void;
  hasLost(): boolean;
  leave(): void;
  drain(id: number): void;
  linkNow(mostMs: number): boolean;
  stopNow(mostMs: number, hasFailed: boolean): void;
}

interface Native {
  NativeNode: { start(options: string, isEmitter: boolean, wake: () => void): NativeNode };
  NativeLog: { open(wake: () => void): NativeLog };
  closeListener?(listener: number, close: () => void): number[];
  limitSignalDelay?(signal: number, isFatal: boolean): void;
  redact(text: string): string;
  readBytes(text: string): number | null;
  readText(text: string): string;
  serverEventFault(name: string, isList: boolean, json: Buffer): string | null;
  closestName(name: string, known: string[]): string | null;
  runCommand(args: string[]): number;
}

let native: Native | undefined;

export function getNative(): Native {
  return (native ??= loadAddon() as Native);
}

/** Starts a server, or an emitter. `wake` is called when there is something to take. */
export function start(options: object, isEmitter: boolean, wake: () => void): NativeNode {
  // JSON has no infinity, and the engine takes whole numbers only.
  const text = JSON.stringify(options, (_, value) => (typeof value === "number" ? Math.min(value, Number.MAX_SAFE_INTEGER) : value));
  return getNative().NativeNode.start(text, isEmitter, wake);
}
