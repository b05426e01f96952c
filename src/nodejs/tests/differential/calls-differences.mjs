// The results that differ from the Redis adapter's on purpose. Each `row` is the first cell of a row in `docs/from-redis.md`.
// Where one applies, roomcast succeeds with the answers of the other servers, or of all if it `waits`.
// `redis` has the possible outcomes with the Redis adapter.

import { BYSTANDER, CALLER, VICTIM, hasResult, selects } from "./calls-program.mjs";

export const DIFFERENCES = [
  {
    row: "an acknowledged emit, while a server without selected clients stalls or ends",
    applies: ({ call, phase, fault, isVictimSelected }) =>
      (call.kind === "emit" || call.kind === "socket") &&
      phase === "after" &&
      fault.outlasts &&
      !isVictimSelected,
    // The adapter counts the servers after it has sent the emit. So it can take the reply of one that has ended for that of another.
    redis: (fault) => [...failsUnlessRacing(fault), ...(fault.stalls ? [] : ["succeeds too early"])],
  },
  {
    row: "`fetchSockets()`, while a server ends",
    applies: ({ call, phase, fault }) => call.kind === "list" && phase === "after" && fault.endsBy,
    redis: failsUnlessRacing,
  },
  {
    row: "`fetchSockets()`, while a server is silent for over 4 s",
    applies: ({ call, fault }) => call.kind === "list" && fault.seemsDead && fault.outlasts,
    redis: () => ["fails"],
    waits: true,
  },
  {
    row: "an acknowledged server event, if a server ends before it has read the event",
    applies: ({ call, phase, fault }) => call.kind === "ask" && phase === "after" && fault.endsBy,
    redis: () => ["fails"],
  },
];

/** The calls of a fault that have a difference, each with its possible results with Redis, and its result with roomcast. */
export function* differencesOf(fault, clients) {
  for (const phase of ["after", "late"]) {
    for (const call of fault[phase].filter(hasResult)) {
      const selected = clients.filter((client) => selects(call, client));
      const isVictimSelected = selected.some(({ server }) => server === VICTIM);
      const difference = DIFFERENCES.find(({ applies }) => applies({ call, phase, fault, isVictimSelected }));
      if (!difference) continue;
      const responders =
        call.kind === "ask"
          ? [BYSTANDER, VICTIM].map((server) => ({ server, answer: `${call.id} server ${server}` }))
          : selected.map(({ server, index }) => ({ server, answer: `${call.id} client ${index}` }));
      const all = responders.map(({ answer }) => answer);
      const others = responders.filter(({ server }) => server !== VICTIM).map(({ answer }) => answer);
      const own = responders.filter(({ server }) => server === CALLER).map(({ answer }) => answer);
      const results = {
        // Only the errors of an emit to a room and of a server event have the answers so far.
        fails: { ok: false, answers: call.kind === "emit" || call.kind === "ask" ? others : [] },
        "succeeds too early": { ok: true, answers: call.kind === "socket" ? [null] : own },
        "succeeds with all": { ok: true, answers: all },
      };
      const redis = difference.redis(fault).map((outcome) => results[outcome]);
      const roomcast = { ok: true, answers: difference.waits ? all : others };
      yield { id: call.id, row: difference.row, redis, roomcast };
    }
  }
}

/** A server that ends without a stall may still answer, or may be gone before Redis counts the servers. */
function failsUnlessRacing({ stalls }) {
  return stalls ? ["fails"] : ["fails", "succeeds with all"];
}
