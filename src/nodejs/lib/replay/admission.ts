// Spreads a reconnect storm over many turns of the event loop. Node.js would otherwise admit and replay all clients whose CONNECT packets are
// waiting before it runs the next timer.
//
// If a child namespace is removed while a client waits here or in a middleware, the client's transport is closed, and it reconnects.

import { setImmediate } from "../timers";

const CLIENTS_PER_TURN = 100;

/** The number of clients in this turn. */
let admitted = 0;
/** One entry for each socket that Socket.IO holds before its middlewares, oldest first. */
const waiting: (() => void)[] = [];

/** Calls `connect` now, or in a later turn if this one has admitted enough clients. */
export function admit(connect: () => void): void {
  if (admitted >= CLIENTS_PER_TURN) {
    // A promise keeps the asynchronous context, and an exception in a middleware is an unhandled rejection, as it is in Socket.IO.
    void new Promise<void>((resolve) => waiting.push(resolve)).then(connect);
    return;
  }
  if (admitted++ === 0) {
    setImmediate(beginTurn);
  }
  connect();
}

function beginTurn(): void {
  const next = waiting.splice(0, CLIENTS_PER_TURN);
  admitted = next.length;
  if (admitted > 0) {
    setImmediate(beginTurn);
  }
  next.forEach((resolve) => resolve());
}
