// Tells from the cluster's events when another server has crashed or been cut off. Its last messages and commands may have reached only some servers,
// and after a crash no gap reports that. (pure)

export class Crashes {
  /** Whether each member is dead without a goodbye, by id. */
  private readonly isDead = new Map<string, boolean>();

  /** `isListedAsDead` tells a member's present state. One that says goodbye is removed as it becomes dead. */
  constructor(private readonly isListedAsDead: (id: string) => boolean) {}

  /** Takes a cluster event. Returns whether it is the first to show a crash. */
  isShownBy(event: string, { id, state }: { id: string; state?: string }): boolean {
    const wasDead = this.isDead.get(id);
    switch (event) {
      case "join":
        this.isDead.set(id, false);
        // A new incarnation replaces one that has not left.
        return wasDead === false;
      case "state": {
        const isDead = state === "dead" && this.isListedAsDead(id);
        this.isDead.set(id, isDead);
        return isDead && !wasDead;
      }
      case "leave":
        this.isDead.delete(id);
        return false;
      default:
        return false;
    }
  }
}
