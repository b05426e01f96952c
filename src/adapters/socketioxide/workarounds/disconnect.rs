//! Disconnects local sockets: on a command, also if their buffers are full, and when their namespace has been replaced.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use socketioxide_core::Sid;
use socketioxide_core::adapter::{BroadcastOptions, SocketEmitter};
use socketioxide_core::packet::Packet;
use socketioxide_core::parser::Parse;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::adapters::socketioxide::RoomcastAdapter;
use crate::adapters::socketioxide::selection::everyone;
use crate::base::hash::HashMap;
use crate::base::tasks;
use crate::engine::{Adapter, AdapterHandle};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a DISCONNECT packet waits for earlier broadcasts, and for a slot before the session is closed instead. And how long a client of a replaced namespace has
/// to close its own.
const PATIENCE: Duration = Duration::from_secs(2);

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Disconnects the selected local sockets. From now on, they get no broadcast and are in no list.
    pub(in crate::adapters::socketioxide) fn disconnect_selected(&self, opts: BroadcastOptions) {
        // socketioxide runs disconnect handlers as tasks.
        let runtime = self.runtime();
        let _entered = runtime.as_ref().map(Handle::enter);
        // A socket that is still in a middleware has rooms, but cannot be disconnected.
        self.local.sockets(opts).into_iter().filter(|sid| self.is_local(*sid)).for_each(|sid| self.kick(sid));
    }

    /// The DISCONNECT packet follows the messages that wait for the socket. Until then, the client can still send events.
    pub(in crate::adapters::socketioxide) fn kick(&self, sid: Sid) {
        self.send_held(sid);
        self.backlogs.get(sid).inspect(|recipient| recipient.close());
        if (self.has_overflow(sid) || !self.try_disconnect(sid)) && self.backlogs.set_kicked(sid, true) {
            self.members.lock().retain_rooms(sid, |_| false);
            self.disconnect_later(sid);
        }
    }

    pub(in crate::adapters::socketioxide) fn has_overflow(&self, sid: Sid) -> bool {
        self.backlogs.get(sid).is_some_and(|recipient| recipient.has_overflow())
    }

    /// Returns false if the buffer is full, which socketioxide takes for a reason to keep the socket. It runs user code, whose panic
    /// must not keep other sockets connected.
    fn try_disconnect(&self, sid: Sid) -> bool {
        let result =
            catch_unwind(AssertUnwindSafe(|| self.local.disconnect_socket(BroadcastOptions::new(sid))));
        if result.is_err() {
            tracing::error!(node = %self.ctr.engine.router.id, ns = %self.ns, %sid, "a disconnect handler panicked");
        }
        !matches!(result, Ok(Err(_)))
    }

    fn disconnect_later(&self, sid: Sid) {
        let (Some(runtime), adapter, began) = (self.runtime(), self.me(), Instant::now()) else { return };
        tasks::spawn_on(&runtime, async move {
            loop {
                sleep(PAUSE).await;
                let Some(adapter) = adapter.upgrade().filter(|it| it.backlogs.is_kicked(sid)) else { return };
                let is_late = began.elapsed() > PATIENCE;
                if let Some(recipient) = adapter.backlogs.get(sid).filter(|_| is_late) {
                    adapter.ctr.count_drops(&adapter.ns, recipient.discard_overflow());
                }
                if (is_late || !adapter.has_overflow(sid)) && adapter.try_disconnect(sid) {
                    adapter.backlogs.set_kicked(sid, false);
                    return;
                }
                if is_late {
                    adapter.close_session(sid);
                }
            }
        });
    }

    /// Does nothing without the `any_server` layer. The next ping ends such a session, if its buffer is full.
    fn close_session(&self, sid: Sid) {
        self.backlogs.get(sid).and_then(|it| it.backlog.clone()).inspect(|backlog| _ = backlog.evict());
    }

    /// The adapters that this one replaces in its Socket.IO server.
    pub(in crate::adapters::socketioxide) fn predecessors(&self) -> Vec<Arc<Self>> {
        let others = self.members.lock().handle.as_ref().map(AdapterHandle::others).unwrap_or_default();
        let same_server = |other: &Arc<dyn Adapter>| {
            let other: &Self = (&**other as &dyn Any).downcast_ref()?;
            let is_same = other.server == self.server && Arc::ptr_eq(&other.ctr.opening, &self.ctr.opening);
            other.me().upgrade().filter(|_| is_same)
        };
        others.iter().filter_map(same_server).collect()
    }

    /// Closes a namespace that another one has replaced, and makes its clients reconnect, also those that are still in a middleware.
    ///
    /// socketioxide creates a dynamic namespace once for each client that enters it at the same moment, and passes events only to the
    /// last one. It has no way to move a client or to close its session. But clients take an invalid packet for a broken connection.
    pub(in crate::adapters::socketioxide) fn retire(&self) {
        self.close_now();
        let (Some(runtime), Ok(invalid)) = (self.runtime(), self.local.parser().encode_default(&false))
        else {
            return;
        };
        let (adapter, invalid) = (self.me(), Packet::event(self.local.path().clone(), invalid));
        tasks::spawn_on(&runtime, async move {
            let mut told_at: HashMap<Sid, Instant> = HashMap::default();
            // It lives as long as it has a socket.
            while let Some(adapter) = adapter.upgrade() {
                for sid in adapter.local.sockets(everyone()) {
                    let told_at = told_at.entry(sid).or_insert_with(|| {
                        adapter.close_session(sid);
                        let _ = adapter.local.broadcast(invalid.clone(), BroadcastOptions::new(sid));
                        Instant::now()
                    });
                    // Not earlier, because a client that gets a DISCONNECT packet does not reconnect.
                    if told_at.elapsed() > PATIENCE {
                        adapter.try_disconnect(sid);
                    }
                }
                drop(adapter);
                sleep(PAUSE).await;
            }
        });
    }
}
