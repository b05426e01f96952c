//! Confirms a crash after a port probe has found a server's port closed: asks the witnesses that [`judge`] needs, and serves as one.
//!
//! Invariant: each suspect has at most one question in flight.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::rpc::{OutgoingRequest, Reply, Rpc, Targets, everyone, servers};
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::peers::liveness::Evidence;
use crate::peers::liveness::witnesses::{Finding, Server, WitnessState, judge};
use crate::peers::peer::Peer;
use crate::quic::wire::{EndStatus, Op, PayloadKind, decode_body, encode_body};

/// The name of the server event. Its payload is the suspect, and its response is whether the witness has no link to it.
const REQUEST: &str = "\x01witness";
/// How long a witness that has a link waits for its own probe.
const PROBE_TIME: Duration = Duration::from_millis(600);
const REQUEST_TIME: Duration = Duration::from_secs(1);
/// The most witnesses that are asked at a time. Further questions go to the next ones.
const MAX_WITNESSES: usize = 3;

pub(super) fn register(rpc: &Arc<Rpc>) {
    rpc.handlers.on_internal(REQUEST, rpc, |rpc, _, _, payload, reply| serve(&rpc, payload, reply));
}

/// Whether a server's closed port proves its crash. Call it regularly until the server has a link again.
pub(super) fn confirm(rpc: &Arc<Rpc>, suspect: &Arc<Peer>) -> bool {
    let router = &rpc.router;
    suspect.note(Evidence::Inquiry { now_ms: router.clock.now_ms() });
    if suspect.has_ended() {
        return true;
    }
    let Some(inquiry) = suspect.liveness().inquiry() else { return false };
    let mut others = router.peers();
    others.retain(|other| !Arc::ptr_eq(other, suspect));
    let servers: Vec<_> = others.iter().map(|other| describe(other)).collect();
    match judge(router.place(), &describe(suspect), &servers, inquiry.is_witnessed) {
        Finding::Crashed => true,
        Finding::Open { ask } if ask.is_empty() || inquiry.is_asking => false,
        Finding::Open { ask } => {
            let next = ask.iter().cycle().skip(inquiry.asked % ask.len()).take(MAX_WITNESSES.min(ask.len()));
            question(rpc, suspect, inquiry.since_ms, &next.map(|index| &others[*index]).collect::<Vec<_>>());
            false
        }
    }
}

fn describe(peer: &Peer) -> Server {
    let state = match (peer.may_have_clients(), peer.is_responsive()) {
        (false, _) => WitnessState::Ended,
        (true, false) => WitnessState::Silent,
        (true, true) => WitnessState::Witness,
    };
    let closed_ms = peer.liveness().inquiry().map(|inquiry| inquiry.since_ms);
    Server { place: peer.place(), state, heard_ms: peer.heard_ms(), closed_ms }
}

fn question(rpc: &Arc<Rpc>, suspect: &Arc<Peer>, since_ms: u64, witnesses: &[&Arc<Peer>]) {
    let Ok(payload) = encode_body(&InstanceId::new(&suspect.id, suspect.incarnation)) else { return };
    let ns = servers();
    let ask = |witness: &&Arc<Peer>| {
        let to = everyone(ns.path(), PayloadKind::Native);
        let targets = Targets::Instance(witness);
        let request =
            OutgoingRequest { op: Op::ServerEvent, names: [REQUEST].into(), to, targets, here: false };
        rpc.request(request, Some(REQUEST_TIME), &payload).ok()
    };
    let requests: Vec<_> = witnesses.iter().filter_map(ask).collect();
    let suspect = Arc::clone(suspect);
    suspect.note(Evidence::Asked { count: witnesses.len() });
    tasks::spawn(async move {
        for mut request in requests {
            if request
                .next(|body| decode_body::<bool>(body))
                .await
                .is_some_and(|(_, has_no_link)| has_no_link)
            {
                return suspect.note(Evidence::Answered { since_ms, is_witnessed: true });
            }
        }
        suspect.note(Evidence::Answered { since_ms, is_witnessed: false });
    });
}

fn serve(rpc: &Rpc, payload: &[u8], reply: &Reply) {
    let Ok(id) = decode_body::<InstanceId>(payload) else { return reply.end_as(EndStatus::Failed) };
    let is_suspect =
        |peer: &Arc<Peer>| InstanceId::new(&peer.id, peer.incarnation) == id && peer.link().is_some();
    let Some(suspect) = rpc.router.peers().into_iter().find(is_suspect) else {
        return reply.respond_with(&true);
    };
    suspect.request_probe();
    let responder = reply.clone();
    reply
        .spawn(async move { responder.respond_with(&timeout(PROBE_TIME, suspect.unlinked()).await.is_ok()) });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_request_and_its_responses_match_the_released_bytes() {
        let mut recording = Recording::of("witness");
        recording.check_bytes("namespace", servers().path());
        recording.check_bytes("event", REQUEST);
        recording.check_body("suspect", &InstanceId([250, 251, 252, 253, 254, 255]));
        recording.check_body("response without a link", &true);
        recording.check_body("response with a link", &false);
    }
}
