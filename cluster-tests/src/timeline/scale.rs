//! Maps times to pixels, and merges spans and marks that would overlap (pure).

use std::time::Duration;

use super::model::{Span, Track};

/// The left edge of the plot, in pixels.
pub(super) const LEFT: usize = 80;
/// The width of the plot.
pub(super) const PLOT: usize = 860;
/// The resolution of spans.
const COLUMN: usize = 2;
/// Marks within this distance of the first one are merged.
pub(super) const MERGE: usize = 10;
/// The maximum number of intervals on the time axis.
const TICKS: u128 = 12;

#[derive(Clone, Copy)]
pub(super) struct Scale {
    end: Duration,
}

/// A part of the plot in which none of a group of tracks changes.
pub(super) struct Cell<'m> {
    pub(super) x: usize,
    pub(super) width: usize,
    /// The visible span of each track that has one, with the number of the track.
    pub(super) spans: Vec<(usize, &'m Span)>,
}

impl Scale {
    pub(super) fn new(end: Duration) -> Self {
        Self { end: end.max(Duration::from_millis(100)) }
    }

    pub(super) fn x(self, at: Duration) -> usize {
        LEFT + (at.min(self.end).as_nanos() * PLOT as u128 / self.end.as_nanos()) as usize
    }

    /// The duration that `pixels` pixels represent.
    pub(super) fn time(self, pixels: usize) -> Duration {
        self.end * pixels as u32 / PLOT as u32
    }

    /// The times on the axis: multiples of 1, 2 or 5 times a power of ten.
    pub(super) fn ticks(self) -> impl Iterator<Item = Duration> {
        let end_ms = self.end.as_millis();
        let mut steps = (0..).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u128.pow(power)));
        let step_ms = steps.find(|step_ms| step_ms * TICKS >= end_ms).unwrap_or(end_ms);
        (0..=end_ms / step_ms).map(move |tick| Duration::from_millis((tick * step_ms) as u64))
    }

    /// Divides tracks into cells. Every span is at least one column wide, and the worst state in a column hides the others, so a short
    /// failure stays visible.
    pub(super) fn cells<'m>(self, tracks: impl IntoIterator<Item = (usize, &'m Track)>) -> Vec<Cell<'m>> {
        let mut columns: Vec<Vec<(usize, &Span)>> = vec![Vec::new(); PLOT / COLUMN];
        let column = |at| (self.x(at) - LEFT) / COLUMN;
        for (number, track) in tracks {
            for span in &track.0 {
                let first = column(span.from).min(columns.len() - 1);
                let end = column(span.to.unwrap_or(self.end)).max(first + 1);
                for spans in &mut columns[first..end] {
                    match spans.last_mut().filter(|(other, _)| *other == number) {
                        Some((_, shown)) if shown.state <= span.state => *shown = span,
                        Some(_) => {}
                        None => spans.push((number, span)),
                    }
                }
            }
        }
        let is_same = |a: &Vec<(usize, &Span)>, b: &Vec<(usize, &Span)>| {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| std::ptr::eq(a.1, b.1))
        };
        let (mut cells, mut x) = (Vec::new(), LEFT);
        for run in columns.chunk_by(is_same) {
            let width = run.len() * COLUMN;
            if !run[0].is_empty() {
                cells.push(Cell { x, width, spans: run[0].clone() });
            }
            x += width;
        }
        cells
    }

    /// Groups items, which are sorted by time, so that the first items of two groups are at least `distance` pixels apart.
    pub(super) fn merge<T>(self, mut items: &[T], distance: usize, at: impl Fn(&T) -> Duration) -> Vec<&[T]> {
        let mut groups = Vec::new();
        while let Some(first) = items.first() {
            let limit = self.x(at(first)) + distance;
            let (group, rest) = items.split_at(items.partition_point(|item| self.x(at(item)) < limit));
            groups.push(group);
            items = rest;
        }
        groups
    }
}
