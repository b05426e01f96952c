// The log of this package and of the engine. There is one for the process, because the engine's lines do not belong to one node.

import { appendFileSync } from "node:fs";
import { type NativeLog, getNative } from "./native";
import { Reader } from "./records";

/** Takes the log. `console` fits, and so do the loggers of pino and winston. */
export interface Logger {
  error(message: string): unknown;
  warn(message: string): unknown;
  /** Gets the changes of the cluster. */
  info?(message: string): unknown;
  /** Gets the details of the engine, with `DEBUG=roomcast*`. */
  debug?(message: string): unknown;
}

type Level = keyof Logger;

/** The settings of a running node. */
interface LogUser {
  logger: Logger | undefined;
  isVerbose: boolean;
}

const users: LogUser[] = [];
/** The newest logger of the running nodes. It stays after the last one has stopped. */
let current: Logger | undefined;
let engineLog: { native: NativeLog; reader: Reader } | undefined;
let isExiting = false;

/** @internal Keeps the log open for a node, until the returned function is called. */
export function openLog(logger: Logger | undefined, isVerbose: boolean): () => void {
  const user: LogUser = { logger, isVerbose };
  users.push(user);
  update();
  return () => {
    if (users.includes(user)) {
      readLog();
      users.splice(users.indexOf(user), 1);
      update();
    }
  };
}

/** @internal Writes the lines that the engine has queued. */
export function readLog(log = engineLog): void {
  // The first round may only finish what an interrupted call has left.
  for (let round = 0; log && round < 2; round++) {
    log.reader.refill((memory) => log.native.take(memory));
    while (log.reader.next(({ level }: { level: string }, line) => write(level.toLowerCase() as Level, line.toString()))) {
      // Each call writes a line.
    }
  }
}

/** @internal Passes a warning of this package to the logger, or else emits it as a process warning. */
export function warn(text: string, logger = current): void {
  toLogger(logger, "warn", text, () => (isExiting ? toStderr(text) : process.emitWarning(text)));
}

/** @internal The process exits, so later lines must be written at once. */
export function noteExit(): void {
  isExiting = true;
}

/** @internal Reports an error without a later turn of the event loop, because the process may exit before that. */
export function reportAtExit(text: string): void {
  toLogger(current, "error", text, () => (isExiting ? toStderr(text) : console.error(text)));
}

function update(): void {
  if (users.length > 0) {
    current = users.filter(({ logger }) => logger).at(-1)?.logger;
  }
  // By itself, the engine writes to descriptor 2, also while the event loop is blocked. PM2 only collects what passes its own `write`.
  const isWanted = users.length > 0 && (current !== undefined || Object.hasOwn(process.stderr, "write"));
  if (isWanted) {
    engineLog ??= { native: getNative().NativeLog.open(() => readLog()), reader: new Reader() };
  } else if (engineLog) {
    const closed = engineLog;
    engineLog = undefined;
    closed.native.close();
    readLog(closed);
  }
}

function write(level: Level, line: string): void {
  const isShown = level === "error" || level === "warn" || users.some(({ isVerbose }) => isVerbose);
  const stamped = (): string => `${new Date().toISOString()} ${level.toUpperCase().padStart(5)} roomcast: ${line}`;
  toLogger(current, level, `roomcast: ${line}`, () => isShown && toStderr(stamped()));
}

/** Calls `otherwise` if there is no logger, or if it fails. A broken logger must not end the process. */
function toLogger(logger: Logger | undefined, level: Level, text: string, otherwise: () => unknown): void {
  try {
    const result = logger ? logger[level]?.(text) : otherwise();
    if (result instanceof Promise) {
      result.catch(otherwise);
    }
  } catch {
    otherwise();
  }
}

function toStderr(line: string): void {
  const { pm_err_log_path: path } = process.env;
  if (isExiting && path && Object.hasOwn(process.stderr, "write")) {
    try {
      // PM2's own `write` is asynchronous.
      return appendFileSync(path, `${line}\n`);
    } catch {
      // The line goes to standard error.
    }
  }
  // Unlike `process.stderr.write`, a console ignores a closed pipe or a full disk.
  new console.Console(process.stderr).error("%s", line);
}
