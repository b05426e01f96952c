//! A chat whose rooms span all servers of a cluster.
//!
//! * `chat`: three servers in this process, on `http://127.0.0.1:3001/` to `3003`, each with its status on `9001` to `9003`.
//!   Type a server's name to stop it, and again to restart it. `ROOMCAST_MISSED_TIME=5s` shortens the replay log, so that a short
//!   absence already ends in an incomplete replay.
//! * `chat --node`: one server, configured by the environment. `chat --help` lists the variables.

mod rooms;
mod server;

use std::error::Error;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use roomcast::{ClusterSecret, Config, Node, SecretError};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::server::Server;

/// The names of the three servers.
const IDS: [&str; 3] = ["a", "b", "c"];

const HELP: &str = "\
A chat whose rooms span all servers of a cluster.

Usage:
  chat           three servers in this process, on http://127.0.0.1:3001/ to 3003, with dashboards on 9001 to 9003
  chat --node    one server of a cluster, configured by the variables below
  chat --help    this text

Variables of --node:
  ROOMCAST_HTTP      the address of the chat page, such as 127.0.0.1:3001 (required)
  ROOMCAST_ADMIN     the address of the dashboard, such as 127.0.0.1:9001 (required)
  ROOMCAST_ID        the server's name; random by default
  ROOMCAST_LISTEN    the UDP address for other servers, such as 127.0.0.1:7946-7953
  ROOMCAST_SEEDS     where to find the other servers, such as 127.0.0.1:7946-7953
  ROOMCAST_SECRET    the same on all servers; `openssl rand -hex 32` makes one
  docs/reference.md has all other variables.

Variables of both:
  ROOMCAST_MISSED_TIME    how long messages are kept for reconnecting clients; 60s by default
  RUST_LOG                the log level, such as roomcast=info; warn by default";

type BoxError = Box<dyn Error + Send + Sync>;

#[tokio::main]
async fn main() -> ExitCode {
    let filter = variable("RUST_LOG").and_then(|filter| filter.parse::<Targets>().ok());
    let has_colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let log = tracing_subscriber::fmt::layer()
        .with_ansi(has_colours && std::io::stderr().is_terminal())
        .with_writer(std::io::stderr);
    let filter = filter.unwrap_or_else(|| Targets::new().with_default(Level::WARN));
    tracing_subscriber::registry().with(log).with(filter).init();
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let result = match &arguments[..] {
        [] => three().await,
        [only] if only == "--node" => one().await,
        all if all.iter().any(|it| it == "--help" || it == "-h") => {
            say(format_args!("{HELP}"));
            Ok(())
        }
        all => Err(format!("unexpected arguments {all:?}: expected none, --node or --help").into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // A single write: `eprintln!` writes in pieces, which can interleave with other processes in a shared log.
            let _ = std::io::stderr().write_all(format!("chat: {error}\n").as_bytes());
            ExitCode::FAILURE
        }
    }
}

/// Prints a line. Ignores errors, so that the server keeps running if the parent process closes the pipe.
fn say(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Runs three servers in this process.
async fn three() -> Result<(), BoxError> {
    // If you set a secret, `roomcast emit` and other emitters can connect to the servers.
    let secret = match ClusterSecret::from_env("ROOMCAST_SECRET") {
        Err(SecretError::NotSet { .. }) => ClusterSecret::generate()?,
        secret => secret?,
    };
    let token = std::env::var("ROOMCAST_EMIT_TOKEN").unwrap_or_default();
    let began = Instant::now();
    let mut servers: [Option<Server>; 3] = [None, None, None];
    for number in 0..3 {
        servers[number] = Some(start(number, &servers, &secret, &token).await?);
    }
    for server in servers.iter().flatten() {
        server.node.ready().await;
    }
    say(format_args!("three servers found each other in {} ms", began.elapsed().as_millis()));
    for Server { node, http, admin, .. } in servers.iter().flatten() {
        let listen = node.local_addr();
        say(format_args!(
            "{}  chat http://{http}/  status http://{admin}/  other servers {listen}",
            node.id()
        ));
    }
    say(format_args!("type a, b or c to stop that server, and again to start it"));
    if let Some(server) = &servers[0] {
        let kept = server.node.config().missed.time;
        say(format_args!(
            "running servers keep messages for {kept:?}: a client that reconnects gets those it missed, or a warning"
        ));
    }
    let mut typed = typed();
    let mut end = std::pin::pin!(signalled());
    loop {
        let line = tokio::select! {
            ended = &mut end => break ended?,
            Some(line) = typed.recv() => line,
        };
        let Some(number) = IDS.iter().position(|id| *id == line.trim()) else { continue };
        if let Some(server) = servers[number].take() {
            server.stop().await;
            say(format_args!("{} has stopped", IDS[number]));
        } else {
            match start(number, &servers, &secret, &token).await {
                Ok(server) => {
                    servers[number] = Some(server);
                    say(format_args!("{} runs again", IDS[number]));
                }
                Err(error) => say(format_args!("{} cannot start: {error}", IDS[number])),
            }
        }
    }
    let stop = async {
        for server in servers.into_iter().flatten() {
            server.stop().await;
        }
    };
    or_at_once(stop).await
}

/// Starts one of the three servers, with the running ones as its seeds.
async fn start(
    number: usize,
    others: &[Option<Server>],
    secret: &ClusterSecret,
    token: &str,
) -> Result<Server, BoxError> {
    let builder =
        Node::builder().id(IDS[number]).listen("127.0.0.1:0").secret(secret.clone()).emit_token(token);
    let seeds = others.iter().flatten().map(|server| server.node.local_addr());
    let [http, admin] = [3001, 9001].map(|port| format!("127.0.0.1:{}", port + number));
    Server::start(builder.seeds(seeds).config(config()?), &http, &admin).await
}

/// The settings of the three servers. `Node::from_env` does not suit them: the addresses and seeds in the environment describe one server.
fn config() -> Result<Config, BoxError> {
    let mut config = Config::default();
    if let Some(time) = variable("ROOMCAST_MISSED_TIME") {
        config.missed.time = roomcast::parse::duration(&time).ok_or_else(|| {
            format!("invalid ROOMCAST_MISSED_TIME={time:?}: expected a duration, like 90s or 2m")
        })?;
    }
    Ok(config)
}

/// The value of an environment variable; `None` if it is missing or empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads lines from standard input on a dedicated thread, because a task blocked on it would prevent the process from exiting.
fn typed() -> mpsc::UnboundedReceiver<String> {
    let (lines, typed) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| lines.send(line))
    });
    typed
}

/// Runs one server of a multi-process cluster.
async fn one() -> Result<(), BoxError> {
    let address = |name: &str| {
        let text = variable(name).ok_or_else(|| format!("set {name}, for example to 127.0.0.1:3001"))?;
        // `docker --env-file` keeps quotes.
        let text = text.trim_matches(['"', '\'', ' ']);
        if !text.contains(':') {
            return Err(format!("invalid {name}: expected an address with a port, like 127.0.0.1:3001"));
        }
        Ok::<_, String>(if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() })
    };
    let (http, admin) = (address("ROOMCAST_HTTP")?, address("ROOMCAST_ADMIN")?);
    let server = Server::start(Node::from_env()?, &http, &admin).await?;
    say(format_args!(
        "ready http={} admin={} listen={}",
        server.http,
        server.admin,
        server.node.local_addr()
    ));
    signalled().await?;
    or_at_once(server.stop()).await
}

/// Waits for Ctrl-C or SIGTERM, which Kubernetes and other supervisors send to stop a process.
async fn signalled() -> Result<(), BoxError> {
    #[cfg(unix)]
    {
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        tokio::select! {
            _ = terminate.recv() => Ok(()),
            result = tokio::signal::ctrl_c() => Ok(result?),
        }
    }
    #[cfg(not(unix))]
    Ok(tokio::signal::ctrl_c().await?)
}

/// Shuts down gracefully, or immediately on a second signal.
async fn or_at_once(stop: impl Future<Output = ()>) -> Result<(), BoxError> {
    let again = async {
        // Some programs, such as `timeout`, send two signals at once.
        tokio::time::sleep(Duration::from_millis(300)).await;
        signalled().await
    };
    tokio::select! {
        () = stop => Ok(()),
        _ = again => Err("asked twice to end, so it ends at once".into()),
    }
}
