//! The presence events of `src/python/tests/test_presence_vectors.py`.

use roomcast::socketioxide::{AckSender, SocketRef};
use roomcast::{Namespace, Present, SocketInfo};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use socketioxide::extract::Data;

/// Pushes the lists of the rooms whose names begin with `hall`.
pub(crate) fn inform(main: &Namespace) {
    let people = main.inform("people", |room| room.starts_with("hall")).by(user_of);
    tokio::spawn(people.run(|person| person.clients.len()));
}

/// Gives a new client the data and the rooms that it asks for, and registers its handlers.
pub(crate) fn prepare(main: Namespace, socket: &SocketRef, auth: &Value) {
    if let Some(data) = auth.get("data") {
        socket.set_data(data.to_string()).expect("it is short");
    }
    socket.join(Vec::<String>::deserialize(&auth["join"]).unwrap_or_default());
    socket.on("data", async |socket: SocketRef, Data(data): Data<Value>, ack: AckSender| {
        socket.set_data(data.to_string()).expect("it is short");
        let _ = ack.send(&());
    });
    socket.on("join", async |socket: SocketRef, Data(room): Data<String>, ack: AckSender| {
        socket.join(room);
        let _ = ack.send(&());
    });
    socket.on("leave", async |socket: SocketRef, Data(room): Data<String>, ack: AckSender| {
        socket.leave(room);
        let _ = ack.send(&());
    });
    socket.on("watch", move |socket: SocketRef, Data(room): Data<String>| {
        tokio::spawn(report_list(main.clone(), socket.clone(), room.clone()));
        report_count(main, socket, room)
    });
}

/// Sends a room's list to a client, at first and after each change.
async fn report_list(main: Namespace, socket: SocketRef, room: String) {
    let mut list = main.presence(room.clone()).by(user_of).watch().await.expect("there are few watches");
    loop {
        let entries: Map<String, Value> = list.list().map(describe).collect();
        let _ = socket.emit("watched list", &json!({ "room": room, "value": entries }));
        if list.next().await.is_none() {
            return;
        }
    }
}

/// Like [`report_list`], for the number of clients.
async fn report_count(main: Namespace, socket: SocketRef, room: String) {
    let mut count = main.presence(room.clone()).watch_count().await.expect("there are few watches");
    loop {
        let _ = socket.emit("watched count", &json!({ "room": room, "value": count.count() }));
        if count.next().await.is_none() {
            return;
        }
    }
}

fn describe(person: Present) -> (String, Value) {
    let describe_client = |client: &SocketInfo| json!({ "sid": client.id, "server": client.node.as_str(), "data": data_of(client) });
    (person.key.to_string(), person.clients.iter().map(describe_client).collect())
}

fn user_of(client: &SocketInfo) -> String {
    data_of(client)["user"].as_str().unwrap_or_default().to_owned()
}

fn data_of(client: &SocketInfo) -> Value {
    serde_json::from_slice(&client.data).unwrap_or_default()
}
