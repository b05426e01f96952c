//! Reads items and constants from source files.

use std::fs;
use std::path::Path;

use support::ROOT;

/// Evaluates a constant of a file in `src`, in any of the languages; a `Duration` in milliseconds. `Type::NAME` is a constant in `impl Type`.
pub(crate) fn constant(file: &str, path: &str) -> f64 {
    let file = format!("src/{file}");
    let (source, name) = match path.split_once("::") {
        Some((owner, name)) => (body(&file, &format!("impl {owner}")), name),
        None => (code(&file), path),
    };
    let (keywords, end): (&[&str], char) = match file.rsplit('.').next() {
        Some("py") => (&["\n"], '#'),
        Some("java") => (&["final int ", "final long "], ';'),
        _ => (&["const "], ';'),
    };
    let mut definitions = keywords.iter().flat_map(|keyword| source.split(keyword).skip(1));
    let Some(definition) = definitions.find(|rest| identifier(rest) == name) else {
        panic!("{file} has no constant {path}: if it was renamed or moved, update the list of this test");
    };
    let expression = definition.split(['=', end]).nth(1).unwrap();
    // Of a struct, the last field counts.
    let arithmetic = expression.rsplit([':', '(']).next().unwrap().replace(['_', ' ', ')', '}', 'L'], "");
    let value =
        evaluate(&arithmetic).unwrap_or_else(|| panic!("cannot evaluate {path} in {file}: {expression}"));
    match expression.split_once("from_").map(|(_, unit)| identifier(unit)) {
        Some("secs") => value * 1000.0,
        Some("micros") => value / 1000.0,
        _ => value,
    }
}

/// The text between the braces of a top-level item.
pub(crate) fn body(file: &str, item: &str) -> String {
    let source = code(file);
    let (_, rest) =
        source.split_once(&format!("\n{item} {{")).unwrap_or_else(|| panic!("{file} has no `{item}`"));
    rest.split("\n}").next().unwrap().to_owned()
}

/// A source file without its comment lines.
pub(crate) fn code(file: &str) -> String {
    let source = read(file);
    source.lines().filter(|line| !line.trim().starts_with(['/', '*'])).collect::<Vec<_>>().join("\n")
}

pub(crate) fn identifier(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
}

pub(crate) fn read(file: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(file))
        .unwrap_or_else(|error| panic!("cannot read {file}: {error}"))
}

/// Evaluates a shift, a product or a power of numbers.
fn evaluate(text: &str) -> Option<f64> {
    if let Some((value, shift)) = text.split_once("<<") {
        Some(evaluate(value)? * evaluate(shift)?.exp2())
    } else if let Some((base, exponent)) = text.split_once("**") {
        Some(base.parse::<u64>().ok()?.pow(exponent.parse().ok()?) as f64)
    } else if let Some(digits) = text.strip_prefix("0x") {
        u32::from_str_radix(digits, 16).ok().map(f64::from)
    } else {
        text.split('*').map(|factor| factor.parse::<f64>().ok()).product()
    }
}
