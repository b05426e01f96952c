// The server that answers `/status`: its line in the header, and its links. The states are those of the rest of the page.

class OwnServer {
  #links = linkTable();
  /** @type {StatusReport | null} */
  #before = null;
  /**
   * When the counters of each listed link last rose, on the clock of the browser. `/status` has no such times.
   * @type {Map<string, { lostAt?: number, droppedAt?: number }>}
   */
  #trouble = new Map();

  /**
   * @param {StatusReport} status
   * @param {Topology} topology
   */
  show(status, { servers, links, isStale }) {
    const { node, version } = status;
    const own = servers.find((server) => server.id === node);
    write($("self"), node);
    write($("version"), `\u2013 version ${version}${own ? `, ${own.label}` : ""}`);
    write($("links-title"), `Links of ${node}`);
    this.#noteTrouble(status);
    const ownLinks = links.filter(({ from, to }) => from === own || to === own);
    this.#links.show(
      status.links.map((link) => {
        const drawn = ownLinks.find(({ from, to }) => [from.id, to.id].includes(link.peer));
        const isNew =
          !servers.some((server) => server.id === link.peer) && (link.state !== "down" || !link.links);
        const state = drawn?.state ?? (isStale ? "unknown" : isNew ? "connecting" : "closed");
        const { lostAt, droppedAt } = this.#trouble.get(link.peer) ?? {};
        // A connection to a stalled server stays open for a while, with its last round trip.
        const times = state === "up" ? {} : { round_trip_us: null, uptime_ms: null };
        return [
          link.peer,
          {
            ...link,
            ...times,
            state,
            isLosing: isRecent(lostAt, Date.now()),
            isDropping: isRecent(droppedAt, Date.now()),
          },
        ];
      }),
    );
  }

  /** @param {StatusReport} status */
  #noteTrouble(status) {
    const known = this.#before?.started_unix_ms === status.started_unix_ms ? this.#before.links : [];
    this.#trouble = new Map(
      status.links.map((link) => {
        const was = known.find(
          ({ peer, incarnation }) => peer === link.peer && incarnation === link.incarnation,
        );
        if (!was) return [link.peer, {}];
        const times = { ...this.#trouble.get(link.peer) };
        if (link.lost_sent + link.lost_received > was.lost_sent + was.lost_received)
          times.lostAt = Date.now();
        if (link.drops.too_large > was.drops.too_large) times.droppedAt = Date.now();
        return [link.peer, times];
      }),
    );
    this.#before = status;
  }
}
