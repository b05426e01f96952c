// The warning for setups in which requests cannot be forwarded.

import type { IncomingMessage } from "node:http";
import { recognizer } from "../internals/recognize";
import type { Engine } from "../internals/types";
import { warn } from "../log";

/** The problems that have been reported, by subject. They are fixed texts, so each set stays small. */
const reported = new WeakMap<object, Set<string>>();

/** Warns once for each subject, such as an engine.io server, and problem. `problem` continues "roomcast cannot forward". */
export function warnSticky(subject: object, problem: string): void {
  const problems = reported.get(subject) ?? new Set();
  if (problems.has(problem)) {
    return;
  }
  reported.set(subject, problems.add(problem));
  warn(
    `roomcast cannot forward ${problem}: long-polling needs sticky sessions in the load balancer. ` +
      "The option anyServer: false of createAdapter hides this warning",
  );
}

/** The requests that engine.io or a middleware has refused. */
const refused = new WeakSet<object>();
const watched = new WeakSet<Engine>();
const isWsServer = recognizer("wsServer");

/** Warns if a `wsEngine` refuses a forwarded upgrade. eiows before version 11 needs the descriptor of a connection. */
export function watchWsEngine(engine: Engine, req: IncomingMessage): void {
  if (engine.opts.wsEngine && isWsServer(engine.opts.wsEngine)) {
    return;
  }
  if (!watched.has(engine)) {
    watched.add(
      engine.on("connection_error", (error: { req?: object }) => error.req && refused.add(error.req)),
    );
  }
  const { socket } = req;
  socket.once("finish", () => {
    if (socket.bytesWritten > 0 && !("websocket" in req) && !refused.has(req)) {
      warnSticky(engine, "WebSockets to this wsEngine, which refuses connections without a descriptor");
    }
  });
}
