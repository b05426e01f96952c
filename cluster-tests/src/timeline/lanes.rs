//! Draws the row of the network, and a lane for each server (pure).
//!
//! From the top, a lane has the process with the deliveries to its client, the room joins of that client, and the links.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;

use super::frame::{DETAILED, MARGIN, badge};
use super::model::{Kind, Lane, Mark, Model, Span, Track};
use super::notes::server_list;
use super::scale::{Cell, LEFT, MERGE, PLOT, Scale};
use super::state::SpanState;
use super::svg::{Rect, Svg, seconds, tooltip, wrap};
use crate::checker::Violation;

// Heights, in pixels.
const NETWORK: usize = 28;
const PROCESS: usize = 14;
const ROOMS: usize = 6;
const PEER: usize = 9;
const ALL_PEERS: usize = 15;
const GAP: usize = 12;

/// The width of a bar of deliveries.
const BIN: usize = 4;
/// The average width of a character in a label.
const CHAR: usize = 6;

/// A row of links.
struct Row {
    y: usize,
    height: usize,
    peers: Range<usize>,
    /// The number of peers in `peers`, which may contain the server itself.
    count: usize,
}

/// The height of the network row and all lanes.
pub(super) fn height(servers: usize) -> usize {
    lane_top(servers, servers)
}

/// `violations` are sorted by time.
pub(super) fn draw(svg: &mut Svg, model: &Model, violations: &[&Violation], scale: Scale, top: usize) {
    let servers = model.lanes.len();
    network(svg, model, scale, top);
    let peak = model.lanes.iter().flat_map(|lane| bins(lane, scale)).max().unwrap_or_default();
    for (server, lane) in model.lanes.iter().enumerate() {
        let y = top + lane_top(server, servers);
        let rows = rows(server, servers, y + PROCESS + ROOMS);
        svg.text("name", MARGIN, y + 11, &format!("s{server}"));
        process(svg, lane, scale, y);
        deliveries(svg, lane, scale, y, peak);
        for row in &rows {
            links(svg, lane, scale, row);
        }
        lane_marks(svg, lane, scale, y, &rows);
    }
    broken_promises(svg, violations, servers, scale, top);
}

/// Draws a line at the first violation, a frame around each lane that has one, and their marks.
fn broken_promises(svg: &mut Svg, violations: &[&Violation], servers: usize, scale: Scale, top: usize) {
    if let Some(first) = violations.first() {
        svg.path("moment", &format!("M{} {top}v{}", scale.x(first.at), height(servers)), "");
    }
    let mut by_server = BTreeMap::<Option<usize>, Vec<(usize, &Violation)>>::new();
    for (index, violation) in violations.iter().enumerate() {
        let server = violation.server.filter(|server| *server < servers);
        by_server.entry(server).or_default().push((index, violation));
    }
    for (server, violations) in by_server {
        let (y, height) = server
            .map_or((top, NETWORK), |server| (top + lane_top(server, servers), lane_height(servers) - GAP));
        if server.is_some() {
            let around =
                Rect { x: MARGIN - 5, y: y - 3, width: LEFT + PLOT - MARGIN + 9, height: height + 5 };
            svg.rect("culprit", around, "");
        }
        for group in scale.merge(&violations, 4 * MERGE, |(_, violation)| violation.at) {
            let lines =
                group.iter().map(|(_, violation)| format!("{}: {}", seconds(violation.at), violation.text));
            let (index, first) = group[0];
            badge(svg, index, scale.x(first.at), y + height / 2, &tooltip(lines));
            if group.len() > 1 {
                // At the right edge, the count stands before its mark.
                let x = scale.x(first.at);
                let x = if x + 2 * MERGE < LEFT + PLOT { x + 11 } else { x - 36 };
                svg.text("more", x, y + height / 2 + 4, &format!("+{}", group.len() - 1));
            }
        }
    }
}

fn lane_top(server: usize, servers: usize) -> usize {
    NETWORK + GAP + server * lane_height(servers)
}

fn lane_height(servers: usize) -> usize {
    let links = if servers <= DETAILED { servers.saturating_sub(1) * PEER } else { ALL_PEERS };
    PROCESS + ROOMS + links + GAP
}

fn rows(server: usize, servers: usize, y: usize) -> Vec<Row> {
    if servers > DETAILED {
        return vec![Row { y, height: ALL_PEERS - 1, peers: 0..servers, count: servers - 1 }];
    }
    let row = |(index, peer)| Row { y: y + index * PEER, height: PEER - 1, peers: peer..peer + 1, count: 1 };
    (0..servers).filter(|peer| *peer != server).enumerate().map(row).collect()
}

fn network(svg: &mut Svg, model: &Model, scale: Scale, y: usize) {
    svg.text("name", MARGIN, y + 18, "network");
    for Cell { x, width, spans } in scale.cells([(0, &model.network)]) {
        let (_, span) = spans[0];
        let class = if span.state == SpanState::Cut { "fault" } else { "slow" };
        let lines = [period(span)].into_iter().chain(span.detail.split("; ").map(str::to_owned));
        svg.rect(
            class,
            Rect { x, y, width, height: NETWORK },
            &tooltip(lines.collect::<Vec<_>>().into_iter()),
        );
        let chars = width.saturating_sub(6) / CHAR;
        if chars >= 4 {
            let lines = wrap(&span.detail, chars, 2);
            for (index, line) in lines.iter().enumerate() {
                svg.text("label", x + 4, y + 24 - 6 * lines.len() + 12 * index, line);
            }
        }
    }
    marks(svg, &model.notes.iter().collect::<Vec<_>>(), scale, y + NETWORK / 2);
}

fn process(svg: &mut Svg, lane: &Lane, scale: Scale, y: usize) {
    for Cell { x, width, spans } in scale.cells([(0, &lane.process)]) {
        let (_, span) = spans[0];
        let name = span.state.name();
        svg.rect(name, Rect { x, y, width, height: PROCESS }, &format!("{}: {name}", period(span)));
    }
}

fn bins(lane: &Lane, scale: Scale) -> [usize; PLOT / BIN] {
    let mut bins = [0; PLOT / BIN];
    for at in &lane.deliveries {
        bins[((scale.x(*at) - LEFT) / BIN).min(PLOT / BIN - 1)] += 1;
    }
    bins
}

/// `peak` is the largest bin of all lanes, so that they can be compared.
fn deliveries(svg: &mut Svg, lane: &Lane, scale: Scale, y: usize, peak: usize) {
    let bins = bins(lane, scale);
    let Some(most) = bins.into_iter().max().filter(|most| *most > 0) else { return };
    // The scale is a square root, so that the burst after a fault does not flatten the regular traffic.
    let heights = bins.map(|count| (count * PROCESS * PROCESS).div_ceil(peak).isqrt());
    let mut data = format!("M{LEFT} {}", y + PROCESS);
    for run in heights.chunk_by(|a, b| a == b) {
        let _ = write!(data, "V{}h{}", y + PROCESS - run[0], run.len() * BIN);
    }
    let _ = write!(data, "V{}z", y + PROCESS);
    let (total, bin) = (lane.deliveries.len(), seconds(scale.time(BIN)));
    svg.path("delivered", &data, &format!("{total} messages delivered, at most {most} in {bin}"));
}

fn links(svg: &mut Svg, lane: &Lane, scale: Scale, row: &Row) {
    let label = if row.count == 1 { format!("s{}", row.peers.start) } else { "peers".to_owned() };
    svg.text("peer", LEFT - 6, row.y + row.height / 2 + 3, &label);
    for cell in scale.cells(tracks(&lane.links, row)) {
        // Peers whose spans agree share a line, and the worst state comes first.
        let mut peers = BTreeMap::<_, Vec<usize>>::new();
        for (peer, span) in &cell.spans {
            peers.entry((span.state, period(span), &span.detail)).or_default().push(*peer);
        }
        let lines = peers.into_iter().rev().map(|((state, period, reason), peers)| {
            let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
            format!("{period}: {} {}{reason}", server_list(peers), state.name())
        });
        svg.group(&tooltip(lines), |svg| stack(svg, &cell, row));
    }
    for cell in scale.cells(tracks(&lane.paths, row)) {
        stack(svg, &cell, row);
    }
}

fn tracks<'m>(all: &'m BTreeMap<usize, Track>, row: &Row) -> impl Iterator<Item = (usize, &'m Track)> {
    all.range(row.peers.clone()).map(|(peer, track)| (*peer, track))
}

/// Divides the height of a cell among the states by their share of the peers, the worst at the bottom. One peer of many stays visible.
fn stack(svg: &mut Svg, cell: &Cell<'_>, row: &Row) {
    let mut counts = BTreeMap::<SpanState, usize>::new();
    for (_, span) in &cell.spans {
        *counts.entry(span.state).or_default() += 1;
    }
    let (mut peers, mut filled) = (0, 0);
    for (state, count) in counts.into_iter().rev() {
        peers += count;
        let level = (peers * row.height / row.count).max(3).min(row.height);
        if level > filled {
            let rect =
                Rect { x: cell.x, y: row.y + row.height - level, width: cell.width, height: level - filled };
            svg.rect(state.name(), rect, "");
        }
        filled = level;
    }
}

fn lane_marks(svg: &mut Svg, lane: &Lane, scale: Scale, top: usize, rows: &[Row]) {
    let mut series = BTreeMap::<(Kind, usize), Vec<&Mark>>::new();
    for mark in &lane.marks {
        let position = match mark.kind {
            Kind::Room => (Kind::Room, top + PROCESS + ROOMS / 2),
            Kind::Member(peer) => {
                let Some(row) = rows.iter().find(|row| row.peers.contains(&peer)) else { continue };
                (Kind::Member(row.peers.start), row.y + row.height / 2)
            }
            // A loss is often reported right after a start, so it stands above that mark.
            Kind::Loss => (Kind::Loss, top + 2),
            kind => (kind, top + PROCESS / 2),
        };
        series.entry(position).or_default().push(mark);
    }
    for ((_, y), series) in series {
        marks(svg, &series, scale, y);
    }
}

/// Draws marks of one kind, which are sorted by time.
fn marks(svg: &mut Svg, marks: &[&Mark], scale: Scale, y: usize) {
    for group in scale.merge(marks, MERGE, |mark| mark.at) {
        let lines = group.iter().map(|mark| format!("{}: {}", seconds(mark.at), mark.text));
        svg.symbol(group[0].kind.symbol(), scale.x(group[0].at), y, &tooltip(lines));
    }
}

fn period(span: &Span) -> String {
    match span.to {
        Some(to) => format!("{:.3}–{}", span.from.as_secs_f64(), seconds(to)),
        None => format!("from {}", seconds(span.from)),
    }
}
