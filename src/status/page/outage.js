// What the page shows while its own server does not answer: the last figures, marked as such, and where else to look.

/**
 * Withdraws the states that may have changed since the last answer.
 * @param {Topology} topology
 */
function markAsLastKnown(topology) {
  topology.isStale = true;
  for (const server of topology.servers.filter(isReachable)) {
    const state = server.own ? "no_answer" : "unknown";
    Object.assign(server, { state, label: stateName(state), grade: GRADES[state], lastLabel: server.label });
  }
  for (const link of topology.links) link.state = "unknown";
}

/**
 * @param {Topology} topology
 * @param {number} answeredAt On the clock of the browser.
 */
function showOutage({ isStale, servers }, answeredAt) {
  document.body.classList.toggle("stale", isStale);
  document.body.style.setProperty("--last-known", `" (last known, ${clock(answeredAt)})"`);
  // The workers of one application can share a status port.
  const own = servers.find((server) => server.own)?.status_address;
  const others = servers.filter(
    (it) => isStale && isRunning(it) && !it.own && (!own || it.status_address !== own),
  );
  $("elsewhere").hidden = !others.length;
  // Only a change is written, so that a link keeps the focus.
  const list = $("other-servers"),
    items = others.map(otherServer);
  if (list.textContent !== items.map((item) => item.textContent).join("")) list.replaceChildren(...items);
}

/** @param {Server} server */
function otherServer({ id, address, status_address }) {
  const place = status_address
    ? element("a", { href: `http://${status_address}/` }, status_address)
    : `on ${address.replace(/:\d+$/, "")}`;
  return element("li", {}, element("strong", {}, id), " ", place);
}
