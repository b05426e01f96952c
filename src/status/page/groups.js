// Groups the servers of a picture by failure domain: a band behind the servers of each domain, with its name.

// With more bands, the names would overlap, and are only tooltips.
const LABELLED_BANDS = 10;
const LONGEST_BAND_NAME = 16;

/**
 * @param {Server[]} servers Those of one domain are neighbours, unless a partition has reordered them.
 * @param {Point[]} places The position of each server.
 * @param {number} radius The radius of a server's symbol.
 * @returns {Record<"bands" | "labels", SVGElement[]>} The parts below and above the links.
 */
function drawGroups(servers, places, radius) {
  /** @type {Array<{ domain: string, points: Point[] }>} */
  const runs = [];
  servers.forEach(({ domain }, at) => {
    if (!domain) return;
    if (domain !== servers[at - 1]?.domain) runs.push({ domain, points: [] });
    runs.at(-1)?.points.push(places[at]);
  });
  const bands = runs.map(({ domain, points }) => {
    const d = `M${points.map(coordinates).join("L")}h0`;
    const attributes = { class: "band", d, "stroke-width": 3.8 * radius, "data-domain": domain };
    return svg("path", attributes, svg("title", {}, domain));
  });
  const labels = (runs.length > LABELLED_BANDS ? [] : runs).map(({ domain, points }) => {
    const name = bandName(domain);
    return svg("g", { class: "band-name" }, ...plate(insideOf(points, middle(places), name, radius), name));
  });
  return { bands, labels };
}

/**
 * Host names differ at the end of their first label, as in `ip-10-0-1-7.ec2.internal`.
 * @param {string} domain
 */
function bandName(domain) {
  if (domain.length <= LONGEST_BAND_NAME) return domain;
  const [host] = domain.split(".");
  return host.length < LONGEST_BAND_NAME ? `${host}\u2026` : `\u2026${host.slice(1 - LONGEST_BAND_NAME)}`;
}

/**
 * The place of a band's name: on its inner edge, because the names of the servers are outside.
 * @param {Point[]} points
 * @param {Point} center
 * @param {string} name
 * @param {number} radius
 * @returns {Point}
 */
function insideOf(points, center, name, radius) {
  const half = (points.length - 1) / 2;
  const { x, y } = middle([points[Math.floor(half)], points[Math.ceil(half)]]);
  const isCentered = Math.hypot(center.x - x, center.y - y) < 1;
  const angle = isCentered ? Math.PI / 2 : Math.atan2(center.y - y, center.x - x);
  return {
    x: x + Math.cos(angle) * (2 * radius + 3.4 * name.length),
    y: y + Math.sin(angle) * (2 * radius + 7),
  };
}
