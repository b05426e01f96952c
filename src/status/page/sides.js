// Lays out the picture: one circle of servers, or one for each side of a split.

class Sides {
  #near = new Picture($("near-picture"));
  #far = new Picture($("far-picture"));

  /** @param {Topology} topology */
  show({ servers, links }) {
    // After a rollout, the ended servers can outnumber the running ones. The table lists them all.
    const drawn =
      servers.length < MANY ? servers : servers.filter((server) => isRunning(server) || isTroubled(server));
    const near = sideOf(
        drawn.filter((server) => !isUnreachable(server)),
        links,
      ),
      far = sideOf(drawn.filter(isUnreachable), links);
    const isSplit = far.servers.length > 0;
    $("picture").classList.toggle("split", isSplit);
    $("picture").dataset.larger =
      near.servers.length > 2 * far.servers.length
        ? "near"
        : far.servers.length > 2 * near.servers.length
          ? "far"
          : "";
    for (const id of ["near-title", "divide", "far"]) $(id).hidden = !isSplit;
    const reachable = servers.filter(isReachable);
    write(
      $("near-title"),
      `Reachable: ${count(reachable.length, "server")}, ${count(clientsOf(reachable), "client")}`,
    );
    // The last figure from gossip, or 0 if there is none.
    const farClients = clientsOf(far.servers);
    write(
      $("far-title"),
      `Unreachable: ${count(far.servers.length, "server")}${farClients ? `, about ${count(farClients, "client")}` : ""}`,
    );
    const ids = drawn.map((server) => server.id);
    this.#near.show(near, ids, isSplit);
    this.#far.show(far, ids, isSplit);
    for (const item of $("legend").querySelectorAll("li"))
      item.hidden = !$("picture").querySelector(item.dataset.explains ?? "");
  }
}

/**
 * The given servers, and the links among them.
 * @param {Server[]} members
 * @param {Link[]} allLinks
 * @returns {Side}
 */
function sideOf(members, allLinks) {
  const ids = new Set(members.map((server) => server.id));
  const copies = new Map(
    members.map((server) => [server, { ...server, cutFrom: server.cutFrom.filter((id) => ids.has(id)) }]),
  );
  const links = allLinks.flatMap((link) => {
    const from = copies.get(link.from),
      to = copies.get(link.to);
    return from && to ? { ...link, from, to } : [];
  });
  const servers = [...copies.values()];
  // With many broken links, servers that have lost the same peers become neighbours, so that a cut between two zones is one band.
  if (links.filter((link) => link.state === "down").length > servers.length)
    servers.sort((a, b) => (a.cutFrom[0] ?? "").localeCompare(b.cutFrom[0] ?? ""));
  return { servers, links };
}
