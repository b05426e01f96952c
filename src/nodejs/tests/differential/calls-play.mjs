// Plays the steps of `calls-program.mjs` on a cluster with official clients, and returns what the applications and clients observe.

import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { startConnecting, until } from "../cluster.mjs";
import { BYSTANDER, CALLER, PATIENT_MS, SERVERS, VICTIM, hasResult, selects } from "./calls-program.mjs";

const SURVIVORS = [CALLER, BYSTANDER];

export class Play {
  #cluster;
  #clients = [];
  #calls = new Map();
  #results = new Map();

  constructor(cluster) {
    this.#cluster = cluster;
  }

  async connect(clients) {
    await this.#cluster.complete();
    // One by one, so that a server has the same first client in both clusters.
    for (const client of clients) await this.#connect(client);
    for (const server of SERVERS) await this.#run(server, "fetch");
  }

  /** Returns the `results` by call, their `order` at the caller, what each client has `received`, and the `status` of the victim's process. */
  async play(step) {
    await this[step.type](step);
    const clients = this.#clients.filter(({ server }) => !step.endsBy || server !== VICTIM);
    const observed = {
      results: Object.fromEntries(this.#results),
      order: this.#orderOf(step),
      received: clients.map(({ log }) => log.filter(({ event }) => event !== "result").map(({ id }) => id)),
      // The victim sends these, so they have no order with the other messages.
      lastWords: clients.map(({ lastWords }) => lastWords),
      status: this.#cluster.servers[VICTIM].status,
    };
    this.#results.clear();
    this.#clients.forEach(({ log }) => log.splice(0));
    return observed;
  }

  async burst({ caller, calls }) {
    await this.#start(caller, calls, PATIENT_MS);
    await this.#ended(calls);
    await this.#run(caller, "settle", SERVERS);
  }

  async script({ caller, client, calls, answers }) {
    await this.#start(caller, calls, PATIENT_MS);
    await this.#run(caller, "settle", SERVERS);
    const { socket, server, held } = this.#clients[client];
    for (const call of answers) {
      if (held.has(call.id)) held.get(call.id)();
      else socket.emit("send", call);
    }
    await this.#ended(calls);
    // The first round trip ends behind the client's last message, and the second behind what that has caused.
    await this.#run(server, "settle", [server]);
    await this.#run(server, "settle", SERVERS);
  }

  async fault(step) {
    const { spanning, before, after, late, stalls, endsBy, outlasts, timeoutMs, stallMs = 0 } = step;
    const victim = this.#cluster.servers[VICTIM];
    if (step.hasHandler) await victim.run("handleSignal");
    await this.#start(CALLER, spanning, PATIENT_MS);
    await this.#run(CALLER, "settle", SERVERS);
    await this.#start(CALLER, before, timeoutMs);
    await this.#run(CALLER, "settle", SERVERS);
    if (stalls) await victim.stall();
    else if (step.lastWords) victim.stopAfter(step.lastWords);
    else void victim.end(endsBy);
    // The victim's last packets must not arrive after the next calls: they would suggest that it has read those.
    if (stalls) await this.#run(CALLER, "settle", SURVIVORS);
    await this.#start(CALLER, after, timeoutMs);
    await this.#run(CALLER, "settle", SURVIVORS);
    if (stalls && endsBy) await victim.end(endsBy);
    await sleep(stallMs);
    // With roomcast, such a list outlasts its timeout.
    const isPatient = (call) => step.seemsDead && !this.#cluster.isRedis && this.#listsVictim(call);
    if (outlasts) await this.#ended([...before, ...after].filter((call) => !isPatient(call)));
    if (endsBy) await until("the victim has ended", () => !victim.isRunning);
    const hasHeard = ({ server, lastWords }) => server === VICTIM || lastWords.length >= step.lastWords;
    if (step.lastWords) await until("the last broadcasts have arrived", () => this.#clients.every(hasHeard));
    if (late.length > 0) await this.#startLate(after, late, endsBy, timeoutMs);
    await this.#release(BYSTANDER);
    if (!endsBy) {
      victim.resume();
      await this.#release(VICTIM);
    }
    await this.#ended([...spanning, ...before, ...after, ...late]);
    if (!endsBy) await this.#cluster.complete();
    await this.#run(CALLER, "settle", endsBy ? SURVIVORS : SERVERS);
  }

  async dismiss() {
    for (const server of SURVIVORS) await this.#run(server, "dismiss");
  }

  close() {
    this.#clients.forEach(({ socket }) => socket.close());
  }

  /** Redis counts a stalled server for as long as its connection lasts. */
  async #startLate(after, late, endsBy, timeoutMs) {
    const isGone = endsBy || !this.#cluster.isRedis;
    if (isGone) await until("the victim counts as gone", () => this.#run(CALLER, "counts", SURVIVORS.length));
    await this.#start(CALLER, late, timeoutMs);
    await this.#run(CALLER, "settle", SURVIVORS);
    // These do not wait for a server that seems dead, and must not race with its return.
    const isFree = (call) => endsBy || !this.#listsVictim(call);
    const lists = [...after, ...late].filter((call) => call.kind === "list" && isFree(call));
    if (isGone) await this.#ended([...lists, ...late.filter(({ kind }) => endsBy && kind === "ask")]);
  }

  #listsVictim(call) {
    return call.kind === "list" && this.#clients.some((it) => it.server === VICTIM && selects(call, it));
  }

  async #connect({ index, server, rooms }) {
    const socket = startConnecting(this.#cluster.servers[server].url, {
      auth: { index, rooms },
      timeout: PATIENT_MS,
    });
    const log = [];
    const held = new Map();
    const lastWords = [];
    this.#clients.push({ socket, server, rooms, log, held, lastWords });
    socket.onAny((event, id) => event === "sync" || event === "last" || log.push({ event, id }));
    socket.on("last", (count) => lastWords.push(count));
    socket.on("sync", (ack) => ack());
    socket.on("result", (id, result) => this.#results.set(id, result));
    socket.on("call", (id, ack) => {
      const answer = () => {
        held.delete(id);
        ack(`${id} client ${index}`);
      };
      if (this.#calls.get(id).heldByClients?.includes(index)) held.set(id, answer);
      else answer();
    });
    await once(socket, "connect", { signal: AbortSignal.timeout(PATIENT_MS) });
  }

  /**
   * In a script, one server sends everything, so all of it has one order. A burst has several senders, and the Redis adapter delays some
   * kinds of calls, so only equal calls have an order. A timeout has none.
   */
  #orderOf({ type, caller = CALLER }) {
    const { log } = this.#clients.find(({ server }) => server === caller);
    if (type === "script") return log.filter(({ event }) => event !== "call").map(({ id }) => id);
    const order = {};
    for (const { id } of type === "burst" ? log.filter(({ event }) => event === "result") : []) {
      const { kind, to = "all" } = this.#calls.get(id);
      (order[`${kind} ${to}`] ??= []).push(id);
    }
    return order;
  }

  #start(caller, calls, timeoutMs) {
    calls.forEach((call) => this.#calls.set(call.id, call));
    return this.#run(caller, "start", calls, timeoutMs);
  }

  #release(server) {
    const clients = this.#clients.filter((client) => client.server === server);
    clients.forEach(({ held }) => held.forEach((answer) => answer()));
    return this.#run(server, "release");
  }

  async #ended(calls) {
    const open = () => calls.filter((call) => hasResult(call) && !this.#results.has(call.id));
    await until("the calls end", () => open().length === 0).catch((cause) => {
      throw new Error(`these calls have no result: ${JSON.stringify(open())}`, { cause });
    });
  }

  #run(server, command, ...args) {
    return this.#cluster.servers[server].run(command, ...args);
  }
}
