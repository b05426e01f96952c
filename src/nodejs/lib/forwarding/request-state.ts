// Carries what HTTP does not from the server that has received a request to the owner of its session: the changes that the application has made
// before Socket.IO got the request, and the details of the connection. The owner's middleware then judges it like a direct request.
//
// These differences remain:
// - Properties with a symbol or a leading underscore, those of the socket, and the listeners' `AsyncLocalStorage` context are absent.
// - The socket is no `TLSSocket`, its `encrypted` is that of the handshake, and its client certificate has no chain.
// - A poll is HTTP/1.1 with lower-case `rawHeaders`, and can have the client port of an earlier poll.
// - A server in another language forwards only the raw headers and the address.

import { X509Certificate } from "node:crypto";
import { IncomingMessage } from "node:http";
import { Socket, isIPv6 } from "node:net";
import type { CipherNameAndProtocol, TLSSocket } from "node:tls";
import { hopHeaders } from "./hop-headers";
import { type Snapshot, Snapshots, restoreFields } from "./snapshots";

const STATE_HEADER = "roomcast-request";
/** Tells the owner that its batches do not reach the client as such. */
export const RELAYED_HEADER = "roomcast-relayed";
/** Headers that only a server may send. */
const SERVER_HEADER = /^roomcast-(request|relayed)$/i;
/** Headers that describe one hop, including the pseudo-headers of HTTP/2. */
const HOP_HEADER = hopHeaders("content-length", STATE_HEADER, RELAYED_HEADER);
/** Properties that tie a request to its connection or its router. */
const OWN_PROPERTY = /^(_|(parser|res|next|websocket|cleanup)$)/;
const BLANK = new IncomingMessage(new Socket());

interface State {
  /** The headers that differ from the raw ones, and the added properties. */
  headers: Record<string, Snapshot>;
  values: Record<string, Snapshot>;
  needsHandshake: boolean;
  /** Whether a framework such as Express has replaced the prototype. */
  isExtended: boolean;
  socket: Record<string, unknown>;
  /** The pseudo-headers of a keyed HTTP/2 request. */
  pseudoHeaders?: Record<string, unknown>;
  tls?: { protocol: string | null; cipher: CipherNameAndProtocol; certificate: string | undefined };
}

/** The raw headers of a request, with its state instead of any that the client has made up. */
export function headersWithState(req: IncomingMessage): string[] {
  const { localAddress, localPort } = req.socket;
  const snapshots = new Snapshots();
  const added = Object.keys(req).filter((name) => !(name in BLANK || OWN_PROPERTY.test(name)));
  const takeHeader = (name: string): Snapshot => {
    const value = req.headers[name];
    return typeof value === "string" ? value : snapshots.take(req.headers, name);
  };
  const isExtended =
    req instanceof IncomingMessage && Object.getPrototypeOf(req) !== IncomingMessage.prototype;
  const state: State = {
    headers: Object.fromEntries(findChangedHeaders(req).map((name) => [name, takeHeader(name)])),
    values: Object.fromEntries(added.map((name) => [name, snapshots.take(req, name)])),
    needsHandshake: isExtended || snapshots.needsStandIn,
    isExtended,
    socket: { localAddress, localPort },
  };
  return withState(req, state);
}

/** Like `headersWithState`, for a request that no listener has seen. */
export function headersWithConnection(req: IncomingMessage): string[] {
  const { localAddress, localPort } = req.socket;
  const pseudoHeaders = Object.entries(req.headers).filter(([name]) => name.startsWith(":"));
  return withState(req, {
    ...(pseudoHeaders.length > 0 && { pseudoHeaders: Object.fromEntries(pseudoHeaders) }),
    headers: {},
    values: {},
    needsHandshake: false,
    isExtended: false,
    socket: { localAddress, localPort },
  });
}

function withState(req: IncomingMessage, state: State): string[] {
  addTls(req.socket as TLSSocket, state);
  return [
    ...withoutState(req.rawHeaders),
    STATE_HEADER,
    Buffer.from(JSON.stringify(state)).toString("base64"),
  ];
}

/**
 * Applies the state in a request that a Node.js server has sent. Returns false if the state is unreadable, or needs the handshake of a session
 * that has ended. The request must not be served then.
 */
export function restoreState(req: IncomingMessage, handshake: IncomingMessage | undefined): boolean {
  try {
    return applyState(req, handshake);
  } catch {
    return false;
  }
}

function applyState(req: IncomingMessage, handshake: IncomingMessage | undefined): boolean {
  const { headers } = req;
  const text = headers[STATE_HEADER];
  if (typeof text !== "string") {
    return true;
  }
  const state: State = JSON.parse(Buffer.from(text, "base64").toString());
  if (state.needsHandshake && !handshake) {
    return false;
  }
  delete headers[STATE_HEADER];
  delete headers[RELAYED_HEADER];
  req.rawHeaders = withoutState(req.rawHeaders);
  // The getter of Node.js relies on the former number of headers. In some versions, it also throws for a header named `constructor`.
  Object.defineProperty(req, "headersDistinct", { get: getDistinctHeaders, configurable: true });
  for (const [name, value] of Object.entries(restoreFields(state.headers, handshake?.headers))) {
    if (value === undefined) {
      delete headers[name];
    } else {
      headers[name] = value;
    }
  }
  if (state.isExtended && handshake instanceof IncomingMessage) {
    Object.setPrototypeOf(req, Object.getPrototypeOf(handshake));
  }
  define(req, restoreFields(state.values, handshake));
  define(req.socket, state.socket);
  if (state.pseudoHeaders) {
    // Not enumerable, because code that copies the headers of an HTTP/1 request does not skip them.
    for (const [name, value] of Object.entries(state.pseudoHeaders)) {
      Object.defineProperty(headers, name, { value, configurable: true, writable: true });
    }
    define(req, { authority: headers[":authority"] ?? headers.host, scheme: headers[":scheme"] });
  }
  if (state.tls) {
    define(req.socket, tlsMethods(state.tls));
  }
  return true;
}

/** Gives a connection the client's address, as the first server has seen it. */
export function setRemote(socket: Socket, remoteAddress: string, remotePort: number | undefined): void {
  define(socket, { remoteAddress, remotePort, remoteFamily: isIPv6(remoteAddress) ? "IPv6" : "IPv4" });
}

function withoutState(rawHeaders: string[]): string[] {
  return rawHeaders.filter((_, index) => !SERVER_HEADER.test(rawHeaders[index - (index % 2)]));
}

function getDistinctHeaders(this: IncomingMessage): Record<string, string[]> {
  const distinct: Record<string, string[]> = Object.create(null);
  for (let index = 0; index < this.rawHeaders.length; index += 2) {
    (distinct[this.rawHeaders[index].toLowerCase()] ??= []).push(this.rawHeaders[index + 1]);
  }
  return distinct;
}

/** A repeated header counts as changed. */
function findChangedHeaders(req: IncomingMessage): string[] {
  const raw = getDistinctHeaders.call(req);
  return Object.keys({ ...raw, ...req.headers }).filter(
    (name) =>
      (raw[name]?.length !== 1 || raw[name][0] !== req.headers[name]) &&
      !HOP_HEADER.test(name) &&
      !(name in Object.prototype),
  );
}

function addTls(socket: TLSSocket & { servername?: unknown }, state: State): void {
  const { encrypted, authorized, authorizationError, servername, alpnProtocol } = socket;
  if (encrypted) {
    Object.assign(state.socket, { encrypted, authorized, authorizationError, servername, alpnProtocol });
    // Proxy middleware sets `encrypted` on plain sockets too.
    const certificate = socket.getPeerCertificate?.()?.raw?.toString("base64");
    state.tls = { protocol: socket.getProtocol?.(), cipher: socket.getCipher?.(), certificate };
  }
}

function tlsMethods({ protocol, cipher, certificate }: NonNullable<State["tls"]>): Record<string, unknown> {
  const parse = (): X509Certificate | undefined =>
    certificate ? new X509Certificate(Buffer.from(certificate, "base64")) : undefined;
  return {
    getProtocol: () => protocol,
    getCipher: () => cipher,
    getPeerCertificate: () => parse()?.toLegacyObject() ?? {},
    getPeerX509Certificate: parse,
  };
}

/** Unlike an assignment, this overrides getters. */
function define(target: object, values: Record<string, unknown>): void {
  for (const [name, value] of Object.entries(values)) {
    Object.defineProperty(target, name, { value, configurable: true, enumerable: true, writable: true });
  }
}
