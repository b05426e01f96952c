//! Writes SVG elements (pure). All text of a play passes through [`escape`] here.

use std::fmt::Write;
use std::time::Duration;

/// The width of the image, in pixels.
pub(super) const WIDTH: usize = 960;
/// The maximum number of events in a tooltip.
const TOOLTIP_LINES: usize = 4;
/// The maximum number of characters for each of them.
const TOOLTIP_CHARS: usize = 240;

/// The patterns and the symbols. The origin of a symbol is the time of its mark.
const DEFS: &str = r#"<defs>
<pattern id="cut" width="5" height="5" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><path class="ink" d="M0 0h1.2v5H0z"/></pattern>
<pattern id="degraded" width="4" height="4" patternUnits="userSpaceOnUse"><circle class="ink" cx="2" cy="2" r=".8"/></pattern>
<path id="room" d="M-1 -2h2v4h-2z"/>
<circle id="member" r="2.5"/>
<path id="note" d="M0 -6l6 6l-6 6l-6 -6z"/>
<path id="started" d="M0 -7l10 7l-10 7z"/>
<path id="left" d="M-10 -5h10v10h-10z"/>
<path id="killed" d="M-9 -7l4 4l4 -4l3 3l-4 4l4 4l-3 3l-4 -4l-4 4l-3 -3l4 -4l-4 -4z"/>
<path id="loss" d="M-6 -10h12l-6 11z"/>
<circle id="broken" r="9"/>
</defs>"#;

/// The elements of the image, in the order of painting.
#[derive(Default)]
pub(super) struct Svg(String);

#[derive(Clone, Copy)]
pub(super) struct Rect {
    pub(super) x: usize,
    pub(super) y: usize,
    pub(super) width: usize,
    pub(super) height: usize,
}

impl Svg {
    pub(super) fn rect(&mut self, class: &str, Rect { x, y, width, height }: Rect, tooltip: &str) {
        self.element(
            "rect",
            &format!(r#"class="{class}" x="{x}" y="{y}" width="{width}" height="{height}""#),
            tooltip,
        );
    }

    pub(super) fn path(&mut self, class: &str, data: &str, tooltip: &str) {
        self.element("path", &format!(r#"class="{class}" d="{data}""#), tooltip);
    }

    pub(super) fn symbol(&mut self, id: &str, x: usize, y: usize, tooltip: &str) {
        self.element("use", &format!(r##"href="#{id}" x="{x}" y="{y}""##), tooltip);
    }

    /// `y` is the baseline.
    pub(super) fn text(&mut self, class: &str, x: usize, y: usize, text: &str) {
        let _ = writeln!(self.0, r#"<text class="{class}" x="{x}" y="{y}">{}</text>"#, escape(text));
    }

    /// Draws several elements that share one tooltip.
    pub(super) fn group(&mut self, tooltip: &str, draw: impl FnOnce(&mut Self)) {
        let _ = writeln!(self.0, "<g><title>{}</title>", escape(tooltip));
        draw(self);
        self.0.push_str("</g>\n");
    }

    pub(super) fn finish(self, title: &str, height: usize) -> String {
        let (title, style, body) = (escape(title), include_str!("style.css"), self.0);
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{title}">
<style>
{style}</style>
{DEFS}
<rect class="page" width="{WIDTH}" height="{height}"/>
{body}</svg>
"#
        )
    }

    fn element(&mut self, name: &str, attributes: &str, tooltip: &str) {
        let _ = match tooltip {
            "" => writeln!(self.0, "<{name} {attributes}/>"),
            _ => writeln!(self.0, "<{name} {attributes}><title>{}</title></{name}>", escape(tooltip)),
        };
    }
}

/// The first of `lines`, and the number of the others.
pub(super) fn tooltip(lines: impl ExactSizeIterator<Item = String>) -> String {
    let hidden = lines.len().saturating_sub(TOOLTIP_LINES);
    let shown = lines.take(TOOLTIP_LINES).map(|line| shorten(&line, TOOLTIP_CHARS));
    shown.chain((hidden > 0).then(|| format!("and {hidden} more"))).collect::<Vec<_>>().join("\n")
}

/// Limits a text to `chars` characters, including an ellipsis.
pub(super) fn shorten(text: &str, chars: usize) -> String {
    if text.chars().nth(chars).is_none() {
        return text.to_owned();
    }
    text.chars().take(chars.saturating_sub(1)).chain(['…']).collect()
}

/// Breaks a text at spaces into at most `max_lines` lines of `chars` characters. The last line is cut off if the text is too long.
pub(super) fn wrap(text: &str, chars: usize, max_lines: usize) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in text.split_whitespace() {
        if !line.is_empty() {
            if lines.len() + 1 < max_lines && line.chars().count() + word.chars().count() >= chars {
                lines.push(std::mem::take(&mut line));
            } else {
                line.push(' ');
            }
        }
        line.push_str(word);
    }
    lines.push(line);
    lines.iter().map(|line| shorten(line, chars)).collect()
}

/// Formats a time with the same precision as the trace.
pub(super) fn seconds(at: Duration) -> String {
    format!("{:.3} s", at.as_secs_f64())
}

/// Also replaces the characters that XML forbids, such as the escape sequences in the log of a program.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\n' | '\t' => escaped.push(letter),
            '\0'..' ' | '\u{fffe}' | '\u{ffff}' => escaped.push(char::REPLACEMENT_CHARACTER),
            _ => escaped.push(letter),
        }
    }
    escaped
}
