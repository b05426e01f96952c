//! Compares `docs/reference.md` with the code: variables, settings, features, member states, JSON fields and limits.
//! `src/nodejs/tests/manual/reference.test.mjs` checks the Node.js API, the metrics, the routes and the command line.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{body, code, constant, identifier, read};

const PAGE: &str = "docs/reference.md";

/// The fixed values on the page and in the architecture: the beginning of the row, the file in `src`, and the constant.
#[rustfmt::skip]
const CONSTANTS: &[(&str, &str, &str)] = &[
    ("Handshakes that wait", "engine/router/search.rs", "MAX_HANDSHAKES"),
    ("It finds no server", "gossip/readiness.rs", "LONELY_MS"),
    ("New servers reach only", "gossip/readiness.rs", "ISLAND_MS"),
    ("It is a pod or container", "gossip/discovery.rs", "CACHED_TIME"),
    ("Other servers may be running", "gossip/readiness.rs", "SILENCE_MS"),
    ("The same in a pod", "gossip/readiness.rs", "POD_SILENCE_MS"),
    ("Rooms, excepted rooms", "quic/wire/mod.rs", "MAX_ROOMS"),
    ("Arguments of a server event", "quic/wire/server_events.rs", "MAX_ARGUMENTS"),
    ("Broadcasts that are kept", "bridge/python/event_joins.rs", "TRAIL_BYTES"),
    ("Server events whose handlers", "engine/rpc/server_events.rs", "MEMORY_BYTES"),
    ("Depth of a client", "base/json.rs", "MAX_DEPTH"),
    ("Namespace path", "base/ids.rs", "NamespaceId::MAX_LEN"),
    ("Time in which a client reads nothing", "serve/connections/mod.rs", "WRITE_TIMEOUT"),
    ("Forwarded connections", "quic/endpoint.rs", "MAX_FORWARDED"),
    ("Streams of one HTTP/2 connection", "nodejs/lib/forwarding/turns.ts", "MAX_STREAMS"),
    ("Pipelined requests that wait", "nodejs/lib/forwarding/turns.ts", "MAX_PIPELINED"),
    ("Session of `connectionStateRecovery`", "nodejs/lib/recovery/handover.ts", "BATCH_SESSION_BYTES"),
    ("Wait of `rejoin`", "engine/replay/backfill/rounds.rs", "VERDICT_MS"),
    ("Rooms that one server watches", "engine/presence/publisher.rs", "MAX_WATCHES"),
    ("Clients in a presence list", "engine/presence/watches.rs", "MAX_CLIENTS"),
    ("Key length", "engine/keys/mod.rs", "MAX_KEY_BYTES"),
    ("Keys of a process", "engine/keys/holdings.rs", "MAX_KEYS"),
    ("Wait for a key's holder", "engine/keys/search.rs", "WAIT_MS"),
    ("Release functions at a time", "engine/keys/release.rs", "MAX_SAVES"),
    ("Requests and claims that wait", "engine/keys/search.rs", "MAX_WAITING"),
    ("Wait of a request for a blocked", "bridge/forwarding/exchanges/visits.rs", "BEGIN_TIME"),
    ("Clusters on one host name", "bridge/forwarding/browsers.rs", "MAX_ENTRIES"),
    ("Headers of a forwarded request", "bridge/forwarding/head.rs", "MAX_HEADERS"),
    ("Zone of a forwarded client's", "engine/forwarding/address.rs", "MAX_ZONE_BYTES"),
    ("Ports in a range", "base/parse.rs", "MAX_PORTS"),
    ("Addresses of one seed name", "gossip/discovery.rs", "MAX_ADDRESSES"),
    ("Time for an emitter", "ingress/emitter.rs", "CONNECT_TIMEOUT"),
    ("Concurrent requests of", "node/request_limits.rs", "MAX_EMITS"),
    ("Those that wait for a flush", "node/request_limits.rs", "MAX_FLUSHES"),
    ("Body of `POST /emit`", "ingress/http.rs", "MAX_BODY_BYTES"),
    ("Message of a Redis emitter", "ingress/redis/mod.rs", "AUTHENTICATED_LIMITS"),
];

#[test]
fn the_variables_are_those_that_a_server_reads() {
    // A unit test ties `env.md` to the code.
    let defaults = |file: &str| -> BTreeMap<String, String> {
        let mut defaults = BTreeMap::new();
        for row in rows(&read(file), &["variable", "default"]) {
            defaults.extend(spans(&row["variable"]).map(|name| (name.to_owned(), row["default"].clone())));
        }
        defaults
    };
    let (documented, actual) = (defaults(PAGE), defaults("src/env.md"));
    assert_same("variables", documented.keys().cloned(), actual.keys().cloned());
    for (name, default) in &documented {
        let expected = spans(&actual[name]).next().unwrap_or("none").replace(' ', "");
        assert!(
            default.replace(['`', ' ', ','], "").starts_with(&expected),
            "{name} defaults to {expected}, not {default}"
        );
    }
}

/// rustdoc alone describes the settings that only Rust has.
#[test]
fn the_config_fields_and_their_defaults_are_those_of_the_code() {
    let actual = config_defaults();
    let mut documented = Vec::from_iter(settings("Rust"));
    documented.retain(|(name, _)| !name.ends_with("()"));
    for row in rows(&read(PAGE), &["timeout", "default"]) {
        let fields = spans(&row["setting"]).filter(|name| name.contains('.') || actual.contains_key(*name));
        documented.extend(fields.map(|name| (name.to_owned(), row["default"].clone())));
    }
    for (name, default) in &documented {
        let value = actual.get(name).unwrap_or_else(|| panic!("Config has no field {name}"));
        let expected = if name.ends_with("_bytes") {
            format!("{value} bytes")
        } else {
            // A `Duration` is printed as `5s` or `200ms`.
            let unit = value.trim_start_matches(|c: char| c.is_ascii_digit());
            format!("{} {unit}", value.strip_suffix(unit).unwrap())
        };
        match quantity(&expected) {
            Some(expected) => assert_eq!(quantity(default), Some(expected), "the default of {name}"),
            None => assert_eq!(*default, format!("`{value}`"), "the default of {name}"),
        }
    }
}

#[test]
fn the_builder_methods_are_those_of_the_code() {
    let source = code("src/node/builder.rs");
    let lines: Vec<&str> = source.lines().map(str::trim).collect();
    let public = lines.windows(2).filter(|pair| pair[0] != "#[doc(hidden)]");
    let actual =
        public.filter_map(|pair| Some(format!("{}()", identifier(pair[1].strip_prefix("pub fn ")?))));
    let documented = settings("Rust").into_keys().filter(|name| name.ends_with("()") && !name.contains("::"));
    let only_in_rustdoc = ["config()", "resolver()", "tracer()"].map(str::to_owned);
    assert_same("methods of NodeBuilder", documented.chain(only_in_rustdoc), actual);
}

#[test]
fn the_features_are_those_of_the_manifest() {
    let manifest = read("Cargo.toml");
    let section = manifest.split_once("\n[features]\n").unwrap().1.split("\n[").next().unwrap();
    let names = section.lines().filter_map(|line| Some(line.split_once(" = [")?.0.to_owned()));
    // `bridge`, and its other name `nodejs`, are only for the bindings.
    let actual = names.filter(|name| !["default", "bridge", "nodejs"].contains(&name.as_str()));
    let documented = rows(&read(PAGE), &["feature"]).into_iter().map(|row| row["feature"].replace('`', ""));
    assert_same("features", documented, actual);
}

#[test]
fn the_member_states_are_those_of_the_code() {
    let page = read(PAGE);
    let states = rows(&page, &["Rust", "meaning"]).into_iter().map(|row| row["Rust"].replace('`', ""));
    assert_same("member states", states, variants("src/base/event.rs", "MemberState"));
}

#[test]
fn the_documented_causes_of_incomplete_replays_are_in_the_ledger() {
    let page = read("docs/monitoring.md");
    let rows = rows(&page, &["cause", "what to do"]);
    let source = read("src/engine/replay/ledger/cause.rs");
    let kinds = Vec::from_iter(source.split("=> (\"").skip(1).map(identifier));
    for kind in rows.iter().flat_map(|row| spans(&row["cause"])) {
        assert!(kinds.contains(&kind), "the ledger has no cause {kind}");
    }
}

#[test]
fn the_json_fields_are_those_of_the_reports() {
    let cluster = [
        ("top level", "ClusterReport"),
        ("problems[]", "Problem"),
        ("incidents[]", "Incident"),
        ("incomplete_causes[]", "IncompleteCause"),
        ("outcomes", "Outcomes"),
        ("assessment", "Assessment"),
        ("servers[]", "ServerReport"),
        ("servers[].metrics", "ServerMetrics"),
        ("servers[].links[]", "BrokenLink"),
    ];
    let status = [
        ("top level", "Report"),
        ("members[]", "MemberReport"),
        ("links[]", "LinkReport"),
        ("seeds[]", "SeedReport"),
        ("memory", "MemoryReport"),
    ];
    let page = read(PAGE);
    for (route, file, objects) in [
        ("/cluster", "src/node/survey/report.rs", &cluster[..]),
        ("/status", "src/status/report.rs", &status),
    ] {
        let section =
            page.split_once(&format!("# Fields of `{route}`")).unwrap().1.split("\n#").next().unwrap();
        let mut documented = Vec::new();
        for row in rows(section, &["object", "fields"]) {
            let object = row["object"].replace('`', "");
            documented.extend(spans(&row["fields"]).map(|field| format!("{object}: {field}")));
        }
        let mut actual = Vec::new();
        for (object, name) in objects {
            let body = body(file, &format!("pub struct {name}"));
            let fields = body.lines().filter_map(|line| line.trim().strip_prefix("pub "));
            actual.extend(fields.map(|field| format!("{object}: {}", identifier(field))));
        }
        assert_same(&format!("fields of {route}"), documented, actual);
    }
}

#[test]
fn every_limit_equals_its_constant_or_its_setting() {
    let page = read(PAGE) + "\n" + &read("docs/architecture.md");
    let mut defaults = settings("Rust");
    defaults.extend(settings("variable"));
    let mut unused: BTreeSet<&str> = CONSTANTS.iter().map(|(start, ..)| *start).collect();
    for (label, column) in [("limit", "value"), ("situation", "longest wait")] {
        for row in rows(&page, &[label, column]) {
            let (label, cell) = (&row[label], &row[column]);
            let Some(documented) = quantity(cell) else { continue };
            let setting = spans(cell).next();
            if let Some(name) = setting {
                let default =
                    defaults.get(name).unwrap_or_else(|| panic!("{label}: {name} is not a setting"));
                assert_eq!(Some(documented), quantity(default), "{label}: the default of {name}");
            }
            match CONSTANTS.iter().find(|(start, ..)| label.starts_with(start)) {
                Some((start, file, name)) => {
                    assert_eq!(documented.0 as f64, constant(file, name), "{label}: {name} in src/{file}");
                    unused.remove(start);
                }
                None => assert!(setting.is_some(), "{label}: add its constant to CONSTANTS in {}", file!()),
            }
        }
    }
    assert!(unused.is_empty(), "{PAGE} has no limits that begin with {unused:?}");
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Unit {
    Bytes,
    Milliseconds,
    Count,
}

/// Parses the beginning of a text such as `64 MiB`, `5 s` or `16,384`.
fn quantity(text: &str) -> Option<(u64, Unit)> {
    let mut words = text.split(' ');
    let number: u64 = words.next()?.replace(',', "").parse().ok()?;
    let (factor, unit) = match words.next().unwrap_or_default() {
        "bytes" => (1, Unit::Bytes),
        "KiB" => (1 << 10, Unit::Bytes),
        "MiB" => (1 << 20, Unit::Bytes),
        "ms" => (1, Unit::Milliseconds),
        "s" => (1000, Unit::Milliseconds),
        "min" => (60_000, Unit::Milliseconds),
        _ => (1, Unit::Count),
    };
    Some((number * factor, unit))
}

/// The fields of `Config` by path, such as `link.heartbeat`, with the `Debug` output of their defaults.
fn config_defaults() -> BTreeMap<String, String> {
    let text = format!("{:#?}", roomcast::Config::default());
    let mut defaults = BTreeMap::new();
    let mut parents = Vec::new();
    for line in text.lines().skip(1) {
        match line.trim().split_once(": ") {
            Some((name, value)) if value.ends_with('{') => parents.push(format!("{name}.")),
            Some((name, value)) => {
                defaults.insert(parents.concat() + name, value.trim_end_matches(',').to_owned());
            }
            None => drop(parents.pop()),
        }
    }
    defaults
}

/// The variants of an enum without fields, such as `MemberState::Live`.
fn variants(file: &str, name: &str) -> Vec<String> {
    let source = body(file, &format!("pub enum {name}"));
    let words = source.lines().map(|line| identifier(line.trim()));
    words.filter(|word| !word.is_empty()).map(|word| format!("{name}::{word}")).collect()
}

/// The documented default of each setting in the column of a language, or in that of the variables.
fn settings(language: &str) -> BTreeMap<String, String> {
    let mut defaults = BTreeMap::new();
    for row in rows(&read(PAGE), &[language, "default"]) {
        defaults.extend(spans(&row[language]).map(|name| (name.to_owned(), row["default"].clone())));
    }
    defaults
}

/// The rows of all Markdown tables that have these columns, keyed by column name.
fn rows(text: &str, columns: &[&str]) -> Vec<BTreeMap<String, String>> {
    let cells = |line: &str| line.split('|').skip(1).map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
    let mut rows = Vec::new();
    for table in text.split("\n\n").filter(|block| block.starts_with('|')) {
        let header = cells(table.lines().next().unwrap());
        if columns.iter().all(|column| header.iter().any(|name| name == column)) {
            rows.extend(table.lines().skip(2).map(|line| header.iter().cloned().zip(cells(line)).collect()));
        }
    }
    assert!(!rows.is_empty(), "no table has the columns {columns:?}");
    rows
}

/// The code spans of a Markdown text.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[track_caller]
fn assert_same(
    what: &str,
    documented: impl IntoIterator<Item = String>,
    actual: impl IntoIterator<Item = String>,
) {
    let documented: BTreeSet<_> = documented.into_iter().map(|item| item.trim().to_owned()).collect();
    let actual: BTreeSet<_> = actual.into_iter().collect();
    let undocumented: Vec<_> = actual.difference(&documented).collect();
    let invented: Vec<_> = documented.difference(&actual).collect();
    assert!(
        undocumented.is_empty() && invented.is_empty(),
        "{what}: {PAGE} lacks {undocumented:?}, and the code lacks {invented:?}"
    );
}
