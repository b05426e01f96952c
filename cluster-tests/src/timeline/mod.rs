//! Draws a play as one SVG image, without scripts or external resources (pure).
//!
//! Each server's lane shows its process, its client's deliveries and joins, its reported losses, and its links, which share one row
//! among more than six servers. A violation is marked at its server and time, a missing message at its emit, and any other failure at
//! the end. Tooltips have the exact times. With `--run`, link states come from `/status`, which lacks the reason why a link closed.
//!
//! * `notes` parses the entries of the history that are text.
//! * `model` turns the history into spans and marks, with exact times.
//! * `scale` maps times to pixels, and merges spans and marks that are too close. So the size of the image depends on the number of
//!   servers, and has a limit that does not depend on the length of the play.
//! * `lanes` draws the network and the servers, and `frame` the heading, the time axis and the legend.
//! * `svg` writes elements, and escapes all text. `style.css` has the colours for light and dark.

mod frame;
mod lanes;
mod model;
mod notes;
mod scale;
mod state;
mod svg;

use self::model::Model;
use self::scale::Scale;
use self::svg::Svg;
use crate::checker::Violation;
use crate::history::Entry;

/// A play that has ended.
#[derive(Debug, Clone, Copy)]
pub struct Play<'p> {
    /// The heading of the image.
    pub title: &'p str,
    /// The number of lanes. Entries about other servers are ignored.
    pub servers: usize,
    /// Whether the servers were programs, whose status is polled. Their history has changes of member states but no link events, so a link
    /// counts as up from the start of its server, and as gone when its peer has left.
    pub is_polled: bool,
    /// The history, in any order.
    pub history: &'p [Entry],
    /// The broken promises. Empty if the play passed.
    pub violations: &'p [Violation],
}

/// Returns the SVG document. The same play gives the same bytes.
pub fn render(play: &Play<'_>) -> String {
    let model = Model::read(play);
    let scale = Scale::new(model.end);
    let mut violations: Vec<&Violation> = play.violations.iter().collect();
    violations.sort_by_key(|violation| violation.at);

    let mut svg = Svg::default();
    let top = frame::heading(&mut svg, play.title, &violations);
    let bottom = top + lanes::height(play.servers);
    frame::axis(&mut svg, scale, top, bottom);
    lanes::draw(&mut svg, &model, &violations, scale, top);
    let height = frame::legend(&mut svg, scale, play.servers, bottom);
    svg.finish(play.title, height)
}

#[cfg(test)]
mod tests;
