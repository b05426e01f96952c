//! Runs simulated tests deterministically: each seed gets its own process with seeded entropy, so that the seed reproduces the history.
//!
//! `ROOMCAST_SEED=7` plays that seed instead of the test's seeds, in the test's own process. `ROOMCAST_SEED_COUNT=100` plays a hundred seeds
//! from there on. With a single seed, `RUST_LOG` enables the servers' logs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Read, Write};
use std::ops::AddAssign;
use std::process::{Child, Command, Stdio};
use std::{env, iter, thread};

use parking_lot::Mutex;
use roomcast_testing::simulation::{entropy, trace};

roomcast_testing::seeded_getrandom!();

const SEED: &str = "ROOMCAST_SEED";
const SEEDS: &str = "ROOMCAST_SEED_COUNT";
/// From this many seeds on, they are played on all processors.
const SWEEP: usize = 20;
/// Precedes the JSON with which a child process reports its counts.
const COUNTS: &str = "counts of the seed: ";

/// Plays a test with each of these seeds. A test calls this once, and does nothing else.
pub(crate) fn play(seeds: impl IntoIterator<Item = u64>, play: impl Fn(u64) + Sync) {
    if let Some(seeds) = to_spawn(seeds, play) {
        run_children(seeds);
    }
}

/// Like [`play`], and prints the sum of the counts that the plays return. Only a sweep shows it without `--nocapture`.
/// Returns the sum, unless the environment has chosen the seeds.
pub(crate) fn play_and_sum<T>(
    seeds: impl IntoIterator<Item = u64>,
    play: impl Fn(u64) -> T + Sync,
) -> Option<T>
where
    T: Default + AddAssign + Display + serde::Serialize + serde::de::DeserializeOwned,
{
    let name = test_name();
    // Not `eprintln`, whose output is shown only for failed tests. One write keeps the lines of parallel tests apart.
    let print = |counts: &T| _ = std::io::stderr().write_all(format!("{name}: {counts}\n").as_bytes());
    let report = |seed| {
        let counts = play(seed);
        println!("{COUNTS}{}", serde_json::to_string(&counts).unwrap());
        print(&counts);
    };
    let seeds = to_spawn(seeds, report)?;
    let is_sweep = seeds.len() >= SWEEP || support::variable(SEEDS).is_some();
    let mut sum = T::default();
    for output in run_children(seeds) {
        let counts = output.lines().find_map(|line| line.strip_prefix(COUNTS));
        sum += serde_json::from_str(counts.expect("the process reports its counts")).unwrap();
    }
    if is_sweep {
        print(&sum)
    } else {
        eprintln!("{name}: {sum}")
    }
    support::variable(SEEDS).is_none().then_some(sum)
}

/// Plays each seed in a child process, checks that all succeed, and returns the standard output of each.
fn run_children(seeds: Vec<u64>) -> Vec<String> {
    assert!(!seeds.is_empty(), "the test has no seed to play");
    let threads =
        if seeds.len() < SWEEP { 1 } else { thread::available_parallelism().map_or(1, usize::from) };
    let commands = Mutex::new(Vec::from_iter(seeds.iter().map(|seed| (*seed, this_test(*seed)))).into_iter());
    let next = || commands.lock().next();
    let play = || iter::from_fn(next).map(|(seed, mut it)| (seed, it.output().unwrap())).collect::<Vec<_>>();
    let results: BTreeMap<_, _> = thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(play)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    let mut outputs = Vec::new();
    let mut failed = Vec::new();
    for (seed, output) in results {
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(printed.contains("running 1 test"), "the process has not found the test");
        outputs.push(printed);
        if !output.status.success() {
            eprintln!("{}", String::from_utf8_lossy(&output.stderr));
            failed.push(repeat(seed));
        }
    }
    assert!(failed.is_empty(), "the same again:\n{}", failed.join("\n"));
    outputs
}

/// Like [`play`] with one seed, and checks that the seed repeats the history.
pub(crate) fn play_twice(seed: u64, play: impl Fn(u64) + Sync) {
    for seed in to_spawn([seed], play).into_iter().flatten() {
        assert_repeats(this_test, seed, &repeat(seed));
    }
}

/// Checks that a play succeeds, that it has the same trace in a second process, and that the next seed has a different one. `repeat` is the
/// command that reproduces it.
pub(crate) fn assert_repeats(command: impl Fn(u64) -> Command, seed: u64, repeat: &str) {
    let first = assert_passes(command(seed).env(trace::VARIABLE, "1"), repeat);
    let expected: Vec<String> = trace_lines(&first[..]).collect();
    assert!(expected.iter().any(|line| line.contains("packet")), "the trace has no packets");
    if !cfg!(all(target_os = "linux", target_env = "gnu")) {
        return;
    }
    if let Some(difference) = first_difference(&expected, command(seed)) {
        panic!("seed {seed} has two histories; {difference}\nthe trace: {}=1 {repeat}", trace::VARIABLE);
    }
    assert!(first_difference(&expected, command(seed + 1)).is_some(), "another seed has the same history");
}

/// Checks that a play succeeds, and returns its standard output.
pub(crate) fn assert_passes(command: &mut Command, repeat: &str) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}\nthe same again: {repeat}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// The command that repeats the running test with one seed.
fn repeat(seed: u64) -> String {
    format!(
        "{SEED}={seed} cargo test --workspace --test {} -- --include-ignored --exact {} --nocapture",
        env!("CARGO_CRATE_NAME"),
        test_name()
    )
}

/// The seeds that each need a child process. `None` if this is such a process, in which case it has played its seed.
fn to_spawn(seeds: impl IntoIterator<Item = u64>, play: impl Fn(u64) + Sync) -> Option<Vec<u64>> {
    let number = |name: &str| support::variable(name).map(|number| number.parse::<u64>().expect(name));
    match (number(SEED), number(SEEDS)) {
        (None, None) => Some(seeds.into_iter().collect()),
        (_, Some(0)) => panic!("{SEEDS}=0 plays nothing"),
        (first, Some(count)) => Some((first.unwrap_or(1)..).take(count as usize).collect()),
        (Some(seed), None) => {
            crate::logs::print();
            entropy::with_seed(seed, || play(seed));
            None
        }
    }
}

fn this_test(seed: u64) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    // With a single thread, the test runner prints the name of the test in front of the first line of the trace.
    command.args(["--include-ignored", "--exact", &test_name(), "--nocapture", "--test-threads=2"]);
    command.env(SEED, seed.to_string()).env_remove(SEEDS);
    command
}

fn test_name() -> String {
    thread::current().name().expect("the test runner names the thread after the test").to_owned()
}

/// Runs a play until its trace differs from `expected`.
fn first_difference(expected: &[String], mut command: Command) -> Option<String> {
    command.env(trace::VARIABLE, "1").stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child: Child = command.spawn().unwrap();
    let mut lines = trace_lines(child.stdout.take().unwrap());
    let difference = (0..=expected.len()).find_map(|index| {
        let (first, second) = (expected.get(index), lines.next());
        (first != second.as_ref())
            .then(|| format!("line {} is\n  {first:?}, and then\n  {second:?}", index + 1))
    });
    let _ = child.kill();
    child.wait().unwrap();
    difference
}

fn trace_lines(output: impl Read) -> impl Iterator<Item = String> {
    BufReader::new(output).lines().map(Result::unwrap).filter(|line| line.starts_with(trace::PREFIX))
}
