//! Tests clock offsets and cluster time with manual clocks and explicit instants.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

const BOUND: Duration = Duration::from_millis(500);
const START: u64 = 1_700_000_000_000;

/// A wall clock that the test sets.
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn now_ms(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

fn clocks() -> (Arc<ManualClock>, PeerClocks) {
    let wall = Arc::new(ManualClock(AtomicU64::new(START)));
    let clock: Arc<dyn Clock> = wall.clone();
    (wall, PeerClocks::new(clock))
}

#[test]
fn medians() {
    for (values, expected) in [
        (vec![7], 7),
        (vec![0, 800], 400),
        (vec![9, 0, 1], 1),
        (vec![-3, 10, 0, 4], 2),
        (vec![i64::MAX, i64::MAX], i64::MAX),
    ] {
        let (low, high) = middle(&mut values.clone());
        assert_eq!(midpoint(low, high), expected, "{values:?}");
    }
}

#[test]
fn single_node_trusts_its_clock() {
    let (_, clocks) = clocks();
    assert_eq!(clocks.check(BOUND), Ok(()));
}

#[test]
fn one_wrong_peer_of_two_changes_nothing() {
    let (_, clocks) = clocks();
    let now = Instant::now();
    clocks.record_at(now, NodeId(2), START + 60_000);
    clocks.record_at(now, NodeId(3), START + 1);
    assert_eq!(clocks.offset_ms_at(now), -1);
}

#[test]
fn node_detects_its_own_clock_jump() {
    let (wall, clocks) = clocks();
    let now = Instant::now();
    for peer in [2, 3] {
        clocks.record_at(now, NodeId(peer), START + 21);
    }
    assert_eq!(check_bound(clocks.offset_ms_at(now), BOUND), Ok(()));
    wall.0.fetch_add(3_000, Ordering::SeqCst);
    let error = check_bound(clocks.offset_ms_at(now), BOUND).expect_err("three seconds ahead");
    assert_eq!(
        error.to_string(),
        "this node's clock is 2979 ms ahead of the median of the cluster's clocks, the limit \
         is 500 ms: check that NTP runs on this machine"
    );
    wall.0.fetch_sub(6_000, Ordering::SeqCst);
    let error = check_bound(clocks.offset_ms_at(now), BOUND).expect_err("three seconds behind");
    assert!(error.to_string().contains("3021 ms behind the median"), "{error}");
}

#[test]
fn clock_between_a_correct_one_and_an_outdated_sample_is_wrong() {
    // Either this node's clock jumps or a peer's.
    for (local_jump_ms, peer_jump_ms) in [(37_000, 0), (0, 37_000)] {
        let (wall, clocks, start) = pair(3_600_000);
        clocks.record_at(start, NodeId(3), START);
        assert_eq!(clocks.timestamp_ms_at(start, BOUND), Ok(START));
        let now = start + Duration::from_millis(200);
        wall.0.store(START + 200 + local_jump_ms, Ordering::SeqCst);
        clocks.record_at(now, NodeId(2), START + 200);
        clocks.record_at(now, NodeId(3), START + 200 + peer_jump_ms);
        assert_eq!(clocks.offset_ms_at(now), local_jump_ms as i64);
        assert_eq!(clocks.cluster_ms_at(now), START + 200);
    }
}

#[test]
fn the_bound_itself_is_allowed() {
    assert_eq!(check_bound(500, BOUND), Ok(()));
    assert_eq!(check_bound(-500, BOUND), Ok(()));
    assert!(check_bound(501, BOUND).is_err());
    assert!(check_bound(i64::MIN, BOUND).is_err());
}

#[test]
fn samples_age_monotonically_and_expire() {
    let (wall, clocks) = clocks();
    let start = Instant::now();
    clocks.record_at(start, NodeId(2), START + 2_000);
    wall.0.fetch_add(4_000, Ordering::SeqCst);
    let later = start + Duration::from_secs(4);
    assert_eq!(clocks.offsets_at(later), [(NodeId(2), 2_000)]);
    assert_eq!(clocks.offset_ms_at(later), -1_000, "midpoint of two clocks");
    let late = start + SAMPLE_AGE_MAX + Duration::from_millis(1);
    assert!(clocks.offsets_at(late).is_empty(), "the sample has expired");
    assert_eq!(clocks.offset_ms_at(late), 0);
}

#[test]
fn delayed_samples_cause_no_offset() {
    let (wall, clocks) = clocks();
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    for peer in [2, 3] {
        clocks.record_at(start, NodeId(peer), START);
    }
    assert_eq!(clocks.offset_ms_at(start), 0);
    // The process is descheduled for 800 ms, then reads the backlog from both peers at once.
    wall.0.store(START + 800, Ordering::SeqCst);
    for sent_ms in (50..=700).step_by(50) {
        for peer in [2, 3] {
            clocks.record_at(at(800), NodeId(peer), START + sent_ms);
        }
    }
    assert_eq!(clocks.offset_ms_at(at(800)), 0);
    // A clock that really was set back is detected.
    wall.0.store(START + 2_000, Ordering::SeqCst);
    clocks.record_at(at(2_000), NodeId(2), START - 5_000);
    assert_eq!(clocks.offsets_at(at(2_000)), [(NodeId(2), -7_000), (NodeId(3), -100)]);
    clocks.forget(NodeId(2));
    assert_eq!(clocks.offsets_at(at(2_000)), [(NodeId(3), -100)]);
}

/// Lets both peers' readings arrive `elapsed_ms` after `start`, and returns this node's offset. Its
/// clock is `ahead_ms` wrong. A reading is `delay_ms` old, and its round trip took `round_trip_ms`.
fn offset_after(
    (wall, clocks): &(Arc<ManualClock>, PeerClocks),
    (start, elapsed_ms): (Instant, u64),
    ahead_ms: i64,
    (delay_ms, round_trip_ms): (u64, u64),
) -> i64 {
    let now = start + Duration::from_millis(elapsed_ms);
    wall.0.store((START + elapsed_ms).saturating_add_signed(ahead_ms), Ordering::SeqCst);
    for peer in [2, 3] {
        let round_trip = Some(Duration::from_millis(round_trip_ms));
        clocks.record(now, NodeId(peer), START + elapsed_ms - delay_ms, round_trip);
    }
    clocks.offset_ms_at(now)
}

#[test]
fn only_an_offset_beyond_half_of_the_round_trip_counts() {
    for (ahead_ms, expected) in [(0, 0), (225, 0), (-225, 0), (900, 675), (-900, -675)] {
        let offset = offset_after(&clocks(), (Instant::now(), 0), ahead_ms, (225, 450));
        assert_eq!(offset, expected, "{ahead_ms} ms");
    }
}

#[test]
fn a_round_trip_replaces_a_first_reading_of_unknown_delay() {
    let (node, start) = (clocks(), Instant::now());
    for peer in [2, 3] {
        node.1.record(start, NodeId(peer), START - 225, None);
    }
    assert_eq!(offset_after(&node, (start, 225), 0, (225, 450)), 0);
}

#[test]
fn a_pause_of_any_length_neither_causes_nor_hides_an_offset() {
    for pause_ms in [400, 3_000, 60_000, 86_400_000] {
        // The reading waited out the pause, or the stamp did.
        for delay_ms in [pause_ms, 0] {
            for ahead_ms in [0, 600, -600] {
                let (node, start) = (clocks(), Instant::now());
                assert_eq!(offset_after(&node, (start, 0), 0, (0, 0)), 0);
                let offset = offset_after(&node, (start, pause_ms), ahead_ms, (delay_ms, pause_ms));
                assert_eq!(offset, ahead_ms, "{pause_ms} ms, {delay_ms} ms");
            }
        }
    }
}

#[test]
fn a_lasting_queue_causes_no_offset_and_hides_at_most_a_second() {
    let (node, start) = (clocks(), Instant::now());
    assert_eq!(offset_after(&node, (start, 0), 0, (1, 2)), 0);
    for second in 5..2_000 {
        assert_eq!(offset_after(&node, (start, second * 1_000), 0, (4_000, 4_001)), 0, "{second}");
    }
    assert!(offset_after(&node, (start, 2_000_000), 1_600, (4_000, 4_001)) >= 600);
    assert_eq!(offset_after(&clocks(), (start, 0), 1_600, (0, 60_000)), 600, "a first reading");
}

#[test]
fn a_reading_that_contradicts_a_more_exact_one_replaces_it() {
    for jump_ms in [-5_000, 5_000] {
        let (_, clocks, now) = pair(0);
        let wall_ms = START.saturating_add_signed(jump_ms);
        clocks.record(now, NodeId(2), wall_ms - 10, Some(Duration::from_millis(20)));
        assert_eq!(clocks.offsets_at(now), [(NodeId(2), jump_ms - 10 * jump_ms.signum())]);
    }
}

/// Returns a clock and a tracker with one peer sample taken at `now`.
fn pair(peer_ms: i64) -> (Arc<ManualClock>, PeerClocks, Instant) {
    let (wall, clocks) = clocks();
    let now = Instant::now();
    clocks.record_at(now, NodeId(2), START.saturating_add_signed(peer_ms));
    (wall, clocks, now)
}

#[test]
fn two_nodes_blame_the_clock_that_jumped() {
    let (_, clocks, now) = pair(30);
    assert_eq!(clocks.offset_ms_at(now), -15, "half way");
    let later = now + Duration::from_secs(1);
    clocks.record_at(later, NodeId(2), START + 60_000);
    assert_eq!(clocks.offset_ms_at(later), 0, "the peer has jumped");

    let (wall, clocks, now) = pair(30);
    assert_eq!(clocks.offset_ms_at(now), -15);
    wall.0.fetch_add(60_000, Ordering::SeqCst);
    let later = now + Duration::from_secs(1);
    clocks.record_at(later, NodeId(2), START + 1_030);
    assert_eq!(clocks.offset_ms_at(later), 58_970, "the local clock has jumped");
}

#[test]
fn jumped_clock_stays_blamed_indefinitely() {
    let (wall, clocks, start) = pair(0);
    assert_eq!(clocks.offset_ms_at(start), 0);
    for minute in 1..=600 {
        let now = start + Duration::from_secs(60 * minute);
        wall.0.store(START + 60_000 * minute, Ordering::SeqCst);
        clocks.record_at(now, NodeId(2), START + 60_000 * minute + 2_000);
        assert_eq!(clocks.offset_ms_at(now), 0, "minute {minute}");
    }
}

#[test]
fn two_clocks_that_never_agreed_or_drift_are_inconclusive() {
    let (_, clocks, now) = pair(2_000);
    assert_eq!(clocks.offset_ms_at(now), -1_000);
    assert_eq!(clocks.cluster_ms_at(now), START, "the midpoint is not adopted");

    let (wall, clocks, start) = pair(0);
    for minute in 1..=400 {
        let now = start + Duration::from_secs(60 * minute);
        // The local clock runs at the monotonic rate, the peer's 100 ppm faster.
        wall.0.store(START + 60_000 * minute, Ordering::SeqCst);
        clocks.record_at(now, NodeId(2), START + 60_006 * minute);
        assert_eq!(clocks.offset_ms_at(now), -3 * minute as i64, "minute {minute}");
    }
}

#[test]
fn a_second_node_with_a_wrong_clock_stops_no_cluster_of_one() {
    let day = Duration::from_secs(86_400);
    for wrong_ms in [-86_400_000, -2_000, 2_000, 86_400_000] {
        let (wall, clocks) = clocks();
        let start = Instant::now();
        assert_eq!(clocks.timestamp_ms_at(start, BOUND), Ok(START));
        // No writes for a day. Leaders still check their clock four times a second.
        let now = start + day;
        wall.0.store(START + 86_400_000, Ordering::SeqCst);
        assert_eq!(clocks.offset_ms_at(now), 0);
        for minute in 0..60 {
            let now = now + Duration::from_secs(60 * minute);
            let local_ms = START + 86_400_000 + 60_000 * minute;
            wall.0.store(local_ms, Ordering::SeqCst);
            clocks.record_at(now, NodeId(2), local_ms.saturating_add_signed(wrong_ms));
            assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(local_ms), "{wrong_ms} ms");
        }
    }
}

#[test]
fn new_nodes_cannot_tip_the_median() {
    let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
    for wrong_ms in [-86_400_000, -2_000, 2_000, 86_400_000] {
        let now = Instant::now();
        let wrong = START.saturating_add_signed(wrong_ms);
        // This also holds after a restart, without a previously agreed time.
        let (_, clocks) = self::clocks();
        clocks.set_voters(1, NodeId(1), || nodes(&[1]));
        for peer in [2, 3] {
            clocks.record_at(now, NodeId(peer), wrong);
            assert!(!clocks.may_vote_at(now, NodeId(peer)), "half of the clocks would be wrong");
        }
        assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(START), "{wrong_ms} ms");

        // A new node detects its own offset even though another new node agrees with it.
        let (wall, clocks) = self::clocks();
        wall.0.store(wrong, Ordering::SeqCst);
        clocks.set_voters(1, NodeId(2), || nodes(&[1]));
        clocks.record_at(now, NodeId(1), START);
        clocks.record_at(now, NodeId(3), wrong);
        assert_eq!(clocks.offset_ms_at(now), wrong_ms);
        clocks.timestamp_ms_at(now, BOUND).expect_err("the voters disagree");

        // One wrong clock in four is allowed, three in six are not.
        let (_, clocks) = self::clocks();
        clocks.set_voters(1, NodeId(1), || nodes(&[1, 2, 3]));
        for (peer, ms) in (2..=7).zip([START, START, wrong, wrong, wrong, START]) {
            clocks.record_at(now, NodeId(peer), ms);
        }
        assert!(clocks.may_vote_at(now, NodeId(4)) && clocks.may_vote_at(now, NodeId(7)));
        clocks.set_voters(2, NodeId(1), || nodes(&[1, 2, 3, 4, 5]));
        assert!(!clocks.may_vote_at(now, NodeId(6)) && clocks.may_vote_at(now, NodeId(7)));
        assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(START));
    }
}

#[test]
fn wrong_clocks_of_new_nodes_do_not_advance_cluster_time() {
    const WRONG_MS: u64 = START + 7_200_000;
    let outvoted = || {
        let (wall, clocks) = clocks();
        let start = Instant::now();
        assert_eq!(clocks.timestamp_ms_at(start, BOUND), Ok(START));
        for peer in [2, 3] {
            clocks.record_at(start, NodeId(peer), WRONG_MS);
        }
        clocks.timestamp_ms_at(start, BOUND).expect_err("outvoted by the majority");
        assert_eq!(clocks.cluster_ms_at(start), WRONG_MS);
        (wall, clocks, start)
    };
    let correct_clocks = |wall: &ManualClock, clocks: &PeerClocks, start: Instant| {
        let now = start + Duration::from_secs(64);
        wall.0.store(START + 64_000, Ordering::SeqCst);
        for peer in [2, 3] {
            clocks.record_at(now, NodeId(peer), START + 64_000);
        }
        clocks.timestamp_ms_at(now, BOUND)
    };
    let (wall, clocks, start) = outvoted();
    assert_eq!(correct_clocks(&wall, &clocks, start), Ok(START + 64_000));

    // Both peers have disappeared.
    let (wall, clocks, start) = outvoted();
    wall.0.store(START + 60_000, Ordering::SeqCst);
    assert_eq!(clocks.timestamp_ms_at(start + Duration::from_secs(60), BOUND), Ok(START + 60_000));

    // A shard already has a timestamp from the wrong clocks, so cluster time continues from it.
    let (wall, clocks, start) = outvoted();
    clocks.observe_shard_clock_at(start, WRONG_MS - 900);
    assert_eq!(correct_clocks(&wall, &clocks, start), Ok(WRONG_MS + 63_000));
}

#[test]
fn clock_jump_during_a_partition_does_not_advance_cluster_time() {
    for jump_ms in [-86_400_000, 86_400_000] {
        let (wall, clocks, start) = pair(0);
        clocks.record_at(start, NodeId(3), START);
        assert_eq!(clocks.timestamp_ms_at(start, BOUND), Ok(START));
        let now = start + Duration::from_secs(60);
        wall.0.store(START + 60_000, Ordering::SeqCst);
        assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(START + 60_000));
        wall.0.store((START + 60_000).saturating_add_signed(jump_ms), Ordering::SeqCst);
        assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(START + 60_000), "{jump_ms} ms");
        assert_eq!(clocks.cluster_ms_at(now), START + 60_000);
        // The peers were removed, so only the local clock remains.
        clocks.forget(NodeId(2));
        clocks.forget(NodeId(3));
        let local_ms = (START + 60_000).saturating_add_signed(jump_ms);
        assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(local_ms.max(START + 60_000)));
    }
}

#[test]
fn first_timestamp_waits_for_a_peer_sample_regardless_of_uptime() {
    let (_, clocks) = clocks();
    let first = Instant::now() + Duration::from_secs(3_600);
    assert!(clocks.awaits_first_sample_at(first));
    assert!(!clocks.awaits_first_sample_at(first + SAMPLE_AGE_MAX), "the wait is bounded");
    let (_, clocks, now) = pair(0);
    assert!(!clocks.awaits_first_sample_at(now));
}

#[test]
fn node_with_a_wrong_clock_uses_the_median_and_assigns_no_timestamp() {
    let (wall, clocks, now) = pair(0);
    clocks.record_at(now, NodeId(3), START + 10);
    assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(START));
    wall.0.fetch_add(86_400_000, Ordering::SeqCst);
    clocks.timestamp_ms_at(now, BOUND).expect_err("a day ahead");
    assert!(clocks.cluster_ms_at(now).abs_diff(START) <= 10);
    wall.0.store(START, Ordering::SeqCst);
    assert_eq!(clocks.timestamp_ms_at(now, BOUND), Ok(START), "cluster time is unaffected");
}

#[test]
fn cluster_time_advances_after_the_clock_is_set_back() {
    let (wall, clocks) = clocks();
    let start = Instant::now();
    assert_eq!(clocks.timestamp_ms_at(start, BOUND), Ok(START));
    wall.0.fetch_sub(3_600_000, Ordering::SeqCst);
    let after = |seconds| start + Duration::from_secs(seconds);
    assert_eq!(clocks.timestamp_ms_at(start, BOUND), Ok(START));
    assert_eq!(clocks.timestamp_ms_at(after(64), BOUND), Ok(START + 63_000));
    wall.0.store(START + 64_000, Ordering::SeqCst);
    assert_eq!(clocks.timestamp_ms_at(after(64), BOUND), Ok(START + 64_000));
}

#[test]
fn shard_clock_far_ahead_advances_cluster_time() {
    let (wall, clocks) = clocks();
    let now = Instant::now();
    clocks.observe_shard_clock_at(now, START + ADOPT_LEAD_MS);
    assert_eq!(clocks.cluster_ms_at(now), START);
    clocks.observe_shard_clock_at(now, START + 7_200_000);
    assert_eq!(clocks.cluster_ms_at(now), START + 7_200_000);
    assert_eq!(clocks.cluster_ms_at(now + Duration::from_secs(64)), START + 7_263_000);
    // The local clock was behind all along; correcting it does not add the lead twice.
    wall.0.store(START + 7_201_000, Ordering::SeqCst);
    assert_eq!(clocks.cluster_ms_at(now), START + 7_201_000);
}
