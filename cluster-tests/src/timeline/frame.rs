//! Draws the heading with the verdict, the time axis and the legend (pure).

use super::scale::{LEFT, MERGE, PLOT, Scale};
use super::svg::{Rect, Svg, seconds, shorten, wrap};
use crate::checker::Violation;

/// Up to this number of servers, a lane has one row for each peer. With more, all peers share a row.
pub(super) const DETAILED: usize = 6;
/// The left margin, in pixels.
pub(super) const MARGIN: usize = 12;
/// The maximum number of violations whose text is printed.
const LISTED: usize = 5;
/// The maximum number of lines per violation, and of characters per line.
const SENTENCE_LINES: usize = 3;
const LINE_CHARS: usize = 134;
/// The height of a line of text.
const LINE: usize = 15;

/// How the legend shows an item.
enum Sample {
    /// A rectangle of this CSS class.
    Fill(&'static str),
    /// The symbol with this id, whose origin is so far below the top of the line.
    Symbol(&'static str, usize),
}

/// Draws the title, the verdict and the sentences of the first violations. Returns the top of the plot.
pub(super) fn heading(svg: &mut Svg, title: &str, violations: &[&Violation]) -> usize {
    svg.text("heading", MARGIN, 26, &shorten(title, 64));
    let (class, verdict) = match violations.len() {
        0 => ("pass", "every promise was kept".to_owned()),
        1 => ("fail", "failed".to_owned()),
        count => ("fail", format!("failed: {count} broken promises")),
    };
    svg.text(class, LEFT + PLOT, 26, &verdict);
    let mut y = 38;
    for (index, violation) in violations.iter().enumerate().take(LISTED) {
        let server = violation.server.map(|server| format!("s{server} ")).unwrap_or_default();
        badge(svg, index, MARGIN + 9, y + 11, "");
        let sentence = format!("{server}at {}: {}", seconds(violation.at), violation.text);
        for line in wrap(&sentence, LINE_CHARS, SENTENCE_LINES) {
            y += LINE;
            svg.text("sentence", MARGIN + 26, y, &line);
        }
        y += 6;
    }
    if violations.len() > LISTED {
        y += LINE;
        svg.text(
            "muted",
            MARGIN + 26,
            y,
            &format!("and {} more, marked in the lanes", violations.len() - LISTED),
        );
        y += 6;
    }
    y + 28
}

/// Draws the mark of the violation with this index. It has a number if the heading lists it.
pub(super) fn badge(svg: &mut Svg, index: usize, x: usize, y: usize, tooltip: &str) {
    svg.symbol("broken", x, y, tooltip);
    let number = if index < LISTED { (index + 1).to_string() } else { "!".to_owned() };
    svg.text("number", x, y + 4, &number);
}

/// Draws the grid, with the times above and below it.
pub(super) fn axis(svg: &mut Svg, scale: Scale, top: usize, bottom: usize) {
    for at in scale.ticks() {
        let (x, label) = (scale.x(at), format!("{} s", at.as_millis() as f64 / 1000.0));
        svg.path("grid", &format!("M{x} {}V{}", top - 4, bottom - 4), "");
        svg.text("tick", x, top - 8, &label);
        svg.text("tick", x, bottom + 8, &label);
    }
}

/// Draws the legend below the plot. Returns the height of the image.
pub(super) fn legend(svg: &mut Svg, scale: Scale, servers: usize, bottom: usize) -> usize {
    let mut y = bottom + 24;
    for (name, items) in LEGEND {
        svg.text("muted", MARGIN, y + 10, name);
        for (index, (sample, label)) in items.iter().enumerate() {
            let x = LEFT + index * PLOT / 6;
            match sample {
                Sample::Fill(class) => svg.rect(class, Rect { x, y, width: 20, height: 12 }, ""),
                Sample::Symbol(id, below) => svg.symbol(id, x + 10, y + below, ""),
            }
            svg.text("label", x + 26, y + 10, label);
        }
        y += 20;
    }
    let links = if servers <= DETAILED {
        "Under each server is one row for each peer: the link as this server sees it, and the faults of the packets from that peer."
    } else {
        "Under each server are its links as it sees them, and the faults of incoming packets. Height is the share of the peers."
    };
    let merged = format!(
        "Marks of one kind within {} are merged, and the worst state hides shorter ones. Tooltips have the exact times.",
        seconds(scale.time(MERGE))
    );
    svg.text("muted", MARGIN, y + 12, links);
    svg.text("muted", MARGIN, y + 12 + LINE, &merged);
    y + 24 + LINE
}

const LEGEND: [(&str, &[(Sample, &str)]); 4] = [
    (
        "server",
        &[
            (Sample::Fill("running"), "running"),
            (Sample::Fill("frozen"), "frozen"),
            (Sample::Fill("leaving"), "leaving"),
            (Sample::Symbol("started", 6), "started"),
            (Sample::Symbol("killed", 6), "killed"),
            (Sample::Symbol("left", 6), "left"),
        ],
    ),
    (
        "client",
        &[
            (Sample::Fill("delivered"), "delivery rate"),
            (Sample::Symbol("room", 6), "room join/leave"),
            (Sample::Symbol("loss", 11), "reported loss"),
            (Sample::Symbol("broken", 6), "broken promise"),
        ],
    ),
    (
        "link",
        &[
            (Sample::Fill("up"), "up"),
            (Sample::Fill("suspect"), "peer suspect"),
            (Sample::Fill("down"), "down"),
            (Sample::Fill("dead"), "peer dead or gone"),
            (Sample::Symbol("member", 6), "peer joined"),
        ],
    ),
    (
        "fault",
        &[
            (Sample::Fill("cut"), "all packets lost"),
            (Sample::Fill("degraded"), "slow or lossy"),
            (Sample::Symbol("note", 6), "other action"),
        ],
    ),
];
