//! The traits that the types implement.

use super::*;

fn shown<T: Debug + Send + Sync + 'static>() {}
fn handle<T: Clone + Debug + Send + Sync + 'static>() {}
fn value<T: Clone + Debug + Eq + Send + Sync + 'static>() {}
fn copied<T: Copy + Eq>() {}
fn key<T: Eq + Hash>() {}

pub fn all() {
    shown::<(Presence, PresenceList, PresenceCount, Inform, Reader<TcpStream>, Writer<TcpStream>)>();
    handle::<(AnyServer, MembershipConfig, MissedConfig)>();
    value::<(Present, PresenceChange, SocketIoParser)>();
    copied::<(SocketIoParser, DataError, Facts, Lost, TooManyRequests, TraceError, MemoryReport, Traffic)>();
    key::<(SocketIoParser, Missing, RoomEvent)>();
}

pub fn compared(one: &Report, other: &Report) -> bool {
    one == other
}

pub fn traced(span: EmitSpan, what: Traced<'_>) -> (impl Debug, impl Copy + Debug) {
    (span, what)
}

/// Futures can go to other threads.
pub fn futures(
    chat: &Namespace,
    list: &'static mut PresenceList,
    count: &'static mut PresenceCount,
    socket: &'static SocketRef,
) {
    fn is_send(_: impl Future + Send + 'static) {}
    is_send(chat.presence("lobby").watch());
    is_send(chat.presence("lobby").watch_count());
    is_send(chat.inform("people", |_| true).run(|_| Bytes::new()));
    is_send(list.next());
    is_send(count.next());
    is_send(socket.rejoin("lobby"));
}
