//! Backward compatibility: programs for the newest release compile with today's library.

use std::fs;
use std::path::Path;

use support::programs::rustc;
use support::{ROOT, folder, release};

use crate::docs::compile_code;

/// The programs are compiled unchanged, because everything they use is stable API.
#[test]
fn released_programs_compile_with_todays_library() {
    let folder = folder("released");
    for program in ["api.rs", "kit.rs"] {
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(program);
        rustc(&program, &folder.join("program.rmeta"), &["--crate-type=lib", "--emit=metadata"]);
    }
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn released_examples_and_pages_compile_with_todays_library() {
    let Some(source) = release::source() else { return };
    let folder = folder("released-pages");
    let examples = source.join("examples");
    for example in ["hello.rs", "native.rs", "emitter.rs", "chat/main.rs"] {
        let to = folder.join("program.rmeta");
        rustc(&examples.join(example), &to, &["--crate-type=bin", "--emit=metadata"]);
    }
    let pages = fs::read_dir(source.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages =
        pages.chain([source.join("README.md")]).filter(|file| file.extension().is_some_and(|it| it == "md"));
    compile_code(pages.map(|page| page.to_str().unwrap().to_owned()), &folder);
    fs::remove_dir_all(folder).unwrap();
}

/// `reference.rs` and `reference.test.mjs` compare the reference with the code, so a name that it lists exists.
#[test]
fn released_variables_routes_metrics_and_flags_are_still_in_the_reference() {
    fn words(cell: &str) -> impl Iterator<Item = &str> {
        cell.split([' ', ',', '`']).filter(|word| !word.is_empty())
    }
    let reference = fs::read_to_string(Path::new(ROOT).join("docs/reference.md")).unwrap();
    let rows: Vec<&str> = reference.lines().filter_map(|line| line.strip_prefix('|')).collect();
    // A cell may gain words, such as another command for a flag.
    let covers = |cell: &str, released: &str| words(released).all(|word| words(cell).any(|it| it == word));
    for line in include_str!("../released/names.txt").lines().filter(|line| !line.starts_with('#')) {
        let is_match =
            |row: &&str| row.split('|').zip(line.split('|')).all(|(cell, released)| covers(cell, released));
        assert!(rows.iter().any(is_match), "docs/reference.md has no row for the released `{line}`");
    }
}
