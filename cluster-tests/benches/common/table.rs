//! The results of all rounds, as Markdown tables.

use super::{DIRECT, FORWARDED, Outcome, ROOMCAST, STICKY, System};

/// With fewer rounds, a difference cannot be told from noise.
const MIN_ROUNDS: usize = 3;
/// Medians that are further apart are not level, whatever single rounds show.
const LEVEL_RATIO: f64 = 1.25;

pub(super) struct Table {
    title: String,
    systems: Vec<System>,
    rounds: usize,
    rows: Vec<Row>,
}

struct Row {
    name: String,
    /// By system and round. A measurement may have failed.
    values: Vec<Vec<Option<f64>>>,
}

impl Table {
    pub(super) fn new(title: &str, systems: &[System], rounds: usize) -> Self {
        Self { title: title.to_owned(), systems: systems.to_vec(), rounds, rows: Vec::new() }
    }

    /// Adds the worker's output.
    pub(super) fn add(&mut self, prefix: &str, system: usize, round: usize, results: &str) -> Outcome<()> {
        for line in results.lines() {
            let (name, value) = parse_line(line)?;
            let name = format!("{prefix}{name}");
            let at = self.rows.iter().position(|row| row.name == name).unwrap_or(self.rows.len());
            if at == self.rows.len() {
                self.rows.push(Row { name, values: vec![vec![None; self.rounds]; self.systems.len()] });
            }
            self.rows[at].values[system][round] = Some(value);
        }
        Ok(())
    }

    pub(super) fn print(&self) {
        self.print_cells(&self.title, |row, system| {
            let median = significant(row.median(system)?);
            let Some(ratio) = self.ratio(row, system) else { return Some(median) };
            let verdict = match row.is_mixed(system) {
                true if ratio.max(ratio.recip()) <= LEVEL_RATIO => ", level",
                true => ", inconclusive",
                false => "",
            };
            Some(format!("{median} ({ratio:.2}{verdict})"))
        });
        self.print_forwarded();
        self.print_extra_per_client();
        if self.rounds > 1 {
            self.print_cells(&format!("noise: {}", self.title), |row, system| {
                let (least, most) = range(&row.measured(system))?;
                let values = format!("{} to {}", significant(least), significant(most));
                match self.ratio(row, system).and(range(&row.ratios(system))) {
                    Some((least, most)) => Some(format!("{values} ({least:.2} to {most:.2})")),
                    None => Some(values),
                }
            });
        }
    }

    fn print_cells(&self, title: &str, cell: impl Fn(&Row, usize) -> Option<String>) {
        let titles: Vec<&str> = self.systems.iter().map(|system| system.title).collect();
        println!("\n| {title} | {} |\n|---|{}", titles.join(" | "), "---:|".repeat(titles.len()));
        for row in &self.rows {
            let cells = (0..titles.len()).map(|system| cell(row, system).unwrap_or_default());
            println!("| {} | {} |", row.name, cells.collect::<Vec<_>>().join(" | "));
        }
    }

    /// The cost of forwarding, if both it and the direct way were measured.
    fn print_forwarded(&self) {
        let position = |wanted: System| self.systems.iter().position(|system| system.id == wanted.id);
        let (Some(direct), Some(forwarded)) = (position(ROOMCAST), position(FORWARDED)) else { return };
        println!("\n| forwarded, relative to direct: {} | ratio | added |\n|---|---:|---:|", self.title);
        for row in &self.rows {
            if (row.name.contains("CPU time") || row.name.contains("median latency"))
                && let (Some(direct), Some(forwarded)) = (row.median(direct), row.median(forwarded))
            {
                println!(
                    "| {} | {:.2} | {} |",
                    row.name,
                    forwarded / direct,
                    significant(forwarded - direct)
                );
            }
        }
    }

    /// The memory and files that forwarding adds: the difference for an average client, divided by the share of forwarded clients.
    fn print_extra_per_client(&self) {
        let median = |name: &str, wanted: System| {
            let system = self.systems.iter().position(|system| *system == wanted)?;
            self.rows.iter().find(|row| row.name == name)?.median(system)
        };
        let Some(percent) = median("forwarded clients (%)", ROOMCAST) else { return };
        for other in [DIRECT, STICKY] {
            let extra = |name| Some((median(name, ROOMCAST)? - median(name, other)?) * 100.0 / percent);
            if let Some((kib, files)) =
                extra("retained memory per client (KiB)").zip(extra("open files per client"))
            {
                println!(
                    "\nA forwarded client adds {kib:.1} KiB and {files:.2} open files on all servers together, against \"{}\".",
                    other.title
                );
            }
        }
    }

    /// The ratio of roomcast's median to that of another system.
    fn ratio(&self, row: &Row, system: usize) -> Option<f64> {
        if system == 0 || !self.systems[0].is_plain_roomcast() {
            return None;
        }
        Some(row.median(0)? / row.median(system)?).filter(|ratio| ratio.is_finite())
    }
}

impl Row {
    fn measured(&self, system: usize) -> Vec<f64> {
        self.values[system].iter().copied().flatten().collect()
    }

    fn median(&self, system: usize) -> Option<f64> {
        let mut sorted = self.measured(system);
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len().checked_sub(1)?;
        Some(sorted[last / 2].midpoint(sorted[sorted.len() / 2]))
    }

    /// The ratio of the first system to this one, in each round.
    fn ratios(&self, system: usize) -> Vec<f64> {
        let pairs = self.values[0].iter().zip(&self.values[system]);
        pairs.filter_map(|(first, other)| Some((*first)? / (*other)?)).collect()
    }

    /// Whether neither system has the larger value in every round. Of two equal systems, one has it by chance in one of 16 runs of five rounds.
    fn is_mixed(&self, system: usize) -> bool {
        let ratios = self.ratios(system);
        ratios.len() >= MIN_ROUNDS && range(&ratios).is_some_and(|(least, most)| least <= 1.0 && 1.0 <= most)
    }
}

/// A line of the worker's output: name, tab, value.
pub(super) fn parse_line(line: &str) -> Outcome<(&str, f64)> {
    let (name, value) = line.split_once('\t').ok_or("the worker printed something else")?;
    Ok((name, value.parse()?))
}

fn range(values: &[f64]) -> Option<(f64, f64)> {
    values.iter().copied().reduce(f64::min).zip(values.iter().copied().reduce(f64::max))
}

/// Three significant digits, with commas between thousands.
fn significant(value: f64) -> String {
    let magnitude = value.abs().max(0.1).log10().floor() as i32;
    if magnitude < 2 || !value.is_finite() {
        return format!("{value:.*}", (2 - magnitude).clamp(0, 2) as usize);
    }
    let step = 10_f64.powi(magnitude - 2);
    let mut text = format!("{:.0}", (value.abs() / step).round() * step);
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    if value < 0.0 { format!("-{text}") } else { text }
}
