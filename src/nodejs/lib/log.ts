// The log of this package and of the engine. There is one for the process, because the engine's lines do not belong to one node.

import { appendFileSync } from "node:fs";
import { type NativeLog, getNative } from "./native";
import { Reader } from "./records";
import { sleep } from "./timers";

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

/** How many warnings of a shutdown are repeated at the exit. The logger has had the older ones for longest. */
const MAX_LAST_WARNINGS = 100;
/** Control characters, line separators and bidirectional marks. */
const SPECIAL = /[\p{Control}\p{Bidi_Control}\u2028\u2029]/gu;

const users: LogUser[] = [];
/** The newest logger of the running nodes. It stays after the last one has stopped. */
let current: Logger | undefined;
let engineLog: { native: NativeLog; reader: Reader } | undefined;
let isExiting = false;
/** Once this package is about to end the process: the fallbacks of the warnings that a logger has taken, but may not have written. */
let lastWarnings: (() => void)[] | undefined;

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
  for (let round = 0; log && (round < 2 || log.native.piecesLeft() > 0); round++) {
    log.reader.refill((memory) => log.native.take(memory));
    while (
      log.reader.next(({ level }: { level: string }, line) =>
        write(level.toLowerCase() as Level, line.toString()),
      )
    ) {
      // Each call writes a line.
    }
  }
}

/** @internal Passes a warning of this package to the logger, or else emits it as a process warning. */
export function warn(unescaped: string, logger = current): void {
  const text = escape(unescaped);
  toLogger(logger, "warn", text, () => (isExiting ? toStderr(text) : process.emitWarning(text)));
}

/** @internal Writes a line at the level of the cluster's changes. */
export function inform(line: string): void {
  write("info", line);
}

/** @internal The process exits, so later lines must be written at once. */
export function noteExit(): void {
  isExiting = true;
  lastWarnings?.splice(0).forEach((fallBack) => fallBack());
}

/** @internal The process is about to end. No logger tells when a line is written, so its warnings from now on also go to standard error at the exit. */
export function keepLastWarnings(): void {
  if (!lastWarnings) {
    lastWarnings = [];
    process.on("exit", noteExit);
  }
}

/** @internal Gives an asynchronous logger this many milliseconds for the last warnings, if there are any. */
export async function waitForLogger(ms: number): Promise<void> {
  if (lastWarnings?.length) {
    await sleep(ms);
  }
}

/** @internal Reports an error without a later turn of the event loop, because the process may exit before that. */
export function reportAtExit(text: string): void {
  keepLastWarnings();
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

/** Clients choose names and cause errors that a line quotes. Their text must neither begin a line of its own, nor steer a terminal. */
function escape(text: string): string {
  return text.replace(SPECIAL, (letter) => `\\u${letter.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

function write(level: Level, unescaped: string): void {
  const line = escape(unescaped);
  const isShown = level === "error" || level === "warn" || users.some(({ isVerbose }) => isVerbose);
  const stamped = (): string =>
    `${new Date().toISOString()} ${level.toUpperCase().padStart(5)} roomcast: ${line}`;
  toLogger(current, level, `roomcast: ${line}`, () => isShown && toStderr(stamped()));
}

/** Calls `otherwise` if there is no logger, if it fails, or if the exit may cut it off. A broken logger must not end the process. */
function toLogger(logger: Logger | undefined, level: Level, text: string, otherwise: () => unknown): void {
  let hasFallenBack = false;
  const fallBack = (): void => {
    if (!hasFallenBack) {
      hasFallenBack = true;
      otherwise();
    }
  };
  try {
    const result = logger ? logger[level]?.(text) : otherwise();
    if (result instanceof Promise) {
      result.catch(fallBack);
    }
    if (logger && logger !== console && (level === "warn" || level === "error")) {
      // The loggers of winston and pino have these methods.
      keep(fallBack, result instanceof Promise || "write" in logger || "flush" in logger);
    }
  } catch {
    fallBack();
  }
}

/** For a warning that a logger has taken. During the exit, nobody can wait for an asynchronous logger, whoever ends the process. */
function keep(fallBack: () => void, isAsynchronous: boolean): void {
  if (isExiting && (lastWarnings || isAsynchronous)) {
    fallBack();
  } else if (lastWarnings && lastWarnings.push(fallBack) > MAX_LAST_WARNINGS) {
    lastWarnings.shift();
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
