// Generates a scenario from a seed: overlapping calls on a healthy cluster, then calls while a server stalls, and while it ends.
//
// A call has an `id`, a `kind`, and a room `to`, or none for the whole namespace. The kinds:
//   emit    an acknowledged emit           broadcast   an emit without acknowledgements
//   socket  the same, to a fetched socket  event       a server event without acknowledgements
//   ask     an acknowledged server event   list        `fetchSockets()`
// The clients in `heldByClients` and the server `heldByServer` keep their answers until they are released.

import { createHash } from "node:crypto";

/** The servers' roles during a fault. */
export const CALLER = 0;
export const BYSTANDER = 1;
export const VICTIM = 2;
export const SERVERS = [CALLER, BYSTANDER, VICTIM];
/** The timeout of calls that must not time out. */
export const PATIENT_MS = 60_000;
/** The rooms whose members change. Acknowledged server events move those of the first, which only lists select. */
const MOVING = "moving";
/** Server events without acknowledgements move its members, and only broadcasts select it. */
const JOINED = "joined";

/** A stall lasts at least `stallMs`. A fault that `outlasts` its calls goes on until they have ended. `lastWords` counts the victim's last broadcasts. */
const STALLS = [
  { name: "a stall beyond a timeout of 6 s", timeoutMs: 6000, outlasts: true, seemsDead: true },
  { name: "a stall of over 5 s", timeoutMs: PATIENT_MS, stallMs: 5000, seemsDead: true },
  { name: "a stall beyond a timeout of 2 s", timeoutMs: 2000, outlasts: true },
  { name: "a stall of 1 s", timeoutMs: PATIENT_MS, stallMs: 1000 },
].map((stall) => ({ ...stall, stalls: true }));
const ENDS = [
  { name: "a crash", endsBy: "SIGKILL" },
  { name: "a graceful close", endsBy: "SIGTERM", hasHandler: true },
  { name: "SIGTERM without a handler", endsBy: "SIGTERM", lastWords: 5 },
  { name: "a crash in a stall", stalls: true, endsBy: "SIGKILL" },
].map((end) => ({ ...end, timeoutMs: 5000, outlasts: true }));

const ROOMS = ["red", "green"];
const HEALTHY_STEPS = 6;
const ANSWERED = ["emit", "emit", "socket", "ask"];
const ALL_KINDS = [...ANSWERED, "list", "list", "broadcast", "event"];

export const roomOf = (client) => `client-${client}`;
export const hasResult = ({ kind }) => kind !== "broadcast" && kind !== "event";
export const selects = ({ to }, client) => to === undefined || client.rooms.includes(to);

export function scenarioOf(seed) {
  let draws = 0;
  let ids = 0;
  const below = (limit) => createHash("sha256").update(`${seed} ${draws++}`).digest().readUInt32LE() % limit;
  const pick = (values) => values[below(values.length)];
  const some = (min, max, make) => Array.from({ length: min + below(max - min + 1) }, make);
  const shuffle = (values) => values.reduce((all, it) => all.toSpliced(below(all.length + 1), 0, it), []);

  const homes = [CALLER, ...some(1, 2, () => BYSTANDER), ...Array(pick([0, 1, 1, 2, 2])).fill(VICTIM)];
  const clients = homes.map((server, index) => ({
    index,
    server,
    rooms: [roomOf(index), ...ROOMS.filter(() => below(2) === 0)],
  }));
  const clientsOf = (server) => clients.filter((client) => client.server === server);
  const remoteTo = (server) => clients.filter((client) => client.server !== server);
  const call = (kind, fields) => ({ id: `${seed}.${ids++}`, kind, ...fields });
  const anyCall = (kind, caller) => {
    if (kind === "ask" || kind === "event") return call(kind);
    const own = roomOf(pick(remoteTo(caller)).index);
    return call(kind, { to: kind === "socket" ? own : pick([undefined, own, "empty", ...ROOMS]) });
  };
  const moveOf = (caller, room) => ({ client: pick(remoteTo(caller)).index, room, joins: below(2) === 0 });

  /** Calls in one turn of the event loop, which are answered at once. */
  const burst = () => {
    const caller = pick(homes);
    const move = () => call("ask", { move: moveOf(caller, MOVING) });
    const mixed = () => anyCall(pick(ALL_KINDS), caller);
    const list = () => call("list", { to: MOVING });
    return { type: "burst", caller, calls: some(10, 30, () => pick([mixed, mixed, mixed, move, list])()) };
  };

  /** Server events whose handlers join and leave a room, in one turn with broadcasts to it. */
  const joins = () => {
    const caller = pick(homes);
    const move = () => call("event", { move: moveOf(caller, JOINED) });
    const broadcast = () => call("broadcast", { to: JOINED });
    return { type: "burst", caller, calls: some(20, 40, () => pick([move, broadcast, broadcast])()) };
  };

  /** One client and its server hold their answers, and then send them in another order, between events and broadcasts. */
  const script = () => {
    const caller = pick(homes);
    const { index, server, rooms } = pick(remoteTo(caller));
    const held = (kind) =>
      kind === "ask"
        ? call(kind, { heldByServer: server })
        : call(kind, {
            to: kind === "socket" ? rooms[0] : pick([undefined, ...rooms]),
            heldByClients: [index],
          });
    const calls = some(4, 10, () => held(pick(ANSWERED)));
    const broadcast = () => call("broadcast", { to: pick([undefined, ...clientsOf(caller)[0].rooms]) });
    const between = some(3, 8, () => (below(2) === 0 ? call("event") : broadcast()));
    return { type: "script", caller, client: index, calls, answers: shuffle([...calls, ...between]) };
  };

  const fault = (settings) => {
    const heldBy = (holder) => (kind) => {
      const heldByClients = clientsOf(holder).map(({ index }) => index);
      return { ...anyCall(kind, CALLER), ...(kind === "ask" ? { heldByServer: holder } : { heldByClients }) };
    };
    const mixed = () =>
      shuffle([...ALL_KINDS, ...some(0, 4, () => pick(ALL_KINDS))]).map((kind) => anyCall(kind, CALLER));
    // Without a stall, the signal races with the calls, so only those that the victim has no part in have a certain result.
    const isCertain = (it) => it.kind !== "ask" && !clientsOf(VICTIM).some((client) => selects(it, client));
    return {
      type: "fault",
      ...settings,
      /** The victim has answered these, and the bystander answers after the fault. */
      spanning: some(1, 3, () => pick(ANSWERED)).map(heldBy(BYSTANDER)),
      /** These have reached the victim before the signal, and it has not answered. */
      before: [...ANSWERED, ...some(0, 3, () => pick(ANSWERED))].map(heldBy(VICTIM)),
      /** These follow the signal at once. */
      after: mixed().filter((it) => settings.stalls || isCertain(it)),
      /** These begin when the victim has ended, or seems dead. */
      late: settings.endsBy || (settings.seemsDead && !settings.outlasts) ? mixed() : [],
    };
  };

  const healthy = some(HEALTHY_STEPS, HEALTHY_STEPS, (_, step) => (step % 2 ? script() : burst()));
  const round = Math.floor(seed / STALLS.length);
  const faults = [STALLS[seed % STALLS.length], ENDS[(seed + round) % ENDS.length]].map(fault);
  return { clients, steps: [...healthy, joins(), joins(), faults[0], burst(), faults[1]] };
}
