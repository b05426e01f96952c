//! The `roomcast` command line, shared by the binary and the npm package.

mod status;
mod table;
mod watch;

use std::error::Error;
use std::ffi::OsString;
use std::io::{self, Write};

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use tokio::runtime::Runtime;

use crate::base::escape::escape;
use crate::base::redact::redact;
use crate::ingress::command::{Action, Command, Event};
use crate::{ClusterSecret, Emitter, Missing, Namespace, Node, NodeBuilder, SocketIoParser, StartError};

/// Joins Socket.IO servers into one cluster without a broker.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "Example:\n  roomcast emit --seed 10.0.0.7:7946 --room lobby message '{\"text\":\"hi\"}'"
)]
struct Cli {
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Generate and print a new cluster secret
    Keygen,
    /// Show the cluster's servers and problems
    Status {
        /// The status address or dashboard URL of any server [default: ROOMCAST_STATUS, or 127.0.0.1:9001]
        addr: Option<String>,
        /// Exit with status 1 unless the cluster is healthy
        #[arg(long)]
        check: bool,
        /// With --check: also fail if fewer than N servers are ready
        #[arg(long, value_name = "N", requires = "check")]
        expect: Option<usize>,
        /// Print the JSON response of /cluster
        #[arg(long)]
        json: bool,
    },
    /// Print a room's events from all servers, until interrupted
    Watch {
        /// The room to watch
        room: String,
        /// The room's namespace
        #[arg(long, default_value = "/", value_name = "PATH")]
        namespace: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    #[command(flatten)]
    Cluster(ClusterCommand),
}

/// A cluster command, sent through an emitter.
#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Emit an event to clients
    Emit {
        /// The event name
        event: String,
        /// The event arguments, each as JSON; a string needs its own quotes: '"hello"'
        #[arg(value_parser = json)]
        args: Vec<String>,
        /// Drop the event for servers that cannot receive it immediately
        #[arg(long)]
        volatile: bool,
        /// Encode the event for servers that use the MessagePack parser
        #[arg(long)]
        msgpack: bool,
        /// Let servers with replay log the event for clients that are reconnecting
        #[arg(long)]
        keep_missed: bool,
        /// Emit the event to the servers instead of their clients
        #[arg(long, conflicts_with_all = ["room", "except", "volatile", "msgpack", "keep_missed"])]
        servers: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Make clients join a room
    Join {
        /// The room to join
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Make clients leave a room
    Leave {
        /// The room to leave
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Disconnect clients
    Disconnect {
        /// Disconnect all clients; required without --room
        #[arg(long, required_unless_present = "room", conflicts_with = "room")]
        all: bool,
        /// Disconnect the clients from all namespaces
        #[arg(long)]
        close: bool,
        #[command(flatten)]
        target: Target,
    },
    /// List clients: server, id and rooms
    Sockets {
        #[command(flatten)]
        target: Target,
    },
    /// List the rooms that clients are in
    Rooms {
        #[command(flatten)]
        target: Target,
    },
}

/// How to reach the cluster.
#[derive(Debug, Args)]
struct Cluster {
    /// A server address, or a DNS name that resolves to servers; can be repeated [default: ROOMCAST_SEEDS]
    #[arg(long, value_name = "HOST:PORT", value_parser = |seeds: &str| checked(seeds, Node::builder().seeds([seeds])))]
    seed: Vec<String>,
    /// The cluster name [default: ROOMCAST_CLUSTER, or else roomcast]
    #[arg(long, value_parser = |name: &str| checked(name, Node::builder().cluster(name)))]
    cluster: Option<String>,
    /// A file containing the cluster secret [default: ROOMCAST_SECRET, ROOMCAST_SECRET_FILE, or a server's certificates]
    #[arg(long, value_name = "FILE", value_parser = PathBufValueParser::new().try_map(ClusterSecret::from_file))]
    secret_file: Option<ClusterSecret>,
}

/// The cluster, and the selected clients.
#[derive(Debug, Args)]
struct Target {
    #[command(flatten)]
    cluster: Cluster,
    /// The clients' namespace
    #[arg(long, default_value = "/", value_name = "PATH")]
    namespace: String,
    /// Select only the clients in this room; can be repeated
    #[arg(long)]
    room: Vec<String>,
    /// Exclude the clients in this room; can be repeated
    #[arg(long, value_name = "ROOM")]
    except: Vec<String>,
}

/// Runs the command line to completion and returns the exit code. The first argument is the program name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> u8 {
    let command = match Cli::try_parse_from(args) {
        Ok(cli) => cli.command,
        Err(error) => {
            // Help goes to stdout and is not an error. A failure to print it is ignored.
            let text = redact(&error);
            let _ = if text == error.to_string() { error.print() } else { print(io::stderr(), &text) };
            return u8::try_from(error.exit_code()).unwrap_or(2);
        }
    };
    let done = Runtime::new().map_err(Into::into).and_then(|runtime| {
        let done = runtime.block_on(execute(command));
        // Does not wait for pending DNS lookups.
        runtime.shutdown_background();
        done
    });
    match done {
        Ok(missing) if missing.is_empty() => 0,
        Ok(missing) => {
            let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
            eprintln!("roomcast: some servers' responses are missing: {}", escape(&missing.join(", ")));
            1
        }
        Err(error) => {
            eprintln!("roomcast: {}", escape(&redact(error)));
            1
        }
    }
}

/// Runs a command. Returns the servers whose responses are missing from the output.
async fn execute(command: CliCommand) -> Result<Vec<Missing>, Box<dyn Error>> {
    match command {
        CliCommand::Keygen => print(io::stdout(), &format!("{}\n", ClusterSecret::generate()?.to_text()))?,
        CliCommand::Status { addr, check, expect, json } => {
            status::run(addr, check.then(|| expect.unwrap_or(0)), json).await?
        }
        CliCommand::Watch { room, namespace, cluster } => {
            watch::run(&cluster.connect().await?, &namespace, &room).await?
        }
        CliCommand::Cluster(command) => return command.run().await,
    }
    Ok(Vec::new())
}

/// Writes `text`. A broken pipe, as with `| head`, is not an error.
fn print(mut to: impl Write, text: &str) -> io::Result<()> {
    match to.write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Returns `text` if it is a single JSON value.
fn json(text: &str) -> Result<String, String> {
    let parsed = serde_json::from_str::<serde::de::IgnoredAny>(text);
    parsed
        .map(|_| text.to_owned())
        .map_err(|error| format!("{error}: a string needs its own quotes, '\"hello\"'"))
}

/// Returns `text` if the builder that was configured with it is valid. Otherwise `clap` prints the error with the flag's name.
fn checked(text: &str, builder: NodeBuilder) -> Result<String, StartError> {
    builder.check().map(|()| text.to_owned())
}

fn open(emitter: &Emitter, path: &str) -> Result<Namespace, String> {
    emitter.of(path).map_err(|error| format!("--namespace: {error}"))
}

impl ClusterCommand {
    async fn run(&self) -> Result<Vec<Missing>, Box<dyn Error>> {
        let (Self::Emit { target, .. }
        | Self::Join { target, .. }
        | Self::Leave { target, .. }
        | Self::Disconnect { target, .. }
        | Self::Sockets { target }
        | Self::Rooms { target }) = self;
        let mut emitter = target.cluster.connect().await?;
        if matches!(self, Self::Emit { keep_missed: true, .. }) {
            emitter = emitter.keep_missed();
        }
        // A script may pass an unset variable.
        let namespace = if target.namespace.is_empty() { "/" } else { &target.namespace };
        let missing = match self.action()? {
            Some(action) => {
                let (rooms, except) = (Some(target.room.clone()), target.except.clone());
                let rooms = rooms.filter(|rooms| !rooms.is_empty());
                let command = Command { namespace: namespace.to_owned(), rooms, except, action };
                command.execute(&open(&emitter, &command.path())?)?;
                Vec::new()
            }
            None => self.list(&open(&emitter, namespace)?, target).await?,
        };
        emitter.close().await?;
        Ok(missing)
    }

    /// `None` for the listing commands.
    fn action(&self) -> Result<Option<Action>, String> {
        let event = |name, args: &[String]| Event::from_json(name, args.iter().map(String::as_str));
        Ok(Some(match self {
            Self::Emit { event: name, args, servers: true, .. } => Action::ServerEvent(event(name, args)?),
            Self::Emit { event: name, args, volatile, msgpack, .. } => {
                let parser = if *msgpack { SocketIoParser::MsgPack } else { SocketIoParser::Common };
                Action::Emit { event: event(name, args)?, volatile: *volatile, parser }
            }
            Self::Join { name, .. } => Action::Join { rooms: vec![name.clone()], values: None },
            Self::Leave { name, .. } => Action::Leave(vec![name.clone()]),
            Self::Disconnect { close, .. } => Action::Disconnect { close: *close },
            Self::Sockets { .. } | Self::Rooms { .. } => return Ok(None),
        }))
    }

    async fn list(&self, namespace: &Namespace, target: &Target) -> Result<Vec<Missing>, Box<dyn Error>> {
        let clients = if target.room.is_empty() { namespace.all() } else { namespace.to(&target.room) };
        let clients = clients.except(&target.except);
        match self {
            Self::Sockets { .. } => {
                let sockets = clients.sockets().await?;
                // Clients choose room names, so control characters are escaped for the terminal.
                let lines =
                    sockets.iter().map(|of| format!("{} {} {:?}\n", of.node, escape(&of.id), of.rooms));
                print(io::stdout(), &lines.collect::<String>())?;
                Ok(sockets.missing)
            }
            _ => {
                let rooms = clients.rooms().await?;
                let lines = rooms.iter().map(|room| format!("{}\n", room.escape_debug()));
                print(io::stdout(), &lines.collect::<String>())?;
                Ok(rooms.missing)
            }
        }
    }
}

impl Cluster {
    /// Connects with the settings from the environment, as a server would, unless a flag overrides them.
    async fn connect(&self) -> Result<Emitter, Box<dyn Error>> {
        NodeBuilder::unknown_variables()
            .iter()
            .for_each(|unknown| eprintln!("roomcast: {}", escape(unknown)));
        // On the command line the secret file takes precedence, for backward compatibility.
        let has_file = std::env::var_os("ROOMCAST_SECRET_FILE")
            .is_some_and(|file| !crate::base::parse::plain(&file.to_string_lossy()).is_empty());
        let mut replaced = if has_file { vec!["ROOMCAST_SECRET"] } else { Vec::new() };
        if !self.seed.is_empty() {
            replaced.push("ROOMCAST_SEEDS");
        }
        if self.secret_file.is_some() {
            replaced.extend(["ROOMCAST_SECRET", "ROOMCAST_SECRET_FILE"]);
            replaced.extend(["ROOMCAST_CERT_CA", "ROOMCAST_CERT", "ROOMCAST_CERT_KEY"]);
        }
        let mut builder = NodeBuilder::from_env_without(&replaced)?.seeds(&self.seed);
        if let Some(cluster) = &self.cluster {
            builder = builder.cluster(cluster);
        }
        if let Some(secret) = &self.secret_file {
            builder = builder.secret(secret.clone());
        }
        Ok(builder.connect().await?)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn a_broken_pipe_is_not_an_error() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        print(writer, "a secret").unwrap();
    }

    #[test]
    fn an_unquoted_string_is_rejected_with_a_hint() {
        assert_eq!(json("7"), Ok("7".into()));
        assert!(json("hello").unwrap_err().ends_with("a string needs its own quotes, '\"hello\"'"));
    }

    #[test]
    fn disconnect_requires_either_all_or_room() {
        Cli::command().debug_assert();
        for (more, is_right) in [("", false), ("--all", true), ("--room x", true), ("--room x --all", false)]
        {
            let line = format!("roomcast disconnect --seed a:1 {more}");
            assert_eq!(Cli::try_parse_from(line.split_whitespace()).is_ok(), is_right, "{line}");
        }
    }

    #[test]
    fn an_invalid_value_is_reported_with_its_flag() {
        let run = |flag: &str, value: &str| {
            Cli::try_parse_from(["roomcast", "rooms", flag, value]).map_err(|error| error.to_string())
        };
        for (flag, value, part) in [
            ("--seed", "a:1,b", "invalid seed \"b\": expected host:port"),
            ("--cluster", "my_chat", "invalid cluster name \"my_chat\""),
            ("--secret-file", "/does/not/exist", "cannot be read from /does/not/exist"),
        ] {
            let error = run(flag, value).unwrap_err();
            assert!(error.contains(flag) && error.contains(part), "{error}");
        }
        for (flag, value) in [("--seed", "a:1; udp://b:2"), ("--cluster", "Chat")] {
            run(flag, value).unwrap();
        }
    }
}
