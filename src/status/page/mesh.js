// Draws the links between the servers of a picture.

// Up to this many broken links, each has a cross.
const MARKED_LINKS = 12;

/**
 * From `MANY` servers on, a disc stands for the links that are up: 100 servers have 4,950.
 * @param {Side} side
 * @param {Point[]} places The position of each server.
 * @param {boolean} hasRoundTrips Whether there is space for the round trips of the own links.
 * @returns {SVGElement[]}
 */
function drawMesh({ servers, links }, places, hasRoundTrips) {
  const isMany = servers.length >= MANY;
  /** @param {Link} link */
  const ends = (link) => [link.from, link.to].map((end) => places[servers.indexOf(end)]);
  const center = middle(places);
  /**
   * On a crowded circle, links bend towards the center: a straight line between neighbours would be hidden behind the servers.
   * @param {Link} link
   */
  const bend = (link) => (isMany ? middle([...ends(link), center]) : middle(ends(link)));
  /** @param {Link} link */
  const line = (link) =>
    `M${ends(link)
      .map(coordinates)
      .join(`Q${coordinates(bend(link))} `)}`;
  const [up, unknown, connecting, down] = ["up", "unknown", "connecting", "down"].map((state) =>
    links.filter((link) => link.state === state),
  );
  /** @param {Link[]} group */
  const draw = (group) => {
    if (!group.length) return [];
    const { state } = group[0];
    if (group.length > MARKED_LINKS)
      return [
        svg("path", {
          class: `link ${state} ${group.length > 200 ? "dense" : "bundle"}`,
          d: group.map(line).join(""),
        }),
      ];
    return group.map((link) =>
      svg("path", {
        class: `link ${state}`,
        d: line(link),
        "data-from": link.from.id,
        "data-to": link.to.id,
      }),
    );
  };
  const disc = svg("path", {
    class: up.length > unknown.length ? "disc up" : "disc",
    d: `M${places.map(coordinates).join("L")}z`,
  });
  const parts = [...(isMany ? [disc] : [...draw(unknown), ...draw(up)]), ...draw(connecting), ...draw(down)];
  for (const link of hasRoundTrips ? up : []) {
    const [near, far] = link.from.own ? [link.from, link.to] : [link.to, link.from];
    const time = near.own ? roundTrip(far.link?.round_trip_us) : "";
    if (time) parts.push(...plate(middle(ends(link)), time));
  }
  for (const { x, y } of down.length <= MARKED_LINKS
    ? down.map((link) => middle([middle(ends(link)), bend(link)]))
    : []) {
    parts.push(
      svg("circle", { class: "plate", cx: x, cy: y, r: 9 }),
      svg("path", { class: "cut", d: `M${x - 5} ${y - 5}l10 10m0 -10l-10 10` }),
    );
  }
  if (isMany && !down.length) {
    const lines = [
      up.length && `${count(up.length, "link")} up`,
      unknown.length && `${count(unknown.length, "link")} not known`,
    ];
    parts.push(
      ...lines
        .flatMap((text) => text || [])
        .flatMap((text, at) => plate({ x: center.x, y: center.y + 20 * at }, text)),
    );
  }
  return parts;
}

/**
 * Text on a background that hides the lines behind it.
 * @param {Point} center
 * @param {string} text
 */
function plate({ x, y }, text) {
  const half = plateHalves(text);
  return [
    svg("rect", {
      class: "plate",
      x: x - half.x,
      y: y - half.y,
      width: 2 * half.x,
      height: 2 * half.y,
      rx: 4,
    }),
    svg("text", { class: "time", x, y: y + 4, "text-anchor": "middle" }, text),
  ];
}

/** @type {(text: string) => Point} */
const plateHalves = (text) => ({ x: 4 + 3.4 * text.length, y: 9 });

/** @param {Point[]} points @returns {Point} */
const middle = (points) => ({
  x: sum(points.map(({ x }) => x)) / points.length,
  y: sum(points.map(({ y }) => y)) / points.length,
});

/** @param {Point} point */
const coordinates = ({ x, y }) => `${x.toFixed(1)} ${y.toFixed(1)}`;
