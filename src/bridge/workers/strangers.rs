//! Warns when the workers of one application form separate clusters, as after a reload that changes their settings or their temporary
//! folder. They cannot be joined: the older ones accept no other secret, and separate folders may be meant to keep them apart.
//!
//! Each server posts a notice in the folder that does not depend on `TMPDIR`. A notice has no secret.
//! That folder is `/dev/shm`, or else `/tmp`. Windows has none, so a changed temporary folder goes unnoticed there.

use std::collections::HashSet;
use std::sync::Once;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::folder::{Folder, unique_name};
use super::{LOOK_INTERVAL, MEET_TIMEOUT, Record};
use crate::node::Node;

/// Part of the keys of the notices.
pub(super) const NOTICE: &str = "notice";

/// How a worker looks for the others.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Notice {
    /// Unlike an id, this is unique among separate clusters.
    pub(super) name: String,
    pub(super) id: String,
    pub(super) folder: String,
    pub(super) has_settings: bool,
    pub(super) has_seeds: bool,
}

/// A worker's search for workers of its application that are not in its cluster.
pub(super) struct Strangers {
    pub(super) own: Notice,
    pub(super) folder: Folder,
    /// The keys of the notices.
    pub(super) keys: Vec<String>,
    /// The keys of the workers that have settings if this one has none, and the reverse.
    pub(super) opposite_keys: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Split {
    Settings,
    Folder,
    Unlinked,
}

impl Notice {
    /// Why two workers cannot link. `None` if they may.
    fn split_from(&self, other: &Self) -> Option<Split> {
        if self.has_settings != other.has_settings {
            return Some(Split::Settings);
        }
        (!self.has_settings && self.folder != other.folder).then_some(Split::Folder)
    }
}

impl Strangers {
    /// Posts the notice of a server, and warns if there are strangers. Of two workers that start together, at least one sees the other.
    pub(super) fn look(mut self, node: &Node, is_server: bool) {
        self.own.id = node.id().to_string();
        self.own.name = unique_name().unwrap_or_default();
        let board = Folder::common().unwrap_or_else(|| self.folder.clone());
        if is_server && let Ok(registration) = board.register(&self.keys, &self.own) {
            node.run_until_stopped(registration.keep());
        }
        let others = self.others(&board);
        let opposite: Vec<Record> = self.folder.list(&self.opposite_keys).unwrap_or_default();
        let opposite = opposite.into_iter().filter(|it| it.address.is_some());
        let splits = others.iter().filter_map(|it| Some((self.own.split_from(it)?, it.id.clone())));
        if let Some((split, stranger)) = splits.chain(opposite.map(|it| (Split::Settings, it.id))).next() {
            return self.warn(split, &stranger);
        }
        // Workers that both have seeds may be meant for different clusters, and their seeds report failures.
        let expected = others.into_iter().filter(|it| !(it.has_seeds && self.own.has_seeds)).collect();
        node.run_until_stopped(self.await_links(board, expected, node.downgrade()));
    }

    fn others(&self, board: &Folder) -> Vec<Notice> {
        let mut notices: Vec<Notice> = board.list(&self.keys).unwrap_or_default();
        notices.retain(|notice| notice.name != self.own.name);
        notices
    }

    /// Warns if one of these workers keeps running without becoming a member.
    async fn await_links(self, board: Folder, mut expected: Vec<Notice>, node: impl Fn() -> Option<Node>) {
        // Rounds are counted, because a stall of this process must not use up the time.
        let mut rounds = MEET_TIMEOUT.as_millis() / LOOK_INTERVAL.as_millis();
        while let Some(stranger) = expected.first() {
            if rounds == 0 {
                let is_elsewhere = stranger.folder != self.own.folder;
                return self.warn(if is_elsewhere { Split::Folder } else { Split::Unlinked }, &stranger.id);
            }
            rounds -= 1;
            sleep(LOOK_INTERVAL).await;
            let Some(members) = node().filter(|node| !node.is_draining()).map(|node| node.members()) else {
                return;
            };
            let running: HashSet<_> = self.others(&board).into_iter().map(|it| it.name).collect();
            let is_member = |id: &str| members.iter().skip(1).any(|member| member.id.as_str() == id);
            expected.retain(|it| running.contains(&it.name) && !is_member(&it.id));
        }
    }

    /// Once for each process, which may start many emitters.
    fn warn(&self, split: Split, stranger: &str) {
        static WARNED: Once = Once::new();
        let cause = match split {
            Split::Settings => {
                "only some have a secret, a listen address or seeds. Give all the same settings, and restart them at once"
            }
            Split::Folder => {
                "their temporary folders differ. Give all the same TMPDIR, and restart them at once"
            }
            Split::Unlinked => {
                "they have not linked. Give all the same ROOMCAST_SECRET, ROOMCAST_SEEDS and temporary folder"
            }
        };
        WARNED.call_once(|| {
            tracing::warn!(node = %self.own.id, peer = stranger, "the workers of this application form separate clusters, so broadcasts \
                reach only some clients: {cause}. If they are different applications, give each its own ROOMCAST_CLUSTER");
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn notices_match_the_released_bytes() {
        let mut recording = Recording::of("worker notice");
        recording.check_bytes("key", NOTICE);
        let notice = Notice {
            name: "7-00000000000000ff".into(),
            id: "a".into(),
            folder: "/tmp/roomcast-0".into(),
            has_settings: true,
            has_seeds: false,
        };
        let recorded = recording.check_bytes("content", serde_json::to_vec(&notice).unwrap());
        let read: Notice = serde_json::from_slice(&recorded).unwrap();
        assert_eq!(serde_json::to_vec(&read).unwrap(), recorded);
    }
}
