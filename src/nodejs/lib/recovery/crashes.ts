// Tells from the cluster's events when another server is gone for good without a goodbye. Its last messages and commands may have reached only some
// servers, and no gap reports that. Until then it is listed as dead, and may still return with them: see `catchUp`. (pure)

export class Crashes {
  /** Whether each member is dead without a goodbye, by id. */
  private readonly isDead = new Map<string, boolean>();

  /** `isListed` tells whether a server is a member now. One that says goodbye is removed as it becomes dead. */
  constructor(private readonly isListed: (id: string) => boolean) {}

  /** Takes a cluster event. Returns whether it shows that a server has crashed. */
  isShownBy(event: string, { id, state }: { id: string; state?: string }): boolean {
    const wasDead = this.isDead.get(id);
    switch (event) {
      case "join":
        this.isDead.set(id, false);
        // A new incarnation replaces one that has not left.
        return wasDead !== undefined;
      case "state":
        this.isDead.set(id, state === "dead" && this.isListed(id));
        return false;
      case "leave":
        this.isDead.delete(id);
        return wasDead === true;
      default:
        return false;
    }
  }
}
