//! The command line that plays fault scenarios.
//!
//! ```sh
//! scenario                       # lists them
//! scenario split 7               # plays one with the seed 7, and prints its trace
//! scenario split 7 50            # the same with 50 servers
//! scenario split 7 --timeline split.svg # also draws the play, whether it passes or fails; works with --run, too
//! scenario --run COMMAND split 7 # the same with a program of yours: a line for the shell that starts one server
//! scenario --run COMMAND --auth '{"token": "secret"}' split 7 # the same if its clients have to log in
//! scenario --all 20 1            # plays all with 20 seeds, from 1 on, and prints what failed
//! scenario --all 1000 1 chaos    # the same with one scenario
//! ```
//!
//! With `HISTORY=1` a failure prints every single message. `ROOMCAST_TRACE=1` prints every event and packet, and
//! `RUST_LOG=roomcast=debug` what the servers log.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::{Command, ExitCode, Stdio};
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};

use roomcast_testing::checker::missed;
use roomcast_testing::cluster::Postmortem;
use roomcast_testing::history::{Entry, format_trace};
use roomcast_testing::scenarios::{ALL, Scenario};
use roomcast_testing::simulation::entropy::with_seed;
use roomcast_testing::timeline::{self, Play};
use serde_json::Value;
use tracing_subscriber::EnvFilter;

roomcast_testing::seeded_getrandom!();

/// The history of a play that passed, or the panic of one that failed.
type Outcome = std::thread::Result<Vec<Entry>>;

fn main() -> ExitCode {
    // `RUST_LOG` enables the servers' logs.
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    let words: Vec<String> = std::env::args().skip(1).collect();
    dispatch(words.iter().map(String::as_str).collect()).unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

/// Executes a command line. The error is about the arguments or the timeline's file, not about the play.
fn dispatch(mut words: Vec<&str>) -> Result<ExitCode, String> {
    let timeline = take_timeline(&mut words)?;
    match words[..] {
        ["--all", ..] if timeline.is_some() => {
            return Err("--timeline draws one play, so it cannot be combined with --all".into());
        }
        ["--all", ref words @ ..] if words.len() <= 3 => {
            let is_chosen = |scenario: &&Scenario| words.get(2).is_none_or(|name| *name == scenario.name);
            let chosen: Vec<_> = ALL.iter().filter(is_chosen).collect();
            if let (Some(seeds), Some(first)) = (number(words.first(), 20_u64), number(words.get(1), 1_u64))
                && !chosen.is_empty()
                && seeds > 0
            {
                let seeds = first..first.saturating_add(seeds);
                let small = seeds
                    .flat_map(|seed| chosen.iter().map(move |scenario| (*scenario, scenario.servers, seed)));
                // The large clusters take long, so there is one play of each.
                let large = chosen.iter().filter_map(|scenario| Some((*scenario, scenario.many?, first)));
                return Ok(all(&small.chain(large).collect::<Vec<_>>()));
            }
        }
        ["--run", command, ref play @ ..] => {
            let (auth, play) = match *play {
                ["--auth", auth, ref play @ ..] | [ref play @ .., "--auth", auth] => (auth, play),
                _ => ("null", play),
            };
            let Ok(auth) = serde_json::from_str(auth) else {
                return Err(format!(
                    "--auth needs JSON in quotes, such as '{{\"token\": \"secret\"}}', and not {auth}"
                ));
            };
            if let [name, ref seed @ ..] = *play
                && seed.len() <= 1
                && let (Some(scenario), Some(seed)) = (Scenario::find(name), number(seed.first(), 1))
            {
                return run(scenario, command, auth, seed, timeline);
            }
        }
        [name, ref numbers @ ..] if numbers.len() <= 2 => {
            let least = Scenario::find(name).map_or(0, |scenario| scenario.servers);
            if let (Some(scenario), Some(seed), Some(servers)) =
                (Scenario::find(name), number(numbers.first(), 1), number(numbers.get(1), least))
                && servers >= least
            {
                return simulate(scenario, servers, seed, timeline);
            }
        }
        _ => {}
    }
    eprintln!(
        "scenario NAME [SEED=1 [SERVERS]], scenario --run COMMAND [--auth JSON] NAME [SEED=1], or scenario --all [SEEDS=20 [FIRST=1 [NAME]]].\n\
         With --timeline FILE, a single play is also drawn as an SVG file, whether it passes or fails.\n\
         A scenario can be played with more servers than it has by itself. The scenarios are:"
    );
    ALL.iter().for_each(|scenario| eprintln!("  {:<18} {}", scenario.name, scenario.about));
    Ok(ExitCode::from(2))
}

/// Removes `--timeline FILE` from any position in the arguments, and returns the file.
fn take_timeline<'w>(words: &mut Vec<&'w str>) -> Result<Option<&'w str>, String> {
    let Some(index) = words.iter().position(|word| *word == "--timeline") else { return Ok(None) };
    let Some(&file) = words.get(index + 1).filter(|file| !file.is_empty() && !file.starts_with("--")) else {
        return Err("--timeline needs a file name, as in --timeline play.svg".into());
    };
    words.drain(index..index + 2);
    if words.contains(&"--timeline") {
        return Err("--timeline can be given only once".into());
    }
    Ok(Some(file))
}

fn number<T: FromStr>(word: Option<&&str>, default: T) -> Option<T> {
    word.map_or(Some(default), |word| word.parse().ok())
}

fn print_success(history: &[Entry]) -> ExitCode {
    println!("{}", format_trace(history));
    for (server, count) in missed(history).into_iter().filter(|(_, count)| *count > 0) {
        println!(
            "the client of s{server} missed {count} messages: reported as lost, or of a server that had not met s{server} yet"
        );
    }
    println!("every promise was kept");
    ExitCode::SUCCESS
}

/// Plays with simulated servers. A failure remains a panic, whose message [`play_in_process`] parses.
fn simulate(
    scenario: &Scenario,
    servers: usize,
    seed: u64,
    timeline: Option<&str>,
) -> Result<ExitCode, String> {
    let title = format!("{}, seed {seed}, {servers} simulated servers", scenario.name);
    let play =
        |postmortem: &Postmortem| with_seed(seed, || scenario.simulate_recorded(servers, seed, postmortem));
    let blank = Play { title: &title, servers, is_polled: false, history: &[], violations: &[] };
    record(timeline, blank, play, |outcome| match outcome {
        Ok(history) => print_success(&history),
        Err(panic) => resume_unwind(panic),
    })
}

/// Plays with an external program. The failure is printed last, after the trace, and without a source location of the harness.
fn run(
    scenario: &'static Scenario,
    command: &str,
    auth: Value,
    seed: u64,
    timeline: Option<&str>,
) -> Result<ExitCode, String> {
    std::panic::set_hook(Box::new(|_| {}));
    let runtime = tokio::runtime::Runtime::new().expect("the runtime can be created");
    // The title has neither the command nor the login, which may contain secrets.
    let title = format!("{}, seed {seed}, {} processes", scenario.name, scenario.servers);
    let play = |postmortem: &Postmortem| {
        runtime.block_on(scenario.play_program_recorded(command, auth, seed, postmortem))
    };
    let blank =
        Play { title: &title, servers: scenario.servers, is_polled: true, history: &[], violations: &[] };
    record(timeline, blank, play, |outcome| match outcome {
        Ok(history) => print_success(&history),
        Err(panic) => {
            eprintln!("\n{}", message(&*panic));
            ExitCode::FAILURE
        }
    })
}

/// Calls `play`, draws its outcome into the file `timeline`, if there is one, and then calls `report`. `blank` lacks only the outcome.
fn record(
    timeline: Option<&str>,
    blank: Play<'_>,
    play: impl FnOnce(&Postmortem) -> Vec<Entry>,
    report: impl FnOnce(Outcome) -> ExitCode,
) -> Result<ExitCode, String> {
    let postmortem = Postmortem::default();
    let play = || catch_unwind(AssertUnwindSafe(|| play(&postmortem)));
    let Some(path) = timeline else { return Ok(report(play())) };
    let write = |svg: &str| {
        std::fs::write(path, svg).map_err(|error| format!("cannot write the timeline to {path}: {error}"))
    };
    // A play can take minutes, so an unwritable file is reported first.
    write("")?;
    let outcome = play();
    let svg = match &outcome {
        Ok(history) => timeline::render(&Play { history, ..blank }),
        Err(panic) => {
            let failure = postmortem.take();
            let violations = &failure.explain(message(&**panic));
            timeline::render(&Play { history: &failure.history, violations, ..blank })
        }
    };
    // The error is printed at once, because `report` may resume a panic.
    let written = write(&svg).inspect_err(|error| eprintln!("{error}"));
    let code = report(outcome);
    Ok(if written.is_ok() { code } else { ExitCode::from(2) })
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let words = panic.downcast_ref::<String>().map(String::as_str);
    words.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default()
}

/// Plays on all CPUs. Each play has its own process, so its command reproduces it exactly.
fn all(plays: &[(&Scenario, usize, u64)]) -> ExitCode {
    let (next, failed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(&(scenario, servers, seed)) = plays.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(reason) = play_in_process(scenario, servers, seed) {
                        println!("{}\n  {reason}", scenario.repeat(servers, seed));
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    println!("{} plays, {failed} failed", plays.len());
    ExitCode::from(u8::from(failed > 0))
}

/// The error contains the first lines of the failure.
fn play_in_process(scenario: &Scenario, servers: usize, seed: u64) -> Result<(), String> {
    let mut command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
    command.args([scenario.name, &seed.to_string(), &servers.to_string()]).stdout(Stdio::null());
    let output = command.output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<_> =
        text.lines().skip_while(|line| !line.contains("panicked at")).skip(1).take(2).collect();
    Err(if lines.is_empty() { output.status.to_string() } else { lines.join("\n  ") })
}
