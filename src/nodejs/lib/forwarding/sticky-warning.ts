// The warning for setups in which requests cannot be forwarded.

import { warn } from "../log";

/** The problems that have been reported, by subject. They are fixed texts, so each set stays small. */
const reported = new WeakMap<object, Set<string>>();

/** Warns once for each subject, such as an engine.io server, and problem. `problem` continues "roomcast cannot forward". */
export function warnSticky(subject: object, problem: string): void {
  const problems = reported.get(subject) ?? new Set();
  if (problems.has(problem)) {
    return;
  }
  reported.set(subject, problems.add(problem));
  warn(
    `roomcast cannot forward ${problem}: long-polling needs sticky sessions in the load balancer. ` +
      "The option anyServer: false of createAdapter hides this warning",
  );
}
