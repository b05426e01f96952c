//! Runs after the tests, and prints which of them were skipped, because `cargo test` counts these as passed.

use std::collections::{BTreeMap, BTreeSet};

fn main() {
    let file = support::skips::record_file();
    let skipped = std::fs::read_to_string(&file).unwrap_or_default();
    let _ = std::fs::remove_file(file);
    let mut by_reason = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (what, test) in skipped.lines().filter_map(|line| line.split_once('\t')) {
        by_reason.entry(what).or_default().insert(test);
    }
    if !by_reason.is_empty() {
        println!("\nThis run left out tests:");
    }
    for (what, tests) in by_reason {
        let mut modules = BTreeMap::<&str, usize>::new();
        for test in &tests {
            *modules.entry(test.split("::").next().unwrap_or(test)).or_default() += 1;
        }
        let modules: Vec<_> = modules.iter().map(|(module, count)| format!("{module} ({count})")).collect();
        println!("- {} that need {what}: {}", tests.len(), modules.join(", "));
    }
}
