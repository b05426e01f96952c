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
    /// The server that fails the tests.
    pub server: String,
    /// The server that passes them.
    pub changed: String,
    /// The tests.
    pub test: String,
}

impl Split {
    /// Reads it from the page.
    pub fn of(page: &str) -> Self {
        let server = block(page, "rust", "pub async fn");
        let test = blocks(page, "rust").into_iter().filter(|block| *block != server).collect();
        Self { server: server.replace(r#"rejoin("lobby").await"#, r#"join("lobby")"#), changed: server, test }
    }
}
