//! Each case changes a few facts of a replay that is complete, or of a room of a connected client.

use std::sync::Arc;

use super::Incomplete::{Evicted, Expired, Lost, Unkept};
use super::Verdict::{AlreadyReported, Blocked, Complete, Incomplete as Reports, Pending};
use super::*;
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::FIRST_STAMP;
use crate::engine::replay::range::{ALL_EMITTERS, Cursor};

const SERVER: InstanceId = InstanceId([1; 6]);
const OTHER: InstanceId = InstanceId([2; 6]);
const EMITTER: InstanceId = InstanceId([3; 6]);

fn at(time: u64) -> Stamp {
    Stamp(FIRST_STAMP + time)
}

struct Case {
    review: Review,
    range: ReplayRange,
    backfill: Backfill,
    horizon: Horizon,
    issuer: Issuer,
    has_join_at_clock_jump: bool,
    losses: Vec<KnownLoss>,
    /// Set for [`judge_connected`], with the time up to which the server may have missed messages.
    connection: Option<(Delivery, Stamp)>,
}

impl Case {
    /// The client joined at 100 and has the position 200. It has `SERVER`'s messages up to 300, and the emitters' up to 150.
    fn new() -> Self {
        let claimed = Arc::new(Cursor::from_iter([(SERVER, at(300).0), (ALL_EMITTERS, at(150).0)]));
        Self {
            review: Review::default(),
            range: ReplayRange { since: at(100), position: at(200), claimed, ..ReplayRange::default() },
            backfill: Backfill::Complete,
            horizon: Horizon::default(),
            issuer: Issuer::Trusted,
            has_join_at_clock_jump: false,
            losses: Vec::new(),
            connection: None,
        }
    }

    /// A log has dropped messages up to a time.
    fn loss(mut self, time: u64, origin: Option<InstanceId>, reason: Incomplete) -> Self {
        // A server numbers its messages with their stamps, and an emitter counts from 1.
        let offset =
            origin.map(|origin| Offset { origin, number: if origin == EMITTER { 1 } else { at(time).0 } });
        let loss = Loss { stamp: at(time), offset, reason };
        self.losses.push(KnownLoss { loss, emitter_arrival: None, is_origin_gated: origin == Some(OTHER) });
        self
    }

    fn emitter_arrival(mut self, time: u64) -> Self {
        self.losses[0].emitter_arrival = Some(at(time));
        self
    }

    fn lost_until(self, time: u64) -> Self {
        Self { horizon: Horizon { lost_until: at(time), ..self.horizon }, ..self }
    }

    fn unkept_until(self, time: u64) -> Self {
        Self { horizon: Horizon { unkept_until: at(time), ..self.horizon }, ..self }
    }

    fn clock_jump(self, time: u64) -> Self {
        Self { horizon: Horizon { clock_jump: at(time), ..self.horizon }, ..self }
    }

    fn without_position(self) -> Self {
        Self { range: ReplayRange { position: Stamp::ZERO, ..self.range }, ..self }
    }

    fn backfill(self, backfill: Backfill) -> Self {
        Self { backfill, ..self }
    }

    fn issuer(self, issuer: Issuer) -> Self {
        Self { issuer, ..self }
    }

    fn phase(self, phase: Phase) -> Self {
        Self { review: Review { phase, ..self.review }, ..self }
    }

    fn finding(self, finding: Finding) -> Self {
        Self { review: Review { finding, ..self.review }, ..self }
    }

    /// The client's room is live, and its latest position is 400.
    fn live(self, missed_until: u64) -> Self {
        self.delivery(Delivery::Live { position: at(400) }, missed_until)
    }

    fn in_backfill(self, omits_server: bool, missed_until: u64) -> Self {
        let review = Some(self.review);
        self.delivery(Delivery::Backfill { omits_server, review }, missed_until)
    }

    fn delivery(self, delivery: Delivery, missed_until: u64) -> Self {
        Self { connection: Some((delivery, at(missed_until))), ..self }
    }

    fn verdict(self) -> Verdict {
        let Self { review, range, backfill, horizon, issuer, has_join_at_clock_jump, losses, connection } =
            self;
        if let Some((delivery, missed_until)) = connection {
            let reported_at =
                if let Finding::Reported { at, .. } = review.finding { at } else { Stamp::ZERO };
            return judge_connected(&ConnectedRoom { range: &range, delivery, reported_at }, missed_until);
        }
        judge(
            review,
            &Facts { range: &range, backfill, horizon, issuer, has_join_at_clock_jump },
            losses.into_iter(),
        )
    }
}

#[test]
fn each_case_has_its_verdict() {
    use Backfill::{Fenced, Waiting};
    let returning = Case::new;
    let first_join = || Case::new().without_position().issuer(Issuer::None);
    // Its gate holds back `OTHER`.
    let connected = || Case {
        review: Review { missing: Missing::GatedOrigins, ..Review::default() },
        ..Case::new().issuer(Issuer::None)
    };
    let reloaded = || Case::new().finding(Finding::Reported { reason: Expired, at: at(500) });
    let unreviewed = Delivery::Backfill { omits_server: false, review: None };
    let one_copy = Horizon { single_copy_until: at(900), last_end: at(900), ..Horizon::default() };
    #[rustfmt::skip]
    let cases = [
        // Responses
        ("nothing has happened",                 returning(), Complete),
        ("a server has not responded",           returning().backfill(Waiting), Pending),
        ("a known loss does not wait for it",    returning().backfill(Waiting).loss(201, None, Expired), Reports(Expired)),
        // Losses
        ("a loss at the position",               returning().loss(200, None, Evicted), Complete),
        ("a loss after the position",            returning().loss(201, None, Evicted), Reports(Evicted)),
        ("a loss at the cursor",                 returning().loss(300, Some(SERVER), Evicted), Complete),
        ("a loss after the cursor",              returning().loss(301, Some(SERVER), Evicted), Reports(Evicted)),
        ("a cursor covers only its origin",      returning().loss(250, Some(OTHER), Evicted), Reports(Evicted)),
        ("a loss at the join",                   first_join().loss(100, None, Expired), Complete),
        ("the newest loss gives the reason",     returning().loss(400, None, Evicted).loss(350, None, Expired), Reports(Evicted)),
        ("a late copy of an emitter's message",  returning().loss(400, Some(EMITTER), Expired).emitter_arrival(150), Complete),
        ("an emitter's message that was new",    returning().loss(400, Some(EMITTER), Expired).emitter_arrival(151), Reports(Expired)),
        // The horizon
        ("a horizon at the position",            returning().lost_until(200).unkept_until(200), Complete),
        ("a horizon after the position",         returning().lost_until(201), Reports(Lost)),
        ("a server without replay",              returning().unkept_until(201), Reports(Unkept)),
        ("a single copy that still exists",      Case { horizon: one_copy, ..returning() }, Complete),
        ("a position needs no wall clock",       returning().clock_jump(900), Complete),
        ("a clock jump without a position",      returning().without_position().clock_jump(101), Reports(Lost)),
        ("the session reports that jump later",  Case { has_join_at_clock_jump: true, ..first_join().clock_jump(101) }, Complete),
        // The issuer
        ("a position from a lost server",        returning().issuer(Issuer::Distrusted), Reports(Lost)),
        ("a position from another cluster",      returning().issuer(Issuer::Unknown), Reports(Lost)),
        ("a response may still name the issuer", returning().issuer(Issuer::Unknown).backfill(Waiting), Pending),
        ("a return to a fenced server",          returning().backfill(Fenced), Reports(Lost)),
        ("a first join on a fenced server",      first_join().backfill(Fenced), Complete),
        // A connected client
        ("a gated origin waits for all servers", connected().backfill(Waiting), Blocked),
        ("a loss of the gated origin",           connected().loss(400, Some(OTHER), Evicted), Reports(Evicted)),
        ("a loss of an emitter",                 connected().loss(400, Some(EMITTER), Evicted), Reports(Evicted)),
        ("losses of messages that it got live",  connected().loss(400, Some(SERVER), Evicted).loss(400, None, Evicted), Complete),
        ("the horizon of returning clients",     connected().lost_until(900), Complete),
        // After a loss
        ("a loss that is not reported yet",      returning().finding(Finding::Unreported(Expired)), Reports(Expired)),
        ("nothing since the report",             reloaded().loss(500, None, Evicted).lost_until(500), AlreadyReported),
        ("a loss since the report",              reloaded().loss(501, None, Evicted), Reports(Evicted)),
        ("an unkept message arrives live",       reloaded().loss(501, None, Unkept).unkept_until(501), AlreadyReported),
        ("the horizon waits for all responses",  reloaded().lost_until(501).backfill(Waiting), AlreadyReported),
        ("the horizon has passed the report",    reloaded().lost_until(501), Reports(Lost)),
        ("and counts only once",                 reloaded().lost_until(501).phase(Phase::Judged), AlreadyReported),
        // The horizon of connected clients
        ("a miss at the latest position",        returning().live(400), Complete),
        ("a miss after the latest position",     returning().live(401), Reports(Lost)),
        ("a miss at the join",                   first_join().delivery(Delivery::Live { position: Stamp::ZERO }, 100), Complete),
        ("a miss that is reported",              reloaded().live(500), AlreadyReported),
        ("a miss since the report",              reloaded().live(501), Reports(Lost)),
        ("a room that waits for its backfill",   first_join().delivery(Delivery::Undecided, 900), Pending),
        ("a miss before a first backfill",       first_join().delivery(unreviewed, 101), Reports(Lost)),
        ("a replay is left to `judge`",          returning().in_backfill(false, 900), Pending),
        ("but not after its verdict",            reloaded().in_backfill(false, 501), Reports(Lost)),
        ("nor is a gated origin",                connected().in_backfill(false, 201), Reports(Lost)),
        ("a miss before the gated room's start", connected().in_backfill(false, 200), Complete),
        ("a backfill has left out a server",     returning().in_backfill(true, 150), Reports(Lost)),
        ("and the client knows",                 reloaded().in_backfill(true, 150), AlreadyReported),
    ];
    for (name, case, expected) in cases {
        assert_eq!(case.verdict(), expected, "{name}");
    }
}
