// Tables whose rows stay the same elements while their content changes: focus and selection stay where they are.
class Table {
  // A column: its name, whether it holds numbers, and what a cell of a row shows: text, an element, or [main, small].
  constructor(table, caption, columns) {
    Object.assign(this, { columns, rows: new Map() });
    table.setAttribute("role", "table");
    table.caption.textContent = caption;
    const heads = columns.map(({ name, number }) =>
      element("th", { scope: "col", role: "columnheader", className: number ? "number" : "" }, name));
    this.body = element("tbody", { role: "rowgroup" });
    table.append(element("thead", { role: "rowgroup" }, element("tr", { role: "row" }, ...heads)), this.body);
  }

  // `rows` are [key, row].
  show(rows) {
    const gone = new Set(this.rows.keys());
    rows.forEach(([key, row], place) => {
      gone.delete(key);
      let tr = this.rows.get(key);
      if (!tr) {
        tr = element("tr", { role: "row", dataset: { row: key } }, ...this.columns.map(column => this.cell(column)));
        this.rows.set(key, tr);
      }
      this.columns.forEach((column, at) => this.fill(tr.cells[at], column.cell(row, tr.cells[at])));
      if (this.body.children[place] !== tr) this.body.insertBefore(tr, this.body.children[place] ?? null);
    });
    for (const key of gone) {
      this.rows.get(key).remove();
      this.rows.delete(key);
    }
  }

  cell({ name, number, head, wide }) {
    const className = `${number ? "number" : ""}${wide ? " wide" : ""}`;
    return head
      ? element("th", { scope: "row", role: "rowheader", className })
      : element("td", { role: "cell", className, dataset: { label: name } });
  }

  fill(cell, content) {
    const parts = Array.isArray(content) ? content : [content];
    const key = parts.map(part => part?.outerHTML ?? part ?? "").join("\n");
    if (cell.shown === key) return;
    cell.shown = key;
    const [main, small] = parts;
    cell.replaceChildren(main ?? "", ...(small ? [element("small", {}, small)] : []));
  }
}

const none = "\u2013";
const sum = values => values.reduce((sum, value) => sum + value, 0);

// Red where it is more than nothing.
function trouble(cell, value, text = number(value)) {
  cell.classList.toggle("bad", value > 0);
  return text;
}

function drops(link) {
  const reasons = Object.entries(link.drops).filter(([, value]) => value > 0);
  return reasons.map(([reason, value]) => `${reason.replaceAll("_", " ")} ${number(value)}`).join(", ");
}

function linkTable() {
  return new Table($("links"), "What this server has for each of the others", [
    { name: "To", head: true, cell: link => link.peer },
    { name: "State", cell: link => stateOf(link.state) },
    { name: "Round trip", number: true, cell: link => roundTrip(link.round_trip_us) || none },
    { name: "Up for", number: true, cell: link => link.uptime_ms === null ? none : duration(link.uptime_ms) },
    { name: "Times linked", number: true, cell: link => number(link.links) },
    { name: "Queued", number: true, cell: link => [bytes(link.queue_bytes), count(link.queue_frames, "frame")] },
    { name: "Drops", number: true, cell: (link, cell) => [trouble(cell, Number(link.isDropping), number(sum(Object.values(link.drops)))), drops(link)] },
    { name: "Lost to / from", number: true, cell: (link, cell) =>
      trouble(cell, Number(link.isLosing), `${number(link.lost_sent)} / ${number(link.lost_received)}`) },
  ]);
}
