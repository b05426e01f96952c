// Notices a container whose stop signal cannot reach this process. The signal goes to process 1, and a shell with `-c` does not pass it on.

import { readFileSync } from "node:fs";
import { warn } from "../log";

/** Warns if the parent is such a shell, and is process 1 or the child of npm as process 1. `read` returns a file of `/proc`. */
export function checkParent(
  read = (file: string): string => readFileSync(`/proc/${file}`, "utf8"),
  parent = process.ppid,
): void {
  try {
    const isShell = /^([^\0]*\/)?(ba|da|a)?sh\0-c\0(?![^]*\btrap\b)/.test(read(`${parent}/cmdline`));
    const isBelowNpm = (): boolean =>
      /^PPid:\s+1$/m.test(read(`${parent}/status`)) && /^npm\b/.test(read("1/cmdline"));
    if (isShell && (parent === 1 || isBelowNpm())) {
      warn(
        "a shell keeps the container's SIGTERM from this process, so every stop is a crash: start node directly, or write `exec node` in the script",
      );
    }
  } catch {
    // Only Linux has these files.
  }
}
