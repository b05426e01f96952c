//! Tests the `roomcast` command line, and runs the documentation's commands exactly as its pages print them.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use support::ROOT;
use support::pages::{block, blocks};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::processes::{self, DEADLINE, JS, Process, Server, get, http_request, own_ip};
use crate::socketio_clients::Clients;

/// Runs a script in a shell with `roomcast` on the path. Returns whether it succeeded, and its output.
pub(crate) async fn sh(script: &str) -> (bool, String) {
    sh_within(DEADLINE, script).await
}

pub(crate) async fn sh_within(limit: Duration, script: &str) -> (bool, String) {
    let folder = processes::roomcast().parent().unwrap().display();
    let mut command = Command::new("sh");
    command
        .args(["-ec", &format!("PATH=\"{folder}:$PATH\"\n{script}")])
        .env("ROOMCAST_SECRET", processes::secret());
    let output =
        timeout(limit, command.output()).await.unwrap_or_else(|_| panic!("it does not end: {script}"));
    let output = output.unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(printed).unwrap())
}

/// Two servers, with a client on each that is in the room `lobby`.
async fn two(variables: &[(&str, &str)]) -> Option<([Server; 2], Clients)> {
    let mut clients = Clients::start()?;
    let servers = Server::cluster::<2>(variables).await;
    for (client, server) in ["ann", "bob"].into_iter().zip(&servers) {
        clients.connect(client, server.http, json!({})).await;
        clients.emit(client, "join", "lobby").await;
        clients.gets(client, "answer", json!(["join", { "ok": true }])).await;
    }
    Some((servers, clients))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_acts_on_clients_of_all_servers() {
    let Some(([a, _b], clients)) = two(&[]).await else { return };
    let seed = format!("export ROOMCAST_SEEDS={}", a.listen);
    // As for servers, an empty variable counts as unset, and a list may end with a comma.
    let script = format!("{seed},\nexport ROOMCAST_CLUSTER=\nroomcast join --room lobby den\nroomcast rooms");
    let (is_success, printed) = sh(&script).await;
    assert!(is_success && printed.contains("lobby") && printed.contains("den"), "{printed}");
    let (is_success, status) = sh(&format!("roomcast status {}", a.admin)).await;
    assert!(is_success && status.contains("a in cluster roomcast") && status.contains(" up "), "{status}");
    let has_version = |line: &&str| line.ends_with(concat!("  ", env!("CARGO_PKG_VERSION")));
    assert_eq!(status.lines().filter(has_version).count(), 2, "{status}");

    // The page sets its own secret, and uses the tutorial's first server as the seed.
    let page = block("docs/emit-from-elsewhere.md", "sh", "roomcast emit");
    let page = page
        .replace("ROOMCAST_SECRET_FILE=", "UNUSED_SECRET_FILE=")
        .replace("127.0.0.1:7001", &a.listen.to_string());
    let (is_success, printed) = sh(&page).await;
    assert!(is_success, "{printed}");
    let mut sockets: Vec<&str> = printed.lines().filter(|line| line.contains("\"vip\"")).collect();
    sockets.sort_unstable();
    assert!(matches!(&sockets[..], [a, b] if a.starts_with("a ") && b.starts_with("b ")), "{printed}");
    for client in ["ann", "bob"] {
        clients.gets(client, "said", ["the shop opens"]).await;
        clients.gets(client, "disconnect", ["io server disconnect"]).await;
    }

    let stranger = format!("{seed}\nROOMCAST_SECRET={} roomcast rooms", "77".repeat(32));
    let (is_success, error) = sh(&stranger).await;
    assert!(
        !is_success && error.contains("cannot join the cluster: the other server has another cluster secret"),
        "{error}"
    );
}

/// The values are as they come from a `docker --env-file` file, which keeps quotes, and from a YAML block.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_tolerate_quotes_case_and_yaml_lists() {
    let free = [SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0); 3];
    let secret = format!("\"0x{}\"", processes::secret().to_uppercase());
    let same = [
        ("ROOMCAST_HTTP", "\"localhost:0\""),
        ("ROOMCAST_LISTEN", "'localhost:0'"),
        ("ROOMCAST_MEMORY_BYTES", "\"64 MiB\""),
        ("ROOMCAST_SECRET", &secret),
    ];
    let start = async |id, more: &[(&'static str, &str)]| {
        let variables = same.iter().chain(more).map(|(name, value)| (*name, (*value).to_owned()));
        Server::of(processes::chat(), id, free, variables).await
    };
    let a = start("a", &[("ROOMCAST_SEED", "b:1"), ("ROOMCAST_CLUSTER", "MyShop")]).await;
    a.process.logs(&["nothing reads", "ROOMCAST_SEED: did you mean ROOMCAST_SEEDS?"]).await;
    a.process.logs(&["no seeds, so it waits to be found by others"]).await;
    let seeds = format!("- udp://{}\n- localhost:1\n", a.listen);
    let b = start("b", &[("ROOMCAST_SEEDS", &seeds), ("ROOMCAST_CLUSTER", "\"myshop\"")]).await;
    Server::linked(&[a, b]).await;

    let (is_success, error) = sh("ROOMCAST_SEED=a:1 roomcast rooms").await;
    assert!(!is_success && error.contains("did you mean ROOMCAST_SEEDS?"), "{error}");
    let (is_success, error) = sh("roomcast rooms --seed a:1,b").await;
    assert!(!is_success && error.contains("--seed") && error.contains("invalid seed \"b\""), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_in_other_languages_emit_over_http() {
    let Some(([a, b], clients)) = two(&[("ROOMCAST_EMIT_TOKEN", "change-me")]).await else { return };
    if processes::tool("curl").is_some() {
        let script = block("docs/emit-from-elsewhere.md", "sh", "curl http");
        let (is_success, printed) = sh(&script.replace("127.0.0.1:9001", &a.admin.to_string())).await;
        assert!(is_success, "{printed}");
        let message = json!([{ "room": "lobby", "text": "the shop opens", "from": "curl", "node": "none" }]);
        // One client is on the server that receives the request, and one on its peer.
        for client in ["ann", "bob"] {
            clients.gets(client, "message", &message).await;
            let count = clients.got(client, "message").iter().filter(|got| **got == message).count();
            assert_eq!(count, 1, "{client} gets it once");
        }
    }
    assert_eq!(get(b.admin, "/emit").await.0, 405, "it is not for browsers");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emit_over_http_can_wait_for_a_flush() {
    let Some(([a, b], clients)) = two(&[("ROOMCAST_EMIT_TOKEN", "change-me")]).await else { return };
    let post = async |body: serde_json::Value| {
        let body = body.to_string();
        let headers = format!("Authorization: Bearer change-me\r\nContent-Length: {}", body.len());
        http_request(a.admin, &format!("POST /emit HTTP/1.0\r\n{headers}\r\n\r\n{body}")).await
    };
    assert_eq!(post(json!({ "event": "said", "data": 1, "flush": true })).await.0, 200);
    clients.gets("bob", "said", [1]).await;
    assert_eq!(post(json!({ "event": "said", "volatile": true, "flush": true })).await.0, 400);
    b.process.signal("STOP").await;
    let (code, response) = post(json!({ "event": "said", "data": 2, "flush": true })).await;
    assert!(code == 504 && response.contains("(b: "), "{code} {response}");
    assert_eq!(post(json!({ "event": "said", "data": 3 })).await.0, 200);
}

/// Every client that gets one of these events disconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reserved_events_are_an_error_for_the_sender() {
    let Some(([a, _b], clients)) = two(&[("ROOMCAST_EMIT_TOKEN", "change-me")]).await else { return };
    let seed = format!("export ROOMCAST_SEEDS={}", a.listen);
    let names = ["connect", "connect_error", "disconnect", "disconnecting", "newListener", "removeListener"];
    for name in names {
        let body = json!({ "event": name, "data": 1 }).to_string();
        let headers = format!("Authorization: Bearer change-me\r\nContent-Length: {}", body.len());
        let (code, response) =
            http_request(a.admin, &format!("POST /emit HTTP/1.0\r\n{headers}\r\n\r\n{body}")).await;
        assert!(
            code == 400 && response.contains(&format!("{name:?} is a reserved name")),
            "{code} {response}"
        );
    }
    let (is_success, error) = sh(&format!("{seed}\nroomcast emit disconnect")).await;
    assert!(!is_success && error.contains("\"disconnect\" is a reserved name"), "{error}");
    let (is_success, printed) = sh(&format!("{seed}\nroomcast emit said '\"still here?\"'")).await;
    assert!(is_success, "{printed}");
    for client in ["ann", "bob"] {
        clients.gets(client, "said", ["still here?"]).await;
        assert_eq!(clients.got(client, "disconnect"), Vec::<serde_json::Value>::new());
    }
}

/// Plays a scenario with user programs: unmodified, with authentication, and with losses that no server reports.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_scenario_is_played_with_any_program() {
    let page = block("docs/test-a-split.md", "sh", "just partition --run target/debug/examples/hello");
    let line = page.lines().find_map(|line| line.strip_prefix("just partition --run ")).unwrap();
    let (program, name) = line.split_once(' ').unwrap();
    assert!(processes::hello().ends_with(program.trim_start_matches("target/debug/")));
    let play = async |command: &str, login: &[&str]| {
        // Needs no timeout, because every wait in the program has one.
        let mut scenario = Command::new(env!("CARGO_BIN_EXE_scenario"));
        let output = scenario.args(["--run", command]).args(login).args(name.split(' ')).kill_on_drop(true);
        let output = output.output().await.unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let hello = processes::hello().display();
    let (code, printed) = play(&hello.to_string(), &[]).await;
    assert!(code == Some(0) && printed.ends_with("every promise was kept\n"), "{printed}");
    let (code, printed) = play("echo out of order; exit 7", &[]).await;
    assert!(
        code == Some(1) && printed.contains("exit status: 7") && printed.contains("out of order"),
        "{printed}"
    );
    let moved = processes::moved().display();
    let (code, printed) = play(&moved.to_string(), &[]).await;
    assert!(code == Some(1) && printed.contains("`--auth`") && printed.contains("who are you?"), "{printed}");
    let (code, printed) = play(&moved.to_string(), &["--auth", "ann"]).await;
    assert!(code == Some(2) && printed.contains("needs JSON in quotes"), "{printed}");
    if processes::tool("curl").is_none() {
        return;
    }
    // Each client repeatedly leaves the lobby for a moment, without the checker's knowledge.
    let command = format!(
        r#"order() {{
            curl -s "http://$ROOMCAST_STATUS/emit" -H "Authorization: Bearer $ROOMCAST_EMIT_TOKEN" \
                -d "{{\"rooms\": [\"roomcast-test/$ROOMCAST_ID\"], \"$1\": [\"roomcast-test/lobby\"]}}"
        }}
        (while sleep 1; do order leave; sleep 0.3; order join; done) &
        {moved}"#
    );
    let folder = support::folder("broken-promise");
    let timeline = folder.join("play.svg");
    let options = ["--auth", r#"{"name": "ann"}"#, "--timeline", timeline.to_str().unwrap()];
    let (code, printed) = play(&command, &options).await;
    assert!(code == Some(1) && printed.contains("miss: the client of s"), "{printed}");
    let svg = fs::read_to_string(timeline).unwrap();
    assert!(svg.contains(" s: miss: the client of s") && svg.contains(r#"class="culprit""#), "{svg}");
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn commands_name_examples_and_variables_that_exist() {
    let settings = fs::read_to_string(Path::new(ROOT).join("src/env.md")).unwrap();
    let mut seen = 0;
    for page in ["README.md", "docs/tutorial.md", "docs/emit-from-elsewhere.md"] {
        let blocks = blocks(page, "sh");
        for line in blocks.iter().flat_map(|block| block.lines()).filter(|line| line.contains("cargo run")) {
            let (variables, example) =
                line.split_once("cargo run --example ").unwrap_or_else(|| panic!("{line}"));
            let example = example.split_whitespace().next().unwrap();
            let files = [format!("examples/{example}.rs"), format!("examples/{example}/main.rs")];
            let source = files.iter().find_map(|file| fs::read_to_string(Path::new(ROOT).join(file)).ok());
            let source =
                source.unwrap_or_else(|| panic!("{page} runs the example {example}, which does not exist"));
            for (name, _) in variables.split_whitespace().filter_map(|word| word.split_once('=')) {
                let is_known =
                    settings.contains(&format!("`{name}`")) || source.contains(&format!("\"{name}\""));
                assert!(is_known, "{page} sets {name}, which nothing reads");
            }
            seen += 1;
        }
    }
    assert!(seen >= 5, "only {seen} commands are found");
}

/// The times are not compared, because they move with any change to the engine's timers.
#[tokio::test]
async fn the_partition_of_the_readme_prints_its_lines() {
    let printed = block("README.md", "console", "--bin scenario");
    let (command, expected) = printed.split_once('\n').unwrap();
    let arguments = command.strip_prefix("$ cargo run -q -p roomcast-testing --bin scenario -- ").unwrap();
    let mut scenario = Command::new(env!("CARGO_BIN_EXE_scenario"));
    let output = scenario.args(arguments.split(' ')).kill_on_drop(true).output().await.unwrap();
    let actual = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{actual}");
    let mut lines = actual.lines();
    for line in expected.lines() {
        let event = line.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.' || c == ' ');
        assert!(lines.any(|it| it.ends_with(event)), "{event:?} is missing or out of order:\n{actual}");
    }
}

/// The README's first command; `None` if the test must be skipped. Its ports are fixed, so it runs in its own network namespace.
#[cfg(target_os = "linux")]
pub(crate) async fn first_command() -> Option<Command> {
    assert!(block("README.md", "sh", "cargo test").starts_with("cargo run --example chat "));
    in_own_network(processes::chat()).await
}

/// A command that runs a program in a new network namespace; `None` if the test must be skipped.
#[cfg(target_os = "linux")]
pub(crate) async fn in_own_network(program: &Path) -> Option<Command> {
    let run = |program: &Path| {
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", "--net", "sh", "-c", r#"ip link set lo up && exec "$0" "$@""#])
            .arg(program);
        command
    };
    let has_own_network = run(Path::new("true")).output().await.is_ok_and(|output| output.status.success());
    let install = "install `unshare` and `ip`, or run it as root";
    processes::require("a network of its own", install, has_own_network.then_some(()))?;
    Some(run(program))
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_first_command_starts_three_servers() {
    let Some(command) = first_command().await else { return };
    let mut chat = Process::spawn("chat", command);
    for line in [
        "three servers found each other in ",
        "a  chat http://127.0.0.1:3001/  status http://127.0.0.1:9001/ ",
    ] {
        chat.line(line).await;
    }
    for line in ["a has stopped", "a runs again"] {
        chat.write("a").await;
        chat.line(line).await;
    }
    chat.signal("INT").await;
    assert!(chat.end().await.success());
}

#[tokio::test]
async fn the_chat_explains_its_arguments_and_variables() {
    let run =
        async |arguments: &[&str]| Command::new(processes::chat()).args(arguments).output().await.unwrap();
    for arguments in [&["--help"][..], &["-h"], &["--node", "--help"]] {
        let output = run(arguments).await;
        let help = String::from_utf8(output.stdout).unwrap();
        let names = ["--node", "ROOMCAST_HTTP", "ROOMCAST_ADMIN", "ROOMCAST_SEEDS"];
        assert!(output.status.success() && names.iter().all(|name| help.contains(name)), "{help}");
    }
    let output = run(&["--node", "3001"]).await;
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("--help"));
}

/// Starts the tutorial's servers and client with the tutorial's own commands.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tutorial_works() {
    let Some(node) = processes::node() else { return };
    let page = "docs/tutorial.md";
    // A private loopback address, on which the page's ports are free.
    let ip = own_ip().to_string();
    let folder = support::folder("tutorial").display().to_string();
    let commands = |text: &str| {
        block(page, "sh", text)
            .replace("127.0.0.1", &ip)
            .replace("~/hello-client", &format!("'{folder}'"))
            .replace("~/hello-server", &format!("'{ROOT}'"))
            .replace("\ncargo run", "\nexec cargo run")
            .replace("cargo run --example hello", "\"$HELLO\"")
    };
    let setup = ["cat > serve.sh", "cat >> serve.sh", "src/client/client.mjs"].map(commands).concat();
    let (is_success, printed) = sh(&setup).await;
    assert!(is_success, "{printed}");
    let start = |line: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", line]).env("HELLO", processes::hello());
        command.env("HTTP", format!("{ip}:3001")).env("NO_COLOR", "1");
        Process::spawn(line.to_owned(), command)
    };
    let serve = |id: &str| start(&format!("exec {}", commands(&format!("serve.sh {id} "))));
    let script = block(page, "sh", "client.mjs <<'END'");
    let script = script.split_once("<<'END'\n").unwrap().1.split_once("END\n").unwrap().0.to_owned();
    let client_of = |script: &str, port: u16| {
        let mut command = Command::new(&node);
        command.current_dir(JS).args(["--input-type=module", "-e", script, "client.mjs"]);
        command.arg(format!("http://{ip}:{port}"));
        Process::spawn("client.mjs", command)
    };
    let client = |port: u16| client_of(&script, port);

    let mut alone = start(&commands("\ncargo run"));
    let (mut ann, mut bob) = (client(3001), client(3001));
    exchange_messages(&mut ann, &mut bob, "alone").await;
    alone.signal("INT").await;
    assert!(alone.end().await.success(), "Ctrl-C begins a graceful shutdown");
    drop(bob);

    let (_a, b, mut c) = (serve("a"), serve("b"), serve("c"));
    let mut bob = client(3003);
    exchange_messages(&mut ann, &mut bob, "across servers").await;
    b.signal("TERM").await;
    exchange_messages(&mut ann, &mut bob, "without b").await;

    // Ctrl-Z, some lines, and `fg`. The lines are typed one at a time: a client on the same server receives each before the next.
    let mut carl = client(3001);
    exchange_messages(&mut ann, &mut carl, "before").await;
    c.signal("STOP").await;
    let lines = ["one", "two", "three"];
    for line in lines {
        ann.write(line).await;
        carl.line(&format!("> {line}")).await;
    }
    c.signal("CONT").await;
    bob.line("> three").await;
    let mut received = bob.lines_from(0);
    // Carl's last repetition can arrive among Ann's lines.
    received.retain(|line| line != "> before");
    assert!(received.ends_with(&lines.map(|line| format!("> {line}"))), "{received:?}");

    // With `keepUp`, a client gets the lines that were typed while its server was stopped.
    let module = format!("{folder}/vendor/client.mjs");
    let script = script.clone() + &block(page, "js", "keepUp").replace("roomcast/client", &module);
    let mut dora = client_of(&script, 3003);
    exchange_messages(&mut ann, &mut dora, "with replay").await;
    // The page stops it gracefully, which `test_tutorial.py` covers. Replay also survives a crash.
    c.signal("KILL").await;
    c.end().await;
    ann.write("while away").await;
    carl.line("> while away").await;
    let _c = serve("c");
    dora.line("> while away").await;
    fs::remove_dir_all(&folder).unwrap();
}

async fn exchange_messages(one: &mut Process, other: &mut Process, what: &str) {
    send_until_received(one, other, what).await;
    send_until_received(other, one, what).await;
}

/// A client joins the lobby only some time after it starts, so the sender repeats its line until it is received.
async fn send_until_received(from: &mut Process, to: &Process, what: &str) {
    let end = Instant::now() + DEADLINE;
    while !to.lines_from(0).contains(&format!("> {what}")) {
        assert!(Instant::now() < end, "not within {DEADLINE:?}: a client hears {what:?}");
        from.write(what).await;
        sleep(Duration::from_millis(100)).await;
    }
}
