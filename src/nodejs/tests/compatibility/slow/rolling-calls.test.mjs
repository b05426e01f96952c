// A rolling update while the new servers make acknowledged emits, acknowledged server events and lists. With `CALLS_FROM`, the old servers
// run the released package in that folder.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, realpathSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { SECRET, startConnecting, until } from "../../cluster.mjs";
import { PACKAGE } from "../../support/project.mjs";

const NAMES = ["ann", "bob", "cyd", "dan", "eve", "fay"];
/** How long clients and handlers take to answer, so that each shutdown interrupts some of them. */
const ANSWER_MS = 200;
const TIMEOUT_MS = 8000;
/** All processes of a machine share this clock. */
const now = () => Number(process.hrtime.bigint()) / 1e6;

class Deployment {
  /** Including those that have ended. */
  servers = [];
  /** Each connection of a client. */
  sessions = [];
  calls = new Map();
  /** For each call, the clients or servers that have begun to handle it, each with its server. */
  handlers = new Map();

  constructor(t) {
    this.t = t;
  }

  get running() {
    return this.servers.filter(({ signalled }) => signalled === Infinity);
  }

  /** A lasting server never stops. */
  async start(id, folder, { makesCalls = false, isLasting = false } = {}) {
    const seeds = this.running.map(({ address }) => address);
    const settings = {
      folder,
      options: { id, seeds, listen: "127.0.0.1:0", secret: SECRET },
      rooms: [...NAMES, "nobody"],
      events: isLasting ? ["everywhere", "on lasting servers"] : ["everywhere"],
      timeoutMs: TIMEOUT_MS,
      handlerMs: ANSWER_MS,
    };
    const program = join(PACKAGE, "tests/fixtures/calling-server.mjs");
    const child = spawn(process.execPath, [program, JSON.stringify(settings)], {
      stdio: ["pipe", "pipe", "inherit"],
    });
    this.t.after(() => child.kill("SIGKILL"));
    const { events } = settings;
    const server = { id, child, events, signalled: Infinity, exited: Infinity };
    createInterface(child.stdout).on("line", (line) => {
      const { type, ...fields } = JSON.parse(line);
      if (type === "ready") Object.assign(server, fields);
      else if (type === "call") this.calls.set(fields.id, { caller: server, ...fields });
      else if (type === "result") Object.assign(this.calls.get(fields.id), fields);
      else this.noteHandler(fields.id, id, server);
    });
    await until(`${id} is ready`, () => server.url);
    if (process.platform === "linux") {
      // Both packages may have the same version number.
      const addon = realpathSync(join(folder, "roomcast.node"));
      assert.ok(readFileSync(`/proc/${child.pid}/maps`, "utf8").includes(addon));
    }
    if (makesCalls) child.stdin.write("\n");
    this.servers.push(Object.assign(server, { ready: now() }));
  }

  async stop(server) {
    server.signalled = now();
    server.child.kill("SIGTERM");
    assert.deepEqual(await once(server.child, "close"), [0, null]);
    server.exited = now();
  }

  /** Connects a client, which moves to the newest server when its own closes it. */
  connect(name, server) {
    const client = startConnecting(server.url, { auth: { name } });
    const session = { name, server, connected: Infinity, closed: Infinity };
    this.sessions.push(session);
    this.t.after(() => client.off("disconnect").disconnect());
    client.on("connect", () => Object.assign(session, { id: client.id, connected: now() }));
    client.on("question", (id, acknowledge) => {
      this.noteHandler(id, name, server);
      setTimeout(acknowledge, ANSWER_MS, name);
    });
    client.on("disconnect", () => {
      session.closed = now();
      if (server.signalled < Infinity) this.connect(name, this.running.at(-1));
    });
  }

  /** Waits until all clients are connected, and the calls so far and some later ones have ended. So no call meets two shutdowns. */
  async settle() {
    const isBack = ({ connected, closed }) => connected < Infinity && closed === Infinity;
    await until("all clients are connected", () => this.sessions.filter(isBack).length === NAMES.length);
    const count = this.calls.size + 200;
    const isOver = ({ ended, caller }) => ended || caller.exited < Infinity;
    await until(
      "the calls have ended",
      () => this.calls.size >= count && [...this.calls.values()].slice(0, count).every(isOver),
    );
  }

  noteHandler(id, name, server) {
    this.handlers.set(id, [...(this.handlers.get(id) ?? []), { name, server }]);
  }

  /** What is wrong with the result of a call, if anything. */
  judge({ id, caller, way, target, began, ended, answers, error, missing = [] }) {
    const isStopping = ({ signalled, exited }) => signalled <= ended && began <= exited;
    const selected = this.sessions.filter(({ name }) => way === "list" || name === target);
    const handling = this.servers.filter((server) => server !== caller && server.events.includes(target));
    if (error) {
      const asked = { acks: selected.map(({ server }) => server), servers: handling, list: [] }[way];
      const excused = asked.filter(isStopping).map(({ id }) => id);
      return excused.length > 0 && missing.every((id) => excused.includes(id)) ? undefined : "failed";
    }
    const steady = selected.filter(({ connected, server }) => connected < began && ended < server.signalled);
    const owed = {
      acks: steady.map(({ name }) => name),
      servers: handling.filter((it) => it.ready < began && ended < it.signalled).map(({ id }) => id),
      list: steady.map(({ id }) => id),
    }[way];
    const begun = this.handlers.get(id) ?? [];
    const lacking = [...owed, ...begun.map(({ name }) => name)].filter((it) => !answers.includes(it));
    return lacking.length > 0 ? `succeeded without ${[...new Set(lacking)]}` : undefined;
  }
}

test(
  "in a rolling update, a call fails only for a client or a handler on a stopping server, and succeeds only with every answer",
  { timeout: 250_000 },
  async (t) => {
    const deployment = new Deployment(t);
    for (const id of ["old-1", "old-2", "old-3"]) {
      await deployment.start(id, process.env.CALLS_FROM ?? PACKAGE);
    }
    NAMES.forEach((name, index) => deployment.connect(name, deployment.servers[index % 3]));
    // The last step replaces a new server.
    for (const [index, id] of ["new-1", "new-2", "new-3", "new-4"].entries()) {
      await deployment.start(id, PACKAGE, { makesCalls: true, isLasting: index > 0 });
      await deployment.settle();
      await deployment.stop(deployment.running[0]);
    }
    await deployment.settle();

    const calls = [...deployment.calls.values()].filter(({ ended, caller }) => ended < caller.signalled);
    const faults = {};
    for (const call of calls) {
      const fault = deployment.judge(call);
      const stopping = deployment.servers.findLast(({ signalled }) => signalled <= call.ended)?.id;
      const text = `${call.way} ${call.target} ${fault}, after the signal to ${stopping}`;
      if (fault) faults[text] = (faults[text] ?? 0) + 1;
    }
    assert.deepEqual(faults, {});
    assert.equal(deployment.sessions.filter(({ server, closed }) => closed < server.signalled).length, 0);
    t.diagnostic(`${calls.filter(({ error }) => error).length} of ${calls.length} calls have failed`);
  },
);
