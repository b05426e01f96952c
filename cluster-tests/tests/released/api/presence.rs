//! Presence: live lists and counts of the members of a room.

use super::*;

fn user(client: &SocketInfo) -> String {
    String::from_utf8_lossy(&client.data).into_owned()
}

pub async fn list(chat: &Namespace) -> Result<(), AskError> {
    let _: Presence = chat.presence(String::from("lobby")).by(|client| client.id.clone());
    let presence: Presence = chat.presence("lobby").by(user);
    let watched: Result<PresenceList, AskError> = presence.watch().await;
    let mut list = watched?;
    let _: Vec<Present> = list.list().collect();
    let _: (usize, bool, &[NodeId]) = (list.len(), list.is_empty(), list.missing());
    let changes: Option<Vec<PresenceChange>> = list.next().await;
    for change in changes.into_iter().flatten() {
        match change {
            PresenceChange::Came(present) | PresenceChange::Changed(present) => {
                let Present { key, clients, .. } = present;
                let _: (Arc<str>, Vec<SocketInfo>) = (key, clients);
            }
            PresenceChange::Left(key) => {
                let _: Arc<str> = key;
            }
            _ => {}
        }
    }
    Ok(())
}

pub async fn count(chat: &Namespace) -> Result<(), AskError> {
    let watched: Result<PresenceCount, AskError> = chat.presence("lobby").watch_count().await;
    let mut players = watched?;
    let _: (u64, &[NodeId]) = (players.count(), players.missing());
    let _: Option<u64> = players.next().await;
    Ok(())
}

pub async fn inform(chat: &Namespace) {
    let _: Inform = chat.inform(String::from("people"), |room: &str| room == "lobby");
    let inform: Inform = chat.inform("people", |room| room.starts_with("chat-"));
    let inform: Inform = inform.by(user).parser(SocketIoParser::MsgPack);
    let _: Result<(), EmitError> = inform.run(|present: &Present| present.clients.len()).await;
    tokio::spawn(chat.inform("people", |_| true).run(|present| present.key.to_string()));
}

pub fn watch_limit(error: AskError) -> Option<usize> {
    match error {
        AskError::TooManyWatches { limit } => Some(limit),
        _ => None,
    }
}
