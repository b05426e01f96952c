//! Builds, starts and observes the programs that tests need: this repository's examples, the official Socket.IO client, and a browser. A
//! test whose tools are missing is skipped, unless `ROOMCAST_REQUIRE_ALL=1` is set.

use std::collections::BTreeMap;
use std::env;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::cli::ROOT;

/// The folder with the tests' JavaScript and its packages.
pub(crate) const JS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/js");
/// The npm package.
pub(crate) const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/nodejs");
/// The time limit for any wait. It is far above the time needed on a busy machine, so reaching it means that the event never happens.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
/// With this variable, Node.js takes four times as long to start. Only npm needs it.
pub(crate) const EXTRA_CERTIFICATES: &str = "NODE_EXTRA_CA_CERTS";
/// How long npm may take to install the packages of a folder.
const INSTALL_TIME: Duration = Duration::from_secs(300);
/// How many output lines of a program a failed test shows. Thousands would bury the reason for the failure.
const SHOWN_LINES: usize = 25;

/// The setting that slow tests need.
pub(crate) const SLOW: &str = "ROOMCAST_SLOW=1";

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

/// Lowers the CPU priority of this thread and of the processes that it starts. For work without deadlines, such as simulations and builds,
/// which would otherwise starve the tests that run in real time.
pub(crate) fn lower_priority() {
    // Only Linux has a priority for each thread. The call fails if the priority is lower already.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::setpriority_process(None, 10);
}

/// Runs `work` on a thread with a [lower priority](lower_priority), because a thread cannot raise its priority again.
fn with_lower_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let work = || {
        lower_priority();
        work()
    };
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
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
            let file = format!("{}/printed-{}.log", env!("CARGO_TARGET_TMPDIR"), self.id);
            let _ = fs::write(&file, lines.join("\n"));
            let last = lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n");
            eprintln!("--- {} printed last (all is in {file}):\n{last}", self.name);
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

/// The example `chat`, built once with the profile of the running test.
pub(crate) fn chat() -> &'static Path {
    program("example", "chat")
}

/// The server that is also built with the released version: `tests/released/server.rs`.
pub(crate) fn server() -> &'static Path {
    program("example", "server")
}

/// The replay server: `tests/returns/server.rs`.
pub(crate) fn returns() -> &'static Path {
    program("example", "returns")
}

/// The server whose clients order operations: `tests/selects/server.rs`.
pub(crate) fn selects() -> &'static Path {
    program("example", "selects")
}

/// A plain socketioxide program that was migrated to roomcast: `tests/moved/server.rs`.
pub(crate) fn moved() -> &'static Path {
    program("example", "moved")
}

/// The example `hello`.
pub(crate) fn hello() -> &'static Path {
    program("example", "hello")
}

/// The example `emitter`.
pub(crate) fn emitter() -> &'static Path {
    program("example", "emitter")
}

/// The command line.
pub(crate) fn roomcast() -> &'static Path {
    program("bin", "roomcast")
}

/// The addon of the npm package.
pub(crate) fn addon() -> &'static Path {
    binding("roomcast_nodejs")
}

/// The extension module of the Python package.
pub(crate) fn extension() -> &'static Path {
    binding("roomcast_python")
}

fn binding(name: &str) -> &'static Path {
    static BUILT: OnceLock<Vec<(String, String, PathBuf)>> = OnceLock::new();
    // `cargo test` does not build them. With an example, the dependencies have the same features as for tests.
    let build = || cargo_build(ROOT, "a binding", &["--lib", "--example", "chat"]);
    find(BUILT.get_or_init(build), "cdylib", name)
}

/// The names and files of the workspace's libraries and all their dependencies.
pub(crate) fn libraries() -> &'static [(String, PathBuf)] {
    static BUILT: OnceLock<Vec<(String, PathBuf)>> = OnceLock::new();
    BUILT.get_or_init(|| {
        let libraries = programs()
            .iter()
            .filter(|(kind, _, file)| kind == "lib" && file.extension().is_some_and(|it| it == "rlib"));
        libraries.map(|(_, name, file)| (name.replace('-', "_"), file.clone())).collect()
    })
}

fn program(kind: &str, name: &str) -> &'static Path {
    find(programs(), kind, name)
}

/// The workspace's programs and their libraries, from one run of cargo.
fn programs() -> &'static [(String, String, PathBuf)] {
    static BUILT: OnceLock<Vec<(String, String, PathBuf)>> = OnceLock::new();
    BUILT.get_or_init(|| cargo_build(ROOT, "the workspace", &["--bins", "--examples"]))
}

fn find<'a>(built: &'a [(String, String, PathBuf)], kind: &str, name: &str) -> &'a Path {
    &built
        .iter()
        .find(|(of_kind, of_name, _)| of_kind == kind && of_name == name)
        .expect("cargo names the program")
        .2
}

/// `<target>/<profile>` of the running test.
pub(crate) fn profile() -> PathBuf {
    // The test binary is in its `deps` folder.
    env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// Builds targets of a workspace, and returns the kind, name and file of each artifact, including the dependencies.
pub(crate) fn cargo_build(workspace: &str, name: &str, what: &[&str]) -> Vec<(String, String, PathBuf)> {
    let mut cargo = cargo(workspace, "build");
    cargo.arg("--message-format=json").args(what);
    let output = with_lower_priority(|| cargo.output()).unwrap();
    assert!(output.status.success(), "{name} does not build: {}", String::from_utf8_lossy(&output.stderr));
    let messages =
        output.stdout.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    let artifact = |line: Value| {
        let target = &line["target"];
        let words = [&target["kind"][0], &target["name"], &line["filenames"][0]]
            .map(|word| word.as_str().map(str::to_owned));
        let [Some(kind), Some(name), Some(file)] = words else { return None };
        Some((kind, name, file.into()))
    };
    messages.filter_map(artifact).collect()
}

/// A cargo command with the profile and the target folder of the running test.
pub(crate) fn cargo(workspace: &str, command: &str) -> std::process::Command {
    let profile = profile();
    let mut cargo = std::process::Command::new(env!("CARGO"));
    // The whole workspace, because `cargo test --workspace` has built it with the same features, so nothing is rebuilt.
    cargo.current_dir(workspace);
    cargo.args([command, "--workspace"]);
    cargo.arg("--target-dir").arg(profile.parent().unwrap());
    if profile.ends_with("release") {
        cargo.arg("--release");
    }
    // Cargo passes package variables to a test. Some packages would be rebuilt whenever their values change.
    for (variable, _) in env::vars_os() {
        let text = variable.to_string_lossy();
        if ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_"].iter().any(|start| text.starts_with(start)) {
            cargo.env_remove(variable);
        }
    }
    cargo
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

/// Node.js with the packages of [`JS`]; `None` if the test must be skipped.
pub(crate) fn node() -> Option<PathBuf> {
    node_with(JS)
}

/// Node.js with a folder's packages, which are installed on demand; `None` if the test must be skipped.
pub(crate) fn node_with(folder: &'static str) -> Option<PathBuf> {
    static INSTALLED: Mutex<BTreeMap<&str, Result<(), String>>> = Mutex::new(BTreeMap::new());
    let node = require("Node.js 20", "install it", in_path(&["node", "nodejs"]))?;
    let installed = INSTALLED.lock().unwrap().entry(folder).or_insert_with(|| install(folder)).clone();
    let install = installed.as_ref().err().map_or("", String::as_str);
    require("packages from npm", install, installed.is_ok().then_some(node))
}

/// Installs the npm packages of a folder, unless they are as new as its lock file. An error says what failed, and what to do.
fn install(folder: &str) -> Result<(), String> {
    // Tests in another process may install concurrently. Where folders cannot be locked, that race is accepted.
    let lock = File::open(folder).and_then(|folder| folder.lock().map(|()| folder));
    let written = |file| fs::metadata(Path::new(folder).join(file)).and_then(|file| file.modified()).ok();
    if written("node_modules/.package-lock.json") >= written("package-lock.json") {
        return Ok(());
    }
    print_line(&format!("npm installs the packages of {folder}"));
    // With the versions of the lock file. `npm ci` would delete the packages that are there before it knows whether it can get others.
    let installed = npm_install(folder, &["--include=dev"]);
    drop(lock);
    installed
}

/// Python with packages from PyPI, which are installed on demand into a folder in `target`; `None` if the test must be skipped.
pub(crate) fn python_with(folder: &str, packages: &[&str]) -> Option<PathBuf> {
    let python = tool("python3")?;
    let target = Path::new(ROOT).join("target");
    fs::create_dir_all(&target).unwrap();
    // Other tests, also in another process, may want the same folder.
    let lock = File::create(target.join(format!("{folder}.lock"))).unwrap();
    lock.lock().unwrap();
    let folder = target.join(folder);
    let [own, done] = ["bin/python", "installed"].map(|file| folder.join(file));
    let wanted = packages.join("\n");
    let is_installed = || own.is_file() && fs::read_to_string(&done).is_ok_and(|listed| listed == wanted);
    if !is_installed() {
        print_line(&format!("pip installs the packages of {}", folder.display()));
        let run = |program: &Path, args: &[&str]| {
            let ended = std::process::Command::new(program).args(args).stdout(Stdio::null()).status();
            ended.is_ok_and(|status| status.success())
        };
        let install = ["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check"];
        let pip = [&install, packages].concat();
        let venv = ["-m", "venv", "--clear", folder.to_str().unwrap()];
        if with_lower_priority(|| run(&python, &venv) && run(&own, &pip)) {
            fs::write(&done, &wanted).unwrap();
        }
    }
    let install = "install python3-venv, and let pip reach PyPI";
    require("packages from PyPI", install, is_installed().then_some(own))
}

/// A folder with the newest Node.js and the newest packages that the npm package allows, installed on demand; `None` if the test must be
/// skipped.
pub(crate) fn newest_packages() -> Option<PathBuf> {
    let folder = Path::new(ROOT).join("target/newest-packages");
    let mut install = Ok(());
    if !folder.join("node_modules").is_dir() {
        print_line("npm installs the newest packages");
        fs::create_dir_all(&folder).unwrap();
        fs::copy(Path::new(PACKAGE).join("package.json"), folder.join("package.json")).unwrap();
        let packages = ["node@latest", "socket.io@4", "socket.io-client@4"];
        install = npm_install(folder.to_str().unwrap(), &[&["--no-package-lock"], &packages[..]].concat());
    }
    require("the newest packages", &install.clone().err().unwrap_or_default(), install.ok().map(|()| folder))
}

#[expect(clippy::disallowed_methods, reason = "it waits for a program, with a deadline")]
fn npm_install(folder: &str, args: &[&str]) -> Result<(), String> {
    let failed = |why: &str| format!("`npm install` in {folder} failed: {}", why.trim().replace('\n', " "));
    let npm = in_path(&["npm"]).ok_or_else(|| failed("install npm"))?;
    let mut npm = std::process::Command::new(npm);
    npm.args(["install", "--no-save", "--no-audit", "--no-fund", "--fetch-retries=1", "--loglevel=error"]);
    npm.args(args).current_dir(folder).stdin(Stdio::null()).stdout(Stdio::null());
    let mut npm = npm.stderr(Stdio::piped()).spawn().map_err(|error| failed(&error.to_string()))?;
    let end = Instant::now() + INSTALL_TIME;
    let status = loop {
        match npm.try_wait().map_err(|error| failed(&error.to_string()))? {
            Some(status) => break status,
            None if Instant::now() < end => std::thread::sleep(Duration::from_millis(50)),
            None => {
                let _ = npm.kill().and_then(|()| npm.wait());
                return Err(failed(&format!("it takes longer than {INSTALL_TIME:?}")));
            }
        }
    };
    if status.success() {
        return Ok(());
    }
    let mut errors = String::new();
    let _ = npm.stderr.take().unwrap().read_to_string(&mut errors);
    Err(failed(&errors))
}

/// A program that the documentation uses; `None` if the test must be skipped.
pub(crate) fn tool(name: &str) -> Option<PathBuf> {
    require(name, "install it", in_path(&[name]))
}

/// Chromium; `None` if the test must be skipped.
pub(crate) fn chromium() -> Option<PathBuf> {
    require(
        "Chromium",
        "install it, for example the package chromium of Debian",
        in_path(&["chromium", "google-chrome"]),
    )
}

/// Reports the test as skipped if a requirement is missing. With `ROOMCAST_REQUIRE_ALL=1`, the test fails instead.
pub(crate) fn require<T>(what: &str, install: &str, found: Option<T>) -> Option<T> {
    if found.is_none() {
        assert!(env::var("ROOMCAST_REQUIRE_ALL").as_deref() != Ok("1"), "{what} is missing: {install}");
        skip(what, install);
    }
    found
}

/// Reports the test as skipped.
pub(crate) fn skip(what: &str, install: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    print_line(&format!("{test}: skipped: needs {what}; {install}"));
    record_skip(what, &test);
}

/// Records for `tests/skipped.rs` that a test was skipped for lack of `what`.
pub(crate) fn record_skip(what: &str, test: &str) {
    #[cfg(unix)]
    {
        let run = std::os::unix::process::parent_id();
        let file = format!("{}/skipped-{run}", env!("CARGO_TARGET_TMPDIR"));
        let file = File::options().create(true).append(true).open(file);
        let _ = file.and_then(|mut file| file.write_all(format!("{what}\t{test}\n").as_bytes()));
    }
}

/// Whether `ROOMCAST_SLOW=1` is set, as in CI.
pub(crate) fn runs_slow_tests() -> bool {
    env::var("ROOMCAST_SLOW").as_deref() == Ok("1")
}

/// Marks a slow test; `None` if it must be skipped. `ROOMCAST_REQUIRE_ALL=1` does not require slow tests.
pub(crate) fn slow() -> Option<()> {
    if !runs_slow_tests() {
        skip(SLOW, "set it to run the slow tests, too");
    }
    runs_slow_tests().then_some(())
}

/// Prints a line. Unlike the output of `eprintln`, it is also shown for tests that pass.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

fn in_path(names: &[&str]) -> Option<PathBuf> {
    // On Debian, the network tools are only on root's path.
    let folders: Vec<PathBuf> = env::split_paths(&env::var_os("PATH")?).chain(["/usr/sbin".into()]).collect();
    let files = names.iter().flat_map(|name| folders.iter().map(move |folder| folder.join(name)));
    files.into_iter().find(|file| file.is_file())
}

#[test]
fn packages_from_npm_are_installed_once() {
    if tool("npm").is_none() {
        return;
    }
    let folder = env::temp_dir().join(format!("roomcast-npm-{}", std::process::id()));
    fs::create_dir_all(folder.join("one")).unwrap();
    fs::write(folder.join("one/package.json"), r#"{"name":"one","version":"1.0.0"}"#).unwrap();
    fs::write(folder.join("package.json"), r#"{"dependencies":{"one":"file:one"}}"#).unwrap();
    let lock = r#"{"lockfileVersion":3,"packages":{"":{"dependencies":{"one":"file:one"}},
        "one":{"version":"1.0.0"},"node_modules/one":{"resolved":"one","link":true}}}"#;
    fs::write(folder.join("package-lock.json"), lock).unwrap();
    let path = folder.to_str().unwrap();
    let installed =
        || fs::metadata(folder.join("node_modules/.package-lock.json")).unwrap().modified().unwrap();

    std::thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(|| install(path))).map(|it| it.join().unwrap().unwrap())
    });
    let first = installed();
    assert!(folder.join("node_modules/one/package.json").is_file());
    install(path).unwrap();
    assert_eq!(installed(), first, "there was nothing to do");

    fs::write(folder.join("package-lock.json"), lock).unwrap();
    install(path).unwrap();
    assert!(installed() > first, "the lock file is newer");
    fs::write(folder.join("package-lock.json"), lock).unwrap();
    fs::write(folder.join("package.json"), "{").unwrap();
    assert!(install(path).unwrap_err().contains("package.json"));
    fs::remove_dir_all(folder).unwrap();
}
