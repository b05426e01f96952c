//! Tests the Redis-protocol port: the official Redis emitters, with real Redis clients, work without a Redis server.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::processes::{self, JS, Server, get, http_request, own_ip, until};
use crate::socketio_clients::Clients;

const TOKEN: &str = "change-me";

/// Two servers with the Redis port, each with a client in the lobby, and the URL for emitters.
async fn servers() -> Option<([Server; 2], Clients, String)> {
    let ip = own_ip();
    let ports = format!("{ip}:6379-6380");
    let mut clients = Clients::start()?;
    let redis = [("ROOMCAST_REDIS", ports.as_str()), ("ROOMCAST_EMIT_TOKEN", TOKEN)];
    let servers = Server::cluster(&redis).await;
    for (client, server) in ["ann", "bob"].into_iter().zip(&servers) {
        clients.connect(client, server.http, json!({})).await;
        clients.emit_with_ack(client, "join", "lobby").await;
    }
    Some((servers, clients, format!("redis://:{TOKEN}@{ip}:6379")))
}

async fn output(mut program: Command) -> String {
    let output = tokio::time::timeout(processes::DEADLINE, program.kill_on_drop(true).output()).await;
    let output = output.expect("it ends").unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && error.is_empty(), "{error}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emitters_in_node_js_need_only_another_url() {
    let Some(node) = processes::node() else { return };
    let Some(([a, _b], clients, url)) = servers().await else { return };
    let mut program = Command::new(node);
    program.arg("emitters.mjs").arg(url).current_dir(JS);
    let printed = output(program).await;
    let names: Vec<&str> = printed.lines().collect();
    assert_eq!(names.len(), 10);
    let binary = json!({ "bytes": "01ff" });
    let expected = names.iter().flat_map(|name| match *name {
        "streams" => vec![json!(["streams"])],
        "old" => vec![json!(["old", { "a": [1, null] }])],
        name => vec![json!([name, 2, binary]), json!([format!("{name} in a room")])],
    });
    let expected: Vec<Value> = expected.collect();
    for client in ["ann", "bob"] {
        until("all have arrived", || clients.got(client, "said").len() >= expected.len()).await;
        assert_eq!(clients.got(client, "said"), expected, "{client}");
    }
    let metrics = get(a.admin, "/metrics").await.1;
    assert!(metrics.contains("\nroomcast_redis_orders_refused_total 0\n"), "{metrics}");

    // The same over HTTP.
    let body = r#"{"rooms": ["lobby"], "event": "said", "args": ["HTTP", [2, 110.88221569573407], null]}"#;
    let headers = format!("Authorization: Bearer {TOKEN}\r\nContent-Length: {}", body.len());
    let (code, response) =
        http_request(a.admin, &format!("POST /emit HTTP/1.0\r\n{headers}\r\n\r\n{body}")).await;
    assert_eq!(code, 200, "{response}");
    clients.gets("bob", "said", json!(["HTTP", [2, 110.882_215_695_734_07], null])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn emitters_in_python_need_only_another_url() {
    let packages = ["python-socketio==5.20.1", "redis==8.2.1", "socket.io-emitter==0.1.5.1"];
    let Some(python) = processes::python_with("emitters", &packages) else { return };
    // Needs an older Redis client.
    let older = processes::python_with("emitters-async", &["socket.io-redis-emitter==0.0.3"]);
    let Some(older) = older else { return };
    let Some((_servers, clients, url)) = servers().await else { return };
    let host = url.rsplit_once('@').unwrap().1.trim_end_matches(":6379").to_owned();
    for (python, file) in [(python, "emitters.py"), (older, "emitters_async.py")] {
        let mut program = Command::new(python);
        // The packages may be older than Python, which would print warnings.
        program.args(["-W", "ignore", file, &host, "6379", TOKEN]).current_dir(JS);
        output(program).await;
    }
    for client in ["ann", "bob"] {
        let expected =
            json!([["python-socketio", 2, { "bytes": "01ff" }], ["python", 2], [{ "from": "async" }]]);
        until("all have arrived", || clients.got(client, "said").len() == 3).await;
        assert_eq!(json!(clients.got(client, "said")), expected);
    }
}

/// Different versions of python-socketio use three formats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn python_socketio_sends_one_argument_for_a_list_and_none_for_none() {
    const PROGRAM: &str = "import socketio, sys
manager = socketio.RedisManager(sys.argv[1], write_only=True)
for data in [[1, 2], [], None, {'a': None}, 100 / 7.3]:
    manager.emit('said', data, room='lobby')";
    for version in ["5.13.0", "5.14.0", "5.20.1"] {
        let packages = [&format!("python-socketio=={version}"), "redis==8.2.1"];
        let Some(python) = processes::python_with(&format!("python-socketio-{version}"), &packages) else {
            return;
        };
        let Some(([a, _b], clients, url)) = servers().await else { return };
        let mut program = Command::new(python);
        program.args(["-W", "ignore", "-c", PROGRAM, &url]);
        output(program).await;
        if version == "5.13.0" {
            a.process.logs(&["WARN", "pickle", "update the emitter to 5.15.1"]).await;
            continue;
        }
        until("all have arrived", || clients.got("bob", "said").len() == 5).await;
        let expected = json!([[[1, 2]], [[]], [], [{ "a": null }], [100.0 / 7.3]]);
        assert_eq!(json!(clients.got("bob", "said")), expected, "{version}");
    }
}

/// A unit test in `src/ingress/redis` checks that no such message is parsed into a tree of values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_server_survives_messages_of_many_small_values() {
    const ITEMS: usize = 4 << 20;
    let Some((_servers, clients, url)) = servers().await else { return };
    let list = |item: u8| [&[0xdd][..], &(ITEMS as u32).to_be_bytes(), &vec![item; ITEMS]].concat();
    let packet =
        |arg: &[u8], rooms: &[u8]| [b"\x93\xa0\x81\xa4data\x92\xa1e", arg, b"\x81\xa5rooms", rooms].concat();
    let python = |room, data: Value| {
        json!({ "method": "emit", "event": "said", "room": room, "binary": true, "data": data })
            .to_string()
            .into_bytes()
    };
    let placeholders = vec![json!({ "_placeholder": true, "num": 0 }); 1_000];
    let mut stream = TcpStream::connect(url.rsplit_once('@').unwrap().1).await.unwrap();
    stream.write_all(format!("AUTH {TOKEN}\r\n").as_bytes()).await.unwrap();
    for (channel, message) in [
        ("a#/#", packet(&list(1), b"\xa6nobody")),
        // Above the limit as JSON.
        ("a#/#", packet(&list(0xc2), b"\xa6nobody")),
        ("a#/#", packet(b"\x01", &list(1))),
        ("socketio", python("nobody", json!([vec![json!([]); ITEMS / 2]]))),
        ("socketio", python("nobody", json!([placeholders, "AAAA".repeat(100_000)]))),
        ("socketio", vec![b' '; 100 << 20]),
        ("socketio", python("lobby", json!([["alive"]]))),
    ] {
        let headers =
            format!("*3\r\n$7\r\nPUBLISH\r\n${}\r\n{channel}\r\n${}\r\n", channel.len(), message.len());
        stream.write_all(&[headers.as_bytes(), &message, b"\r\n"].concat()).await.unwrap();
    }
    stream.write_all(b"QUIT\r\n").await.unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).await.unwrap();
    let is_refused = Vec::from_iter(responses.lines().filter(|line| *line != "+OK").map(|line| line == ":0"));
    assert_eq!(is_refused, [false, true, true, false, true, true, false], "{responses}");
    clients.gets("bob", "said", json!(["alive"])).await;
}

/// Errors are reported in the log and during the handshake, but never as an error reply to `PUBLISH`, which would crash a Node.js emitter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_reported_without_failing_publish() {
    let Some(([a, _b], _clients, url)) = servers().await else { return };
    let addr = url.rsplit_once('@').unwrap().1.to_owned();
    let exchange = async |text: String| {
        let mut stream = TcpStream::connect(&addr).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = stream.read_to_string(&mut response);
        tokio::time::timeout(processes::DEADLINE, read).await.expect("the connection ends").unwrap();
        response
    };
    let command = |args: &[&str]| {
        let args: String = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
        format!("*{}\r\n{args}", args.matches('$').count())
    };
    for (sent, expected) in [
        (
            command(&["PUBLISH", "socket.io#/#", "x"]) + "QUIT\r\n",
            "-NOAUTH Authentication required.\r\n+OK\r\n",
        ),
        (
            "AUTH wrong\r\nQUIT\r\n".into(),
            "-WRONGPASS the password of this port is ROOMCAST_EMIT_TOKEN of the server\r\n+OK\r\n",
        ),
        ("*11\r\n".into(), "-ERR Protocol error: a command may have 10 arguments\r\n"),
        ("*2\r\n$4\r\nAUTH\r\n$20000\r\n".into(), "-ERR Protocol error: a command may have 16384 bytes\r\n"),
        (
            format!("AUTH {TOKEN}\r\nSUBSCRIBE a\r\nQUIT\r\n"),
            "+OK\r\n-ERR unknown command 'SUBSCRIBE', or wrong arguments: this port of roomcast only takes what Socket.IO emitters send\r\n+OK\r\n",
        ),
        (
            format!("AUTH {TOKEN}\r\n{}QUIT\r\n", command(&["PUBLISH", "socket.io#/#", "{\"a\":1}"])),
            "+OK\r\n:0\r\n+OK\r\n",
        ),
    ] {
        assert_eq!(exchange(sent).await, expected);
    }
    a.process.logs(&["WARN", "an emitter for Redis", "expected a list of an id, a packet and options"]).await;
    let metrics = get(a.admin, "/metrics").await.1;
    assert!(metrics.contains("\nroomcast_redis_orders_refused_total 1\n"), "{metrics}");
}
