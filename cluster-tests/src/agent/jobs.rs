//! Short-lived rooms: a client joins the room of a job, another server emits the result and signals that it is done, and the client leaves.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use roomcast::{Client, NodeId, ServerEvent, ServerEventHandler};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Emitter, Recorder, id};
use crate::history::{InstanceId, What};

/// A server event whose response is a [`Done`].
const JOB: &str = "job";
/// A server event with a [`Done`].
const DONE: &str = "done";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How the worker tells the client's server that the result has been emitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// A server event.
    Event,
    /// The response to a server event.
    Response,
    /// A command that makes the client leave.
    Command,
    /// A message outside the cluster, such as an HTTP response.
    Outside,
}

/// A server's part in a job. A `usize` is a server index.
#[derive(Debug, Clone, Copy)]
pub enum JobStep {
    /// The client's server sends the event to which this worker will respond.
    Request(usize),
    /// The worker emits the result, and signals this server.
    Finish(usize, Signal),
    /// The client's server gets a signal from outside: this instance has emitted the result with this number.
    Learn(InstanceId, u64),
}

/// The room of a job, and the sender and number of its result.
type Done = (String, InstanceId, u64);

pub(super) struct Jobs {
    member: Member,
    emitter: Arc<Emitter>,
    /// The requests that wait for the end of their job, by room.
    requests: Arc<Mutex<HashMap<String, oneshot::Sender<Done>>>>,
    responses: JoinSet<()>,
    _handlers: [ServerEventHandler; 2],
}

#[derive(Clone)]
struct Member {
    client: Weak<Client>,
    recorder: Recorder,
}

impl Jobs {
    pub(super) fn new(client: &Arc<Client>, emitter: &Arc<Emitter>) -> Self {
        let member = Member { client: Arc::downgrade(client), recorder: emitter.recorder.clone() };
        let requests = Arc::<Mutex<HashMap<_, _>>>::default();
        let (leaving, waiting) = (member.clone(), Arc::clone(&requests));
        let on_done = async move |event: ServerEvent<Done>| leaving.leave(event.data);
        let on_job = async move |event: ServerEvent<String>| {
            let (finish, done) = oneshot::channel();
            waiting.lock().insert(event.data, finish);
            done.await.ok()
        };
        let handlers =
            [emitter.chat.on_server_event(DONE, on_done), emitter.chat.on_server_event(JOB, on_job)];
        Self {
            member,
            emitter: Arc::clone(emitter),
            requests,
            responses: JoinSet::new(),
            _handlers: handlers.map(|handler| handler.expect("a short name")),
        }
    }

    pub(super) fn play(&mut self, room: String, step: JobStep) {
        match step {
            JobStep::Request(worker) => self.request(room, worker),
            JobStep::Finish(server, signal) => self.finish(room, server, signal),
            JobStep::Learn(from, number) => self.member.leave((room, from, number)),
        }
    }

    fn request(&mut self, room: String, worker: usize) {
        let (chat, member) = (self.emitter.chat.clone(), self.member.clone());
        self.responses.spawn(async move {
            let worker = [node_id(worker)];
            let responses = chat.servers().only(&worker).emit_with_ack(JOB, &room, RESPONSE_TIMEOUT).await;
            let (_, done) = responses.expect("few requests are pending").value.pop().expect("a response");
            member.leave(done);
        });
    }

    fn finish(&self, room: String, server: usize, signal: Signal) {
        let Emitter { chat, recorder, .. } = &*self.emitter;
        let (number, _) = self.emitter.emit(&room, 0);
        let done = (room.clone(), recorder.run, number);
        match signal {
            Signal::Event => {
                _ = chat.servers().only(&[node_id(server)]).emit(DONE, &done).expect("it is small")
            }
            Signal::Response => _ = self.requests.lock().remove(&room).expect("a request").send(done),
            // The history has no leave then, so the checker requires the result.
            Signal::Command => _ = chat.to(&room).leave(&room).expect("a short name"),
            Signal::Outside => {}
        }
    }
}

impl Member {
    fn leave(&self, (room, from, number): Done) {
        let Some(client) = self.client.upgrade() else { return };
        self.recorder.add(What::Signalled { room: room.clone(), from, number });
        self.recorder.add(What::Quit(room.clone()));
        client.leave(&room);
    }
}

fn node_id(server: usize) -> NodeId {
    NodeId::new(id(server)).expect("the harness names the servers")
}
