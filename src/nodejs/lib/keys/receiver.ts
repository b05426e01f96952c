// Parses the requests that other servers have routed to this holder, with the settings of the application's HTTP server, and checks their keys.

import { EventEmitter } from "node:events";
import { IncomingMessage, type Server, ServerResponse } from "node:http";
import { type Connection, refuseRequest, refuseUpgrade } from "../forwarding/engine-io";
import { MISREAD, createParser } from "../forwarding/index";
import type { PipeSocket } from "../forwarding/pipes";
import { REQUEST_EVENTS, type RequestEvent } from "../forwarding/request-events";
import { restoreState } from "../forwarding/request-state";
import type { KeyRefusal, NativeKeyUse } from "../native";
import { onExchangeEnd } from "./exchange";
import type { KeyLookup, Reading } from "./lookup";

/** The public settings of an HTTP server that apply to a request after its head. */
const SETTINGS = [
  "timeout",
  "keepAliveTimeout",
  "keepAliveTimeoutBuffer",
  "joinDuplicateHeaders",
  "rejectNonStandardBodyWrites",
];

interface ReceiverHost {
  serveRequest(use: NativeKeyUse, event: RequestEvent, req: IncomingMessage, res: ServerResponse): void;
  serveUpgrade(use: NativeKeyUse, req: IncomingMessage, socket: Connection, head: Buffer): void;
}

export class KeyReceiver {
  private readonly parser = createParser();

  constructor(
    private readonly httpServer: Server,
    private readonly lookup: KeyLookup,
    host: ReceiverHost,
  ) {
    // Tracers wrap the method of all HTTP servers, and would see each request twice.
    this.parser.emit = EventEmitter.prototype.emit;
    copyClasses(httpServer, this.parser);
    for (const event of REQUEST_EVENTS) {
      this.parser.on(event, (req: IncomingMessage, res: ServerResponse) => {
        const { socket } = req;
        onExchangeEnd(req, res, () => socket.unref());
        this.admit(
          req,
          (use) => host.serveRequest(use, event, req, res),
          ({ status, reason }) => refuseRequest(res, status, reason),
        );
      });
    }
    this.parser.on("upgrade", (req, socket, head) =>
      this.admit(
        req,
        (use) => host.serveUpgrade(use, req, socket, head),
        ({ status, reason }) => refuseUpgrade(socket, status, reason),
      ),
    );
  }

  accept(socket: PipeSocket): void {
    SETTINGS.forEach((name) => Reflect.set(this.parser, name, Reflect.get(this.httpServer, name)));
    // Only a running request keeps this process alive.
    this.parser.emit("connection", socket.unref());
  }

  /** Serves a request if it is for the key that its connection was opened for. */
  private admit(
    req: IncomingMessage,
    serve: (use: NativeKeyUse) => void,
    refuse: (refusal: KeyRefusal) => void,
  ): void {
    const socket = (req.socket as PipeSocket).ref();
    const use = socket.keyUse;
    socket.keyUse = null;
    const proceed = (key: Reading, isPresent: boolean): void => {
      const isAdmitted = socket.admit(typeof key === "string" ? key : "", req.headers.upgrade !== undefined);
      if (use && isPresent && isAdmitted) {
        // Its listeners get `timeout` and `clientError`.
        Object.assign(socket, { server: this.httpServer });
        return serve(use);
      }
      use?.end(false);
      if (isPresent) {
        refuse(typeof key === "object" ? key : { status: 400, reason: MISREAD });
      }
    };
    // The state changes the socket, so that of a further request is not even read.
    const isComplete = use !== null && (!socket.hasRequestState || restoreState(req, undefined));
    const reading = isComplete ? this.lookup.read(req) : undefined;
    return typeof reading === "function" ? reading(proceed) : proceed(reading, true);
  }
}

/** Node.js keeps the options `IncomingMessage` and `ServerResponse` under private symbols. */
function copyClasses(from: Server, to: Server): void {
  for (const symbol of Object.getOwnPropertySymbols(from)) {
    const value = Reflect.get(from, symbol);
    if (value?.prototype instanceof IncomingMessage || value?.prototype instanceof ServerResponse) {
      Reflect.set(to, symbol, value);
    }
  }
}
