//! Reads server settings from environment variables. `env.md` documents them, and is also the list used to detect misspelled names.

use std::sync::Once;
use std::time::Duration;

use crate::base::ids::NodeId;
use crate::base::parse::{bytes, closest, distance, duration, list, plain};
use crate::base::redact::redact;
use crate::base::variables::{Variables, references};
use crate::node::application::probe::AppProbe;
use crate::node::builder::IdSource;
#[cfg(feature = "status")]
use crate::node::builder::{Port, Service};
use crate::node::config::{Config, FRAME_SIZES, FRAME_SIZES_TEXT};
use crate::node::error::StartError;
use crate::node::hosts::KnownHost;
use crate::node::{Node, NodeBuilder};
use crate::quic::tls::{ClusterSecret, PemFiles};

impl Node {
    /// Returns a builder configured from environment variables. A missing or empty variable leaves the default. Builder methods override
    /// the variables, except `seeds`, `also_accept` and `all_clusters`, which add to them.
    ///
    #[doc = include_str!("env.md")]
    ///
    /// # Errors
    /// [`StartError`] if a value is invalid.
    pub fn from_env() -> Result<NodeBuilder, StartError> {
        NodeBuilder::from_env_without(&[])
    }
}

const PREFIX: &str = "ROOMCAST_";
/// How many characters of `ROOMCAST_POD_UID` go into the id.
const POD_UID_CHARS: usize = 6;

/// Variables that are read elsewhere: by the Kubernetes component, the `chat` example, the npm package build, and the tests.
const READ_ELSEWHERE: [&str; 7] = [
    "ROOMCAST_PEERS",
    "ROOMCAST_HTTP",
    "ROOMCAST_ADMIN",
    "ROOMCAST_BUILD",
    "ROOMCAST_CLIENTS",
    "ROOMCAST_REQUIRE_ALL",
    "ROOMCAST_SLOW",
];

/// Variables in which a remaining reference is an error instead of a warning.
const SECRETS: [&str; 3] = ["ROOMCAST_SECRET", "ROOMCAST_ALSO_ACCEPT", "ROOMCAST_EMIT_TOKEN"];

impl Variables {
    fn warnings(&self) -> Vec<String> {
        let warning = |name: String| {
            let value = setting(&name, |name| self.get(name))?;
            if name.starts_with(PREFIX) {
                unknown(&name, &value).or_else(|| unexpanded(&name, &value))
            } else {
                damaged(&name)
            }
        };
        self.names().into_iter().filter_map(warning).collect()
    }

    /// The limit of a binding's queue, which exists before its builder does.
    #[cfg(feature = "bridge")]
    pub(crate) fn queue_bytes(&self) -> Result<usize, StartError> {
        let mut bytes = 64 << 20;
        SIZE.read(&|name| setting(name, |name| self.get(name)), "ROOMCAST_QUEUE_BYTES", &mut bytes)?;
        Ok(bytes)
    }

    #[cfg(feature = "bridge")]
    pub(crate) fn passes_websockets(&self) -> Result<bool, StartError> {
        let mut is_on = true;
        SWITCH.read(&|name| setting(name, |name| self.get(name)), "ROOMCAST_PASS_WEBSOCKETS", &mut is_on)?;
        Ok(is_on)
    }
}

impl NodeBuilder {
    /// Like [`Node::from_env`], but ignores some variables. For the command line, whose options replace them.
    #[doc(hidden)]
    pub fn from_env_without(ignored: &[&str]) -> Result<Self, StartError> {
        Self::from_variables(&Variables::default(), ignored)
    }

    pub(crate) fn from_variables(variables: &Variables, ignored: &[&str]) -> Result<Self, StartError> {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| variables.warnings().iter().for_each(|warning| tracing::warn!("{warning}")));
        Self::from_vars(|name| variables.get(name).filter(|_| !ignored.contains(&name)))
    }

    /// Returns a warning for each unknown `ROOMCAST_*` variable in the environment, and for each that still has a reference.
    #[doc(hidden)]
    pub fn unknown_variables() -> Vec<String> {
        Variables::default().warnings()
    }

    pub(crate) fn from_vars(get: impl Fn(&str) -> Option<String>) -> Result<Self, StartError> {
        let get = |name: &str| setting(name, &get);
        let mut builder = Self::new();
        if let Some(id) = get("ROOMCAST_ID") {
            (builder.id, builder.id_source) = (Some(id), IdSource::Variable);
        } else if let Some(name) = get("POD_NAME") {
            (builder.id, builder.id_source) =
                (Some(pod_id(name, get("ROOMCAST_POD_UID"))), IdSource::PodName);
        }
        builder.advertise = get("ROOMCAST_ADVERTISE").or_else(|| get("POD_IP"));
        builder.failure_domain = get("ROOMCAST_FAILURE_DOMAIN");
        builder.pool = get("ROOMCAST_REBALANCE");
        builder = read_hosting(builder, &get)?;
        builder.cluster = get("ROOMCAST_CLUSTER").unwrap_or(builder.cluster);
        builder = builder.all_clusters(get("ROOMCAST_ALL_CLUSTERS"));
        if let Some(listen) = get("ROOMCAST_LISTEN") {
            (builder.listen, builder.has_env_listen) = (listen, true);
        }
        builder.emit_token = get("ROOMCAST_EMIT_TOKEN");
        builder.seeds = get("ROOMCAST_SEEDS").map(|seeds| list(&seeds)).unwrap_or_default();
        let mut probe = None;
        APP_PROBE.read(&get, "ROOMCAST_APP_PROBE", &mut probe)?;
        if let Some(probe) = probe {
            builder.on_start.push(Box::new(move |node| {
                probe.start(node);
                Ok(())
            }));
        }
        #[cfg(feature = "status")]
        if let Some(setting) = get("ROOMCAST_STATUS") {
            let serve = crate::status::serve_until_stopped;
            builder.ports.push(Port { service: Service::Status, setting, serve });
        }
        #[cfg(all(feature = "events", feature = "status"))]
        if let Some(setting) = get("ROOMCAST_REDIS") {
            if builder.emit_token.is_none() {
                let reason = "ROOMCAST_REDIS needs ROOMCAST_EMIT_TOKEN, which is the password for emitters";
                return Err(StartError::Config(reason.to_owned()));
            }
            let serve = crate::ingress::redis::serve_until_stopped;
            builder.ports.push(Port { service: Service::Redis, setting, serve });
        }
        read_config(&mut builder.config, &get)?;
        builder.has_memory_limit = get("ROOMCAST_MEMORY_BYTES").is_some();
        builder.has_client_memory_limit = get("ROOMCAST_CLIENT_MEMORY_BYTES").is_some();
        let origin = |name: &str| format!("environment variable {name}");
        builder.secret = match (get("ROOMCAST_SECRET"), get("ROOMCAST_SECRET_FILE")) {
            (Some(text), _) => Some(ClusterSecret::parse_from(&text, origin("ROOMCAST_SECRET"))?),
            (None, Some(file)) => Some(ClusterSecret::from_file(file)?),
            (None, None) => None,
        };
        let accepted = get("ROOMCAST_ALSO_ACCEPT").unwrap_or_default();
        builder.accepted = ClusterSecret::parse_all(&accepted, &origin("ROOMCAST_ALSO_ACCEPT"))?;
        builder.pem = match ["ROOMCAST_CERT_CA", "ROOMCAST_CERT", "ROOMCAST_CERT_KEY"].map(get) {
            [None, None, None] => None,
            [Some(ca), Some(cert), Some(key)] => {
                Some(PemFiles { ca: ca.into(), cert: cert.into(), key: key.into() })
            }
            _ => {
                let names = "ROOMCAST_CERT_CA, ROOMCAST_CERT and ROOMCAST_CERT_KEY";
                return Err(StartError::Config(format!("expected all of {names}, or none")));
            }
        };
        Ok(builder)
    }
}

/// The value of a variable, without quotes. `None` if it is missing or empty.
fn setting(name: &str, get: impl Fn(&str) -> Option<String>) -> Option<String> {
    let value = expanded(&get(name)?, &get);
    Some(plain(&value).to_owned()).filter(|value| !value.is_empty())
}

/// Reads the variables that describe the host.
fn read_hosting(
    builder: NodeBuilder,
    get: &impl Fn(&str) -> Option<String>,
) -> Result<NodeBuilder, StartError> {
    let (mut is_container, mut is_single) = (false, false);
    SWITCH.read(get, "ROOMCAST_CONTAINER", &mut is_container)?;
    SWITCH.read(get, "ROOMCAST_SINGLE_INSTANCE", &mut is_single)?;
    let mut builder = if is_container { builder.container() } else { builder.pod(get("POD_IP").is_some()) };
    if !is_single {
        builder.known_host = KnownHost::recognize(get, is_container);
    }
    Ok(builder)
}

/// Reads the variables that set fields of [`Config`].
fn read_config(config: &mut Config, get: &impl Fn(&str) -> Option<String>) -> Result<(), StartError> {
    SIZE.read(get, "ROOMCAST_MEMORY_BYTES", &mut config.memory_bytes)?;
    SIZE.read(get, "ROOMCAST_CLIENT_MEMORY_BYTES", &mut config.client_memory_bytes)?;
    #[cfg(feature = "events")]
    {
        SIZE.read(get, "ROOMCAST_MISSED_MEMORY_BYTES", &mut config.missed.memory_bytes)?;
        DURATION.read(get, "ROOMCAST_MISSED_TIME", &mut config.missed.time)?;
    }
    DURATION.read(get, "ROOMCAST_DRAIN_TIMEOUT", &mut config.drain_timeout)?;
    COUNT.read(get, "ROOMCAST_MAX_ROOMS_PER_PEER", &mut config.max_rooms_per_peer)?;
    SWITCH.read(get, "ROOMCAST_RECONNECT_ON_LOSS", &mut config.reconnect_on_loss)?;
    FRAME_SIZE.read(get, "ROOMCAST_MAX_FRAME_BYTES", &mut config.link.max_frame_bytes)?;
    WINDOW_SIZE.read(get, "ROOMCAST_WINDOW_BYTES", &mut config.quic.window_bytes)?;
    SWITCH.read(get, "ROOMCAST_SEGMENTATION_OFFLOAD", &mut config.quic.segmentation_offload)
}

/// The format of a variable's value.
pub(crate) struct Format<T> {
    /// Describes the valid values in an error.
    pub(crate) expected: &'static str,
    pub(crate) parse: fn(&str) -> Option<T>,
}

impl<T> Format<T> {
    /// Overwrites `field` if the variable is set.
    fn read(
        &self,
        get: &impl Fn(&str) -> Option<String>,
        name: &str,
        field: &mut T,
    ) -> Result<(), StartError> {
        let Some(text) = get(name) else { return Ok(()) };
        let invalid = || StartError::Config(format!("invalid {name}={text:?}: expected {}", self.expected));
        *field = (self.parse)(&text).ok_or_else(invalid)?;
        Ok(())
    }
}

const SIZE: Format<usize> = Format { expected: "a number of bytes, like 67108864 or 64MiB", parse: bytes };
const DURATION: Format<Duration> = Format { expected: "a duration, like 90s or 2m", parse: duration };
const COUNT: Format<usize> =
    Format { expected: "a whole number, like 5000000", parse: |text| text.parse().ok() };
const FRAME_SIZE: Format<usize> = Format {
    expected: FRAME_SIZES_TEXT,
    parse: |text| bytes(text).filter(|size| FRAME_SIZES.contains(size)),
};
const WINDOW_SIZE: Format<u32> = Format {
    expected: "a size from 64KiB to 1GiB",
    parse: |text| bytes(text).filter(|size| (64 << 10..=1 << 30).contains(size))?.try_into().ok(),
};
const APP_PROBE: Format<Option<AppProbe>> =
    Format { expected: AppProbe::EXPECTED, parse: |text| AppProbe::parse(text).map(Some) };
const SWITCH: Format<bool> = Format {
    expected: "true or false",
    parse: |text| match &*text.to_ascii_lowercase() {
        "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    },
};

/// The node id of a pod. The UID prefix distinguishes a StatefulSet pod from the pod that it replaces, so both can be members.
fn pod_id(name: String, uid: Option<String>) -> String {
    match uid {
        Some(uid) => format!("{name:.*}.{uid:.POD_UID_CHARS$}", NodeId::MAX_LEN - POD_UID_CHARS - 1),
        None => name,
    }
}

/// Expands each `$(NAME)` and `${NAME}` whose variable is set, but not the references in that variable. Kubernetes only expands the first
/// form, and only if the referenced variable comes earlier in the manifest. `--env-file` and systemd expand neither.
fn expanded(value: &str, get: impl Fn(&str) -> Option<String>) -> String {
    let (mut expanded, mut copied) = (String::new(), 0);
    for reference in references(value) {
        if let Some(replacement) = get(&value[reference.start + 2..reference.end - 1]) {
            expanded.extend([&value[copied..reference.start], &replacement]);
            copied = reference.end;
        }
    }
    expanded + &value[copied..]
}

/// The warning for a variable, if its expanded value still has references.
fn unexpanded(name: &str, value: &str) -> Option<String> {
    let remaining: Vec<&str> = references(value).map(|reference| &value[reference]).collect();
    if remaining.is_empty() || SECRETS.contains(&name) {
        return None;
    }
    let shown = redact(remaining.join(", "));
    Some(format!(
        "the environment variable {name} is used with the literal text {shown}: a reference must name a variable that is set, and has \
         no references itself"
    ))
}

/// The warning for a variable, if it is unknown.
fn unknown(name: &str, value: &str) -> Option<String> {
    let (short, known) = (name.strip_prefix(PREFIX)?, known_names());
    if READ_ELSEWHERE.contains(&name)
        || known.clone().any(|known| known == short)
        || is_injected_by_kubernetes(name, value)
    {
        return None;
    }
    let meant = closest(short, known).map(|meant| format!(": did you mean ROOMCAST_{meant}?"));
    Some(format!("nothing reads the environment variable {}{}", shown(name), meant.unwrap_or_default()))
}

/// The warning for a variable without the prefix, if it was meant to have it: it is in lower case, misspelled, or begins with a byte-order
/// mark or with `export`.
fn damaged(name: &str) -> Option<String> {
    let cleaned =
        plain(plain(name).trim_start_matches("export ")).to_ascii_uppercase().replace(['-', '.'], "_");
    let is_near = |prefix: &str| prefix.ends_with('_') && distance(prefix, PREFIX) <= 2;
    let meant = known_names().find(|short| cleaned.strip_suffix(short).is_some_and(is_near))?;
    // Windows ignores the case of names.
    if cfg!(windows) && name.eq_ignore_ascii_case(&format!("{PREFIX}{meant}")) {
        return None;
    }
    let cause = if name.starts_with('\u{feff}') { " Save its file without a byte-order mark" } else { "" };
    Some(format!(
        "nothing reads the environment variable {}: did you mean {PREFIX}{meant}?{cause}",
        shown(name)
    ))
}

/// The variables that roomcast reads, without their prefix. The documentation table lists all of them.
fn known_names() -> impl Iterator<Item = &'static str> + Clone {
    let words = include_str!("env.md").split(|c: char| !c.is_ascii_uppercase() && c != '_');
    words.filter_map(|word| word.strip_prefix(PREFIX)).filter(|short| !short.is_empty())
}

/// A variable's name, in quotes and with escapes if it has any unusual character.
fn shown(name: &str) -> String {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_plain { name.to_owned() } else { format!("{:?}", redact(name)) }
}

/// Whether Kubernetes injected the variable for a service whose name begins with `roomcast`, such as `ROOMCAST_SERVICE_HOST`,
/// `ROOMCAST_SERVICE_PORT_GOSSIP`, `ROOMCAST_PORT=udp://10.0.0.1:7946` or `ROOMCAST_PORT_7946_UDP_ADDR`.
fn is_injected_by_kubernetes(name: &str, value: &str) -> bool {
    let has_number = |(_, end): (&str, &str)| end.starts_with(|c: char| c.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT") && value.contains("://")
        || name.split_once("_PORT_").is_some_and(has_number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::reserve_ports;

    fn from(vars: &[(&str, &str)]) -> Result<NodeBuilder, StartError> {
        let get = |wanted: &str| Some(vars.iter().find(|(name, _)| *name == wanted)?.1.to_owned());
        NodeBuilder::from_vars(get)
    }

    const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    #[test]
    fn a_damaged_name_gets_a_warning() {
        for name in [
            "roomcast_seeds",
            "\u{feff}ROOMCAST_SEEDS",
            " ROOMCAST_SEEDS",
            "export ROOMCAST_SEEDS",
            "ROOMCAT_SEEDS",
            "ROOM_CAST_SEEDS",
            "roomcast.seeds",
        ] {
            assert!(
                damaged(name).is_some_and(|text| text.contains("did you mean ROOMCAST_SEEDS?")),
                "{name:?}"
            );
        }
        assert!(
            damaged("\u{feff}ROOMCAST_ID")
                .unwrap()
                .contains(r#""\u{feff}ROOMCAST_ID": did you mean ROOMCAST_ID? Save"#)
        );
        assert!(unknown("ROOMCAST_SEEDS ", "a").unwrap().contains(r#""ROOMCAST_SEEDS ": did you mean"#));
        for name in [
            "PATH",
            "ROOM_ID",
            "BROADCAST_ID",
            "PODCAST_ID",
            "OLD_ROOMCAST_SECRET",
            "TEST_ROOMCAST_ID",
            "JWT_SECRET",
        ] {
            assert_eq!(damaged(name), None);
        }
    }

    #[cfg(feature = "events")]
    #[test]
    fn a_value_that_is_cut_or_absurdly_low_gets_a_warning() {
        assert_eq!(Config::default().warnings(), [""; 0]);
        for (name, value, cause) in [
            ("ROOMCAST_MISSED_TIME", "30m", "is 1800s, but replay covers only 300s"),
            ("ROOMCAST_MISSED_TIME", "60ms", "is only 60ms"),
            ("ROOMCAST_MISSED_MEMORY_BYTES", "64", "is only 64 bytes"),
            ("ROOMCAST_CLIENT_MEMORY_BYTES", "512", "is only 512 bytes"),
        ] {
            let warnings = from(&[(name, value)]).unwrap().config.warnings();
            assert!(
                matches!(&warnings[..], [text] if text.contains(name) && text.contains(cause)),
                "{warnings:?}"
            );
        }
    }

    #[tokio::test]
    async fn no_error_prints_a_secret_from_the_wrong_variable() {
        use base64::prelude::{BASE64_STANDARD, Engine};
        let line = "MC4CAQAwBQYDK2VwBCIEIHtq0Zx3k9Lw7RfYb2NcVd8PsJe1UoAg5TmXi4hKzW6y";
        let pem = format!("-----BEGIN PRIVATE KEY-----\n{line}\n-----END PRIVATE KEY-----\n");
        let (one_line, encoded) = (pem.replace('\n', "\\n"), BASE64_STANDARD.encode(&pem));
        let url = "redis://default:correct-horse@127.0.0.1:1";
        let secrets = [
            (SECRET, &SECRET[20..36]),
            (&pem, &line[24..40]),
            (&one_line, &line[24..40]),
            (&encoded, &encoded[40..56]),
            (url, "horse"),
        ];
        let words = include_str!("env.md").split(|c: char| !c.is_ascii_uppercase() && c != '_');
        let names = std::collections::BTreeSet::from_iter(
            words.filter(|it| it.starts_with("ROOMCAST_") || it.starts_with("POD_")),
        );
        let mut errors = 0;
        for (name, (secret, part)) in names.into_iter().flat_map(|name| secrets.map(|secret| (name, secret)))
        {
            let mut vars =
                vec![(name, secret), ("ROOMCAST_LISTEN", "127.0.0.1:0"), ("ROOMCAST_EMIT_TOKEN", "token")];
            if name.starts_with("ROOMCAST_CERT") {
                vars.extend(
                    ["ROOMCAST_CERT_CA", "ROOMCAST_CERT", "ROOMCAST_CERT_KEY"].map(|name| (name, file!())),
                );
            }
            if let Err(error) = async { from(&vars)?.start().await }.await {
                let text = format!("{error:?} {:?}", std::error::Error::source(&error));
                assert!(!text.contains(part), "{name}: {text}");
                errors += 1;
            }
        }
        assert!(errors > 100, "only {errors} errors");
        let public = from(&[("ROOMCAST_SECRET", SECRET), ("ROOMCAST_FAILURE_DOMAIN", SECRET)]).unwrap();
        assert!(public.start().await.is_err());
    }

    #[test]
    fn the_uid_of_a_pod_makes_its_id_unique() {
        let uid = ("ROOMCAST_POD_UID", "3f2a9c41-7b1e-4c55-9d0a-1b2c3d4e5f60");
        let id = |first| from(&[first, uid]).unwrap().id.unwrap();
        assert_eq!([id(("POD_NAME", "chat-0")), id(("ROOMCAST_ID", "own"))], ["chat-0.3f2a9c", "own"]);
        let long = id(("POD_NAME", &"x".repeat(63)));
        assert!(long.ends_with("x.3f2a9c") && NodeId::new(long).is_ok());
    }

    #[tokio::test]
    async fn processes_of_one_pod_get_different_ids_from_a_port_range() {
        // The first port stays taken, as if by another worker.
        let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let first = taken.local_addr().unwrap().port();
        let listen = format!("127.0.0.1:{first}-{}", first.saturating_add(63));
        let start = async |id| from(&[id, ("ROOMCAST_LISTEN", &listen)]).unwrap().start().await.unwrap();
        let (worker, named) = (start(("POD_NAME", "chat-0")).await, start(("ROOMCAST_ID", "own")).await);
        assert_eq!(worker.id().as_str(), format!("chat-0.{}", worker.local_addr().port()));
        assert_eq!(named.id().as_str(), "own");
        let long = format!("{}-x7k2p", "a".repeat(NodeId::MAX_LEN - 6));
        let worker = start(("POD_NAME", &long)).await;
        assert!(worker.id().as_str().ends_with(&format!("-x7k2p.{}", worker.local_addr().port())));
    }

    #[tokio::test]
    async fn a_pod_is_described_by_its_environment() {
        let builder = from(&[
            ("POD_NAME", "chat-7d4b-x2x"),
            ("POD_IP", "127.0.0.1"),
            ("ROOMCAST_CLUSTER", "Chat"),
            ("ROOMCAST_LISTEN", "localhost:0"),
            // Kubernetes leaves the reference unexpanded if the other variable comes later.
            ("ROOMCAST_SEEDS", "$(ROOMCAST_PEERS):9\n[::1]:9;\n"),
            ("ROOMCAST_PEERS", "127.0.0.1"),
            ("ROOMCAST_SECRET", &format!("\"{SECRET}\"")),
            ("ROOMCAST_ALSO_ACCEPT", &format!("'{SECRET}, {SECRET}'")),
            ("ROOMCAST_MEMORY_BYTES", "7M"),
            ("ROOMCAST_EMIT_TOKEN", "\"open sesame\""),
        ]);
        let builder = builder.unwrap();
        assert_eq!(builder.seeds, ["127.0.0.1:9", "[::1]:9"]);
        assert_eq!((builder.config.memory_bytes, builder.accepted.len()), (7_000_000, 2));
        assert_eq!(builder.emit_token.as_deref(), Some("open sesame"));
        let node = builder.start().await.unwrap();
        assert_eq!((node.id().as_str(), node.cluster()), ("chat-7d4b-x2x", "chat"));
        assert_eq!(node.advertise_addr(), node.local_addr());
        node.stop().await;
        let named = from(&[("POD_NAME", "pod"), ("ROOMCAST_ID", "given"), ("POD_IP", "fd00::9")]).unwrap();
        assert_eq!((named.id.as_deref(), named.advertise.as_deref()), (Some("given"), Some("fd00::9")));
        let pem = [("ROOMCAST_CERT_CA", "/a"), ("ROOMCAST_CERT", "/b"), ("ROOMCAST_CERT_KEY", "/c")];
        assert_eq!(from(&pem).unwrap().pem.unwrap().key, std::path::Path::new("/c"));
    }

    #[cfg(feature = "status")]
    #[tokio::test]
    async fn the_status_is_served_until_the_last_clone_is_dropped() {
        let port = reserve_ports();
        let free = format!("127.0.0.1:{port}");
        let vars = [("ROOMCAST_LISTEN", "127.0.0.1:0"), ("ROOMCAST_STATUS", &free)];
        for _ in 0..2 {
            let node = from(&vars).unwrap().start().await.unwrap();
            tokio::net::TcpStream::connect(&free).await.unwrap();
            drop(node);
            let closed = async { while tokio::net::TcpStream::connect(&free).await.is_ok() {} };
            tokio::time::timeout(std::time::Duration::from_secs(60), closed).await.unwrap();
        }
        let ports = format!("127.0.0.1:{port}-{}", port + 20);
        let vars = [("ROOMCAST_LISTEN", "127.0.0.1:0"), ("ROOMCAST_STATUS", &ports)];
        let _first = from(&vars).unwrap().start().await.unwrap();
        from(&vars).unwrap().start().await.expect("it takes the next port");
    }

    #[cfg(feature = "events")]
    #[test]
    fn a_variable_sets_the_retention_of_the_replay_log() {
        assert_eq!(from(&[("ROOMCAST_MISSED_TIME", "2m")]).unwrap().config.missed.time.as_secs(), 120);
    }

    #[cfg(feature = "events")]
    #[test]
    fn other_settings_override_those_of_a_container() {
        let container = ("ROOMCAST_CONTAINER", "true");
        let retention = |vars: &[_]| from(vars).unwrap().config.missed.time.as_secs();
        assert_eq!(retention(&[container]), 180);
        assert_eq!(retention(&[container, ("ROOMCAST_MISSED_TIME", "90s")]), 90);
    }

    #[tokio::test]
    async fn the_workers_of_a_container_share_a_failure_domain() {
        let domain = async |more| {
            let vars = [("ROOMCAST_CONTAINER", "true"), ("ROOMCAST_LISTEN", "127.0.0.1:0"), more];
            let node = from(&vars).unwrap().start().await.unwrap();
            node.engine().router.config.domain.clone().unwrap().as_str().to_owned()
        };
        let first = domain(("ROOMCAST_ID", "one")).await;
        assert!(first.starts_with("container-"), "{first}");
        assert_eq!(domain(("ROOMCAST_ID", "two")).await, first);
        assert_eq!(domain(("ROOMCAST_FAILURE_DOMAIN", "zone-a")).await, "zone-a");
    }

    #[test]
    fn variables_set_the_fields_that_the_manual_recommends() {
        let config = |name, value| from(&[(name, value)]).unwrap().config;
        assert_eq!(config("ROOMCAST_DRAIN_TIMEOUT", "8s").drain_timeout.as_secs(), 8);
        assert_eq!(config("ROOMCAST_MAX_ROOMS_PER_PEER", "7").max_rooms_per_peer, 7);
        assert_eq!(config("ROOMCAST_MAX_FRAME_BYTES", "32MiB").link.max_frame_bytes, 32 << 20);
        assert_eq!(config("ROOMCAST_WINDOW_BYTES", "8MiB").quic.window_bytes, 8 << 20);
        assert!(!config("ROOMCAST_SEGMENTATION_OFFLOAD", "False").quic.segmentation_offload);
    }

    #[test]
    fn every_reference_is_replaced_and_a_remaining_one_gets_a_warning() {
        for (value, expected, remaining) in [
            ("$(REGION)-$(MACHINE)-$(REGION)", "ams-148e-ams", None),
            ("a$(EMPTY)b$(REGION", "ab$(REGION", None),
            (
                "$(UNSET)-$(MACHINE)-$(hostname -s)",
                "$(UNSET)-148e-$(hostname -s)",
                Some("$(UNSET), $(hostname -s):"),
            ),
            ("$(LOOP)", "$(LOOP)!", Some("$(LOOP):")),
            ("${REGION}-$(MACHINE)$-${REGION)", "ams-148e$-${REGION)", None),
            (
                "${UNSET}-${REGION:-a}-$(${REGION}",
                "${UNSET}-${REGION:-a}-$(ams",
                Some("${UNSET}, ${REGION:-a}:"),
            ),
        ] {
            let name = "ROOMCAST_FAILURE_DOMAIN";
            let vars =
                [(name, value), ("REGION", "ams"), ("MACHINE", "148e"), ("EMPTY", ""), ("LOOP", "$(LOOP)!")];
            assert_eq!(from(&vars).unwrap().failure_domain.unwrap(), expected);
            let warning = unexpanded(name, expected);
            assert_eq!(warning.is_some(), remaining.is_some(), "{value}");
            assert!(warning.zip(remaining).is_none_or(|(warning, text)| warning.contains(text)), "{value}");
        }
        let token = serde_json::json!({ "ROOMCAST_EMIT_TOKEN": "open$(sesame)" });
        let warnings = serde_json::from_value::<Variables>(token).unwrap().warnings().join("\n");
        assert!(!warnings.contains("sesame"), "{warnings}");
    }

    #[tokio::test]
    async fn a_remaining_reference_in_a_token_or_a_secret_is_an_error() {
        for value in ["${sesame}", "open$(sesame)", "${{ secrets.sesame }}"] {
            let variables = SECRETS.map(|name| (name, from(&[(name, value)])));
            let in_code = ("emit_token", Ok(Node::builder().emit_token(value)));
            for (name, builder) in variables.into_iter().chain([in_code]) {
                let started = async { builder?.listen("127.0.0.1:0").start().await };
                let error = started.await.err().unwrap().to_string();
                assert!(error.contains(name) && error.contains("unexpanded"), "{error}");
                assert!(!error.contains("sesame"), "{error}");
            }
        }
        let bare = Node::builder().emit_token("$EMIT_TOKEN").listen("127.0.0.1:0").start().await;
        assert!(bare.err().unwrap().to_string().contains("unexpanded"));
        ClusterSecret::parse(&format!("# from $(openssl rand -hex 32)\n{}", "5e".repeat(32))).unwrap();
    }

    #[test]
    fn an_unknown_variable_gets_a_warning_with_a_suggestion() {
        let ignored = |name: &str, value: &str| unknown(&format!("ROOMCAST_{name}"), value);
        for (name, meant) in [("SEED", "SEEDS"), ("SECRETS", "SECRET"), ("MEMORY", "MEMORY_BYTES")] {
            let expected = format!(
                "nothing reads the environment variable ROOMCAST_{name}: did you mean ROOMCAST_{meant}?"
            );
            assert_eq!(ignored(name, "x"), Some(expected));
        }
        let port = "nothing reads the environment variable ROOMCAST_PORT";
        assert_eq!(ignored("PORT", "7946").as_deref(), Some(port));
        // Kubernetes injects these for services named `roomcast` and `roomcast-peers`.
        for (name, value) in [
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT_GOSSIP", "7946"),
            ("PORT", "udp://10.0.0.1:7946"),
            ("PORT_7946_UDP", "udp://10.0.0.1:7946"),
            ("PEERS_SERVICE_HOST", "10.0.0.1"),
            ("PEERS_SERVICE_PORT", "7946"),
            ("PEERS_PORT", "udp://10.0.0.1:7946"),
            ("PEERS_PORT_7946_UDP_ADDR", "10.0.0.1"),
            ("ADMIN", "127.0.0.1:9001"),
        ] {
            assert_eq!(ignored(name, value), None);
        }
        // Every new variable must be documented.
        let is_known = |name: &str| {
            assert!(!name.starts_with("ROOMCAST_") || unknown(name, "").is_none(), "{name}");
            None
        };
        NodeBuilder::from_vars(is_known).unwrap();
    }

    #[tokio::test]
    async fn errors_name_the_invalid_variable_or_value() {
        for (vars, part) in [
            (&[("ROOMCAST_ID", "a b")][..], "\"a b\""),
            (&[("ROOMCAST_CLUSTER", "my_chat")], "\"my_chat\""),
            (&[("ROOMCAST_LISTEN", "7946")], "0.0.0.0:7946"),
            (&[("ROOMCAST_ADVERTISE", "0.0.0.0")], "cannot dial it"),
            (&[("POD_IP", "pod")], "\"pod\""),
            (&[("ROOMCAST_SEEDS", "a:1,b")], "\"b\""),
            (&[("ROOMCAST_SECRET", "xyz-is-secret")], "ROOMCAST_SECRET"),
            (&[("ROOMCAST_SECRET_FILE", "/does/not/exist")], "/does/not/exist"),
            (&[("ROOMCAST_CERT", "/a")], "ROOMCAST_CERT_CA"),
            (&[("ROOMCAST_MEMORY_BYTES", "much")], "number of bytes"),
            #[cfg(feature = "events")]
            (&[("ROOMCAST_MISSED_TIME", "60")], "like 90s"),
            #[cfg(feature = "status")]
            (&[("ROOMCAST_STATUS", "9001")], "ROOMCAST_STATUS=9001"),
            #[cfg(all(feature = "events", feature = "status"))]
            (&[("ROOMCAST_REDIS", "127.0.0.1:6379")], "ROOMCAST_EMIT_TOKEN"),
            #[cfg(all(feature = "events", feature = "status"))]
            (&[("ROOMCAST_REDIS", "6379"), ("ROOMCAST_EMIT_TOKEN", "open sesame")], "ROOMCAST_REDIS=6379"),
        ] {
            let started = async { from(vars)?.start().await }.await;
            let error = started.expect_err(part).to_string();
            assert!(error.contains(part), "{error}");
            assert!(!error.contains("xyz"), "a secret is never shown: {error}");
        }
    }

    #[tokio::test]
    #[ignore = "real time"]
    async fn an_emitter_may_have_the_environment_of_a_server() {
        let free = format!("127.0.0.1:{}", reserve_ports());
        let name = "a".repeat(63);
        let vars = [
            ("ROOMCAST_ID", &*name),
            ("ROOMCAST_LISTEN", &free),
            ("ROOMCAST_SEEDS", &free),
            ("ROOMCAST_SECRET", SECRET),
        ];
        let server = from(&vars).unwrap().start().await.unwrap();
        let emitters = [from(&vars).unwrap().connect(), from(&vars).unwrap().connect()];
        for emitter in futures_util::future::join_all(emitters).await {
            emitter.unwrap().close().await.unwrap();
        }
        assert_eq!(server.id().as_str(), name);
        let error = from(&vars[..2]).unwrap().connect().await.unwrap_err().to_string();
        assert!(error.contains("ROOMCAST_SEEDS"), "{error}");
    }

    #[tokio::test]
    async fn seeds_without_a_secret_say_what_to_do() {
        let error = NodeBuilder::new().seeds(["127.0.0.1:7946"]).start().await.unwrap_err().to_string();
        assert!(error.contains("openssl rand -hex 32"), "{error}");
    }
}
