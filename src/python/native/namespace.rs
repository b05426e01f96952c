//! The clients of a namespace, and the backlog of a session.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use pyo3::prelude::*;
use roomcast::bridge::{self, Clients, Command, Event, Room, SessionBacklog};
use tokio::runtime::Runtime;

use crate::failed;

/// See [`Clients`].
#[pyclass(frozen)]
pub(crate) struct Namespace {
    pub(crate) clients: Arc<Clients>,
    pub(crate) runtime: &'static Runtime,
}

/// See [`bridge::JoinWindow`].
#[pyclass(frozen)]
pub(crate) struct JoinWindow(pub(crate) Weak<bridge::JoinWindow>);

#[derive(FromPyObject)]
enum RoomName {
    Text(String),
    Number(i64),
}

impl From<RoomName> for Room {
    fn from(name: RoomName) -> Self {
        match name {
            RoomName::Text(text) => Self::text(text),
            RoomName::Number(number) => Self::number(number),
        }
    }
}

#[pymethods]
impl Namespace {
    fn connect(&self, sid: &str, backlog: Option<&Backlog>, replay: Option<&str>) -> u64 {
        self.with(|clients| clients.connect(sid, backlog.map(|backlog| &backlog.0), replay))
    }

    fn accept(&self, client: u64) {
        self.clients.accept(client);
    }

    fn connected(&self, client: u64) {
        self.with(|clients| clients.connected(client));
    }

    fn admitted(&self, client: u64) {
        self.with(|clients| clients.admitted(client));
    }

    fn has_replay(&self, client: u64) -> bool {
        self.clients.has_replay(client)
    }

    fn disconnecting(&self, client: u64) {
        self.clients.disconnecting(client);
    }

    fn send_held(&self, client: u64) {
        self.with(|clients| clients.send_held(client));
    }

    fn disconnect(&self, client: u64) {
        self.with(|clients| clients.disconnect(client));
    }

    fn join(&self, client: u64, room: RoomName, window: Option<&JoinWindow>) {
        self.with(|clients| match window.and_then(|window| window.0.upgrade()) {
            Some(window) => clients.join_since_event(client, &room.into(), &window),
            None => clients.join(client, &room.into()),
        });
    }

    fn rejoin(&self, id: u64, client: u64, rooms: Vec<RoomName>, since_ms: Option<u64>) {
        let rooms: Vec<_> = rooms.into_iter().map(Room::from).collect();
        self.with(|clients| clients.rejoin(client, &rooms, since_ms, id));
    }

    fn set_data(&self, client: u64, data: &str) -> PyResult<()> {
        self.with(|clients| clients.set_data(client, data.as_bytes())).map_err(failed)
    }

    fn resync(&self, client: u64, event: &str) {
        self.clients.resync(client, event);
    }

    fn leave(&self, client: u64, room: RoomName) {
        self.with(|clients| clients.leave(client, &room.into()));
    }

    fn is_member(&self, client: u64, room: RoomName) -> bool {
        self.clients.is_member(client, &room.into())
    }

    /// `ack` has the number of the request and its timeout in milliseconds.
    fn emit(
        &self,
        rooms: Vec<RoomName>,
        except: Vec<String>,
        payload: &[u8],
        attachments: Vec<u32>,
        is_local: bool,
        ack: Option<(u64, u32)>,
    ) -> PyResult<()> {
        let rooms = rooms.into_iter().map(Room::from).collect();
        let event = Event { rooms, except, payload: Bytes::copy_from_slice(payload), attachments, is_local };
        let emitted = self.with(|clients| match ack {
            Some((id, timeout_ms)) => {
                clients.emit_with_ack(&event, id, Duration::from_millis(timeout_ms.into()))
            }
            None => clients.emit(&event),
        });
        emitted.map_err(failed)
    }

    fn join_elsewhere(&self, selected: RoomName, room: RoomName) -> PyResult<()> {
        self.command(selected, &Command::Join(room.into()))
    }

    fn leave_elsewhere(&self, selected: RoomName, room: RoomName) -> PyResult<()> {
        self.command(selected, &Command::Leave(room.into()))
    }

    fn close_room(&self, room: RoomName) -> PyResult<()> {
        self.command(room, &Command::Close)
    }

    fn disconnect_elsewhere(&self, selected: RoomName) -> PyResult<()> {
        self.command(selected, &Command::Disconnect)
    }

    fn answer(&self, request: u64, client: u64, payload: Option<&[u8]>, attachments: Vec<u32>) {
        self.clients.answer(
            request,
            client,
            payload.map(|payload| (Bytes::copy_from_slice(payload), attachments)),
        );
    }
}

impl Namespace {
    fn with<T>(&self, call: impl FnOnce(&Arc<Clients>) -> T) -> T {
        let _runtime = self.runtime.enter();
        call(&self.clients)
    }

    fn command(&self, selected: RoomName, command: &Command) -> PyResult<()> {
        self.with(|clients| clients.command(&selected.into(), command)).map_err(failed)
    }
}

/// See [`SessionBacklog`].
#[pyclass(frozen)]
pub(crate) struct Backlog(pub(crate) SessionBacklog);

#[pymethods]
impl Backlog {
    fn charge(&self, bytes: usize) {
        self.0.charge(bytes);
    }

    fn set_ready(&self, written: usize) {
        self.0.set_ready(written);
    }

    fn set_behind(&self) {
        self.0.set_behind();
    }
}
