// The tiles: totals of the whole cluster.

/** @param {Topology} topology */
function showTiles({ servers, links }) {
  const running = servers.filter(isRunning), reachable = servers.filter(isReachable), unreachable = servers.filter(isUnreachable);
  const live = reachable.filter(server => !["no_answer", "suspect"].includes(server.state)).length;
  const ended = servers.length - running.length;
  const [up, down, connecting, unknown] = ["up", "down", "connecting", "unknown"].map(state => links.filter(link => link.state === state).length);
  const linkNote = down ? `${number(down)} down` : unknown ? `${number(unknown)} not known` : connecting ? `${number(connecting)} connecting` : "";
  const answered = servers.filter(server => server.metrics).length;
  /**
   * A sum of metrics, which says so if it does not cover all servers.
   * @param {string} value
   * @param {string} note
   * @returns {[string, string]}
   */
  const measured = (value, note) => answered ? [value, answered < running.length ? `${answered} of ${running.length} servers` : note] : [none, "not known"];
  const dropped = total(servers, "dropped"), lost = total(servers, "lost");
  const rates = `${compact(total(servers, "emits_per_second"))} / ${compact(total(servers, "delivered_per_second"))}`;
  /** @type {[name: string, value: string, note: string, isBad?: boolean][]} */
  const tiles = [
    ["Live servers", `${live} of ${running.length}`, ended ? `${ended} ended` : "", live < running.length],
    ["Links up", links.length < 1000 ? `${up} of ${links.length}` : number(up), linkNote || "in the cluster", down > 0],
    ["Clients", number(clientsOf(reachable)), unreachable.length ? `${reachable.length} of ${running.length} servers` : "on all servers"],
    ["Rooms", number(sum(reachable.map(server => server.rooms))), "sum over servers"],
    ["Backlog", ...measured(bytes(total(servers, "backlog_bytes")), count(total(servers, "backlog_frames"), "frame"))],
    ["Dropped", ...measured(number(dropped), "since start"), dropped > 0],
    ["Lost in gaps", ...measured(number(lost), "since start"), lost > 0],
    ["Messages out / in", ...measured(rates, "a second")],
  ];
  const list = $("tiles");
  if (!list.children.length) {
    list.append(...tiles.map(() => element("div", {}, element("dt"), element("dd"), element("dd", { className: "note" }))));
  }
  tiles.forEach(([name, value, note, isBad], at) => {
    const tile = list.children[at];
    tile.className = isBad ? "bad" : "";
    [name, value, note].forEach((text, part) => write(tile.children[part], text));
  });
}

/** @param {number} rate */
const compact = rate => rate < 1000 ? perSecond(rate) : rate.toLocaleString("en", { notation: "compact" });
