// The picture: the servers on a circle, in the order of their domains and names, and the links between them.
const SVG = "http://www.w3.org/2000/svg";
// From so many servers on, names stand along the radius.
const MANY = 17;
// Up to so many, round trips stand at the links.
const FEW = 8;

function svg(tag, attributes = {}, ...children) {
  const made = document.createElementNS(SVG, tag);
  for (const name in attributes) if (attributes[name] !== undefined) made.setAttribute(name, attributes[name]);
  made.append(...children);
  return made;
}

// What all names begin with says nothing: of `chat-7d9f-x2x4z` the end does.
function shortNames(ids, limit) {
  let prefix = ids.length > 1 ? ids[0] : "";
  for (const id of ids) while (!id.startsWith(prefix)) prefix = prefix.slice(0, -1);
  prefix = /^.*[-._]/.exec(prefix)?.[0] ?? "";
  if (prefix.length < 4) prefix = "";
  const ends = ids.map(id => id.slice(id.lastIndexOf("-") + 1));
  const endsDiffer = new Set(ends).size === ids.length;
  return ids.map((id, at) => {
    const rest = id.slice(prefix.length);
    const cut = rest.length > limit;
    if (cut && endsDiffer && ends[at].length >= 4 && ends[at].length < limit) return `\u2026${ends[at]}`;
    return (prefix || cut ? "\u2026" : "") + (cut ? rest.slice(1 - limit) : rest);
  });
}

// Wide letters take more space than the limit of characters allows for.
function fit(label, width) {
  const isOutside = ({ x, width: own }) => x < 0 || x + own > width;
  while (label.textContent.length > 4 && isOutside(label.getBBox())) label.textContent = `\u2026${label.textContent.slice(2)}`;
}

function shape({ state, outdated, grade }, x, y, r) {
  const diamond = `M${x} ${y - 1.3 * r}l${1.3 * r} ${1.3 * r}l${-1.3 * r} ${1.3 * r}l${-1.3 * r} ${-1.3 * r}z`;
  switch (state) {
    case "ready": case "live": return outdated ? svg("path", { class: "node outdated", d: diamond }) : svg("circle", { class: "node live", cx: x, cy: y, r });
    case "too_old": return svg("path", { class: "node too-old", d: diamond });
    case "starting": case "unreachable": return svg("circle", { class: `node ${state}`, cx: x, cy: y, r: r - 1 });
    case "leaving": return svg("path", { class: "node leaving", d: `M${x - r} ${y - r}h${2 * r}v${2 * r}h${-2 * r}z` });
    case "ended": return svg("path", { class: `node ended ${grade}`, d: `M${x - r} ${y - r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}` });
    default: return svg("path", { class: "node suspect", d: `M${x} ${y - 1.25 * r}l${1.2 * r} ${2.2 * r}h${-2.4 * r}z` });
  }
}

// Two servers lie beside each other; others begin at the top. A few of them fill the height, whatever their number.
function circle(count, width, height, rx, ry) {
  const start = count === 2 ? Math.PI : -Math.PI / 2;
  const angles = Array.from({ length: count }, (_, at) => start + 2 * Math.PI * at / count);
  const sines = angles.map(Math.sin);
  const [top, bottom] = count > 2 && count < MANY ? [Math.min(...sines), Math.max(...sines)] : [-1, 1];
  const middle = (top + bottom) / 2, stretch = 2 / (bottom - top);
  const size = count === 1 ? 0 : 1;
  return angles.map((angle, at) => ({
    angle, x: width / 2 + size * rx * Math.cos(angle), y: height / 2 + size * ry * (sines[at] - middle) * stretch,
  }));
}

class Picture {
  constructor(box) {
    this.box = box;
    new ResizeObserver(() => this.draw()).observe(box);
  }

  show({ servers, links }, ids, split) {
    Object.assign(this, { servers, links, ids, split });
    this.draw();
  }

  draw() {
    const { servers, links, ids, split, box } = this;
    const width = Math.round(box.clientWidth);
    if (!servers?.length || !width) return box.replaceChildren();
    const narrow = width < 560;
    const many = servers.length >= MANY || (narrow && servers.length > 6);
    const timed = !narrow && servers.length <= 40;
    const tallest = servers.length === 1 ? 130 : servers.length === 2 && split ? 160 : 460;
    const height = Math.round(many ? Math.min(width, servers.length > 60 ? 600 : 520) : Math.min(Math.max(width * .62, 300), tallest));
    const space = many ? (narrow ? 68 : timed ? 118 : 90) : 56;
    const side = many ? Math.min(width, height) / 2 - space : Math.min(width / 2 - (narrow ? 104 : 170), height * .6);
    const short = shortNames(ids, many ? (narrow ? 9 : 12) : narrow ? 12 : 20);
    const names = servers.map(server => short[ids.indexOf(server.id)]);
    const places = circle(servers.length, width, height, side, many ? side : height / 2 - space);
    const labelled = many ? labelledServers(servers, side) : new Set(servers);
    const r = many ? Math.max(2.5, Math.min(6, 2.6 * side / servers.length)) : 10;
    const { bands, labels, keyHeight } = drawGroups(servers, places, r, height);
    const root = svg("svg", { viewBox: `0 0 ${width} ${height + keyHeight}`, role: "img", "aria-label": describe(servers, links), class: many ? "many" : undefined });
    root.append(...bands, ...drawMesh({ servers, links }, places, !many && !labels.length && servers.length <= (narrow ? 4 : FEW)), ...labels);
    servers.forEach((server, at) => root.append(this.server(server, places[at], labelled.has(server) ? names[at] : "", many, narrow, width, r, timed)));
    box.replaceChildren(root);
    if (!many) root.querySelectorAll("[data-node] text:not(.sub)").forEach(label => fit(label, width));
  }

  server(server, { x, y, angle }, name, many, narrow, width, r, timed) {
    const group = svg("g", { "data-node": server.id, "data-state": server.state, class: server.cutFrom.length ? "cut-off" : undefined }, svg("title", {}, server.id));
    if (server.own) group.append(svg("circle", { class: "ring", cx: x, cy: y, r: r + (many ? 4 : 6) }));
    const label = svg("text", { class: `${server.own ? "own" : ""}${many ? " small" : ""}` }, name);
    group.append(shape(server, x, y, r), label);
    if (many) {
      const left = Math.cos(angle) < -1e-9;
      const turn = angle * 180 / Math.PI + (left ? 180 : 0);
      if (timed) label.append(svg("tspan", { class: "sub", dx: 5, fill: "var(--soft)" }, roundTrip(server.link?.round_trip_us)));
      label.setAttribute("transform", `translate(${x.toFixed(1)} ${y.toFixed(1)}) rotate(${turn.toFixed(2)})`);
      label.setAttribute("x", left ? -13 : 13);
      label.setAttribute("y", 4);
      label.setAttribute("text-anchor", left ? "end" : "start");
      return group;
    }
    const cos = Math.cos(angle), sin = Math.sin(angle);
    const side = Math.abs(cos) < .35 ? "middle" : cos < 0 ? "end" : "start";
    const tx = side === "middle" ? x : x + Math.sign(cos) * 22;
    const ty = side === "middle" ? (sin < 0 ? y - 38 : y + 32) : y - 2;
    const state = GRADES[server.state] === "good" ? count(server.clients, "client") : server.label;
    // A phone has no space for both.
    const sub = [server.own ? "this server" : "", server.own && narrow ? "" : state, server.outdated && !narrow ? server.version : ""];
    label.setAttribute("x", Math.min(Math.max(tx, 4), width - 4));
    label.setAttribute("y", ty);
    label.setAttribute("text-anchor", side);
    group.append(svg("text", { class: "sub", x: tx, y: ty + 15, "text-anchor": side }, sub.filter(Boolean).join(", ")));
    return group;
  }
}

// The picture in words.
function describe(servers, links) {
  const by = states => [...new Set(states)].map(name => `${states.filter(state => state === name).length} ${name}`).join(", ");
  return `${count(servers.length, "server")}: ${by(servers.map(server => server.label))}. Links: ${by(links.map(link => link.state)) || "none"}.`;
}
