// A Node.js program from source text, in its own process group, for tests of signals and exits.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { until } from "../cluster.mjs";
import { PACKAGE } from "./project.mjs";

/** Matches the warnings of a shutdown and uncaught errors, but not what the engine logs on a busy machine. */
export const COMPLAINT = /graceful shutdown|closeOnSignal|no longer waits|Error/;
/** The names that every program can use. `cue()` resolves at the next call of `cue` in the test; only one process may wait for it. */
const PRELUDE = `
  import cluster from "node:cluster";
  import { once } from "node:events";
  import { createServer } from "node:http";
  import sticky from "@socket.io/sticky";
  import { Node, closeInSlices, closeOnSignal, createAdapter } from "roomcast";
  import { Server } from "socket.io";
  const cue = () => once(process.stdin, "data");
  const never = () => new Promise(() => {});
`;

/** Creates a folder with the program `main.mjs` and its packages. The caller removes it. */
export function writeProgram(source) {
  const folder = mkdtempSync(join(tmpdir(), "roomcast-program-"));
  mkdirSync(join(folder, "node_modules"));
  symlinkSync(PACKAGE, join(folder, "node_modules/roomcast"));
  for (const name of ["socket.io", "@socket.io"])
    symlinkSync(join(PACKAGE, "node_modules", name), join(folder, "node_modules", name));
  writeFileSync(join(folder, "main.mjs"), PRELUDE + source);
  return folder;
}

/** Starts a program. It is killed with its workers when the test ends. */
export function startProgram(t, source, env = {}) {
  return startMain(t, writeProgram(source), env, [process.execPath]);
}

/** The same for a folder's `main.mjs` and any runtime. It removes the folder. */
export function startMain(t, folder, env, [runtime, ...options]) {
  const { NODE_OPTIONS, TEST_ROOMCAST_MTU } = process.env;
  const child = spawn(runtime, [...options, "main.mjs"], {
    cwd: folder,
    env: { TMPDIR: folder, NODE_OPTIONS, TEST_ROOMCAST_MTU, ...env },
    detached: true,
  });
  let isOver = false;
  const program = {
    stdout: "",
    stderr: "",
    /** Resolves with the exit code or signal, once the workers have ended, too. */
    ended: once(child, "close").then(([code, signal]) => ((isOver = true), code ?? signal)),
    lines: () => program.stdout.split("\n").slice(0, -1),
    prints: (line, times = 1) =>
      until(
        `the program prints ${line}`,
        () => program.lines().filter((each) => each === line).length >= times,
      ),
    cue: () => child.stdin.write("\n"),
    signal: (signal) => child.kill(signal),
    signalGroup: (signal) => process.kill(-child.pid, signal),
  };
  child.stdout.on("data", (text) => (program.stdout += text));
  child.stderr.on("data", (text) => (program.stderr += text));
  t.after(async () => {
    try {
      if (!isOver) program.signalGroup("SIGKILL");
    } catch (error) {
      if (error.code !== "ESRCH") throw error;
    }
    await program.ended;
    if (!t.passed) t.diagnostic(program.stdout + program.stderr);
    rmSync(folder, { recursive: true, force: true, maxRetries: 10 });
  });
  return program;
}
