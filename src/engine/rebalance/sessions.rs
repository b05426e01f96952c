//! The Engine.IO sessions of this server, the oldest first, and how to close each: for rebalancing, or because it is stale.
//!
//! A session closes in two steps, because a binding closes it on another thread: its closer is called, and the closing code then
//! [claims](Sessions::claim) it. An exemption between the two steps therefore holds.

#![cfg_attr(
    not(feature = "status"),
    expect(dead_code, reason = "only the layer and the bindings have sessions")
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::base::clock::Clock;
use crate::base::hash::HashMap;
use crate::engine::router::Router;
use crate::peers::peer::count;

/// Begins to close the session with this number. It must not wait.
pub(crate) type Closer = Arc<dyn Fn(u64) + Send + Sync>;

pub(crate) struct Sessions {
    table: Mutex<Table>,
    /// Wakes [`stale`](Self::stale).
    has_stale: Notify,
    clock: Arc<Clock>,
    router: Weak<Router>,
}

#[derive(Default)]
struct Table {
    /// By number, and so by age. Cost: about 70 bytes for each.
    open: BTreeMap<u64, Session>,
    last_number: u64,
    /// How many exempt sessions each key has. They keep that key, and so its other clients.
    exempt_keys: HashMap<Arc<str>, usize>,
}

impl Table {
    /// Changes a session, or removes it. Returns whether that has ended an exemption that a stale session may wait for.
    fn update(&mut self, number: u64, change: impl FnOnce(Session) -> Option<Session>) -> bool {
        let Some(session) = self.open.remove(&number) else { return false };
        let was_awaited = session.is_exempt && (session.is_stale || session.key.is_some());
        if let Some(key) = session.exempt_key()
            && self.exempt_keys.get_mut(key).is_some_and(|count| std::mem::replace(count, *count - 1) == 1)
        {
            self.exempt_keys.remove(key);
        }
        let Some(session) = change(session) else { return was_awaited };
        if let Some(key) = session.exempt_key() {
            *self.exempt_keys.entry(Arc::clone(key)).or_default() += 1;
        }
        let has_ended = was_awaited && !session.is_exempt;
        self.open.insert(number, session);
        has_ended
    }

    fn may_close_stale(&self, session: &Session) -> bool {
        session.may_close() && session.key.as_ref().is_none_or(|key| !self.exempt_keys.contains_key(key))
    }
}

struct Session {
    opened_ms: u64,
    is_exempt: bool,
    /// The key of its client. Only the release of that key closes it, together with the key's other clients.
    key: Option<Arc<str>>,
    /// Whether its client may have missed messages, and has no replay.
    is_stale: bool,
    /// Set while its closer was called, and has not claimed it yet.
    chosen_for: Option<Cause>,
    close: Closer,
}

#[derive(Clone, Copy, PartialEq)]
enum Cause {
    Rebalancing,
    Loss,
}

/// One session, which ends when this is dropped.
pub(crate) struct Registration {
    sessions: Arc<Sessions>,
    pub(crate) number: u64,
}

impl Sessions {
    pub(in crate::engine) fn new(router: &Arc<Router>) -> Self {
        Self {
            table: Mutex::default(),
            has_stale: Notify::new(),
            clock: Arc::clone(&router.clock),
            router: Arc::downgrade(router),
        }
    }

    /// Adds a session, and returns its number.
    pub(crate) fn open(&self, close: Closer) -> u64 {
        let mut table = self.table.lock();
        table.last_number += 1;
        let (number, opened_ms) = (table.last_number, self.clock.now_ms());
        table.open.insert(
            number,
            Session { opened_ms, is_exempt: false, key: None, is_stale: false, chosen_for: None, close },
        );
        number
    }

    pub(crate) fn register(self: &Arc<Self>, close: Closer) -> Registration {
        Registration { sessions: Arc::clone(self), number: self.open(close) }
    }

    /// Removes a session. A second call has no effect.
    pub(crate) fn end(&self, number: u64) {
        // Its closer is dropped outside the lock.
        let mut ended = None;
        self.update(number, |session| ended.replace(session));
    }

    pub(crate) fn set_key(&self, number: u64, key: Arc<str>) {
        self.update(number, |session| Some(Session { key: Some(key), ..session }));
    }

    pub(crate) fn set_exempt(&self, number: u64, is_exempt: bool) {
        self.update(number, |session| Some(Session { is_exempt, ..session }));
    }

    fn update(&self, number: u64, change: impl FnOnce(Session) -> Option<Session>) {
        if self.table.lock().update(number, change) {
            self.has_stale.notify_one();
        }
    }

    /// Whether a chosen session is still to be closed. It then counts as closed, and the caller must close it.
    pub(crate) fn claim(&self, number: u64) -> bool {
        let mut table = self.table.lock();
        let Some(session) = table.open.get_mut(&number) else { return false };
        let cause = session.chosen_for.take();
        if session.is_exempt {
            return false;
        }
        table.open.remove(&number);
        if let Some(router) = self.router.upgrade().filter(|_| cause != Some(Cause::Loss)) {
            count(&router.counters.rebalanced, 1);
        }
        true
    }

    pub(crate) fn count(&self) -> usize {
        self.table.lock().open.len()
    }

    /// When each session began that may be closed, the oldest first.
    pub(crate) fn movable_ms(&self) -> Vec<u64> {
        let table = self.table.lock();
        table.open.values().filter(|session| session.is_movable()).map(|session| session.opened_ms).collect()
    }

    /// Calls the closers of up to `count` sessions that began before a time, the oldest first.
    pub(crate) fn close_oldest(&self, count: usize, opened_before_ms: u64) {
        let mut chosen = Vec::new();
        let mut table = self.table.lock();
        let old = table.open.iter_mut().take_while(|(_, session)| session.opened_ms < opened_before_ms);
        for (number, session) in old.filter(|(_, session)| session.is_movable()).take(count) {
            session.chosen_for = Some(Cause::Rebalancing);
            chosen.push((*number, Arc::clone(&session.close)));
        }
        drop(table);
        for (number, close) in chosen {
            close(number);
        }
    }

    /// Marks the sessions with some numbers as stale. An exempt one stays so until its exemption ends.
    pub(crate) fn mark_stale(&self, is_stale: impl Fn(u64) -> bool) {
        for (number, session) in &mut self.table.lock().open {
            session.is_stale |= is_stale(*number);
        }
        self.has_stale.notify_one();
    }

    /// Waits until stale sessions may be closed, and returns them. Only one task may call it.
    pub(crate) async fn stale(&self) -> Vec<u64> {
        loop {
            self.has_stale.notified().await;
            let table = self.table.lock();
            let stale = table.open.iter().filter(|(_, it)| it.is_stale && table.may_close_stale(it));
            let numbers: Vec<_> = stale.map(|(number, _)| *number).collect();
            if !numbers.is_empty() {
                return numbers;
            }
        }
    }

    /// Begins to close a session or to release its key, unless it has ended, is exempt, or is already closing.
    pub(crate) fn close_stale(&self, number: u64, release: impl FnOnce(&str)) {
        let mut table = self.table.lock();
        let may_close = table.open.get(&number).is_some_and(|it| table.may_close_stale(it));
        let Some(session) = table.open.get_mut(&number).filter(|_| may_close) else { return };
        session.chosen_for = Some(Cause::Loss);
        let (close, key) = (Arc::clone(&session.close), session.key.clone());
        drop(table);
        key.map_or_else(|| close(number), |key| release(&key));
    }
}

impl Session {
    fn may_close(&self) -> bool {
        !self.is_exempt && self.chosen_for.is_none()
    }

    fn exempt_key(&self) -> Option<&Arc<str>> {
        self.key.as_ref().filter(|_| self.is_exempt)
    }

    fn is_movable(&self) -> bool {
        self.may_close() && self.key.is_none()
    }
}

impl Registration {
    /// See [`Sessions::claim`].
    pub(crate) fn claim(&self) -> bool {
        self.sessions.claim(self.number)
    }

    pub(crate) fn set_exempt(&self, is_exempt: bool) {
        self.sessions.set_exempt(self.number, is_exempt);
    }

    pub(crate) fn set_key(&self, key: Arc<str>) {
        self.sessions.set_key(self.number, key);
    }

    /// Ends the session before the drop, which an application can delay by keeping its socket.
    pub(crate) fn end(&self) {
        self.sessions.end(self.number);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use super::*;
    use crate::tests::simulation::simulate;

    #[test]
    fn any_stale_client_releases_its_key_unless_another_is_exempt_by_then() {
        simulate(async |_, [node]| {
            let sessions = Sessions::new(&node.engine().router);
            let [left, stale, exempt] = [(); 3].map(|()| sessions.open(Arc::new(|_| panic!("closed"))));
            [left, stale, exempt].into_iter().for_each(|it| sessions.set_key(it, "game".into()));
            sessions.mark_stale(|it| it != exempt);
            assert_eq!(sessions.stale().await, [left, stale]);
            sessions.end(left);
            sessions.set_exempt(exempt, true);
            sessions.close_stale(stale, |_| panic!("released"));

            sessions.end(exempt);
            assert_eq!(sessions.stale().await, [stale]);
            let mut released = String::new();
            sessions.close_stale(stale, |key| released += key);
            assert_eq!(released, "game");
        });
    }

    #[test]
    fn the_oldest_sessions_close_unless_they_are_exempt_when_they_are_claimed() {
        simulate(async |_, [node]| {
            let router = &node.engine().router;
            let (sessions, chosen) = (Sessions::new(router), Arc::new(Mutex::new(Vec::new())));
            let record = Arc::clone(&chosen);
            let close: Closer = Arc::new(move |number| record.lock().push(number));
            let [exempt, ended, late, first, second] = [(); 5].map(|()| sessions.open(Arc::clone(&close)));
            tokio::time::sleep(Duration::from_secs(1)).await;
            let began_ms = router.clock.now_ms();
            sessions.open(close);
            sessions.set_exempt(exempt, true);
            sessions.end(ended);
            sessions.close_oldest(2, began_ms);
            sessions.close_oldest(9, began_ms);
            assert_eq!(*chosen.lock(), [late, first, second]);
            assert_eq!(sessions.movable_ms(), [began_ms]);

            sessions.set_exempt(late, true);
            assert_eq!([late, first, first, ended].map(|it| sessions.claim(it)), [false, true, false, false]);
            assert_eq!((sessions.count(), router.counters.rebalanced.load(Ordering::Relaxed)), (4, 1));
            sessions.set_exempt(late, false);
            sessions.close_oldest(9, began_ms);
            assert_eq!(chosen.lock()[3..], [late]);
        });
    }
}
