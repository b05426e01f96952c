use super::*;
use crate::peers::liveness::tests::after;

const A: InstanceId = InstanceId([1; 6]);
const B: InstanceId = InstanceId([2; 6]);
const C: InstanceId = InstanceId([3; 6]);

impl Ledger {
    fn signal(&mut self, id: InstanceId, signal: EndSignal, now: Stamp) {
        self.read_liveness(id, after(&[Evidence::End(signal)]), now, 0);
    }
}

fn ledger() -> Ledger {
    let mut ledger = Ledger::default();
    for id in [A, B, C] {
        ledger.set_linked(id, true, Stamp(1));
        ledger.describe(id, Some(true), None);
    }
    ledger
}

/// Returns the horizon of lost messages.
fn end(ledger: &mut Ledger, id: InstanceId, end: LogFate, now: u64) -> u64 {
    ledger.note_running(id, Stamp(now - 1));
    ledger.report(id, (end, Stamp(now)), Stamp(now));
    assert!(ledger.is_alive(id), "its link is still up");
    ledger.set_linked(id, false, Stamp(now));
    assert!(!ledger.is_alive(id) && ledger.covers_positions_of(id));
    ledger.horizon().lost_until.0
}

fn handover(began: u64) -> LogFate {
    LogFate::HandedOver { successor: C, began: Stamp(began) }
}

#[test]
fn handovers_and_a_single_crash_lose_nothing() {
    let mut ledger = ledger();
    assert_eq!(end(&mut ledger, A, LogFate::Crashed, 10), 0);
    assert_eq!([end(&mut ledger, B, handover(19), 20), end(&mut ledger, C, handover(19), 21)], [0; 2]);
}

#[test]
fn a_crash_loses_messages_older_than_the_previous_end() {
    let mut ledger = ledger();
    end(&mut ledger, A, handover(9), 10);
    assert_eq!(
        [end(&mut ledger, B, LogFate::Crashed, 20), end(&mut ledger, C, LogFate::Crashed, 30)],
        [10, 20]
    );
}

#[test]
fn a_possible_loss_concerns_all_clients_if_its_server_ends_before_it_has_listed_its_rooms() {
    for (has_listed, until) in [(true, 0), (false, 10)] {
        let mut ledger = ledger();
        ledger.await_room_list(A, Stamp(5));
        let outdated = ledger.pending_room_list(A).unwrap();
        ledger.await_room_list(A, Stamp(6));
        let answered = if has_listed { ledger.pending_room_list(A).unwrap() } else { outdated };
        assert_eq!(ledger.accept_room_list(A, answered), has_listed);
        assert_eq!([end(&mut ledger, A, handover(9), 10), ledger.missed_until().0], [until; 2]);
    }
}

#[test]
fn an_end_after_a_late_meeting_concerns_all_clients_unless_a_request_has_arrived() {
    for (has_replay, has_requested, until) in
        [(None, false, 5), (Some(true), false, 5), (Some(false), false, 0), (Some(true), true, 0)]
    {
        let mut ledger = Ledger::default();
        ledger.set_linked(A, true, Stamp(1));
        ledger.describe(A, has_replay, None);
        ledger.note_late_meeting(A, Stamp(5));
        if has_requested {
            ledger.note_request(A);
        }
        let lost_until = end(&mut ledger, A, LogFate::Crashed, 10);
        assert_eq!(
            [lost_until, ledger.missed_until().0],
            [if has_replay.is_none() { 10 } else { until }, until]
        );
    }
}

#[test]
fn a_late_meeting_concerns_the_clients_of_a_server_without_a_link_once() {
    let mut linked = ledger();
    linked.note_late_meeting(A, Stamp(5));
    linked.note_request(A);
    end(&mut linked, A, handover(9), 10);
    let mut unlinked = Ledger::default();
    for now in [11, 12] {
        linked.records(0).for_each(|record| unlinked.merge(record, Stamp(now)));
    }
    assert_eq!([linked.missed_until().0, unlinked.missed_until().0], [0, 5]);
    assert_eq!(unlinked.take_possible_losses().iter().filter(|it| it.cause == Cause::Split).count(), 1);
}

#[test]
fn a_handover_is_no_earlier_end_for_the_servers_that_it_covers_up_to_the_limit() {
    for (others, lost_until) in [(255, 0), (256, 10)] {
        let mut ledger = ledger();
        ledger.note_covered(A, [vec![InstanceId([9; 6]); others], vec![B]].concat());
        end(&mut ledger, A, handover(9), 10);
        assert_eq!(end(&mut ledger, B, LogFate::Crashed, 20), lost_until);
    }
}

/// A ledger in which A, B and C are on these hosts, and had no replica elsewhere until these stamps.
fn placed(hosts: [(u8, u64); 3]) -> Ledger {
    let mut ledger = ledger();
    for (id, (host, until)) in [A, B, C].into_iter().zip(hosts) {
        ledger.place(id, Some(Host { ip: [10, 0, 0, host].into(), until: Stamp(until) }));
    }
    ledger
}

fn crash_all(mut ledger: Ledger) -> [u64; 3] {
    [(A, 10), (B, 20), (C, 30)].map(|(id, now)| end(&mut ledger, id, LogFate::Crashed, now))
}

#[test]
fn crashes_on_one_host_count_as_one_end() {
    assert_eq!(crash_all(placed([(1, 0), (1, 0), (1, 0)])), [0, 0, 0]);
    assert_eq!(crash_all(placed([(1, 0), (1, 0), (2, 0)])), [0, 0, 20]);
    assert_eq!(crash_all(placed([(2, 0), (1, 0), (1, 0)])), [0, 10, 10]);
    assert_eq!(crash_all(placed([(1, 0), (2, 0), (1, 0)])), [0, 10, 20]);
}

#[test]
fn messages_that_never_left_a_host_are_lost_with_its_second_server() {
    assert_eq!(crash_all(placed([(1, 5), (1, 0), (1, 0)])), [0, 5, 5]);
    assert_eq!(crash_all(placed([(1, 0), (1, 15), (1, 0)])), [0, 10, 15]);
}

#[test]
fn a_restarted_worker_learns_the_host_from_the_others() {
    for has_ended in [false, true] {
        let mut old = placed([(1, 0), (1, 0), (2, 0)]);
        old.set_linked(A, false, Stamp(10));
        old.set_linked(B, false, Stamp(10));
        if has_ended {
            old.report(A, (LogFate::Crashed, Stamp(11)), Stamp(11));
        }
        let mut new = Ledger::default();
        old.records(0).for_each(|record| new.merge(record, Stamp(12)));
        new.signal(A, EndSignal::Replacement, Stamp(13));
        new.signal(B, EndSignal::Replacement, Stamp(13));
        new.expire(Stamp(13 + HANDOVER_NOTICE_US));
        assert_eq!((new.alive().count(), new.horizon().lost_until.0), (1, 0));
    }
}

#[test]
fn a_handover_within_a_host_counts_as_an_end() {
    let mut ledger = placed([(1, 0); 3]);
    end(&mut ledger, A, handover(9), 10);
    assert_eq!(end(&mut ledger, C, LogFate::Crashed, 20), 10);
}

#[test]
fn a_host_is_known_only_while_this_server_is_its_replica() {
    let mut relinked = placed([(1, 0); 3]);
    relinked.set_linked(B, false, Stamp(2));
    relinked.set_linked(B, true, Stamp(3));
    assert_eq!(crash_all(relinked), [0, 10, 20]);
    let mut draining = placed([(1, 0); 3]);
    draining.forget_hosts();
    assert_eq!(crash_all(draining), [0, 10, 20]);
}

#[test]
fn single_copies_are_lost_only_with_their_server() {
    for (crashed, lost_until) in [(A, 5), (B, 0)] {
        let mut ledger = ledger();
        ledger.merge_horizon(A, Horizon { single_copy_until: Stamp(5), ..Horizon::default() });
        assert_eq!(
            (ledger.safe_position().0, end(&mut ledger, crashed, LogFate::Crashed, 10)),
            (5, lost_until)
        );
    }
}

#[test]
fn a_handover_does_not_cover_a_server_that_crashed_meanwhile() {
    let mut ledger = ledger();
    end(&mut ledger, A, LogFate::Crashed, 10);
    assert_eq!(end(&mut ledger, B, handover(9), 11), 10);
}

#[test]
fn a_missed_handover_notice_is_no_crash_if_another_server_received_it() {
    let mut ledger = ledger();
    for id in [A, B] {
        ledger.set_linked(id, false, Stamp(10));
        ledger.signal(id, EndSignal::Replacement, Stamp(10));
    }
    ledger.expire(Stamp(20));
    assert!(ledger.has_unlinked() && ledger.alive().count() == 3);
    ledger.merge(
        Record {
            id: A,
            ended: Some((handover(9), Stamp(10))),
            gone: Stamp(12),
            has_replay: None,
            epoch: None,
            host: None,
            site: None,
            covered: Vec::new(),
            late_meeting: None,
        },
        Stamp(30),
    );
    ledger.set_linked(A, true, Stamp(40));
    assert_eq!((ledger.is_alive(A), ledger.horizon().lost_until.0, ledger.crashes), (false, 0, 1));
    ledger.expire(Stamp(10 + HANDOVER_NOTICE_US));
    assert_eq!((ledger.is_alive(B), ledger.horizon().lost_until.0), (false, 12));
}

#[test]
fn an_end_counts_from_its_detection_even_on_a_server_that_learns_of_it_later() {
    let (mut old, mut new) = (ledger(), Ledger::default());
    old.records(0).for_each(|record| new.merge(record, Stamp(5)));
    old.set_linked(A, false, Stamp(10));
    old.signal(A, EndSignal::Replacement, Stamp(11));
    old.expire(Stamp(11 + HANDOVER_NOTICE_US));
    old.records(0).for_each(|record| new.merge(record, Stamp(2 * HANDOVER_NOTICE_US)));
    // Its successor links.
    new.signal(A, EndSignal::Replacement, Stamp(2 * HANDOVER_NOTICE_US));
    assert!(new.records(0).any(|record| record.id == A && record.gone.0 == 11));
    for mut ledger in [old, new] {
        ledger.set_linked(B, true, Stamp(2 * HANDOVER_NOTICE_US));
        assert_eq!(
            (ledger.safe_position().0, end(&mut ledger, B, LogFate::Crashed, 3 * HANDOVER_NOTICE_US)),
            (11, 11)
        );
    }
}

#[test]
fn an_unresponsive_server_moves_the_horizon_when_declared_lost_and_when_it_returns() {
    let mut ledger = ledger();
    ledger.set_linked(A, false, Stamp(5));
    ledger.give_up(A, Stamp(10));
    assert!(
        ledger.horizon().lost_until.0 == 10
            && !ledger.covers_positions_of(A)
            && ledger.records(0).count() == 2
    );
    ledger.set_linked(A, true, Stamp(20));
    assert!(ledger.horizon().lost_until.0 == 20 && ledger.is_alive(A));
}

#[test]
fn a_server_without_a_log_counts_as_a_source_that_keeps_nothing() {
    let (mut ledger, id) = (ledger(), InstanceId([4; 6]));
    ledger.set_linked(id, true, Stamp(1));
    ledger.describe(id, Some(false), None);
    assert_eq!((end(&mut ledger, id, LogFate::Crashed, 10), ledger.horizon().unkept_until.0), (0, 10));
    assert_eq!(end(&mut ledger, A, LogFate::Crashed, 20), 0, "it had no copies");
}

#[test]
fn a_new_server_whose_clock_lags_still_waits_for_a_missed_handover_notice() {
    let mut ledger = ledger();
    ledger.set_linked(A, false, Stamp(10));
    ledger.signal(A, EndSignal::Replacement, Stamp(10));
    ledger.clock_jumped(Stamp(5 * HANDOVER_NOTICE_US));
    ledger.expire(Stamp(5 * HANDOVER_NOTICE_US));
    assert!(ledger.is_alive(A));
    ledger.expire(Stamp(6 * HANDOVER_NOTICE_US));
    assert!(!ledger.is_alive(A));
}

#[test]
fn a_new_server_inherits_the_last_end() {
    let (mut old, mut new) = (ledger(), Ledger::default());
    end(&mut old, A, handover(9), 10);
    old.records(0).for_each(|record| new.merge(record, Stamp(15)));
    assert!(new.covers_positions_of(A) && new.alive().count() == 2 && new.horizon().lost_until.0 == 0);
    assert_eq!(old.records(old.version).count(), 0);
    new.report(B, (LogFate::Crashed, Stamp(20)), Stamp(20));
    assert_eq!(new.horizon().lost_until.0, 10);
}

#[test]
fn the_oldest_ends_are_forgotten_at_the_limit() {
    let mut ledger = ledger();
    let id = |number: u64| InstanceId([9, 9, 9, 9, (number >> 8) as u8, number as u8]);
    for number in 0..MAX_INSTANCES as u64 {
        ledger.merge(
            Record {
                id: id(number),
                ended: Some((LogFate::Crashed, Stamp(number))),
                gone: Stamp(number),
                has_replay: None,
                epoch: None,
                host: None,
                site: None,
                covered: Vec::new(),
                late_meeting: None,
            },
            Stamp(0),
        );
    }
    assert!(ledger.instances.len() == MAX_INSTANCES && ledger.is_alive(A));
    assert!(!ledger.covers_positions_of(id(2)) && ledger.covers_positions_of(id(3)));
}

fn liveness_report(id: InstanceId, is_linked: bool, ran_until: u64) -> LivenessReport {
    LivenessReport { id, is_linked, ran_until: Stamp(ran_until), lost: None, site: None }
}

/// The horizons of returning clients and of connected ones.
fn horizons(ledger: &Ledger) -> [u64; 2] {
    [ledger.horizon().lost_until.0, ledger.missed_until().0]
}

/// A ledger that has given up on A at 10, while B had a link to it.
fn unreachable() -> Ledger {
    let mut ledger = ledger();
    ledger.set_linked(A, false, Stamp(5));
    assert_eq!(ledger.absent(Stamp(5)), [A]);
    ledger.merge_liveness(B, liveness_report(A, true, 6), Stamp(6));
    ledger.give_up(A, Stamp(10));
    assert_eq!(
        (Vec::from_iter(ledger.unreachable()), ledger.lost().count(), horizons(&ledger)),
        (vec![A], 0, [0, 10])
    );
    ledger
}

#[test]
fn a_broken_link_costs_only_the_clients_of_its_servers_at_its_start_and_its_end() {
    let mut relinked = unreachable();
    relinked.check_unreachable(50, Stamp(100));
    relinked.set_linked(A, true, Stamp(110));
    let mut crashed = unreachable();
    crashed.report(A, (LogFate::Crashed, Stamp(110)), Stamp(110));
    for ledger in [relinked, crashed] {
        assert_eq!((ledger.unreachable().count(), horizons(&ledger)), (0, [0, 110]));
    }
}

#[test]
fn an_unreachable_server_is_lost_when_nobody_has_had_a_link_for_the_resume_window() {
    let (mut unlinked, mut without_reporter) = (unreachable(), unreachable());
    unlinked.merge_liveness(B, liveness_report(A, false, 8), Stamp(11));
    without_reporter.set_linked(B, false, Stamp(11));
    for mut ledger in [unlinked, without_reporter] {
        ledger.check_unreachable(50, Stamp(59));
        assert_eq!(ledger.unreachable().count(), 1);
        ledger.check_unreachable(50, Stamp(60));
        assert_eq!((Vec::from_iter(ledger.lost()), horizons(&ledger)), (vec![A], [60, 60]));
    }
}

#[test]
fn a_server_that_has_run_after_its_end_is_awaited_again_and_its_next_end_is_reported() {
    let ends: [fn(&mut Ledger); 2] =
        [|it| it.give_up(A, Stamp(10)), |it| it.report(A, (LogFate::Crashed, Stamp(10)), Stamp(10))];
    for (end, responds) in ends.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        let mut ledger = ledger();
        ledger.set_linked(A, false, Stamp(5));
        end(&mut ledger);
        ledger.merge_liveness(B, liveness_report(A, false, 10), Stamp(15));
        assert!(!ledger.is_alive(A) && ledger.missed_until().0 == 0 && ledger.absent(Stamp(15)) == [A]);
        ledger.merge_liveness(B, liveness_report(A, false, 11), Stamp(20));
        assert!(
            ledger.is_alive(A)
                && horizons(&ledger) == [20, 0]
                && ledger.relayed_after(Stamp(30)).contains(&A)
        );
        if responds {
            ledger.responded(A);
        }
        assert_eq!(ledger.note_running(A.event_origin(), Stamp(12)), !responds);
        ledger.report(A, (LogFate::Crashed, Stamp(30)), Stamp(30));
        assert_eq!(ledger.missed_until().0 == 30, !responds);
    }
}

#[test]
fn a_crash_that_was_reported_in_error_is_forgotten() {
    let mut ledger = ledger();
    ledger.report(A, (LogFate::Crashed, Stamp(10)), Stamp(10));
    ledger.note_running(A, Stamp(11));
    ledger.set_linked(A, false, Stamp(20));
    assert!(ledger.is_alive(A));
}

#[test]
fn connected_clients_are_told_of_a_second_end_unless_both_were_handovers() {
    for (first, second, missed_until) in [
        (handover(9), handover(19), 0),
        (handover(9), LogFate::Crashed, 10),
        (LogFate::Crashed, handover(19), 10),
        (LogFate::Crashed, LogFate::Crashed, 10),
    ] {
        let mut ledger = ledger();
        end(&mut ledger, A, first, 10);
        assert_eq!(ledger.missed_until().0, 0);
        end(&mut ledger, B, second, 20);
        assert_eq!(ledger.missed_until().0, missed_until, "{first:?} {second:?}");
    }
}

#[test]
fn one_silent_host_costs_connected_clients_nothing() {
    for (hosts, missed_until) in [([(1, 0), (1, 0), (2, 0)], 0), ([(1, 0), (2, 0), (3, 0)], 20)] {
        let mut ledger = placed(hosts);
        for (id, now) in [(A, 10), (B, 20)] {
            ledger.set_linked(id, false, Stamp(5));
            ledger.give_up(id, Stamp(now));
        }
        assert_eq!(horizons(&ledger), [20, missed_until]);
    }
}

#[test]
fn of_two_hosts_that_close_their_ports_together_one_counts_as_silent_until_its_restart() {
    let mut ledger = placed([(1, 0), (2, 0), (3, 0)]);
    for id in [A, B] {
        ledger.set_linked(id, false, Stamp(10));
        ledger.signal(id, EndSignal::ClosedPort, Stamp(10));
    }
    ledger.expire(Stamp(10 + HANDOVER_NOTICE_US));
    let [silent] = ledger.alive().filter(|id| *id != C).collect::<Vec<_>>()[..] else {
        panic!("one of the two")
    };
    ledger.signal(silent, EndSignal::Replacement, Stamp(20 + HANDOVER_NOTICE_US));
    ledger.expire(Stamp(20 + HANDOVER_NOTICE_US));
    assert!(!ledger.is_alive(silent));
}

#[test]
fn a_new_server_inherits_a_loss_with_its_stamp_and_tells_its_clients_if_that_server_returns() {
    for has_heard_of_it in [false, true] {
        let (mut old, mut new) = (ledger(), Ledger::default());
        old.set_linked(A, false, Stamp(5));
        old.records(0).filter(|_| has_heard_of_it).for_each(|record| new.merge(record, Stamp(6)));
        assert_eq!(new.unaware_of(Stamp(100)).0.contains(&A), has_heard_of_it);
        old.give_up(A, Stamp(10));
        old.liveness_reports(&[], 0, Stamp(12))
            .into_iter()
            .for_each(|it| new.merge_liveness(B, it, Stamp(12)));
        assert!(
            Vec::from_iter(new.lost()) == [A]
                && new.horizon().lost_until.0 <= 10
                && new.missed_until().0 == 0
        );
        assert_eq!([10, 11].map(|join| new.unaware_of(Stamp(join)).0.contains(&A)), [true, false]);
        new.set_linked(A, true, Stamp(20));
        assert_eq!(horizons(&new), [20, 20]);
    }
}

#[test]
fn a_new_server_adopts_two_crashes_only_from_a_server_that_counts_both() {
    const D: InstanceId = InstanceId([4; 6]);
    for had_link in [false, true] {
        let mut ledger = Ledger::default();
        ledger.set_linked(A, true, Stamp(1));
        ledger.set_linked(B, true, Stamp(1));
        ledger.set_linked(D, had_link, Stamp(1));
        ledger.set_linked(D, false, Stamp(2));
        let mut waits_after = |from, crashed: &[InstanceId]| {
            for id in [C, D] {
                let ended = crashed.contains(&id).then_some((LogFate::Crashed, Stamp(10)));
                let host = Some(Host { ip: [10, 0, 0, id.0[0]].into(), until: Stamp::ZERO });
                let record = Record {
                    id,
                    ended,
                    gone: Stamp(10),
                    has_replay: Some(true),
                    epoch: None,
                    host,
                    site: None,
                    covered: Vec::new(),
                    late_meeting: None,
                };
                ledger.merge_from(from, record, Stamp(20));
            }
            ledger.set_linked(D, false, Stamp(20));
            ledger.is_alive(D)
        };
        assert!(waits_after(A, &[C]));
        assert!(waits_after(B, &[D]), "each may have met a firewall");
        assert_eq!(waits_after(A, &[C, D]), had_link);
    }
}

fn possible_losses(ledger: &mut Ledger) -> Vec<(Cause, Vec<InstanceId>, u64)> {
    ledger.take_possible_losses().into_iter().map(|it| (it.cause, it.servers, it.until.0)).collect()
}

#[test]
fn a_harmless_end_leaves_no_possible_loss_and_a_second_one_names_both_servers() {
    let mut ledger = ledger();
    end(&mut ledger, A, LogFate::Crashed, 10);
    assert_eq!(possible_losses(&mut ledger), []);
    end(&mut ledger, B, LogFate::Crashed, 20);
    assert_eq!(
        possible_losses(&mut ledger),
        [Cause::SecondEnd, Cause::SecondEndBeforeRound].map(|it| (it, vec![A, B], 10))
    );
}

#[test]
fn an_inherited_horizon_counts_once_and_hides_no_cause_of_this_server() {
    let mut ledger = ledger();
    for from in [B, B, C] {
        ledger.merge_horizon(from, Horizon { lost_until: Stamp(11), ..Horizon::default() });
    }
    ledger.give_up(A, Stamp(10));
    assert_eq!(
        possible_losses(&mut ledger),
        [(Cause::InheritedLoss, vec![B], 11), (Cause::Silent, vec![A], 10)]
    );
    assert_eq!(horizons(&ledger), [11, 0]);
}
