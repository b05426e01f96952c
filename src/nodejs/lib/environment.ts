// `process.env` differs from the environment of the operating system in worker threads, in Bun, and under test runners.

/** The variables of this thread, for the engine. */
export function readEnvironment(): Record<string, string> {
  // The engine takes only well-formed text, and a program can put anything into an object that replaces `process.env`.
  const wellFormed = (value: unknown): string => Buffer.from(String(value)).toString();
  const variables = Object.entries(process.env).filter(([, value]) => value !== undefined);
  return Object.fromEntries(variables.map(([name, value]) => [wellFormed(name), wellFormed(value)]));
}
