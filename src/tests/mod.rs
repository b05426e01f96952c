//! Checks three source code rules: a module uses only modules of lower layers, imports have no cycles, and a file whose documentation
//! says "(pure)" uses no clocks, sockets or tasks. Also provides what unit tests share: seeds, ports, logs and a [`simulation`].

#[cfg(feature = "socketioxide")]
mod recorded;
pub(crate) mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use arbtest::arbitrary::{Result, Unstructured};
use arbtest::arbtest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Runs a test `count` times, each time with other random bytes. The seeds are fixed, and `PROPERTY_SEED=7` selects others. A failed run prints its
/// seed, and `ARBTEST_SEED=0x... cargo test NAME` repeats it.
pub(crate) fn cases(count: u32, mut test: impl FnMut(&mut Unstructured<'_>) -> Result<()>) {
    if env::var_os("ARBTEST_SEED").is_some() {
        return arbtest(test).run();
    }
    let first = env::var("PROPERTY_SEED").map_or(1, |seed| seed.parse().expect("PROPERTY_SEED is a number"));
    let mut seeds = StdRng::seed_from_u64(first);
    for _ in 0..count {
        // The upper half is the random seed, which must not be 0. The lower half is the number of random bytes.
        let seed = u64::from(seeds.random::<u32>().max(1)) << 32 | 4_096;
        arbtest(&mut test).seed(seed).run();
    }
}

/// The first of 99 free ports that no other test gets, for a test that releases a port and binds it again. The system never assigns them,
/// and all test processes claim them as `src/nodejs/tests/ports.mjs` does.
pub(crate) fn reserve_ports() -> u16 {
    let is_free =
        |port| UdpSocket::bind(("0.0.0.0", port)).is_ok() && TcpListener::bind(("0.0.0.0", port)).is_ok();
    for block in (10_000..32_000).step_by(100) {
        if let Ok(claim) = UdpSocket::bind(("127.0.0.1", block))
            && (block + 1..block + 100).all(is_free)
        {
            std::mem::forget(claim);
            return block + 1;
        }
    }
    panic!("no block of ports is free");
}

/// What this thread logs while a future runs.
pub(crate) async fn log_of(future: impl Future) -> String {
    // With a single subscriber, tracing lets the first thread that reaches an event decide for all threads whether it is enabled.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let (reader, writer) = io::pipe().unwrap();
    let log = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.try_clone().unwrap());
    let guard = tracing::subscriber::set_default(log.finish());
    future.await;
    drop(guard);
    io::read_to_string(reader).unwrap()
}

/// The module layers, lowest first. Modules of the same layer do not use each other.
const LAYERS: &[&[&str]] = &[
    &["base", "client"],
    &["quic"],
    &["platform", "rooms"],
    &["peers"],
    &["engine"],
    &["gossip"],
    &["node"],
    &["adapters", "serve"],
    &["ingress", "server"],
    &["status"],
    &["bridge", "env", "cli"],
    &["lib", "fuzz", "nodejs", "python"],
];

/// Text that must not occur in the code of a pure file, because it indicates clocks, sockets, tasks or file access.
const IMPURE: &[&str] = &[
    "Instant::now",
    "SystemTime::now",
    "tokio::",
    "actix::",
    "quinn::",
    "std::net::Udp",
    "std::fs",
    "std::env",
];

/// The files in `src` except tests, each with its module, its path and its text.
fn files() -> Vec<(String, PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let (mut folders, mut files) = (vec![root.clone()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap();
            if name == "tests" {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let inner = path.strip_prefix(&root).unwrap().to_owned();
                let module = inner.components().next().unwrap().as_os_str().to_str().unwrap();
                let text = fs::read_to_string(&path).unwrap();
                files.push((module.trim_end_matches(".rs").to_owned(), inner, text));
            }
        }
    }
    assert!(files.len() > 50);
    files
}

/// The lines of a file without comments, and without the test module at its end.
fn code(text: &str) -> impl Iterator<Item = &str> {
    let text = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    text.lines().filter(|line| !line.trim_start().starts_with("//"))
}

fn is_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// The first segment of each path that follows `crate::` in some code, also inside a group.
fn used_names(code: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let name_at = |index: usize| rest[index..].trim_start().split(|it| !is_name(it)).next();
        let mut depth = 0;
        for (index, letter) in rest.char_indices() {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            if depth == 0 {
                break;
            }
            names.extend(name_at(index + 1).filter(|_| depth == 1 && "{,".contains(letter)));
        }
        names.extend(name_at(0));
    }
    names.retain(|name| !name.is_empty());
    names
}

/// The module behind each name that `lib.rs` re-exports.
fn reexports() -> BTreeMap<String, String> {
    let lib = code(include_str!("../lib.rs")).collect::<Vec<_>>().join("\n");
    let mut modules = BTreeMap::new();
    for declaration in lib.split("pub use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let (module, _) = declaration.split_once("::").unwrap();
        for item in declaration.split(',') {
            let name = item.rsplit(|it| !is_name(it)).find(|name| !name.is_empty());
            modules.extend(name.map(|name| (name.to_owned(), module.to_owned())));
        }
    }
    modules
}

#[test]
fn the_layer_test_sees_groups_and_reexports() {
    let code = "use crate::{\n    Node,\n    engine::{rpc, keys},\n};\nlet id = crate::base::ids::NodeId::new(a, b);";
    assert_eq!(used_names(code), ["Node", "engine", "base"]);
    let reexports = reexports();
    assert_eq!(["Node", "SocketIoParser", "config"].map(|name| &reexports[name]), ["node", "quic", "node"]);
}

#[test]
fn no_import_points_up() {
    let layer = |module: &str| LAYERS.iter().position(|layer| layer.contains(&module));
    let reexports = reexports();
    // The bindings are crates of their own.
    for (module, path, text) in
        files().into_iter().filter(|(top, ..)| !["nodejs", "python"].contains(&&**top))
    {
        let own = layer(&module).unwrap_or_else(|| panic!("{module} is in no layer"));
        let code = code(&text).collect::<Vec<_>>().join("\n");
        for name in used_names(&code).into_iter().filter(|name| *name != "tests") {
            let (used, path) = (reexports.get(name).map_or(name, String::as_str), path.display());
            let other = layer(used).unwrap_or_else(|| panic!("{path} uses {name}, which is in no layer"));
            assert!(other < own || used == module, "{path} uses {name} of {used}, which is not below it");
        }
    }
}

/// The module of a file, as the segments of its path.
fn module_of(file: &Path) -> Vec<String> {
    let segments = file.with_extension("");
    segments.iter().map(|it| it.to_str().unwrap().to_owned()).filter(|it| it != "mod").collect()
}

/// The absolute paths that the `use` declarations of a module import from this crate.
fn imports(module: &[String], text: &str) -> Vec<Vec<String>> {
    let code = code(text).collect::<Vec<_>>().join("\n");
    let mut imports = Vec::new();
    for declaration in code.split("use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let (prefix, list) = declaration.split_once('{').unwrap_or(("", declaration));
        for item in list.trim_end_matches('}').split(',') {
            let mut path = module.to_vec();
            let written = format!("{prefix}{}", item.trim());
            if !["crate::", "self::", "super::"].iter().any(|root| written.starts_with(root)) {
                continue;
            }
            for segment in written.split("::") {
                match segment {
                    "crate" => path.clear(),
                    "super" => _ = path.pop(),
                    "self" | "" => {}
                    name => path.push(name.to_owned()),
                }
            }
            imports.push(path);
        }
    }
    imports
}

/// A `mod.rs` and the files beside it may use each other. An import of a re-export counts as an import of the file that defines the item.
#[test]
fn the_modules_of_a_folder_have_no_import_cycle() {
    let modules: BTreeMap<_, _> = files()
        .into_iter()
        .filter(|(top, ..)| !["lib", "nodejs", "python"].contains(&top.as_str()))
        .map(|(_, path, text)| (module_of(&path), imports(&module_of(&path), &text)))
        .collect();
    let mut edges = BTreeSet::new();
    for (module, imports) in &modules {
        for import in imports {
            let (name, parent) = import.split_last().unwrap();
            let reexport = modules.get(parent).and_then(|all| all.iter().find(|it| it.last() == Some(name)));
            let target = reexport.unwrap_or(import);
            let common = module.iter().zip(target).take_while(|(a, b)| a == b).count();
            if let (Some(from), Some(to)) = (module.get(..=common), target.get(..=common))
                && modules.contains_key(to)
            {
                edges.insert((from.join("::"), to.join("::")));
            }
        }
    }
    assert!(edges.len() > 200, "only {} imports were found", edges.len());
    // Repeatedly removes edges to modules that import nothing, until only cycles and their importers remain.
    while let Some(edge) = edges.iter().find(|(_, to)| edges.iter().all(|(from, _)| from != to)).cloned() {
        edges.remove(&edge);
    }
    assert!(edges.is_empty(), "these imports are in a cycle or lead to one: {edges:#?}");
}

#[test]
fn pure_files_are_pure() {
    let mut pure = 0;
    for (_, path, text) in files() {
        let doc: String = text.lines().take_while(|line| line.starts_with("//!")).collect();
        if !doc.contains("(pure)") {
            continue;
        }
        pure += 1;
        for line in code(&text) {
            let found = IMPURE.iter().find(|impure| line.contains(**impure));
            assert_eq!(found, None, "{} is called pure: {line}", path.display());
        }
    }
    assert!(pure >= 10, "{pure} files are called pure");
}
