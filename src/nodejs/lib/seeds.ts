// Calls the application's seed function. The engine decides when, and treats the result like a DNS response. A failure is reported, never thrown.

/** Returns the current seeds, each as `host:port` or `host:first-last`. */
export type SeedFunction = () => readonly string[] | Promise<readonly string[]>;

/** The maximum length of an error message, which appears in the log and on the status endpoint. */
const MAX_ERROR_LENGTH = 200;

/** Never rejects: `set` gets the seeds, or the reason why there are none. */
export async function lookUpSeeds(
  seeds: SeedFunction,
  set: (seeds: string[], error?: string) => void,
): Promise<void> {
  try {
    // The first call comes after the constructor, so that the function can use the server.
    const found: unknown = await Promise.resolve().then(() => seeds());
    if (!Array.isArray(found) || !Array.from(found).every((seed) => typeof seed === "string")) {
      throw new TypeError('expected it to return an array of strings, like ["10.0.0.7:7946"]');
    }
    set(found);
  } catch (error) {
    set([], describe(error).replace(/\s+/g, " ").slice(0, MAX_ERROR_LENGTH));
  }
}

/** An `AggregateError` of a failed connection has no message, and `fetch` has the reason as the cause. */
function describe(error: any): string {
  const text = (of: any): string | undefined =>
    [of?.message, of?.code, of].find((it) => typeof it === "string" && it !== "");
  return [text(error) ?? "unknown error", text(error?.cause)].filter(Boolean).join(": ");
}
