//! Shared by the benchmarks `server_to_server`, `clients` and `many_clients`: interleaved rounds, a table of medians, and child processes.

mod steal;

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub(crate) type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const HELP: &str = "\
cargo bench -p roomcast-testing --bench server_to_server|clients|many_clients -- [options]

  --systems a,b  only these, as in the table
  --case TEXT    only cases with this in their name, as in the table
  --baseline F   also roomcast in the worker F: a copy of target/bench-worker/release/bench-worker of another commit
  --clients a,b  clients per server in many_clients; default is 5000
  --rounds N     how often each is measured; default is 3
  --quick        one short round: to see that it works, not to compare";

/// The column of `--baseline`.
const BASELINE: &str = "baseline";

/// The systems and cases to compare.
pub(crate) struct Comparison {
    /// roomcast is the first.
    pub(crate) systems: &'static [&'static str],
    pub(crate) cases: Vec<String>,
    /// The feature of the worker that a system needs, if any.
    pub(crate) feature: fn(&str) -> Option<&str>,
    /// The duration of each measurement, in seconds.
    pub(crate) seconds: f64,
}

impl Comparison {
    /// Measures each case with each system in rounds, and prints the medians. `measure` gets the worker, the system, the case index
    /// and the duration in seconds; it returns the worker's output.
    pub(crate) fn run(mut self, measure: impl Fn(&Path, &str, usize, f64) -> Outcome<String>) -> Outcome<()> {
        let (mut systems, mut case, mut rounds) = (self.systems.to_vec(), String::new(), 3);
        let (mut args, mut baseline) = (std::env::args().skip(1), None);
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(format!("{arg} needs a value"));
            match &*arg {
                // Cargo passes this flag to every benchmark.
                "--bench" => {}
                "--quick" => (rounds, self.seconds) = (1, self.seconds / 4.0),
                "--systems" => {
                    let wanted = value()?;
                    systems.retain(|system| wanted.split(',').any(|name| name == *system));
                }
                "--baseline" => baseline = Some(std::fs::canonicalize(value()?)?),
                // `many_clients` has already built its cases from this option.
                "--clients" => _ = value()?,
                "--case" => case = value()?,
                "--rounds" => rounds = value()?.parse()?,
                _ => {
                    println!("{HELP}");
                    return Ok(());
                }
            }
        }
        let worker = build(systems.iter().filter_map(|system| (self.feature)(system)))?;
        if baseline.is_some() {
            systems.insert(systems.len().min(1), BASELINE);
        }
        let mut table = Table { systems, rows: Vec::new() };
        let (mut failures, mut stolen) = (Vec::new(), Vec::new());
        for round in 1..=rounds {
            for (number, name) in self.cases.iter().enumerate().filter(|(_, name)| name.contains(&case)) {
                for at in 0..table.systems.len() {
                    let system = table.systems[at];
                    eprintln!("round {round} of {rounds}: {name}: {system}");
                    let (worker, measured) = match &baseline {
                        Some(baseline) if system == BASELINE => (baseline, "roomcast"),
                        _ => (&worker, system),
                    };
                    match steal::least_disturbed(|| measure(worker, measured, number, self.seconds)) {
                        Ok((results, share)) => {
                            table.add(name, at, &results)?;
                            stolen.push(share);
                        }
                        Err(error) => failures
                            .push(format!("round {round}: {name}: {system} was not measured: {error}")),
                    }
                }
            }
        }
        table.print();
        for remark in steal::summary(&stolen).into_iter().chain(failures) {
            println!("\n{remark}");
        }
        Ok(())
    }
}

/// Builds the worker in a subdirectory of this program's target directory. In a shared one, the two builds would overwrite each other.
fn build<'a>(features: impl Iterator<Item = &'a str>) -> Outcome<std::path::PathBuf> {
    let program = std::env::current_exe()?;
    let target =
        program.ancestors().nth(3).ok_or("this program is in no target directory")?.join("bench-worker");
    let status = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["build", "--release", "--locked", "--manifest-path"])
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/bench-worker/Cargo.toml"))
        .args(["--features", &features.collect::<Vec<_>>().join(",")])
        .arg("--target-dir")
        .arg(&target)
        .status()?;
    let worker = target.join("release/bench-worker");
    if status.success() { Ok(worker) } else { Err("the worker was not built".into()) }
}

/// The values of all rounds, for each measure and system.
struct Table {
    systems: Vec<&'static str>,
    rows: Vec<(String, Vec<Vec<f64>>)>,
}

impl Table {
    /// Adds the worker's output lines: name, tab, value.
    fn add(&mut self, case: &str, system: usize, results: &str) -> Outcome<()> {
        for line in results.lines() {
            let (name, value) = line.split_once('\t').ok_or("the worker printed something else")?;
            let name = format!("{case}: {name}");
            let at = self.rows.iter().position(|row| row.0 == name).unwrap_or(self.rows.len());
            if at == self.rows.len() {
                self.rows.push((name, vec![Vec::new(); self.systems.len()]));
            }
            self.rows[at].1[system].push(value.parse()?);
        }
        Ok(())
    }

    fn print(&self) {
        println!("\nMedians. In brackets: the ratio of roomcast to that system.\n");
        println!("| | {} |\n|---|{}", self.systems.join(" | "), "---:|".repeat(self.systems.len()));
        for (name, values) in &self.rows {
            let medians: Vec<f64> = values.iter().map(|values| median(values)).collect();
            print!("| {name} |");
            for (at, median) in medians.iter().enumerate() {
                let digits = if *median < 100.0 { 1 } else { 0 };
                match medians[0] / median {
                    _ if median.is_nan() => print!(" |"),
                    ratio if at > 0 && self.systems[0] == "roomcast" => {
                        print!(" {median:.digits$} ({ratio:.2}) |")
                    }
                    _ => print!(" {median:.digits$} |"),
                }
            }
            println!();
        }
    }
}

/// The median; NaN if there are no values.
fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let Some(last) = sorted.len().checked_sub(1) else { return f64::NAN };
    sorted[last / 2].midpoint(sorted[sorted.len() / 2])
}

/// A child process that ends with the benchmark.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        // Fails if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a program to completion and returns its output.
pub(crate) fn output(command: &mut Command) -> Outcome<String> {
    let output = command.stderr(Stdio::inherit()).output()?;
    if output.status.success() {
        Ok(String::from_utf8(output.stdout)?)
    } else {
        Err("the worker failed".into())
    }
}

/// Starts a system's broker, if it has one, without waiting for it to listen. `command` builds the command for its program.
/// With `tls`, the folder of its certificate, the broker accepts only TLS.
pub(crate) fn broker(
    system: &str,
    address: SocketAddr,
    tls: Option<&Path>,
    command: impl FnOnce(&str) -> Command,
) -> Outcome<Option<Running>> {
    let (ip, port) = (address.ip().to_string(), address.port().to_string());
    let files =
        tls.map(|folder| ["certificate.pem", "key.pem"].map(|name| folder.join(name).display().to_string()));
    let (program, args) = match system {
        "redis" | "socketioxide-redis" => {
            let mut args = vec!["--bind", &ip, "--save", "", "--protected-mode", "no"];
            if let Some([certificate, key]) = &files {
                args.extend(["--port", "0", "--tls-port", &port, "--tls-auth-clients", "no"]);
                args.extend(["--tls-cert-file", certificate, "--tls-key-file", key]);
                // The cipher of roomcast and of NATS.
                args.extend(["--tls-ciphersuites", "TLS_AES_128_GCM_SHA256"]);
            } else {
                args.extend(["--port", &port]);
            }
            ("redis-server", args)
        }
        "nats" => {
            let mut args = vec!["-a", &ip, "-p", &port];
            if let Some([certificate, key]) = &files {
                args.extend(["--tls", "--tlscert", certificate, "--tlskey", key]);
            }
            ("nats-server", args)
        }
        _ => return Ok(None),
    };
    let quiet = |mut command: Command, args: &[&str]| {
        command.args(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    };
    quiet(Command::new(program), &["--version"])
        .map_err(|error| format!("{program} does not start, install it: {error}"))?
        .wait()?;
    Ok(Some(Running(quiet(command(program), &args)?)))
}

/// An address on loopback that is free for TCP and UDP.
pub(crate) fn free() -> Outcome<SocketAddr> {
    loop {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        if UdpSocket::bind(address).is_ok() {
            return Ok(address);
        }
    }
}
