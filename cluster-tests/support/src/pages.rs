//! Reads code from the manual. A page is a path relative to the root of the repository.

use std::fs;
use std::path::Path;

use crate::ROOT;

/// A page's code blocks in one language, with continuation lines joined.
pub fn blocks(page: &str, language: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(ROOT).join(page)).unwrap().replace("\\\n", "");
    let start = format!("```{language}\n");
    text.split(&start).skip(1).map(|block| block.split_once("```").unwrap().0.to_owned()).collect()
}

/// The page's only code block that contains `text`.
pub fn block(page: &str, language: &str, text: &str) -> String {
    let mut found = blocks(page, language);
    found.retain(|block| block.contains(text));
    assert_eq!(found.len(), 1, "{page} has one block with {text:?}");
    found.remove(0)
}

/// One side of a diff: without the lines that begin with `+`, or with `-`.
pub fn side(diff: &str, without: char) -> String {
    let lines = diff.lines().filter(|line| !line.starts_with(without));
    lines.map(|line| format!("{}\n", line.get(1..).unwrap_or_default())).collect()
}

/// The complete package that `docs/test-a-split.md` shows.
pub struct Split {
    /// The server that the reader starts with.
    pub server: String,
    /// The server after the change that the page shows.
    pub changed: String,
    /// The tests, which fail before the change.
    pub test: String,
}

impl Split {
    /// Reads it from the page.
    pub fn of(page: &str) -> Self {
        let [server, tests @ ..] = &blocks(page, "rust")[..] else { panic!("{page} has a server and tests") };
        let change = block(page, "diff", "RoomcastAdapter");
        let before = side(&change, '+');
        assert!(server.contains(&before), "{page} changes this, which is not in the server:\n{before}");
        let changed = server.replace(&before, &side(&change, '-'));
        Self { server: server.clone(), changed, test: tests.concat() }
    }
}
