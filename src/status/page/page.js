// Asks this server for its status once a second, while somebody looks.
const POLL_MS = 1000;
// A server that answers later than this does not answer.
const ANSWER_MS = 4000;
const KEPT_EVENTS = 200;

const base = location.pathname.replace(/\/?$/, "/");
const overview = new Overview(`${base}cluster`);
let polling = null, paused = false, lastGood = null, before = null;

function freshness(state, text) {
  $("freshness").dataset.state = state;
  write($("freshness"), text);
}

async function poll() {
  clearTimeout(polling);
  if (document.hidden || paused) return;
  try {
    const answer = await fetch(`${base}status`, { cache: "no-store", signal: AbortSignal.timeout(ANSWER_MS) });
    if (!answer.ok) throw new Error(answer.status);
    const report = await answer.json();
    if (paused) return;
    if (!before || before.node === report.node || performance.now() - before.at > STICKY_MS) show(report);
    overview.setStatus(before);
    lastGood = Date.now();
    freshness("live", "live");
  } catch {
    if (paused) return;
    overview.setStatus(null);
    freshness("stale", lastGood ? `stale since ${clock(lastGood)}: the server does not answer` : "the server does not answer");
  }
  clearTimeout(polling);
  polling = setTimeout(poll, POLL_MS);
}

function show(report) {
  const { cluster } = report;
  write($("cluster"), cluster);
  document.title = `${cluster} \u2013 roomcast`;
  notices(report);
  report.at = performance.now();
  const known = baseline(before, report);
  changes(known, report).forEach(happened);
  before = report;
}

function notices({ seeds }) {
  const list = seeds.filter(seed => seed.last_error).map(seed => `the last lookup of ${seed.source} failed: ${seed.last_error}`);
  if (list.join("\n") === notices.shown) return;
  notices.shown = list.join("\n");
  $("notices").replaceChildren(...list.map(text => element("p", { className: "notice" }, text)));
}

// What has changed between two reports, oldest first: when, how bad it is, the sentence, and more about it.
function changes(old, now) {
  const ago = ms => Date.now() - ms, list = [];
  for (const { id, incarnation, state, since_ms_ago, address } of now.members) {
    const was = old.members.find(member => member.id === id);
    // Of a server that is dead already, only the time of its death is known.
    if (!was && state === "live") list.push([ago(since_ms_ago), "good", `${id} joined`, address]);
    else if (was && was.incarnation !== incarnation) list.push([ago(since_ms_ago), "neutral", `${id} was restarted`]);
  }
  for (const { id } of old.members) {
    if (!now.members.some(member => member.id === id)) list.push([ago(0), "neutral", `${id} is not listed any more`]);
  }
  for (const { peer, incarnation, state, uptime_ms, lost_sent, lost_received } of now.links) {
    const was = old.links.find(link => link.peer === peer && link.incarnation === incarnation) ?? { lost_sent: 0, lost_received: 0 };
    // When a link ended that was never seen is not known.
    if (state !== was.state && (was.state || uptime_ms !== null)) list.push([ago(uptime_ms ?? 0), state === "up" ? "good" : "neutral", `link to ${peer} is ${state}`]);
    const lost = lost_sent + lost_received - was.lost_sent - was.lost_received;
    if (lost > 0 && was.state) list.push([ago(0), "bad", `${count(lost, "frame")} to or from ${peer} lost`]);
  }
  return list.sort(([a], [b]) => a - b);
}

function happened([at, grade = "warn", text, more]) {
  const time = element("time", { dateTime: new Date(at).toISOString() }, clock(at));
  const list = $("events");
  list.prepend(element("li", { className: `${grade} fresh` }, time, text, ...(more ? [element("span", { className: "why" }, `: ${more}`)] : [])));
  setTimeout(item => item.classList.remove("bad", "warn"), at + RECENT_MS - Date.now(), list.firstChild);
  while (list.children.length > KEPT_EVENTS) list.lastChild.remove();
}

$("pause").onclick = () => {
  paused = !paused;
  $("pause").setAttribute("aria-pressed", paused);
  if (paused) freshness("paused", "paused");
  overview.setPaused(paused);
  poll();
};

document.addEventListener("visibilitychange", poll);
document.addEventListener("visibilitychange", () => overview.setPaused(paused));
overview.setPaused(paused);
poll();
