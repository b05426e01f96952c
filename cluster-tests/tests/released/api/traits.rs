//! What can be done with every value: the traits of the types.

use super::*;

fn shared<T: Send + Sync + 'static>() {}
fn shown<T: Debug + Send + Sync + 'static>() {}
fn handle<T: Clone + Debug + Send + Sync + 'static>() {}
fn value<T: Clone + Debug + Eq + Send + Sync + 'static>() {}
fn key<T: Copy + Debug + Eq + Hash + Send + Sync + 'static>() {}
fn copied<T: Copy + Eq>() {}
fn hashed<T: Eq + Hash>() {}
fn data<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static>() {}
fn owned<T: Debug + Send + 'static>() {}
fn error<T: Error + Send + Sync + 'static>() {}

pub fn all() {
    shared::<(NodeBuilder, RoomcastAdapterCtr, RoomcastAdapter<socketioxide::adapter::Emitter>)>();
    shared::<(Client, Acks, AckSender)>();
    shown::<(Client, Acks, AckSender, ServerEventHandler, Events, RoomEvents, RoomWatch, ClientSlices)>();
    shown::<(StatusServer, Tracked<TcpListener>, SocketRef)>();
    handle::<(Node, Namespace, Emitter, ClusterSecret, PemFiles, Connections, SocketRef)>();
    handle::<(Config, DrainConfig, GossipConfig, LinkConfig, MembershipConfig, QuicConfig, RequestsConfig)>();
    handle::<(Report, MemberReport, LinkReport, SeedReport, MemoryReport, Traffic)>();
    value::<(NodeId, Member, Conflict, Facts, Event, RoomEvent, Receipt, Missing, SocketInfo, QuicConfig)>();
    value::<(ClientAck, Gathered<u64>, ServerEvent<u64>, MemberReport, LinkReport, SeedReport)>();
    value::<(IdError, EmitError, AskError, LinkError, DataError, Lost, TooManyRequests, TraceError)>();
    key::<(
        Incarnation,
        ClientId,
        MemberState,
        DropReason,
        MissingReason,
        AckError,
        SocketIoParser,
        TraceContext,
    )>();
    shown::<(Presence, PresenceList, PresenceCount, Inform, Reader<TcpStream>, Writer<TcpStream>)>();
    shown::<(Server, KeysBuilder)>();
    owned::<(Serve<TcpListener>, ServerBuilder)>();
    handle::<(AnyServer, MissedConfig, Keys, Ordered<()>, Prepare<()>)>();
    value::<(Present, PresenceChange, FlushError, KeyError, Problem, BrokenLink)>();
    value::<(Incident, Outcomes, DomainReport, Assessment, IncompleteCause)>();
    key::<(Incomplete, ReleaseReason)>();
    copied::<(DataError, Facts, Lost, TooManyRequests, TraceError, MemoryReport, Traffic, KeyError)>();
    hashed::<(Missing, RoomEvent)>();
    data::<(Report, MemberReport, LinkReport, SeedReport, MemoryReport, Traffic, TraceContext)>();
    data::<(Incomplete, ClusterReport, Problem, ServerReport, ServerMetrics, BrokenLink)>();
    data::<(Incident, Outcomes, DomainReport, Assessment, IncompleteCause)>();
    error::<FlushError>();
    error::<KeyError>();
    error::<StartError>();
    error::<ConnectError>();
    error::<SecretError>();
    error::<IdError>();
    error::<EmitError>();
    error::<AskError>();
    error::<AckError>();
    error::<LinkError>();
    error::<DataError>();
    error::<DropReason>();
    error::<MissingReason>();
    error::<Lost>();
    error::<TooManyRequests>();
    error::<TraceError>();
}

pub fn sorted(ids: &mut Vec<NodeId>, runs: &mut [Incarnation], clients: &mut [ClientId]) {
    ids.sort();
    runs.sort();
    clients.sort();
    let _: BTreeMap<NodeId, Incarnation> = ids.drain(..).zip(runs.iter().copied()).collect();
}

pub fn printed(missing: &Missing, error: &StartError) -> [String; 3] {
    fn text(value: &dyn Display) -> String {
        value.to_string()
    }
    [text(missing), text(error), format!("{error:?}")]
}

pub fn defaults() -> (MemoryReport, Traffic) {
    (MemoryReport::default(), Traffic::default())
}

pub fn shown_and_copied(span: EmitSpan, what: Traced<'_>) -> (impl Debug, impl Copy + Debug, impl Copy) {
    (span, what, ServerMetrics::default())
}

/// Futures can go to other threads.
pub fn futures(
    node: &'static Node,
    chat: &'static Namespace,
    emitter: &'static Emitter,
    socket: &'static SocketRef,
    keys: &'static Keys,
    list: &'static mut PresenceList,
    count: &'static mut PresenceCount,
) {
    fn is_send(_: impl Future + Send + 'static) {}
    is_send(Node::builder().start());
    is_send(Node::builder().connect());
    is_send(node.ready());
    is_send(node.check_live());
    is_send(node.drain());
    is_send(node.stop());
    is_send(chat.to("lobby").emit_wait("text"));
    is_send(chat.to("lobby").rooms());
    is_send(chat.to("lobby").sockets());
    is_send(chat.to("lobby").count());
    is_send(chat.rooms());
    is_send(chat.servers().emit_with_ack::<u64>("load", "cpu", Duration::from_secs(1)));
    is_send(emitter.flush());
    is_send(roomcast::status::serve(node, "127.0.0.1:9001"));
    is_send(ClusterReport::collect(node));
    is_send(chat.presence("lobby").watch());
    is_send(chat.presence("lobby").watch_count());
    is_send(chat.inform("people", |_| true).run(|_| Bytes::new()));
    is_send(list.next());
    is_send(count.next());
    is_send(socket.rejoin("lobby"));
    is_send(socket.rejoin_since("lobby", None));
    is_send(keys.claim("timer"));
    is_send(Server::from_env());
}
