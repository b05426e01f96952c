// Routes the requests of an HTTP server by key, before any listener has seen them. So they carry no state, and the holder runs its whole application.
// A request with a key is never served by another process: if it cannot reach the holder, it gets an error.

import type { IncomingMessage, ServerResponse } from "node:http";
import { inspect, types } from "node:util";
import { inThisContext } from "../forwarding/context";
import { type Connection, refuseUpgrade, sessionId } from "../forwarding/engine-io";
import { type Forward } from "../forwarding/forwarder";
import type { AnyServer, KeyedRequests } from "../forwarding/index";
import { interceptors } from "../forwarding/interceptor";
import { type RequestEvent, answerExpectation, isRequestEvent } from "../forwarding/request-events";
import { headersWithConnection } from "../forwarding/request-state";
import type { Connection as Session, Server } from "../internals/types";
import { wrap } from "../internals/wrap";
import { onAttached } from "../listening";
import type { KeyPlace, KeyRefusal, NativeKeyRoute, NativeKeyUse } from "../native";
import { setImmediate } from "../timers";
import type { Warnings } from "../warnings";
import type { KeyHolder } from "./holder";
import { proxy } from "./proxy";

const CLOSING = { status: 503, reason: "the server is closing" };
const NO_RESPONSE = { status: 502, reason: "the holder of the key has not responded" };

type Emit = (event: string, ...args: unknown[]) => boolean;

interface RouterHost {
  readonly warnings: Warnings;
  ask(question: { end(): void }): number;
}

/** The engine checks the length. Two keys with different lone surrogates would be the same there. */
export function isKey(key: unknown): key is string {
  return typeof key === "string" && !/\p{Surrogate}/u.test(key);
}

export class KeyRouter implements KeyedRequests {
  /** Passes an event to the listeners of the HTTP server. */
  private emit: Emit | undefined;

  constructor(
    private readonly io: Server,
    private readonly keyOf: (request: IncomingMessage & { url: string }) => unknown,
    private readonly holder: KeyHolder,
    private readonly anyServer: AnyServer,
    private readonly node: RouterHost,
  ) {
    onAttached(io, (httpServer) =>
      wrap(httpServer, "emit", (emit: Emit) => {
        this.emit = emit;
        return (event: string, ...args: unknown[]) => this.route(emit, event, args) || emit(event, ...args);
      }),
    );
  }

  serveRequest(use: NativeKeyUse, event: RequestEvent, req: IncomingMessage, res: ServerResponse): void {
    const { httpServer } = this.io;
    Object.assign(req.socket, { server: httpServer });
    const emit: Emit = () =>
      httpServer?.listenerCount(event)
        ? Boolean(this.emit?.(event, req, res))
        : answerExpectation(event, res) && Boolean(this.emit?.("request", req, res));
    if (use.hasExpired()) {
      return this.routeAgain(use, event, [req, res], emit);
    }
    this.holder.addRequest(use.key(), use, req, res);
    emit(event);
  }

  serveUpgrade(use: NativeKeyUse, req: IncomingMessage, socket: Connection, head: Buffer): void {
    if (use.hasExpired()) {
      return this.routeAgain(use, "upgrade", [req, socket, head]);
    }
    this.holder.addUpgrade(use.key(), use, req, socket);
    this.emit?.("upgrade", req, socket, head);
  }

  servePassed(req: IncomingMessage, head: Buffer): void {
    this.routeAgain(undefined, "upgrade", [req, req.socket, head]);
  }

  addSession(session: Session): void {
    this.holder.addSession(session);
  }

  /** For a request whose key may have moved since another server sent it, as during a stall of the event loop. */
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
    const isEngine = this.isForEngine(req);
    // Such a request is forwarded by its session id, which a Socket.IO 2 client does not have.
    if (isEngine && sessionId(req) !== "" && !/[?&]EIO=3(&|$)/.test(req.url!)) {
      return false;
    }
    const key = this.readKey(req);
    if (key === undefined) {
      return false;
    }
    this.anyServer.passing?.expect(req);
    if (event === "upgrade") {
      this.routeUpgrade(key, req, args[1] as Connection, args[2] as Buffer, emit);
    } else {
      this.routeRequest(key, isEngine, event, req, args[1] as ServerResponse, emit);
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

  readKey(req: IncomingMessage): string | undefined {
    try {
      const key = this.keyOf(req as IncomingMessage & { url: string });
      if (key === undefined || key === null || key === "" || key === false) {
        return undefined;
      }
      if (types.isPromise(key)) {
        // Its rejection would end the process.
        key.catch(() => {});
      }
      if (!isKey(key)) {
        throw new TypeError(
          `expected a well-formed string or nothing, not ${inspect(key, { maxStringLength: 80 })}`,
        );
      }
      // A substring can keep its whole URL in memory.
      return Buffer.from(key).toString();
    } catch (error) {
      this.node.warnings.warn(
        "keyOf",
        `a request gets status 400, because keyOf has failed: ${types.isNativeError(error) ? String(error) : inspect(error)}`,
      );
      return "";
    }
  }

  private routeRequest(
    key: string,
    isClient: boolean,
    event: RequestEvent,
    req: IncomingMessage,
    res: ServerResponse,
    emit: Emit,
  ): void {
    const refuse = ({ status, reason }: KeyRefusal): void => {
      res.shouldKeepAlive = false;
      res.writeHead(status, { "content-type": "text/plain" }).end(reason);
    };
    this.find(key, isClient, req, undefined, (place) => {
      if ("status" in place) {
        refuse(place);
      } else if ("share" in place) {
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
      res.shouldKeepAlive &&= !interceptor.isClosing;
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
    key: string,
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
    const pass = passing && ((worker: string): boolean => passing.pass(req, socket, head, worker, true));
    this.find(key, true, req, pass, (place) => {
      if ("status" in place) {
        refuse(place);
      } else if ("share" in place) {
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
    const search = (opensRoute: boolean): void => {
      const proceed = (): void => {
        const place = native.take(id);
        if (!socket.destroyed) {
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
