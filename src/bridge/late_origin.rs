//! A process can emit after its server has left, while its last requests finish. The emitter for that continues the server's order.
//!
//! Invariant: each origin goes to one emitter, because two would number their messages alike. So a forked child gets none.

use parking_lot::Mutex;

use crate::ingress::emitter::LateOrigin;
use crate::{Emitter, Node};

/// The most servers that are remembered. The emitter after an older one has an order of its own.
const MAX_SERVERS: usize = 16;

struct Departed {
    process: u32,
    cluster: String,
    origin: LateOrigin,
}

/// Never waited for, because a fork can copy it in the locked state.
static DEPARTED: Mutex<Vec<Departed>> = Mutex::new(Vec::new());

/// Call it once, when a server leaves.
pub(super) fn offer(server: &Node) {
    let new = Departed {
        process: std::process::id(),
        cluster: server.cluster().into(),
        origin: server.late_origin(),
    };
    if let Some(mut departed) = DEPARTED.try_lock() {
        departed.insert(0, new);
        departed.truncate(MAX_SERVERS);
    }
}

pub(super) fn take(emitter: &Node) {
    let is_own = |it: &mut Departed| it.process == std::process::id() && it.cluster == emitter.cluster();
    if let Some(server) = DEPARTED.try_lock().and_then(|mut departed| departed.extract_if(.., is_own).next())
    {
        Emitter { node: emitter.clone() }.follow(&server.origin);
    }
}
