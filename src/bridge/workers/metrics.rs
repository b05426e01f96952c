//! Merges the Prometheus pages of several workers (pure). It works on their text, because the workers may differ in version during a reload.

use std::fmt::Write;

/// A metric with the samples of all workers.
struct Family<'a> {
    name: &'a str,
    comments: Vec<&'a str>,
    samples: String,
}

/// Takes each worker's id and page. Each sample gets the label `worker`, and each metric keeps one `HELP` and one `TYPE` line.
pub(super) fn merge<'a>(pages: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut families: Vec<Family<'a>> = Vec::new();
    for (id, page) in pages {
        let mut current = None;
        for line in page.lines() {
            let Some(comment) = line.strip_prefix("# ") else {
                if let Some(family) = current.and_then(|index| families.get_mut(index)) {
                    add_sample(family, id, line);
                }
                continue;
            };
            let name = comment.split(' ').nth(1).unwrap_or_default();
            let index = families.iter().position(|family| family.name == name).unwrap_or_else(|| {
                families.push(Family { name, comments: Vec::new(), samples: String::new() });
                families.len() - 1
            });
            if families[index].comments.len() < 2 {
                families[index].comments.push(line);
            }
            current = Some(index);
        }
    }
    families.iter().map(|family| format!("{}\n{}", family.comments.join("\n"), family.samples)).collect()
}

/// An id has no characters that a label value must escape.
fn add_sample(family: &mut Family<'_>, id: &str, line: &str) {
    let name = family.name;
    let Some(rest) = line.strip_prefix(name) else { return };
    let _ = match rest.strip_prefix('{') {
        Some(labels) => writeln!(family.samples, "{name}{{worker=\"{id}\",{labels}"),
        None => writeln!(family.samples, "{name}{{worker=\"{id}\"}}{rest}"),
    };
}
