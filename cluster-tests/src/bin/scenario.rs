//! Plays scenarios.
//!
//! ```sh
//! scenario                       # lists them
//! scenario split 7               # plays one with the seed 7, and prints its story
//! scenario split 7 50            # the same with 50 servers
//! scenario --run COMMAND split 7 # the same with a program of yours: a line for the shell that starts one server
//! scenario --run COMMAND --auth '{"token": "secret"}' split 7 # the same if its clients have to log in
//! scenario --all 20 1            # plays all with 20 seeds, from 1 on, and prints what failed
//! scenario --all 1000 1 chaos    # the same with one scenario
//! ```
//!
//! With `HISTORY=1` a failure prints every single message. `ROOMCAST_TRACE=1` prints every event and packet, and
//! `RUST_LOG=roomcast=debug` what the servers log.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, ExitCode, Stdio};
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};

use roomcast_testing::checker::missed;
use roomcast_testing::history::{Entry, story};
use roomcast_testing::scenarios::{ALL, Scenario};
use roomcast_testing::simulation::entropy::with_seed;
use serde_json::Value;
use tracing_subscriber::EnvFilter;

roomcast_testing::seeded_getrandom!();

fn main() -> ExitCode {
    // With RUST_LOG, what the servers log is shown.
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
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
                return all(&small.chain(large).collect::<Vec<_>>());
            }
        }
        ["--run", command, ref play @ ..] => {
            let (auth, play) = match *play {
                ["--auth", auth, ref play @ ..] | [ref play @ .., "--auth", auth] => (auth, play),
                _ => ("null", play),
            };
            let Ok(auth) = serde_json::from_str(auth) else {
                eprintln!("--auth needs JSON in quotes, such as '{{\"token\": \"secret\"}}', and not {auth}");
                return ExitCode::from(2);
            };
            if let [name, ref seed @ ..] = *play
                && seed.len() <= 1
                && let (Some(scenario), Some(seed)) = (Scenario::find(name), number(seed.first(), 1))
            {
                return run(scenario, command, auth, seed);
            }
        }
        [name, ref numbers @ ..] if numbers.len() <= 2 => {
            let least = Scenario::find(name).map_or(0, |scenario| scenario.servers);
            if let (Some(scenario), Some(seed), Some(servers)) =
                (Scenario::find(name), number(numbers.first(), 1), number(numbers.get(1), least))
                && servers >= least
            {
                return tell(&with_seed(seed, || scenario.simulate_with(servers, seed)));
            }
        }
        _ => {}
    }
    eprintln!(
        "scenario NAME [SEED=1 [SERVERS]], scenario --run COMMAND [--auth JSON] NAME [SEED=1], or scenario --all [SEEDS=20 [FIRST=1 [NAME]]].\n\
         A scenario can be played with more servers than it has by itself. The scenarios are:"
    );
    ALL.iter().for_each(|scenario| eprintln!("  {:<18} {}", scenario.name, scenario.about));
    ExitCode::from(2)
}

fn number<T: FromStr>(word: Option<&&str>, default: T) -> Option<T> {
    word.map_or(Some(default), |word| word.parse().ok())
}

fn tell(history: &[Entry]) -> ExitCode {
    println!("{}", story(history));
    for (server, count) in missed(history).into_iter().filter(|(_, count)| *count > 0) {
        println!(
            "the client of s{server} missed {count} messages: reported as lost, or of a server that had not met s{server} yet"
        );
    }
    println!("every promise was kept");
    ExitCode::SUCCESS
}

/// Plays with a program. What went wrong comes last, after the story, and without a line of our code.
fn run(scenario: &'static Scenario, command: &str, auth: Value, seed: u64) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let runtime = tokio::runtime::Runtime::new().expect("the system lets us have a runtime");
    match catch_unwind(AssertUnwindSafe(|| runtime.block_on(scenario.play_program_with(command, auth, seed))))
    {
        Ok(history) => tell(&history),
        Err(panic) => {
            let words = panic.downcast_ref::<String>().map(String::as_str);
            eprintln!("\n{}", words.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default());
            ExitCode::FAILURE
        }
    }
}

/// Plays on all processors. Each play has its own process, so its command repeats it exactly.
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

/// The error has the first lines of the failure.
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
