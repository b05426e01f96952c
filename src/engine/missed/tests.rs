use smallvec::SmallVec;
use socketioxide_core::adapter::Room;

use super::questions::{Coverage, QuestionStage};
use super::returns::{Place, Return, ReturnHost, Returning, Said};
use super::*;
use crate::engine::tests::{Wire, server};
use crate::engine::{JOIN_GRACE_US, everyone};
use crate::peers::link::LinkHost;
use crate::peers::outbox::Gap;
use crate::peers::peer::LinkState;
use crate::rooms::history::Seen;

const ROOM: &str = "room";

/// Two linked servers that keep the messages of a namespace.
struct Servers {
    engines: [Arc<Engine>; 2],
    wire: Wire,
    kept: [Arc<Kept>; 2],
}

impl Servers {
    fn new() -> Self {
        let servers = Self::without_heartbeats();
        servers.wire.tell(0);
        servers.wire.tell(1);
        servers
    }

    fn without_heartbeats() -> Self {
        let engines = ["a", "b"].map(|name| server(name, 16, 16));
        let wire = Wire::new(&engines[0], &engines[1]);
        let kept = engines.each_ref().map(|engine| {
            engine.missed.set(MissedConfig::default(), vec![hmac::Key::new(hmac::HMAC_SHA256, b"key")]);
            engine.keep(&NamespaceId::new("/").unwrap())
        });
        Self { engines, wire, kept }
    }

    /// The first server says something. Returns it.
    fn say(&self) -> Bytes {
        let mut event = Value::Str(r#"["said"]"#.into(), None);
        let mut log = self.kept[0].lock();
        let mark = log.mark(&mut event).unwrap();
        let payload = encode_value(event).0;
        log.keep(log.kept.message(mark, &head(), &payload, None));
        payload
    }

    /// The second server asks the first one. Returns how far its messages go back then.
    async fn whole_since_us(&self, seen: &Seen) -> i64 {
        let mut progress = self.kept[1].ask(self.kept[1].key(Some(ROOM)), seen);
        let is_over = progress.wait_for(|progress| progress.stage == QuestionStage::Over);
        self.wire.run(is_over).await.unwrap().whole_since_us
    }

    /// The same. Returns how many messages it has then.
    async fn ask(&self, seen: &Seen) -> usize {
        self.whole_since_us(seen).await;
        let room = self.kept[1].key(Some(ROOM));
        self.kept[1].lock().history.to_room(room, &Seen::default()).len()
    }
}

fn head() -> BroadcastHead<'static> {
    BroadcastHead { rooms: smallvec![ROOM], ..everyone("/", PayloadKind::SocketIoText) }
}

#[tokio::test]
async fn what_was_lost_between_servers_is_asked_for() {
    let servers = Servers::new();
    let b = &servers.kept[1];
    // It has had clients in the room for long enough.
    b.complete.lock().insert(b.key(Some(ROOM)), Coverage::since(i64::MIN));
    servers.say();
    drop(b.receive(&head(), &servers.say(), None));
    assert_eq!(servers.ask(&Seen::default()).await, 1, "only newer ones are asked for");
    servers.engines[1].lost(&servers.wire.peers[1], &Gap::default(), false);
    assert_eq!(servers.ask(&Seen::default()).await, 2);
}

/// A server that has just started does not ask for everything, and not twice for the same.
#[tokio::test]
async fn only_what_a_client_has_not_seen_is_asked_for() {
    let servers = Servers::new();
    servers.kept[1].opened(servers.kept[1].key(Some(ROOM)));
    let says = |times: usize| (0..times).map(|_| servers.say()).last().unwrap();
    let (run, last) = marks::read(PayloadKind::SocketIoText, &says(5)).unwrap();
    let seen = Seen::from_iter([(run, last)]);
    says(2);
    assert_eq!(servers.ask(&seen).await, 2);
    // A later question only names newer messages, so this one stays away.
    assert!(servers.kept[1].lock().log.history.drop_oldest() > 0);
    says(1);
    assert_eq!(servers.ask(&seen).await, 2);
    assert_eq!(servers.ask(&Seen::default()).await, 8);
}

/// It may still have messages that it could not send. If its process has ended, they are lost.
#[tokio::test]
async fn a_dead_server_may_only_stand_still() {
    let servers = Servers::new();
    let dead = &servers.wire.peers[1];
    dead.link_down(0);
    assert!(dead.without_link(LinkState::Dead));
    for is_silent in [true, false] {
        let mut progress = servers.kept[1].ask(servers.kept[1].key(Some(ROOM)), &Seen::default());
        let progress = progress.wait_for(|progress| progress.stage == QuestionStage::Over).await.unwrap();
        assert_eq!(!progress.silent.is_empty(), is_silent);
        dead.ended(0);
    }
}

/// A client that remembers the payloads of its events.
#[derive(Default)]
struct Page(Mutex<Vec<Bytes>>);

impl ReturnHost for Page {
    type Client = ();

    fn kind(&self) -> PayloadKind {
        PayloadKind::SocketIoText
    }

    fn is_here(&self, (): &()) -> bool {
        true
    }

    fn join(&self, (): &(), _: Vec<Room>) {}

    fn open(&self, (): &(), _: &[Option<Room>]) {}

    fn send(&self, (): &(), _: PayloadKind, _: &[u32], payload: &Bytes) -> bool {
        self.0.lock().push(payload.clone());
        true
    }

    fn enter(&self, (): &(), _: &[Place], _: &HashSet<RunId>, _: &History) {}

    fn entered(&self, (): &()) {}

    fn answered(&self, (): &(), _: &[Place], _: &HashSet<RunId>) {}

    fn is_over(&self, (): &()) {}
}

#[tokio::test]
async fn a_client_does_not_wait_for_a_dead_server() {
    let (servers, page) = (Servers::new(), Arc::new(Page::default()));
    let kept = &servers.kept[1];
    let ticket = kept.ticket(Some(ROOM), kept.now_us()).unwrap();
    let message = servers.say();
    drop(kept.receive(&head(), &message, None));
    let dead = &servers.wire.peers[1];
    dead.link_down(0);
    assert!(dead.without_link(LinkState::Dead));
    let said = serde_json::from_value(serde_json::json!({ "tickets": [[ROOM, ticket]] })).unwrap();
    let of = Arc::new(Returning::new(kept, said));
    assert!(Return::new(&page, (), &of, vec![Some(ROOM.into())]).finish().await);
    let got = page.0.lock();
    assert_eq!((got.len(), &got[0]), (2, &message));
    assert!(got[1].starts_with(br#"["rejoined","room""#) && got[1].ends_with(b",true]"));
}

/// Without heartbeats, nobody knows how the clocks differ.
#[tokio::test]
async fn the_answer_of_a_new_server_waits_for_its_first_heartbeat() {
    let servers = Servers::without_heartbeats();
    servers.say();
    let room = servers.kept[1].key(Some(ROOM));
    let mut progress = servers.kept[1].ask(room, &Seen::default());
    for from in [1, 0] {
        while servers.wire.carry(from) == 0 {
            tokio::task::yield_now().await;
        }
    }
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(servers.kept[1].lock().history.to_room(room, &Seen::default()).len(), 0);
    servers.wire.tell(0);
    let progress = progress.wait_for(|progress| progress.stage == QuestionStage::Over).await.unwrap();
    assert!(progress.whole_since_us < i64::MAX);
    assert_eq!(servers.kept[1].lock().history.to_room(room, &Seen::default()).len(), 1);
}

/// Clients that return together share a question. Only a client that was away for too long is told that messages are missing.
#[tokio::test]
async fn each_client_has_everything_since_its_own_time() {
    let servers = Servers::new();
    let began_us = servers.kept[1].now_us();
    servers.say();
    assert!(servers.whole_since_us(&Seen::default()).await <= began_us);
    assert!(servers.kept[0].lock().log.history.drop_oldest() > 0);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let since_us = servers.kept[1].now_us();
    let whole_since_us = servers.whole_since_us(&Seen::default()).await;
    assert!(began_us < whole_since_us && whole_since_us <= since_us, "{whole_since_us}");
}

/// A server that stood still hears late what was said before the client came.
#[tokio::test]
async fn a_client_does_not_get_what_was_emitted_before_it_came() {
    let servers = Servers::new();
    let b = &servers.kept[1];
    let before = servers.say();
    tokio::time::sleep(Duration::from_micros(JOIN_GRACE_US + 1000)).await;
    let since_us = b.now_us();
    let after = servers.say();
    let place = Place { room: Some(ROOM.into()), key: b.key(Some(ROOM)), since_us };
    let said = serde_json::json!({ "tickets": [[ROOM, b.ticket(Some(ROOM), since_us)]] });
    let returning = Arc::new(Returning::new(b, serde_json::from_value::<Said>(said).unwrap()));
    let _begun = Return::new(&Arc::new(Page::default()), (), &returning, vec![Some(ROOM.into())]);
    let missed = |payload: &Bytes| {
        let (log, mark) = b.receive(&head(), payload, None).unwrap();
        let missed = returning.missed(&log.history, std::slice::from_ref(&place));
        missed.iter().any(|message| (message.run, message.number) == mark)
    };
    assert_eq!([missed(&before), missed(&after)], [false, true]);
}

/// Those of emitters, and of programs that emit over HTTP.
#[test]
fn events_without_an_adapter_have_marks_only_where_messages_are_kept() {
    let (engine, kind) = (server("emitter", 1, 1), PayloadKind::SocketIoText);
    let mark = |is_kept| {
        let mut event: Payload = (Bytes::from_static(br#"["said"]"#), SmallVec::new());
        let _in_order = engine.mark_event("/", kind, &mut event, is_kept);
        marks::read(kind, &event.0)
    };
    assert_eq!(mark(true), None);
    engine.missed.marks_all.store(true, Ordering::Release);
    assert_eq!(mark(false), None, "a volatile event");
    let marks = [mark(true).unwrap(), mark(true).unwrap()];
    assert!(marks.is_sorted() && marks[0].0 == engine.missed.run().0.of_events());
}
