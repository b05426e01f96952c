// Tells when another server has crashed or been cut off. Its last messages and commands may have reached only some servers, and after a crash no gap
// reports that. (pure)
//
// The cluster's events and its member list can each be ahead of the other, so both are used.

export class Crashes {
  /** By member id. */
  private readonly states = new Map<string, "running" | "leaving" | "crashed">();

  /** Takes a cluster event. Returns whether it shows a crash. */
  isShownBy(event: string, { id, state }: { id: string; state?: string }): boolean {
    const before = this.states.get(id);
    if (event === "leave") {
      this.states.delete(id);
    } else if (event === "join") {
      this.states.set(id, "running");
      // A new incarnation replaces one that has not left.
      return before === "running" || before === "leaving";
    } else if (event === "state" && before === "crashed" && (state === "suspect" || state === "dead")) {
      // The member list has shown this crash already.
      return false;
    } else if (event === "state" && state !== "dead") {
      this.states.set(id, state === "leaving" ? state : "running");
    } else if (event === "state" && before !== "leaving") {
      this.states.set(id, "crashed");
      return true;
    }
    return false;
  }

  /** Takes the member list. Returns whether it shows a new crash, also of a leaving server: one that says goodbye is never listed as dead. */
  isShownIn(members: { id: string; state: string }[]): boolean {
    const crashed = members.filter(({ id, state }) => state === "dead" && this.states.get(id) !== "crashed");
    crashed.forEach(({ id }) => this.states.set(id, "crashed"));
    return crashed.length > 0;
  }
}
