//! `cargo bench -p roomcast-testing --bench start [-- 30 60]`: the cost of starting many servers at once, and of idle servers.
//!
//! Each server is a separate process, with the first one as its seed. All share this machine, so wall-clock times reflect its speed
//! more than roomcast's. CPU time is less sensitive to other load.

#![expect(
    clippy::disallowed_methods,
    reason = "the processes run in real time, and compare when they became ready"
)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::UdpSocket;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use roomcast::{ClusterSecret, Node};
use tracing_subscriber::EnvFilter;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// The settling time after the last link, and the duration of the idle measurement.
const SETTLE: Duration = Duration::from_secs(20);
const IDLE: Duration = Duration::from_secs(20);
/// How often a server checks whether it is linked to all others.
const LOOK: Duration = Duration::from_millis(50);
/// The unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

fn main() -> Outcome<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let ["serve", number, servers, seed, secret] = &args.iter().map(String::as_str).collect::<Vec<_>>()[..]
    {
        return serve(number, servers.parse()?, seed, secret);
    }
    let mut sizes: Vec<usize> = args.iter().filter_map(|arg| arg.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![30, 60];
    }
    println!(
        "| servers | all linked after | last one ready after | CPU time until then | CPU of an idle server |"
    );
    println!("|---:|---:|---:|---:|---:|");
    sizes.into_iter().try_for_each(measure)
}

fn measure(servers: usize) -> Outcome<()> {
    let seed = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    let (secret, begun, begun_us) = (ClusterSecret::generate()?.to_text(), Instant::now(), now_us()?);
    let mut cluster = Processes(Vec::new());
    for number in 0..servers {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", &number.to_string(), &servers.to_string(), &seed.to_string(), &secret]);
        cluster.0.push(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    }
    let mut ready: Vec<(u128, Vec<String>)> = Vec::new();
    for process in &mut cluster.0 {
        let mut lines = BufReader::new(process.stdout.take().ok_or("no output")?).lines();
        let mut next = || -> Outcome<String> { Ok(lines.next().ok_or("a server has ended")??) };
        // A server prints when it became ready, its links at that time, and when it is fully linked.
        ready.push((next()?.parse()?, next()?.split(' ').map(str::to_owned).collect()));
        next()?;
    }
    let linked_after = begun.elapsed().as_secs_f64();
    let linked = cluster.cpu_seconds()?;
    // Clients of a ready server must get what is emitted on every other ready server.
    let misses = |(at, links): &&(u128, Vec<String>)| {
        let others = ready.iter().enumerate().filter(|(_, (other, _))| other < at);
        others.into_iter().any(|(number, _)| !links.contains(&name(number)))
    };
    let early = ready.iter().filter(misses).count();
    let ready_after =
        ready.iter().map(|(at, _)| *at).max().unwrap_or(0).saturating_sub(begun_us) as f64 / 1e6;
    std::thread::sleep(SETTLE);
    let before = cluster.cpu_seconds()?;
    std::thread::sleep(IDLE);
    let idle = (cluster.cpu_seconds()? - before) / IDLE.as_secs_f64() / servers as f64 * 100.0;
    println!("| {servers} | {linked_after:.1} s | {ready_after:.1} s | {linked:.1} s | {idle:.2} % |");
    if early > 0 {
        println!("\n{early} servers were ready without a link to one that was ready before.");
    }
    Ok(())
}

/// Runs a server until its standard input closes.
fn serve(number: &str, servers: usize, seed: &str, secret: &str) -> Outcome<()> {
    // Shows nothing without `RUST_LOG`.
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.spawn_blocking(|| {
        let _ = std::io::stdin().read(&mut [0]);
        std::process::exit(0);
    });
    runtime.block_on(async {
        let listen = if number == "0" { seed } else { "127.0.0.1:0" };
        let builder = Node::builder().id(name(number.parse()?)).listen(listen).seeds([seed]);
        let node = builder.secret(ClusterSecret::parse(secret)?).start().await?;
        let links = || -> Vec<String> {
            let members = node.members().into_iter().filter(|member| member.linked);
            members.map(|member| member.id.to_string()).collect()
        };
        node.ready().await;
        println!("{}\n{}", now_us()?, links().join(" "));
        std::io::stdout().flush()?;
        while links().len() + 1 < servers {
            tokio::time::sleep(LOOK).await;
        }
        println!("linked");
        std::future::pending().await
    })
}

fn name(number: usize) -> String {
    format!("server-{number}")
}

/// The wall clock, in microseconds.
fn now_us() -> Outcome<u128> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())
}

struct Processes(Vec<Child>);

impl Processes {
    /// The CPU time of all processes so far.
    fn cpu_seconds(&self) -> Outcome<f64> {
        let mut ticks = 0.0;
        for process in &self.0 {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id()))?;
            // The name of the program, in brackets, may have spaces. User and system time are fields 14 and 15.
            let (_, fields) = stat.rsplit_once(')').ok_or("a line of /proc that is not known")?;
            ticks += fields.split_whitespace().skip(11).take(2).flat_map(str::parse::<f64>).sum::<f64>();
        }
        Ok(ticks / TICKS_PER_SECOND)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.0 {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
