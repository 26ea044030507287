//! Tests the decisions of following, promoting and aborting.

use std::collections::BTreeSet;

use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Logged, State};
use coracle_proto::v1::{self, ClusterRole};

use super::decide::{self, FollowerPosition, Importing, Kept};
use super::status::StandbyView;

fn base(version: u64, complete: bool) -> BaseName {
    let (series, cluster_id, folder) = (String::new(), String::new(), String::new());
    BaseName { series, cluster_id, folder, version, complete }
}

fn keyspace(id: u32, name: &str) -> v1::Keyspace {
    v1::Keyspace { id, name: name.to_owned(), ..Default::default() }
}

/// Returns a state with `users`, logged since version 10, and `cache`, which has no change log.
fn state() -> State {
    State {
        keyspaces: vec![keyspace(1, "users"), keyspace(2, "cache")],
        logged: vec![Logged { keyspace: 1, since: 10 }],
        without: vec!["scratch".to_owned()],
        ..State::default()
    }
}

fn cluster(id: &str, role: ClusterRole, record: v1::StandbyRecord) -> v1::StandbyState {
    let (cluster_id, standby_of) = (id.to_owned(), "east".to_owned());
    let (role, record) = (role as i32, Some(record));
    v1::StandbyState { cluster_id, standby_of, role, record, ..Default::default() }
}

fn retired(successor: &str, attempt: u64, superseded: bool) -> v1::StandbyState {
    let successor = successor.to_owned();
    let retirement = Some(v1::Retirement { successor, attempt, superseded, ..Default::default() });
    cluster("east", ClusterRole::Retired, v1::StandbyRecord { retirement, ..Default::default() })
}

#[test]
fn history_stays_until_the_nodes_have_had_time_to_hold_it() {
    let mut kept = Kept::of_base(10);
    for (applied, now_s, from) in
        [(10, 100, 10), (50, 129, 10), (60, 130, 10), (90, 159, 10), (95, 160, 60), (99, 900, 95)]
    {
        kept = kept.advanced(applied, now_s * 1_000);
        assert_eq!(kept.from, from, "at {now_s} s");
    }
}

#[test]
fn the_next_base_covers_every_write_and_an_unfinished_one_goes_on() {
    let bases = [base(10, true), base(20, true), base(30, true), base(40, false)];
    let next =
        |it: &FollowerPosition, is_broken| it.next_base(&bases, is_broken).map(|it| it.version);
    let mut position = FollowerPosition::default();
    assert_eq!(next(&position, false), Some(30));
    assert!(!position.begin_base(&bases[1]).sweeps);
    assert!(!position.begin_base(&bases[1]).sweeps, "it holds only keys of this base");
    assert_eq!((next(&position, false), next(&position, true)), (Some(20), Some(30)));
    assert!(position.begin_base(&bases[2]).sweeps, "it may hold keys of the abandoned base");

    let torn = FollowerPosition { base: 10, applied: 25, reach: 35, ..FollowerPosition::default() };
    assert_eq!((next(&torn, false), torn.is_whole()), (None, false));
    let whole = FollowerPosition { reach: 25, ..torn };
    assert_eq!((next(&whole, false), whole.is_whole()), (Some(30), true));
    assert!(!position.is_whole() && !FollowerPosition::default().is_whole());
}

#[test]
fn only_a_complete_base_far_beyond_the_deltas_replaces_them() {
    let minute = |n: u64| (n * 60_000) << 16;
    let bases = [base(minute(1), true), base(minute(20), true), base(minute(40), false)];
    assert!(decide::is_outrun(minute(1), &bases));
    assert!(!decide::is_outrun(minute(19), &bases));
}

#[test]
fn later_positions_have_greater_bytes() {
    let mut record = v1::StandbyRecord::default();
    for reach in 1..=12 {
        let position =
            FollowerPosition { reach, delta: Some((0, u64::MAX)), ..FollowerPosition::default() };
        let encoded = position.encode_after(&record);
        assert!(encoded[..] > record.position[..], "report {reach}");
        record.position = encoded.into();
        assert_eq!(FollowerPosition::of(&record).unwrap(), position);
    }
}

#[test]
fn a_recorded_position_stays_readable() {
    let json = r#"{"series":"s","base":1,"applied":3,"delta":[2,3],"reach":3,"later":0}"#;
    let record = v1::StandbyRecord { position: json.into(), ..Default::default() };
    let position = FollowerPosition::of(&record).unwrap();
    assert!(position.is_whole() && position.delta == Some((2, 3)), "{position:?}");
    assert_eq!((position.last_change(), position.is_stored), (3, false));
    assert_eq!(
        FollowerPosition::of(&v1::StandbyRecord::default()),
        Ok(FollowerPosition::default())
    );
}

#[test]
fn a_base_goes_on_after_the_arcs_of_an_earlier_release_and_its_own_files() {
    let json = r#"{"reach":20,"importing":{"version":20,"arcs":4,"sweeps":false}}"#;
    let mut record = v1::StandbyRecord { position: json.into(), ..Default::default() };
    let mut position = FollowerPosition::of(&record).unwrap();
    let begun = position.begin_base(&base(20, true));
    assert_eq!(begun, Importing { version: 20, arcs: 4, ..Importing::default() });
    let later = Importing { files: 3, bytes: 9, ..begun };
    position.importing = Some(later);
    record.position = position.encode_after(&record).into();
    let mut position = FollowerPosition::of(&record).unwrap();
    assert_eq!(position.begin_base(&base(20, true)), later);
    let other = Importing { version: 30, sweeps: true, ..Importing::default() };
    assert_eq!(position.begin_base(&base(30, true)), other);
}

#[test]
fn only_logged_keyspaces_are_imported_and_the_others_must_be_named() {
    assert_eq!(decide::imported(&state(), &[]), BTreeSet::from([1]));
    assert!(decide::imported(&state(), &[1]).is_empty());
    assert_eq!((decide::gap(&state(), 9), decide::gap(&state(), 10)), (Some("users"), None));
    let lossy = decide::lossy(&state());
    let refusal = decide::check_without(&lossy, &lossy[..1]).unwrap_err();
    assert_eq!(refusal.next.as_deref(), Some("to lose them, pass --without cache,scratch"));
    assert_eq!(decide::check_without(&lossy, &lossy), Ok(()));
}

#[test]
fn an_older_state_neither_deletes_nor_revives_a_keyspace() {
    let record = v1::StandbyRecord { deleted: vec![2], ..Default::default() };
    let mut standby = cluster("west", ClusterRole::Standby, record);
    standby.keyspaces = vec![keyspace(1, "users"), keyspace(3, "new")];
    let older = decide::mirror_step(&state(), &standby, true);
    assert_eq!(older.keyspaces, [keyspace(1, "users")]);
    assert_eq!(older.without, ["scratch", "new"]);
    let newer = decide::mirror_step(&state(), &standby, false);
    assert_eq!(newer.without, ["scratch"]);
    assert_eq!([&older, &newer].map(|it| decide::deletes_keyspace(it, &standby)), [false, true]);
}

#[test]
fn an_abort_ends_the_attempts_of_its_own_pair_until_the_decision() {
    let record = v1::StandbyRecord { attempt: 7, ..Default::default() };
    let standby = cluster("west", ClusterRole::Standby, record.clone());
    assert_eq!(decide::check_pair(&standby, &retired("west", 5, false)), Ok(()));
    assert!(decide::check_pair(&standby, &retired("north", 5, false)).is_err());
    assert!(decide::check_pair(&standby, &standby).is_err());
    assert_eq!(decide::check_attempt(&standby, &retired("west", 7, false)), Ok(()));
    assert!(decide::check_attempt(&standby, &retired("west", 5, false)).is_err());

    let both = decide::attempts(Some(&standby), Some(&retired("west", 5, false)));
    assert_eq!(both, Ok(BTreeSet::from([5, 7])));
    assert!(decide::attempts(Some(&standby), Some(&retired("west", 5, true))).is_err());
    assert_eq!(decide::attempts(None, Some(&retired("west", 5, true))), Ok(BTreeSet::from([0])));
    let decided = v1::StandbyRecord { decided_ms: 1, ..record };
    assert!(decide::attempts(Some(&cluster("west", ClusterRole::Standby, decided)), None).is_err());
}

#[test]
fn the_status_tells_a_silent_follower_from_a_stopped_one() {
    let state_at = |message: &str, now_ms| {
        let message = message.to_owned();
        let record = v1::StandbyRecord { reported_ms: 1_000, message, ..Default::default() };
        StandbyView::of(&cluster("west", ClusterRole::Standby, record), now_ms).state
    };
    assert_eq!(state_at("following", 2_000), "following");
    assert_eq!(state_at("stopped: a delta is missing", 2_000), "stopped");
    assert_eq!(state_at("following", 60_000), "unattended");
}
