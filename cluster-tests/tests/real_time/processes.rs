//! Starts and observes the programs that tests need: this repository's examples, the official Socket.IO client, and a browser.

use std::fmt::Debug;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;
pub(crate) use support::prepare::{node, python_with};
pub(crate) use support::programs::{chat, emitter, hello, moved, returns, roomcast, server};
pub(crate) use support::skips::{chromium, require, tool};
pub(crate) use support::{JS, PACKAGE};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, sleep, timeout};

/// The time limit for any wait. It is far above the time needed on a busy machine, so reaching it means that the event never happens.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
/// With this variable, Node.js takes four times as long to start. Only npm needs it.
pub(crate) const EXTRA_CERTIFICATES: &str = "NODE_EXTRA_CA_CERTS";
/// How many output lines of a program a failed test shows. Thousands would bury the reason for the failure.
const SHOWN_LINES: usize = 25;

/// Waits until a condition holds.
#[track_caller]
pub(crate) fn until(
    what: impl std::fmt::Display,
    mut holds: impl FnMut() -> bool,
) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let end = Instant::now() + DEADLINE;
        while !holds() {
            assert!(Instant::now() < end, "{caller}: not within {DEADLINE:?}: {what}");
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// A running program. Dropping it kills it, and shows its output if the test has failed.
pub(crate) struct Process {
    name: String,
    id: u32,
    child: Child,
    input: Option<ChildStdin>,
    /// The lines of standard output, and the lines of standard output and standard error together.
    printed: Arc<Mutex<[Vec<String>; 2]>>,
}

impl Process {
    pub(crate) fn spawn(name: impl Into<String>, mut command: Command) -> Self {
        command.env_remove(EXTRA_CERTIFICATES);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let name = name.into();
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{name} does not start: {error}"));
        let printed = Arc::<Mutex<[Vec<String>; 2]>>::default();
        tokio::spawn(keep(child.stdout.take().unwrap(), Arc::clone(&printed), 0));
        tokio::spawn(keep(child.stderr.take().unwrap(), Arc::clone(&printed), 1));
        Self { name, id: child.id().unwrap(), input: child.stdin.take(), child, printed }
    }

    /// The lines of standard output from index `from` on.
    pub(crate) fn lines_from(&self, from: usize) -> Vec<String> {
        self.printed.lock().unwrap()[0].get(from..).unwrap_or_default().to_vec()
    }

    /// Waits for a line of standard output that begins with `start`, and returns the rest of it.
    pub(crate) async fn line(&self, start: &str) -> String {
        self.find(0, start, |line| line.strip_prefix(start).map(str::to_owned)).await
    }

    /// Waits for a line of standard output or standard error that contains all `parts`.
    pub(crate) async fn logs(&self, parts: &[&str]) {
        self.find(1, parts, |line| parts.iter().all(|part| line.contains(part)).then_some(())).await;
    }

    /// Waits until `find` matches a line in one list of `printed`. Each line is examined once.
    async fn find<T>(&self, list: usize, what: impl Debug, find: impl Fn(&String) -> Option<T>) -> T {
        let (mut found, mut seen) = (None, 0);
        until(format_args!("{} prints {what:?}", self.name), || {
            let lines = &self.printed.lock().unwrap()[list];
            (found, seen) = (lines[seen..].iter().find_map(&find), lines.len());
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    pub(crate) async fn write(&mut self, line: &str) {
        let input = self.input.as_mut().expect("it is open until the process ends");
        input.write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id().expect("it runs")
    }

    /// Sends a signal by its name, for example `STOP`.
    pub(crate) async fn signal(&self, signal: &str) {
        let id = self.id().to_string();
        let status = Command::new("sh").args(["-c", "kill -$1 $0", &id, signal]).status().await;
        assert!(status.is_ok_and(|status| status.success()), "no {signal} to {}", self.name);
        if signal == "STOP" && cfg!(target_os = "linux") {
            // Its threads keep running for a moment, and could still respond.
            until(format_args!("{} stands still", self.name), || is_stopped(self.id())).await;
        }
    }

    /// Waits until a program that has its own time limits exits.
    pub(crate) async fn exited(&mut self) -> ExitStatus {
        self.child.wait().await.unwrap()
    }

    /// Closes its standard input, and waits until it exits.
    pub(crate) async fn end(&mut self) -> ExitStatus {
        drop(self.input.take());
        timeout(DEADLINE, self.child.wait())
            .await
            .unwrap_or_else(|_| panic!("{} does not end", self.name))
            .unwrap()
    }
}

/// Whether all threads of a process are stopped, according to Linux's `/proc`.
fn is_stopped(process: u32) -> bool {
    fs::read_dir(format!("/proc/{process}/task")).unwrap().all(|thread| {
        let state = fs::read_to_string(thread.unwrap().path().join("stat"));
        // The state follows the name of the program, which may have spaces and brackets. A thread that has ended has no file.
        state.is_err() || state.is_ok_and(|state| state.rsplit(')').next().unwrap().starts_with(" T"))
    })
}

/// A program that responds to each input line with a line of JSON.
pub(crate) struct RpcProcess {
    pub(crate) process: Process,
    /// The number of completed calls.
    calls: usize,
}

impl RpcProcess {
    /// Starts a script from [`JS`]; `None` if the test must be skipped.
    pub(crate) fn start(file: &str) -> Option<Self> {
        let mut command = Command::new(node()?);
        command.arg(Path::new(JS).join(file));
        Some(Self { process: Process::spawn(file, command), calls: 0 })
    }

    /// Calls an operation, and returns the response.
    pub(crate) async fn call(&mut self, op: &str, mut call: Value) -> Value {
        call["op"] = op.into();
        self.process.write(&call.to_string()).await;
        let Self { process, calls } = self;
        until(format_args!("an answer to {call}"), || !process.lines_from(*calls).is_empty()).await;
        *calls += 1;
        serde_json::from_str(&process.lines_from(*calls - 1)[0]).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines = &self.printed.lock().unwrap()[1];
            let logs = support::variable("TEST_LOGS").unwrap_or(env!("CARGO_TARGET_TMPDIR").into());
            let file = format!("{logs}/printed-{}.txt", self.id);
            let _ = fs::write(&file, lines.join("\n"));
            let last = lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n");
            let state = self.child.try_wait().ok().flatten().map_or("running".into(), |it| it.to_string());
            eprintln!("--- {} ({state}) printed last (all is in {file}):\n{last}", self.name);
        }
    }
}

async fn keep(output: impl AsyncRead + Unpin, printed: Arc<Mutex<[Vec<String>; 2]>>, which: usize) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let mut printed = printed.lock().unwrap();
        if which == 0 {
            printed[0].push(line.clone());
        }
        printed[1].push(line);
    }
}

/// A server process with its client, status and cluster addresses: the `chat` example, or another program that reads the same variables.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) http: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) listen: SocketAddr,
}

/// The secret of the servers that tests start as processes.
pub(crate) fn secret() -> String {
    "5e".repeat(32)
}

impl Server {
    /// Starts a program on these addresses, and with these variables in its environment.
    pub(crate) async fn of(
        server: &Path,
        id: &str,
        addrs: [SocketAddr; 3],
        variables: impl IntoIterator<Item = (&str, String)>,
    ) -> Self {
        // A low file descriptor limit, as many systems have by default: the example raises it.
        let files = if server == chat() { "256" } else { "4096" };
        let mut command = Command::new("sh");
        command.args(["-c", r#"ulimit -S -n "$0"; exec "$@""#, files]).arg(server).arg("--node");
        for (name, addr) in ["ROOMCAST_HTTP", "ROOMCAST_ADMIN", "ROOMCAST_LISTEN"].into_iter().zip(addrs) {
            command.env(name, addr.to_string());
        }
        command.env("ROOMCAST_ID", id).env("ROOMCAST_SECRET", secret()).envs(variables);
        command.env("RUST_LOG", "info").env("NO_COLOR", "1");
        let process = Process::spawn(format!("server {id}"), command);
        let ready = process.line("ready ").await;
        let [http, admin, listen] = ["http=", "admin=", "listen="]
            .map(|name| ready.split(' ').find_map(|word| word.strip_prefix(name)).unwrap().parse().unwrap());
        Self { process, http, admin, listen }
    }

    /// Starts `a`, `b` and so on. Returns when they are linked.
    pub(crate) async fn cluster<const N: usize>(variables: &[(&str, &str)]) -> [Self; N] {
        Self::cluster_of([chat(); N], variables).await
    }

    /// Like [`cluster`](Self::cluster), with other programs.
    pub(crate) async fn cluster_of<const N: usize>(
        programs: [&Path; N],
        variables: &[(&str, &str)],
    ) -> [Self; N] {
        let mut servers = Vec::<Self>::new();
        for (id, server) in ["a", "b", "c"].into_iter().zip(programs) {
            let variables = variables.iter().map(|(name, value)| (*name, (*value).to_owned()));
            let variables = variables.chain([("ROOMCAST_SEEDS", Self::seeds(&servers))]);
            servers.push(Self::of(server, id, [SocketAddr::new(own_ip(), 0); 3], variables).await);
        }
        Self::linked(&servers).await;
        servers.try_into().unwrap_or_else(|_| unreachable!("there are as many"))
    }

    /// The value of `ROOMCAST_SEEDS` that names these servers.
    pub(crate) fn seeds(servers: &[Self]) -> String {
        servers.iter().map(|server| server.listen.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Waits until each of these servers has a link to all others.
    pub(crate) async fn linked(servers: &[Self]) {
        for server in servers {
            let end = Instant::now() + DEADLINE;
            while get(server.admin, "/metrics").await.1.matches(r#",state="up"} 1"#).count() + 1
                < servers.len()
            {
                assert!(Instant::now() < end, "not within {DEADLINE:?}: the servers are linked");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// A loopback address that no other test uses, on systems that have more than one.
pub(crate) fn own_ip() -> IpAddr {
    if cfg!(target_os = "linux") {
        let [a, b] = std::process::id().to_le_bytes()[..2] else { unreachable!() };
        static NEXT: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(1);
        return [127, NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed), a, b.max(1)].into();
    }
    [127, 0, 0, 1].into()
}

/// Sends an HTTP GET, and returns the status code and the body.
pub(crate) async fn get(addr: SocketAddr, path: &str) -> (u16, String) {
    http_request(addr, &format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n")).await
}

/// Sends a raw HTTP request, and returns the status code and the body.
pub(crate) async fn http_request(addr: SocketAddr, request: &str) -> (u16, String) {
    let response = async {
        let mut stream = TcpStream::connect(addr).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        std::io::Result::Ok(response)
    };
    let response = timeout(DEADLINE, response).await.expect("it answers").expect("somebody listens");
    let (headers, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    (headers.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0), body.to_owned())
}
