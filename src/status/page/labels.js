// Chooses how servers are named where space is short.

const LABEL_HEIGHT_PX = 11;
const LONGEST_FULL_NAME = 20;

/**
 * The servers whose names fit around the circle: all of them, or else the notable ones that do not overlap.
 * @param {Server[]} servers
 * @param {number} radius
 * @returns {Set<Server>}
 */
function labelledServers(servers, radius) {
  const spacing = (2 * Math.PI * (radius + 13)) / servers.length;
  if (spacing >= LABEL_HEIGHT_PX) return new Set(servers);
  /** @type {number[]} */
  const taken = [];
  const notable = [
    ...servers.filter(isTroubled).sort((a, b) => b.cutFrom.length - a.cutFrom.length),
    ...servers.filter((server) => server.own),
  ];
  for (const at of notable.map((server) => servers.indexOf(server))) {
    const distances = taken
      .map((other) => Math.abs(other - at))
      .map((steps) => Math.min(steps, servers.length - steps));
    if (distances.every((steps) => steps * spacing >= LABEL_HEIGHT_PX)) taken.push(at);
  }
  return new Set(taken.map((at) => servers[at]));
}

/** @param {Server} server */
const isTroubled = (server) =>
  server.cutFrom.length > 0 ||
  !["good", "neutral"].includes(server.grade) ||
  server.isBlocked ||
  server.hasKeyConflict;

/**
 * Abbreviations of long server names, for running text.
 * @param {ServerReport[]} servers
 * @returns {Map<string, string>}
 */
function abbreviations(servers) {
  const names = shortNames(
    servers.map((server) => server.id),
    12,
  );
  return new Map(servers.map(({ id }, at) => [id, id.length > LONGEST_FULL_NAME ? names[at] : id]));
}

/** @type {(text: string, names: Map<string, string>) => string} */
const abbreviate = (text, names) => text.replace(/[\w.-]*\w/g, (word) => names.get(word) ?? word);
