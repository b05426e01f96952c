// Keeps a client from staying connected but deaf when its upgrade to a WebSocket is delayed.
//
// A client stops polling at the response to its probe, and switches when its last request has ended. If the probe closes between the two, the official
// client never polls again, and notices only at its ping timeout. engine.io closes the probe at `upgradeTimeout`.

import type { Connection, Engine, Server, Transport } from "./internals/types";
import { wrap } from "./internals/wrap";
import { clientsOf } from "./shutdown/connections";
import { NO_PACKET, hangUp } from "./shutdown/hang-up";
import { clearTimeout, setTimeout } from "./timers";

/** engine.io's default of `upgradeTimeout`, and one that outlasts the resume window, in milliseconds. */
const ENGINE_TIMEOUT_MS = 10_000;
const TIMEOUT_MS = 25_000;
/** How long an expired probe stays open, in milliseconds. By then, the client's default ping timeout is over. */
const LINGER_MS = 30_000;
/** A client that has stopped polling gets at most the responses to one poll and one POST. */
const LAST_RESPONSES = 2;

const engines = new WeakSet<Engine>();
const probes = new WeakSet<Transport>();

/** Does nothing before the server has its engine. `callUser` runs code that can call listeners of the application. */
export function watchUpgrades({ engine, opts }: Server, callUser: (code: () => void) => void): void {
  if (!engine?.opts || engines.has(engine)) {
    return;
  }
  engines.add(engine);
  if (opts?.upgradeTimeout === undefined && engine.opts.upgradeTimeout === ENGINE_TIMEOUT_MS) {
    engine.opts.upgradeTimeout = TIMEOUT_MS;
  }
  const watch = (session: Connection): void => {
    if (session.transport.name === "polling") {
      session.on("upgrading", (probe: Transport) => watchProbe(session, probe, callUser));
    }
  };
  clientsOf(engine).forEach(watch);
  engine.on("connection", watch);
}

function watchProbe(session: Connection, probe: Transport, callUser: (code: () => void) => void): void {
  if (probes.has(probe)) {
    return;
  }
  probes.add(probe);
  let responses = 0;
  const count = (): number => responses++;
  const stopCounting = (): unknown => session.transport.off("headers", count);
  session.transport.on("headers", count);
  const end = (): void => callUser(() => hangUp(session, true));
  wrap(probe, "close", (close) => (onClosed) => {
    stopCounting();
    if (session.transport === probe || session.readyState !== "open" || probe.readyState !== "open") {
      return close(onClosed);
    }
    const finish = (): void => {
      clearTimeout(timer);
      session.off("close", finish);
      close(onClosed);
    };
    const timer = setTimeout(finish, LINGER_MS).unref();
    // Once the client has switched, it takes the end of the probe for the end of its session.
    probe.once("packet", () => (end(), finish())).once("close", finish);
    probe.on("error", () => {});
    if (responses > LAST_RESPONSES) {
      // The response to its probe has not arrived, so it still polls.
      session.once("close", finish);
    } else {
      // Its delayed request then fails. If it has switched, and only its last packet is missing, it reads this instead.
      end();
      callUser(() => probe.socket?.send?.(NO_PACKET));
    }
  });
}
