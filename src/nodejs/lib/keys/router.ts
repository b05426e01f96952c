// Routes the requests of an HTTP server by key, before any listener has seen them. So they carry no state, and the holder runs its whole application.
// A request with a key is never served by another process: if it cannot reach the holder, it gets an error.

import type { IncomingMessage, ServerResponse } from "node:http";
import { inThisContext } from "../forwarding/context";
import { type Connection, refuseRequest, refuseUpgrade, sessionId } from "../forwarding/engine-io";
import { type Forward } from "../forwarding/forwarder";
import type { AnyServer, KeyedRequests } from "../forwarding/index";
import { interceptors } from "../forwarding/interceptor";
import type { PipeSocket } from "../forwarding/pipes";
import { type RequestEvent, answerExpectation, isRequestEvent } from "../forwarding/request-events";
import { headersWithConnection } from "../forwarding/request-state";
import { endTurn, waitsForTurn } from "../forwarding/turns";
import type { Connection as Session, HttpServer, Server } from "../internals/types";
import { wrap } from "../internals/wrap";
import { onAttached } from "../listening";
import type { KeyPlace, KeyRefusal, NativeKeyRoute, NativeKeyUse } from "../native";
import { setImmediate } from "../timers";
import type { Warnings } from "../warnings";
import { beginWait } from "./exchange";
import type { KeyHolder } from "./holder";
import { LeavingForwarders } from "./leaving-forwarders";
import { KeyLookup, type KeyOf, type Reading } from "./lookup";
import { proxy } from "./proxy";
import { KeyReceiver } from "./receiver";
import { onSibling } from "./sibling-servers";

const CLOSING = { status: 503, reason: "the server is closing" };
const NO_RESPONSE = { status: 502, reason: "the holder of the key has not responded" };

type Emit = (event: string, ...args: unknown[]) => boolean;

interface RouterHost {
  readonly warnings: Warnings;
  ask(question: { end(): void }): number;
}

export class KeyRouter implements KeyedRequests {
  /** Passes an event to the listeners of the HTTP server. */
  private emit: Emit | undefined;
  private receiver: KeyReceiver | undefined;
  private readonly lookup: KeyLookup;
  private readonly leavingForwarders: LeavingForwarders;
  /** The URLs of the requests that have reached their holder. A listener may emit one again, or pass it to another server. */
  private readonly served = new WeakMap<IncomingMessage, string | undefined>();

  constructor(
    private readonly io: Server,
    keyOf: KeyOf,
    private readonly holder: KeyHolder,
    private readonly anyServer: AnyServer,
    private readonly node: RouterHost,
  ) {
    this.lookup = new KeyLookup(keyOf, holder.native, node.warnings);
    this.leavingForwarders = new LeavingForwarders(holder.native);
    onAttached(io, (httpServer) => {
      this.emit = this.intercept(httpServer);
      this.receiver = new KeyReceiver(httpServer, this.lookup, this);
      onSibling(httpServer, (sibling) => this.intercept(sibling));
    });
  }

  accept(socket: PipeSocket): void {
    return this.receiver ? this.receiver.accept(socket) : void socket.destroy();
  }

  serveRequest(use: NativeKeyUse, event: RequestEvent, req: IncomingMessage, res: ServerResponse): void {
    const { httpServer } = this.io;
    const emit: Emit = () =>
      httpServer?.listenerCount(event)
        ? Boolean(this.emit?.(event, req, res))
        : answerExpectation(event, res) && Boolean(this.emit?.("request", req, res));
    if (use.hasExpired()) {
      return this.routeAgain(use, event, [req, res], emit);
    }
    this.served.set(req, req.url);
    this.holder.addRequest(use.key(), use, req, res);
    emit(event);
  }

  serveUpgrade(use: NativeKeyUse, req: IncomingMessage, socket: Connection, head: Buffer): void {
    if (use.hasExpired()) {
      return this.routeAgain(use, "upgrade", [req, socket, head]);
    }
    this.served.set(req, req.url);
    this.holder.addUpgrade(use.key(), use, req, socket);
    this.emit?.("upgrade", req, socket, head);
  }

  servePassed(req: IncomingMessage, head: Buffer): void {
    this.routeAgain(undefined, "upgrade", [req, req.socket, head]);
  }

  addSession(session: Session): void {
    if (session.request && this.served.has(session.request)) {
      this.leavingForwarders.add(session, session.request);
    }
    this.holder.addSession(session);
  }

  noteForwarded(session: Session, req: IncomingMessage): void {
    this.leavingForwarders.note(session, req);
  }

  /** Routes the requests of a server. Returns the function that passes an event to its listeners. */
  private intercept(server: HttpServer): Emit | undefined {
    let original: Emit | undefined;
    wrap(server, "emit", (emit: Emit) => {
      original = emit;
      return (event: string, ...args: unknown[]) => this.route(emit, event, args) || emit(event, ...args);
    });
    return original;
  }

  /** For a request that has waited for its turn, or whose key may have moved since another server sent it, as during a stall of the event loop. */
  private routeAgain(
    expired: NativeKeyUse | undefined,
    event: string,
    args: unknown[],
    emit = this.emit,
  ): void {
    expired?.end(false);
    if (emit && !this.route(emit, event, args)) {
      emit(event, ...args);
    }
  }

  /** Returns whether it has taken the event. */
  private route(emit: Emit, event: string, args: unknown[]): boolean {
    if (event !== "upgrade" && !isRequestEvent(event)) {
      return false;
    }
    const req = args[0] as IncomingMessage;
    if (this.served.has(req) && this.served.get(req) === req.url) {
      return false;
    }
    const isEngine = this.isForEngine(req);
    // Such a request is forwarded by its session id, which a Socket.IO 2 client does not have.
    if (isEngine && sessionId(req) !== "" && !/[?&]EIO=3(&|$)/.test(req.url!)) {
      return false;
    }
    const retry = (): void => this.routeAgain(undefined, event, args, emit);
    if (event !== "upgrade" && waitsForTurn(req, args[1] as ServerResponse, retry)) {
      return true;
    }
    const reading = this.lookup.read(req);
    if (reading === undefined) {
      endTurn(req);
      return false;
    }
    const proceed = (key: Reading): void => {
      if (key === undefined) {
        endTurn(req);
        emit(event, ...args);
      } else if (event === "upgrade") {
        this.routeUpgrade(key, req, args[1] as Connection, args[2] as Buffer, emit);
      } else {
        this.routeRequest(key, isEngine, event, req, args[1] as ServerResponse, emit);
      }
    };
    if (typeof reading === "function") {
      reading((key, isPresent) => isPresent && proceed(key));
    } else {
      proceed(reading);
    }
    return true;
  }

  /** Any client can add `sid` to the URL of a route, so the path decides. */
  private isForEngine({ url = "" }: IncomingMessage): boolean {
    for (const { opts } of this.anyServer.engines.keys()) {
      const path = (opts.path ?? "/engine.io").replace(/\/$/, "");
      if (url.startsWith(opts.addTrailingSlash === false ? path : `${path}/`)) {
        return true;
      }
    }
    return false;
  }

  private routeRequest(
    key: string | KeyRefusal,
    isClient: boolean,
    event: RequestEvent,
    req: IncomingMessage,
    res: ServerResponse,
    emit: Emit,
  ): void {
    const refuse = ({ status, reason }: KeyRefusal): void => refuseRequest(res, status, reason);
    if (typeof key !== "string") {
      return refuse(key);
    }
    this.find(key, isClient, req, undefined, (place) => {
      if ("status" in place) {
        refuse(place);
      } else if ("share" in place) {
        endTurn(req);
        this.served.set(req, req.url);
        this.holder.addRequest(key, place, req, res);
        emit(event, req, res);
      } else {
        this.forwardRequest(place, event, req, res, () => refuse(NO_RESPONSE));
      }
    });
  }

  private forwardRequest(
    route: NativeKeyRoute,
    event: RequestEvent,
    req: IncomingMessage,
    res: ServerResponse,
    refuse: () => void,
  ): void {
    const interceptor = interceptors.get(this.io.engine!)!;
    this.holder.addForwarded(req, res);
    const onResponse = (isEventStream: boolean): void => {
      // Closing the connection would cut an upload off.
      res.shouldKeepAlive &&= !(interceptor.isClosing && req.complete);
      if (isEventStream) {
        // This process's application cannot end it in a shutdown.
        interceptor.forwards.add(res);
        res.once("close", () => interceptor.forwards.delete(res));
        if (interceptor.isClosing) res.destroy();
      }
    };
    proxy(
      event,
      req,
      res,
      this.anyServer.pipes.open((number) => route.pipe(number))!,
      onResponse,
      refuse,
    );
  }

  private routeUpgrade(
    key: string | KeyRefusal,
    req: IncomingMessage,
    socket: Connection,
    head: Buffer,
    emit: Emit,
  ): void {
    const { passing, forwarder } = this.anyServer;
    const interceptor = interceptors.get(this.io.engine!)!;
    // Without a listener, an error would end the process.
    socket.on("error", () => {});
    const refuse = ({ status, reason }: KeyRefusal): void => refuseUpgrade(socket, status, reason);
    if (typeof key !== "string") {
      return refuse(key);
    }
    const pass = passing && ((worker: string): boolean => passing.pass(req, socket, head, worker, true));
    this.find(key, true, req, pass, (place) => {
      if ("status" in place) {
        refuse(place);
      } else if ("share" in place) {
        this.served.set(req, req.url);
        this.holder.addUpgrade(key, place, req, socket);
        emit("upgrade", req, socket, head);
      } else if (interceptor.isClosing) {
        place.end();
        refuse(CLOSING);
      } else {
        const request = {
          method: req.method,
          url: req.url,
          rawHeaders: headersWithConnection(req),
          socket: req.socket,
        };
        const onEnd = (): boolean => interceptor.forwards.delete(forward);
        const forward: Forward = forwarder.forwardUpgrade(request, socket, head, place, onEnd, () =>
          refuse(NO_RESPONSE),
        );
        interceptor.addWebSocket(forward);
      }
    });
  }

  /** Calls `serve` with the place of a request, unless its client has gone, or `pass` has moved its connection to the holder. */
  private find(
    key: string,
    isClient: boolean,
    req: IncomingMessage,
    pass: ((worker: string) => boolean) | undefined,
    serve: (place: Exclude<KeyPlace, string>) => void,
  ): void {
    const { native } = this.holder;
    const { socket } = req;
    this.anyServer.passing?.expect(req);
    const search = (opensRoute: boolean): void => {
      const endWait = beginWait(req);
      const proceed = (): void => {
        const place = native.take(id);
        if (endWait()) {
          onPlace(place);
        } else if (typeof place === "object" && "end" in place) {
          place.end(false);
        }
      };
      const id = this.node.ask({ end: inThisContext(() => void setImmediate(proceed)) });
      native.search(
        id,
        key,
        isClient,
        opensRoute ? (socket.remoteAddress ?? "") : null,
        socket.remotePort ?? 0,
      );
    };
    const onPlace = (place: KeyPlace | null): void => {
      if (place === null) {
        search(!pass);
      } else if (typeof place === "object" && "share" in place && place.hasExpired()) {
        place.end(false);
        search(!pass);
      } else if (typeof place !== "string") {
        serve(place);
      } else if (!pass?.(place)) {
        search(true);
      }
    };
    onPlace(native.look(key, isClient));
  }
}
