//! A server from its start to its end.

use super::*;

/// Looks up names in a way of its own.
pub struct Fixed(pub Vec<SocketAddr>);

/// Written out, as the macro `async_trait` makes it.
impl Resolver for Fixed {
    fn resolve<'a, 'b, 'r>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'r>>
    where
        'a: 'r,
        'b: 'r,
        Self: 'r,
    {
        Box::pin(async move {
            let is_known = |addr: &&SocketAddr| addr.port() == port && !host.is_empty();
            Ok(self.0.iter().filter(is_known).copied().collect())
        })
    }
}

pub fn builder(secret: ClusterSecret, addr: SocketAddr) -> Result<NodeBuilder, StartError> {
    let _: NodeBuilder = Node::from_env()?;
    let builder: NodeBuilder = Node::builder();
    let resolver: Arc<dyn Resolver> = Arc::new(Fixed(vec![addr]));
    let builder: NodeBuilder = builder
        .cluster("chat")
        .cluster(String::from("chat"))
        .id("chat-1")
        .id(String::from("chat-1"))
        .listen("0.0.0.0:7946")
        .listen(addr)
        .advertise("10.0.0.7")
        .advertise(addr)
        .seeds(["10.0.0.8:7946"])
        .seeds(vec![String::from("10.0.0.8:7946")])
        .seeds([addr])
        .secret(secret.clone())
        .also_accept(secret)
        .certificates(settings::files())
        .emit_token("open sesame")
        .emit_token(String::from("open sesame"))
        .failure_domain("node-1")
        .failure_domain(String::from("node-1"))
        .rebalance("web")
        .rebalance(String::from("web"))
        .config(settings::all())
        .tracer(tracing::Printer)
        .resolver(resolver);
    Ok(builder)
}

pub async fn whole_life(builder: NodeBuilder) -> AnyResult {
    let node: Node = builder.start().await?;
    node.ready().await;
    let _: (&NodeId, Incarnation, &str) = (node.id(), node.incarnation(), node.cluster());
    let _: [SocketAddr; 2] = [node.local_addr(), node.advertise_addr()];
    let _: (&Config, Vec<Member>) = (node.config(), node.members());
    let _: (Events, RoomEvents, RoomWatch) = (node.events(), node.room_events(), node.watch_rooms());
    let _: (bool, Option<String>) = (node.is_ready(), node.why_not_ready());
    let _: Result<(), String> = node.check_live().await;
    node.leave();
    let mut slices: ClientSlices = node.client_slices(100_usize);
    while let Some(clients) = slices.next().await {
        let _: usize = clients;
    }
    node.drain().await;
    let _: bool = node.is_draining();
    node.clone().stop().await;
    Ok(())
}

pub fn no_start(error: StartError) -> String {
    match error {
        StartError::Config(reason) | StartError::Refused(reason) => reason,
        StartError::Id(error) => ids::unusable(error),
        StartError::Secret(error) => settings::no_secret(error),
        StartError::Bind { listen, source } => {
            let (listen, source): (SocketAddr, io::Error) = (listen, source);
            format!("{listen}: {source}")
        }
        StartError::System(error) => {
            let error: io::Error = error;
            error.to_string()
        }
        _ => String::new(),
    }
}

pub fn from_other_errors(id: IdError, secret: SecretError, system: io::Error) -> [StartError; 3] {
    [id.into(), secret.into(), system.into()]
}

pub fn member(member: &Member) -> String {
    let _: (&NodeId, Incarnation, SocketAddr) = (&member.id, member.incarnation, member.addr);
    let _: (MemberState, bool, u64) = (member.state, member.linked, member.since_ms);
    let facts: Facts = member.facts;
    let _: (u64, u64, Facts) = (facts.clients, facts.rooms, Facts::default());
    let conflict: &Option<Conflict> = &member.conflict;
    let Some(conflict) = conflict else { return String::new() };
    let _: (Incarnation, Option<SocketAddr>) = (conflict.incarnation, conflict.addr);
    conflict.reason(&member.id, member.incarnation)
}

pub fn state(state: MemberState) -> &'static str {
    match state {
        MemberState::Live => "live",
        MemberState::Suspect => "suspect",
        MemberState::Unreachable => "unreachable",
        MemberState::Leaving => "leaving",
        MemberState::Dead => "dead",
        _ => state.name(),
    }
}

pub fn link_error(error: LinkError) -> String {
    match error {
        LinkError::Lost(reason)
        | LinkError::Unresolved(reason)
        | LinkError::Tls(reason)
        | LinkError::Violation(reason)
        | LinkError::Rejected(reason)
        | LinkError::Closed(reason) => reason,
        LinkError::Protocol { ours, theirs } => {
            let (ours, theirs): (u16, u16) = (ours, theirs);
            format!("{ours}, {theirs}")
        }
        LinkError::Cluster { ours, theirs } => ours + &theirs,
        LinkError::Stale { id, got, known } => {
            let (id, got, known): (NodeId, Incarnation, Incarnation) = (id, got, known);
            format!("{id} {got} {known}")
        }
        LinkError::Replaced { newer } => {
            let newer: Incarnation = newer;
            newer.to_string()
        }
        LinkError::Taken(id) => {
            let id: NodeId = id;
            id.to_string()
        }
        LinkError::Silent(time) => {
            let time: Duration = time;
            format!("{time:?}")
        }
        LinkError::TooManyEmitters { limit } => (limit as u64).to_string(),
        LinkError::Deserted | LinkError::Neighbour => String::new(),
        LinkError::Own | LinkError::Duplicate | LinkError::Left | LinkError::Stopping => String::new(),
        _ => String::new(),
    }
}

pub fn all_clusters(builder: NodeBuilder, names: Vec<String>) -> NodeBuilder {
    let builder = builder.all_clusters(["chat", "game"]).all_clusters("chat,game".split(','));
    builder.all_clusters(&names).all_clusters(names)
}

pub fn borrowed_names(builder: NodeBuilder, name: &String) -> NodeBuilder {
    builder.failure_domain(name).rebalance(name)
}
