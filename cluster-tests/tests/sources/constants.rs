//! Compares the constants that several languages copy. `vectors/constants.json` lists the copies of each, as a file in `src` and a name.

use std::collections::BTreeMap;

use crate::source::{constant, read};

#[test]
fn the_copies_of_a_constant_agree() {
    let list: BTreeMap<String, Vec<String>> =
        serde_json::from_str(&read("cluster-tests/vectors/constants.json")).unwrap();
    for (meaning, copies) in list {
        let values: Vec<f64> = copies.iter().map(|copy| value_of(copy)).collect();
        let agree = values.len() > 1 && values.iter().all(|value| *value == values[0]);
        assert!(agree, "{meaning}: {copies:?} are {values:?}");
    }
}

/// A time is converted to milliseconds, by the unit in its name.
fn value_of(copy: &str) -> f64 {
    let (file, name) = copy.split_once(": ").unwrap();
    let value = constant(file, name);
    match name.rsplit('_').next() {
        Some("SECONDS") => value * 1000.0,
        Some("US") => value / 1000.0,
        _ => value,
    }
}
