//! Rooms without Socket.IO.

use super::*;

/// Takes messages, and says when it is disconnected.
pub struct Printing;

impl Sink for Printing {
    fn deliver(&self, message: Bytes) {
        println!("{message:?}");
    }

    fn deliver_with_ack(&self, message: Bytes, ack: AckSender) {
        self.deliver(message);
        if ack.is_wanted() {
            ack.send("thank you");
        }
    }

    fn disconnected(&self) {}
}

/// Does nothing beyond the one method that has to be there.
pub struct Silent;

impl Sink for Silent {
    fn deliver(&self, _: Bytes) {}
}

/// Names of rooms from a type of a user.
pub struct Game(pub u32);

impl<'a> Rooms<'a> for Game {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        std::iter::once(Cow::Owned(format!("game-{}", self.0)))
    }
}

pub fn namespace(node: &Node) -> Result<Namespace, IdError> {
    let _: Namespace = node.namespace(String::from("/chat"))?;
    let chat: Namespace = node.namespace("/chat")?;
    let _: &str = chat.path();
    Ok(chat.clone())
}

pub fn clients(chat: &Namespace) -> AnyResult {
    let _: Client = chat.connect(Printing);
    let _: Client = chat.connect(Silent);
    let _: Client = chat.connect(|message: Bytes| println!("{message:?}"));
    let client: Client = chat.connect_with_ack(|message: Bytes, ack: AckSender| ack.send(message));
    let id: ClientId = client.id();
    let _: (Namespace, bool, String) = (client.namespace(), client.is_connected(), id.to_string());
    client.join("lobby")?;
    client.join(String::from("den"))?;
    client.leave("den");
    let _: Vec<Arc<str>> = client.rooms();
    let set: Result<(), DataError> = client.set_data("user-17");
    if let Err(error) = set {
        let _: [usize; 2] = [error.got, error.limit];
    }
    client.set_data(vec![1_u8, 2])?;
    let _: Bytes = client.data();
    let _: Receipt = client.to("lobby").emit("to the others")?;
    let _: Receipt = client.all().emit("to all others")?;
    client.leave_all();
    Ok(())
}

pub fn selections<'a>(chat: &'a Namespace, socket: &SocketInfo) -> Vec<Selection<'a>> {
    let mut selections: Vec<Selection<'a>> = vec![
        chat.all(),
        chat.to("lobby"),
        chat.to(String::from("lobby")),
        chat.to(["lobby", "den"]),
        chat.to([String::from("lobby")]),
        chat.to([""; 0]),
        chat.to(vec!["lobby"]),
        chat.to(vec![Cow::Borrowed("lobby")]),
        chat.to(Game(7)),
        chat.to("lobby").except("den").except(["hall"]).local().volatile(),
        chat.to("lobby").parser(SocketIoParser::Common).timeout(Duration::from_secs(1)),
    ];
    if let Some(client) = socket.client() {
        let client: ClientId = client;
        selections.push(chat.client(&socket.node, client));
    }
    selections
}

pub fn borrowed_rooms(chat: &Namespace) -> Result<(), EmitError> {
    let name = String::from("lobby");
    let names = vec![name.clone()];
    chat.to(&name).emit("a")?;
    chat.to(&names).emit("b")?;
    chat.to(&names[..]).emit("c")?;
    chat.to(&["lobby", "den"]).emit("d")?;
    chat.to("lobby").except(&names).emit("e")?;
    Ok(())
}

pub async fn emit(chat: &Namespace) -> Result<(), EmitError> {
    let _: Receipt = chat.all().emit("text")?;
    chat.all().emit(vec![1_u8])?;
    chat.all().emit(Bytes::from_static(b"bytes"))?;
    let _: Receipt = chat.to("lobby").emit_wait("text").await?;
    let _: Receipt = chat.to("lobby").emit_event("said", "text")?;
    chat.to("lobby").emit_event("said", &("two", 2))?;
    let _: Receipt = chat.to("lobby").join(["game", "players"])?;
    let _: Receipt = chat.to("game").leave("players")?;
    let receipt: Receipt = chat.to("banned").disconnect()?;
    let _: [usize; 2] = [receipt.targeted, receipt.queued];
    for (server, reason) in &receipt.dropped {
        let _: (&NodeId, &DropReason) = (server, reason);
        match reason {
            DropReason::TooLarge | DropReason::NotWritable | DropReason::PeerGone => {}
            _ => println!("{reason}"),
        }
    }
    let _: Receipt = Receipt::default();
    Ok(())
}

/// Exhaustive: there is no other variant.
pub fn not_sent(error: EmitError) -> String {
    match error {
        EmitError::Id(error) => ids::unusable(error),
        EmitError::TooManyRooms { got, limit } => {
            let _: [usize; 2] = [got, limit];
            String::new()
        }
        EmitError::Data(reason) => reason,
        EmitError::TooLarge { limit } => (limit as u64).to_string(),
    }
}

pub async fn ask(chat: &Namespace) -> Result<(), AskError> {
    let rooms: Gathered<Vec<(String, u64)>> = chat.rooms().await?;
    let _: (bool, &Vec<(String, u64)>, usize) = (rooms.is_complete(), &rooms.value, rooms.len());
    let _: Gathered<Vec<String>> = chat.to("lobby").rooms().await?;
    let clients: Gathered<u64> = chat.all().count().await?;
    for missing in clients.missing {
        let missing: Missing = missing;
        println!("{}: {} ({missing})", missing.node, missing.reason);
        match missing.reason {
            MissingReason::Left | MissingReason::Unreachable | MissingReason::TimedOut => {}
            MissingReason::Lost | MissingReason::Busy | MissingReason::Failed => {}
            MissingReason::Starting | MissingReason::Fenced => {}
            _ => {}
        }
    }
    let sockets: Gathered<Vec<SocketInfo>> = chat.all().sockets().await?;
    for socket in sockets.iter() {
        let _: (&NodeId, &String, &Option<String>) = (&socket.node, &socket.id, &socket.server);
        let _: (&Vec<String>, &Bytes, Option<ClientId>) = (&socket.rooms, &socket.data, socket.client());
    }
    let mut acks: Acks = chat.to("lobby").emit_with_ack("ready?", Duration::from_secs(2))?;
    while let Some(ack) = acks.next().await {
        let ack: ClientAck = ack;
        let _: (&NodeId, ClientId, &Result<Bytes, AckError>) = (&ack.node, ack.client, &ack.result);
        match ack.result {
            Err(AckError::TimedOut | AckError::Dropped | AckError::TooLarge) | Ok(_) => {}
            Err(error) => println!("{error}"),
        }
    }
    let _: &[Missing] = acks.missing();
    Ok(())
}

pub fn poll(acks: &mut Acks, cx: &mut Context<'_>) -> Poll<Option<ClientAck>> {
    acks.poll_next(cx)
}

pub fn not_asked(error: AskError) -> String {
    match error {
        AskError::Selection(error) => not_sent(error),
        AskError::TooManyRequests(error) => {
            let TooManyRequests { limit, .. } = error;
            (limit as u64).to_string()
        }
        AskError::NoRuntime | AskError::Left => String::new(),
        _ => String::new(),
    }
}

pub fn from_other_errors(id: IdError, emit: EmitError, many: TooManyRequests) -> (EmitError, [AskError; 2]) {
    (id.into(), [emit.into(), many.into()])
}

pub async fn server_events(chat: &Namespace, others: &[NodeId]) -> AnyResult {
    let handler: ServerEventHandler = chat.on_server_event("load", async |event: ServerEvent<String>| {
        let (from, data): (NodeId, String) = (event.from, event.data);
        println!("{from} asks for the load of {data}");
        0.25
    })?;
    handler.detach();
    let name = Arc::new(String::from("chat"));
    let _handler = chat.on_server_event("name", move |_: ServerEvent<Value>| async move { name.len() })?;
    let servers: Servers<'_> = chat.servers();
    let _: Receipt = servers.clone().emit("reload", "prices")?;
    let _: Receipt = servers.only(others).emit("reload", &["prices"])?;
    let timeout = Duration::from_secs(1);
    let loads: Gathered<Vec<(NodeId, f64)>> = chat.servers().emit_with_ack("load", "cpu", timeout).await?;
    let _: bool = loads.is_complete();
    chat.servers().emit_with_ack::<f64>("load", "cpu", timeout).await?;
    Ok(())
}

pub fn ack_error_codes() {
    const _: () = assert!(AckError::TimedOut as u8 == 1);
    const _: () = assert!(AckError::Dropped as u8 == 2);
    const _: () = assert!(AckError::TooLarge as u8 == 3);
}
