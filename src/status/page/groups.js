// Groups the servers of a picture by failure domain: a band behind the servers of each domain, with its name.

// With more bands, the names would overlap, and are only tooltips.
const LABELLED_BANDS = 10;
const LONGEST_BAND_NAME = 16;
// The length of a name in the key, which fits the narrowest picture.
const LONGEST_KEY_NAME = 30;
const KEY_ROW_PX = 22;

/**
 * @param {Server[]} servers Those of one domain are neighbours, unless a partition has reordered them.
 * @param {Point[]} places The position of each server.
 * @param {number} radius The radius of a server's symbol.
 * @param {number} height The height of the picture. If the names do not fit, the bands get numbers, and a key follows below.
 * @returns {Record<"bands" | "labels", SVGElement[]> & { keyHeight: number }} The parts below and above the links.
 */
function drawGroups(servers, places, radius, height) {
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
  const labelled = runs.length > LABELLED_BANDS ? [] : runs;
  /** @param {(domain: string) => string} nameOf */
  const place = (nameOf) =>
    labelled.map(({ domain, points }) => {
      const name = nameOf(domain);
      return { name, center: insideOf(points, middle(places), name, radius) };
    });
  const named = place((domain) => bandName(domain, LONGEST_BAND_NAME));
  const keyed = areApart(named, places, radius) ? [] : [...new Set(labelled.map(({ domain }) => domain))];
  const shown = keyed.length ? place((domain) => `${keyed.indexOf(domain) + 1}`) : named;
  const labels = shown.map(({ name, center }) => svg("g", { class: "band-name" }, ...plate(center, name)));
  const key = keyed.map((domain, at) => {
    const y = height + KEY_ROW_PX * (at + 0.5);
    const name = svg("text", { x: 32, y: y + 4 }, bandName(domain, LONGEST_KEY_NAME));
    return svg("g", { class: "band-key" }, ...plate({ x: 16, y }, `${at + 1}`), name);
  });
  return { bands, labels: [...labels, ...key], keyHeight: KEY_ROW_PX * key.length };
}

/**
 * Whether no name covers another one, or a server.
 * @param {Array<{ name: string, center: Point }>} names
 * @param {Point[]} places
 * @param {number} radius
 */
function areApart(names, places, radius) {
  const boxes = [
    ...names.map(({ name, center }) => ({ center, half: plateHalves(name) })),
    ...places.map((center) => ({ center, half: { x: radius, y: radius } })),
  ];
  return boxes
    .slice(0, names.length)
    .every((one, at) =>
      boxes
        .slice(at + 1)
        .every(
          (other) =>
            Math.abs(one.center.x - other.center.x) >= one.half.x + other.half.x ||
            Math.abs(one.center.y - other.center.y) >= one.half.y + other.half.y,
        ),
    );
}

/**
 * Host names differ at the end of their first label, as in `ip-10-0-1-7.ec2.internal`.
 * @param {string} domain
 * @param {number} limit
 */
function bandName(domain, limit) {
  if (domain.length <= limit) return domain;
  const [host] = domain.split(".");
  return host.length < limit ? `${host}\u2026` : `\u2026${host.slice(1 - limit)}`;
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
  const [cos, sin, size] = [Math.cos(angle), Math.sin(angle), plateHalves(name)];
  // The nearest place at which the name is beside the band, or above or below it.
  const distance = Math.min((size.x + 2 * radius) / Math.abs(cos), (size.y + 2 * radius) / Math.abs(sin));
  return { x: x + cos * distance, y: y + sin * distance };
}
