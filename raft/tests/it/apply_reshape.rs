//! Tests how splits and merges change the replicated state. Catches unchecked preconditions, state
//! missing from a half or from a merged group, and keys owned by both halves or neither.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::index::hidden_keyspace;
use coracle_raft::apply::dedup::{AGE_MS_MIN, Bounds};
use coracle_raft::apply::history::{PinOutcome, REVISION_DELETED};
use coracle_raft::apply::{
    Applied, CHILD_START, GroupState, Membership, Neighbour, Outcome, ReshapeRefusal, Reshaped,
    SplitChild, apply,
};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::command::{
    AbsorbShard, Action, AnnounceMerge, Change, Command, EndMerge, FreezeShard, Operation, Pin,
    PlannedState, RequestId, Settings, SplitShard, Step, TimestampedCommand, Write,
};
use coracle_raft::types::Position;
use coracle_storage::state::Kind;

use crate::apply_harness::{KEYSPACE, TestGroup, applied_version, put, request};
use crate::indexes::{definition, settings};

const AT: u64 = 1 << 63;
const MEMBERSHIP: Position = Position { term: 3, index: 9 };

fn rules() -> EntityRules {
    EntityRules { hash_seed: 7, keyspaces: BTreeMap::from([(KEYSPACE, EntityRule::Whole)]) }
}

fn plan() -> SplitShard {
    SplitShard {
        planned: PlannedState { epoch: 1, membership: MEMBERSHIP },
        at: AT,
        child: 2,
        replicas: BTreeMap::from([(11, 21), (12, 22)]),
        rules: rules(),
    }
}

fn members() -> Membership {
    Membership { at: MEMBERSHIP, joint: false, replicas: BTreeSet::from([11, 12]) }
}

/// Applies a split to a group with these members, without writing. Returns the new state, the
/// outcome and the child.
fn split(
    group: &TestGroup,
    members: Membership,
    plan: SplitShard,
) -> (GroupState, Result<Reshaped, ReshapeRefusal>, Option<SplitChild>) {
    let mut overlay = group.store.overlay();
    let mut state = group.store.state();
    state.membership = members;
    let timestamp = group.now_ms << 16;
    let entry =
        TimestampedCommand { timestamp, ceiling: timestamp + 5, command: Command::Split(plan) }
            .encode();
    let at = Position { term: group.term, index: group.index + 1 };
    let applied = apply(&mut overlay, &mut state, at, &entry, None);
    let Applied { replies, child, .. } = applied.expect("a valid entry");
    let [reply] = &replies[..] else { panic!("one reply to a split") };
    let Outcome::Reshaped(reshaped) = reply.outcome.clone() else { panic!("{reply:?}") };
    (state, reshaped, child.map(|child| *child))
}

#[test]
fn split_checks_its_preconditions() {
    let group = TestGroup::new(Bounds::DEFAULT);
    let before = group.store.state();
    let refused = |members: Membership, plan: SplitShard| {
        let (after, reshaped, child) = split(&group, members, plan);
        assert!(child.is_none());
        assert_eq!((&after.descriptor, after.clock), (&before.descriptor, before.clock));
        assert_eq!(after.arc_filter().is_none(), before.arc_filter().is_none(), "no rules stored");
        reshaped.expect_err("an invalid plan")
    };
    let with = |change: &dyn Fn(&mut SplitShard)| {
        let mut plan = plan();
        change(&mut plan);
        plan
    };
    let epoch = with(&|plan| plan.planned.epoch = 2);
    assert_eq!(refused(members(), epoch), ReshapeRefusal::Epoch { epoch: 1 });
    let joint = Membership { joint: true, ..members() };
    assert_eq!(refused(joint, plan()), ReshapeRefusal::Members);
    let later = Membership { at: Position { term: 3, index: 10 }, ..members() };
    assert_eq!(refused(later, plan()), ReshapeRefusal::Members);
    let third = Membership { replicas: BTreeSet::from([11, 12, 13]), ..members() };
    assert_eq!(refused(third, plan()), ReshapeRefusal::Replicas);
    let other = with(&|plan| plan.replicas = BTreeMap::from([(11, 21), (13, 22)]));
    assert_eq!(refused(members(), other), ReshapeRefusal::Replicas);
    let twice = with(&|plan| plan.replicas = BTreeMap::from([(11, 21), (12, 21)]));
    assert_eq!(refused(members(), twice), ReshapeRefusal::Replicas);
    let own = with(&|plan| plan.replicas = BTreeMap::from([(11, 12), (12, 22)]));
    assert_eq!(refused(members(), own), ReshapeRefusal::Replicas);
    assert_eq!(refused(members(), with(&|plan| plan.at = 0)), ReshapeRefusal::Position);
    assert_eq!(refused(members(), with(&|plan| plan.child = 1)), ReshapeRefusal::Child);
    assert_eq!(refused(members(), with(&|plan| plan.child = 0)), ReshapeRefusal::Child);
}

#[test]
fn a_position_outside_the_arc_splits_nothing() {
    let mut group = TestGroup::fresh(Bounds::DEFAULT);
    group.entry(Command::InitDescriptor(Descriptor {
        shard: 1,
        ring: 0,
        arc: Some((10, 20)),
        epoch: 1,
    }));
    for (at, inside) in [(9, false), (10, false), (11, true), (19, true), (20, false), (21, false)]
    {
        let (_, reshaped, _) = split(&group, members(), SplitShard { at, ..plan() });
        assert_eq!(reshaped.is_ok(), inside, "{at}");
    }
    let mut meta = TestGroup::fresh(Bounds::DEFAULT);
    meta.entry(Command::InitDescriptor(Descriptor { shard: 0, ring: 0, arc: None, epoch: 1 }));
    let (_, reshaped, _) = split(&meta, members(), plan());
    assert_eq!(reshaped, Err(ReshapeRefusal::Position), "the meta group never splits");
}

#[test]
fn child_inherits_the_parents_state() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let written = applied_version(&group.write(request(group.id(1, 1), vec![put("k", "v")])));
    let until_ms = group.now_ms + 300_000;
    group.entry(Command::Pin(Pin { keyspace: KEYSPACE, version: written, until_ms }));
    group.now_ms += 100_000;
    let before = group.store.state();
    let (parent, reshaped, child) = split(&group, members(), plan());
    let reshaped = reshaped.expect("a valid plan");
    let child = child.expect("a child").state;
    assert!(reshaped.version > before.clock.max(written));
    for half in [&parent, &child] {
        assert_eq!(half.clock, reshaped.version);
        assert!(half.ceiling >= before.ceiling.max(reshaped.version));
        assert_eq!(half.history.threshold(KEYSPACE), written, "the pin holds on both sides");
        assert_eq!(half.dedup, before.dedup);
        assert_eq!(half.descriptor.as_ref().map(|known| known.epoch), Some(2));
    }
    assert_eq!(parent.ceiling, child.ceiling);
    assert_eq!(parent.descriptor, Some(reshaped.descriptor));
    assert_eq!(child.descriptor, reshaped.child);
    let arc = |state: &GroupState| state.descriptor.as_ref().and_then(|known| known.arc);
    assert_eq!((arc(&parent), arc(&child)), (Some((0, AT)), Some((AT, 0))));
}

#[test]
fn entries_of_a_keyspace_that_has_left_the_map_belong_to_one_half() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let defining = settings(1, &[definition(1, &["key[0]"])]);
    let index = &defining.indexes.as_ref().expect("it has one").indexes[0];
    let entry = index.entry(b"k", b"").expect("the key has that part");
    group.entry(Command::Settings(vec![defining]));
    group.entry(Command::Settings(vec![settings(REVISION_DELETED, &[])]));
    let plan = SplitShard { rules: EntityRules::default(), ..plan() };
    let (parent, _, child) = split(&group, members(), plan);
    let keeps = |half: &GroupState| {
        half.arc_filter().expect("the rule is known")(hidden_keyspace(KEYSPACE), &entry[..])
    };
    assert_ne!(keeps(&parent), keeps(&child.expect("a child").state));
}

#[test]
fn every_position_belongs_to_one_half() {
    let group = TestGroup::new(Bounds::DEFAULT);
    let (parent, _, child) = split(&group, members(), plan());
    let halves = [parent, child.expect("a child").state];
    let owns = |position| {
        let owns = |half: &GroupState| half.descriptor.as_ref().map(|d| d.owns(KEYSPACE, position));
        [owns(&halves[0]), owns(&halves[1])].map(|owns| owns.expect("described"))
    };
    assert_eq!([0, AT - 1].map(owns), [[true, false]; 2]);
    assert_eq!([AT, u64::MAX].map(owns), [[false, true]; 2]);
    let filters = [0, 1].map(|half: usize| halves[half].arc_filter().expect("rules are known"));
    for n in 0..100 {
        let key = format!("k{n}");
        let position = rules().position(KEYSPACE, key.as_bytes()).expect("known");
        let kept = [0, 1].map(|half: usize| filters[half](KEYSPACE, key.as_bytes()));
        assert_eq!(kept, owns(position), "{key}");
        assert!([0, 1].iter().all(|half| filters[*half](KEYSPACE + 1, key.as_bytes())), "unknown");
    }
}

#[test]
fn inherited_results_report_a_position_in_the_childs_log() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    group.index = 500;
    let operation = Operation {
        key: Bytes::from_static(b"n"),
        condition: None,
        change: Change::Increment { by: 1 },
    };
    let upper = |id| Write { position: AT, ..request(id, vec![operation.clone()]) };
    let (old, new) = (upper(group.id(1, 1)), upper(group.id(1, 2)));
    let first = group.write(old.clone());
    assert_eq!(first.index, 501);
    let (_, _, child) = split(&group, members(), plan());
    let mut child = child.expect("a child").state;
    let mut overlay = group.store.overlay();
    let mut write = |request: Write, index| {
        let timestamp = (group.now_ms + 1) << 16;
        let command = Command::Writes(vec![request]);
        let entry = TimestampedCommand { timestamp, ceiling: timestamp, command }.encode();
        let at = Position { term: 1, index };
        let applied = apply(&mut overlay, &mut child, at, &entry, None).expect("a valid entry");
        applied.replies.into_iter().next().expect("one reply")
    };
    let again = write(old, 2);
    assert_eq!((again.duplicate, &again.outcome), (true, &first.outcome));
    assert_eq!(
        (again.term, again.index, again.or_earlier),
        (CHILD_START.term, CHILD_START.index, true)
    );
    let other = write(new.clone(), 3);
    assert_eq!((other.duplicate, other.index), (false, 3));
    let again = write(new, 4);
    let exact = (again.duplicate, again.index, again.or_earlier);
    assert_eq!(exact, (true, 3, false), "the child's own results have exact positions");
}

const PLANNED: PlannedState = PlannedState { epoch: 1, membership: Position { term: 0, index: 0 } };

/// Returns two adjacent groups with independent histories.
fn neighbours() -> (TestGroup, TestGroup) {
    let (mut left, mut right) =
        (TestGroup::fresh(Bounds::DEFAULT), TestGroup::fresh(Bounds::DEFAULT));
    left.entry(Command::InitDescriptor(Descriptor {
        shard: 1,
        ring: 0,
        arc: Some((0, AT)),
        epoch: 1,
    }));
    right.entry(Command::InitDescriptor(Descriptor {
        shard: 2,
        ring: 0,
        arc: Some((AT, 0)),
        epoch: 1,
    }));
    (left, right)
}

fn announce(group: &mut TestGroup, absorbs: bool) {
    let replicas = BTreeSet::new();
    let plan = AnnounceMerge { planned: PLANNED, merge: 7, absorbs, replicas, rules: rules() };
    let replies = group.entry(Command::AnnounceMerge(plan));
    assert!(matches!(replies[0].outcome, Outcome::Reshaped(Ok(_))), "{replies:?}");
}

/// Absorbs the right group; returns the left group's new state and the outcome.
fn absorb(left: &mut TestGroup, right: &TestGroup, plan: &AbsorbShard) -> (GroupState, Outcome) {
    let mut overlay = left.store.overlay();
    let mut state = left.store.state();
    let (timestamp, at) = (left.now_ms << 16, Position { term: left.term, index: left.index + 1 });
    let command = Command::Absorb(plan.clone());
    let entry = TimestampedCommand { timestamp, ceiling: timestamp, command }.encode();
    let first = apply(&mut overlay, &mut state, at, &entry, None).expect("a valid entry");
    if let [refused] = &first.replies[..] {
        return (state, refused.outcome.clone());
    }
    assert_eq!(first.needs_neighbour.as_deref(), Some(plan), "apply first requests the keys");
    assert_eq!(state, left.store.state(), "nothing was done yet");
    let (theirs, mut below) = (right.store.state(), right.store.overlay());
    let reader = below.reader().expect("a healthy disk");
    let neighbour = Neighbour { state: &theirs, view: reader.view() };
    let done = apply(&mut overlay, &mut state, at, &entry, Some(&neighbour));
    let outcome = done.expect("a valid entry").replies.remove(0).outcome;
    left.store.write(&mut state, overlay);
    left.index += 1;
    (state, outcome)
}

fn plan_to_absorb(right: &TestGroup) -> AbsorbShard {
    AbsorbShard {
        planned: PLANNED,
        merge: 7,
        other: right.store.state().descriptor.expect("described"),
        frozen_at: right.index,
        replicas: BTreeMap::new(),
        rules: rules(),
    }
}

#[test]
fn merge_counts_shares_anew_whichever_side_has_them() {
    let versions = [coracle_proto::formats::FLOOR, coracle_proto::formats::SAFE_DEFAULTS];
    for (ours, theirs) in versions.into_iter().flat_map(|it| versions.map(|other| (it, other))) {
        let (mut left, mut right) = neighbours();
        (left.active_version, right.active_version) = (ours, theirs);
        let upper = |id| Write { position: AT, ..request(id, vec![put("u", "v")]) };
        left.write(request(left.id(1, 1), vec![put("l", "v")]));
        // As after a split, one result is on both sides.
        let mut kept = [(1, 1), (1, 2)].map(|(client, at)| upper(right.id(client, at))).to_vec();
        right.entry(Command::Writes((0..300).map(|at| upper(right.id(2, at))).collect()));
        kept.push(upper(RequestId { lowest_unanswered: 300, ..right.id(2, 300) }));
        right.entry(Command::Writes(kept.clone()));
        announce(&mut left, true);
        announce(&mut right, false);
        right.entry(Command::Freeze(FreezeShard { planned: PLANNED, merge: 7 }));
        absorb(&mut left, &right, &plan_to_absorb(&right));
        crate::apply_histories::check_shares(&left.store.raw());
        left.active_version = versions[1];
        assert!(left.entry(Command::Writes(kept)).iter().all(|reply| reply.duplicate));
        for at in 3..8 {
            left.write(request(left.id(1, at), vec![put("l", "v")]));
        }
        assert_eq!(left.store.state().dedup.results, 8, "the released results are gone");
        crate::apply_histories::check_shares(&left.store.raw());
    }
}

#[test]
fn merge_combines_both_states() {
    let (mut left, mut right) = neighbours();
    // The right group's clock is ahead, and its version ceiling further still.
    right.now_ms += 2_000;
    let upper = |id| Write { position: AT, ..request(id, vec![put("u", "v")]) };
    left.write(request(left.id(1, 4), vec![put("l", "v")]));
    let mut id = right.id(1, 9);
    id.lowest_unanswered = 6;
    let theirs = right.write(upper(id));
    right.write(upper(right.id(2, 1)));
    for group in [&mut left, &mut right] {
        let short = Settings {
            keyspace: KEYSPACE,
            history_ms: 0,
            revision: 1,
            change_log_off: false,
            indexes: None,
        };
        group.entry(Command::Settings(vec![short]));
    }
    // The retention is five seconds, so `low` is below the right group's GC threshold.
    let (low, high) = (left.now_ms - 4_000, left.now_ms - 1_000);
    for (first, ms) in [(true, low), (true, high), (false, high)] {
        let group = if first { &mut left } else { &mut right };
        let until_ms = group.now_ms + 100_000;
        let pin = Pin { keyspace: KEYSPACE, version: ms << 16, until_ms };
        let replies = group.entry(Command::Pin(pin));
        assert!(
            matches!(replies[0].outcome, Outcome::Pinned(PinOutcome::Held { .. })),
            "{replies:?}"
        );
    }
    announce(&mut left, true);
    announce(&mut right, false);
    let frozen = right.entry(Command::Freeze(FreezeShard { planned: PLANNED, merge: 7 }));
    assert!(matches!(frozen[0].outcome, Outcome::Reshaped(Ok(_))), "{frozen:?}");
    let (ours, others) = (left.store.state(), right.store.state());
    // A frozen group no longer changes.
    let late = right.write(upper(right.id(3, 1)));
    assert!(matches!(late.outcome, Outcome::StaleRoute { .. }));
    right.now_ms += 9_000;
    right.entry(Command::RaiseCeiling);
    assert_eq!(right.store.state(), others);
    right.index -= 2;

    let plan = plan_to_absorb(&right);
    let (state, outcome) = absorb(&mut left, &right, &plan);
    let Outcome::Reshaped(Ok(reshaped)) = outcome else { panic!("{outcome:?}") };
    let wanted = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 2 };
    assert_eq!((&reshaped.descriptor, state.descriptor.as_ref()), (&wanted, Some(&wanted)));
    assert!(reshaped.version > others.ceiling && reshaped.version > ours.clock);
    assert_eq!(state.dedup.results, ours.dedup.results + others.dedup.results);
    assert_eq!(state.dedup.watermarks, 2, "one client is known to both");
    let threshold = state.history.threshold(KEYSPACE);
    assert!(threshold >= others.history.threshold(KEYSPACE), "never below that of either");
    assert!(low << 16 < threshold && threshold <= high << 16);
    // A retry finds its result, and the higher client watermark applies.
    let again = left.write(upper(id));
    assert_eq!((again.duplicate, &again.outcome), (true, &theirs.outcome));
    assert_eq!((again.index, again.or_earlier), (reshaped.index, true));
    let answered = left.write(request(left.id(1, 5), vec![put("l", "w")]));
    assert_eq!(answered.outcome, Outcome::RetryWindowPassed, "below the right group's watermark");
    left.now_ms += 60_000;
    left.entry(Command::Settings(Vec::new()));
    let held = left.store.state().history.threshold(KEYSPACE);
    assert_eq!(held, high << 16, "only the pin that both groups had survives");
}

#[test]
fn absorb_requires_the_announced_right_neighbour() {
    let (mut left, mut right) = neighbours();
    right.entry(Command::Freeze(FreezeShard { planned: PLANNED, merge: 7 }));
    let plan = plan_to_absorb(&right);
    let refused = |left: &mut TestGroup, plan: &AbsorbShard| {
        let (state, outcome) = absorb(left, &right, plan);
        assert_eq!(state.descriptor.and_then(|known| known.arc), Some((0, AT)));
        let Outcome::Reshaped(Err(refused)) = outcome else { panic!("{outcome:?}") };
        refused
    };
    assert_eq!(refused(&mut left, &plan), ReshapeRefusal::Merging, "not announced");
    announce(&mut left, true);
    let with = |change: &dyn Fn(&mut AbsorbShard)| {
        let mut plan = plan.clone();
        change(&mut plan);
        plan
    };
    let another = with(&|plan| plan.merge = 8);
    assert_eq!(refused(&mut left, &another), ReshapeRefusal::Merging);
    let apart = with(&|plan| plan.other.arc = Some((AT + 1, 0)));
    assert_eq!(refused(&mut left, &apart), ReshapeRefusal::Position);
    let more = with(&|plan| plan.replicas = BTreeMap::from([(11, 21)]));
    assert_eq!(refused(&mut left, &more), ReshapeRefusal::Replicas);
    let late = with(&|plan| plan.planned.epoch = 2);
    assert_eq!(refused(&mut left, &late), ReshapeRefusal::Epoch { epoch: 1 });
    let (_, outcome) = absorb(&mut left, &right, &plan);
    assert!(matches!(outcome, Outcome::Reshaped(Ok(_))), "{outcome:?}");
}

#[test]
fn a_merge_is_announced_only_with_exactly_the_members() {
    let (left, _) = neighbours();
    let announced = |replicas: &[u64]| {
        let (mut overlay, mut state) = (left.store.overlay(), left.store.state());
        state.membership = members();
        let planned = PlannedState { membership: MEMBERSHIP, ..PLANNED };
        let replicas = replicas.iter().copied().collect();
        let plan = AnnounceMerge { planned, merge: 7, absorbs: true, replicas, rules: rules() };
        let timestamp = left.now_ms << 16;
        let entry = TimestampedCommand {
            timestamp,
            ceiling: timestamp,
            command: Command::AnnounceMerge(plan),
        }
        .encode();
        let at = Position { term: left.term, index: left.index + 1 };
        let done = apply(&mut overlay, &mut state, at, &entry, None).expect("a valid entry");
        let Outcome::Reshaped(reshaped) = done.replies[0].outcome.clone() else {
            panic!("{:?}", done.replies)
        };
        assert_eq!(state.merge.merging.is_some(), reshaped.is_ok());
        reshaped.map(|reshaped| reshaped.descriptor.epoch)
    };
    for other in [&[][..], &[11], &[11, 13], &[11, 12, 13]] {
        assert_eq!(announced(other), Err(ReshapeRefusal::Replicas), "{other:?}");
    }
    assert_eq!(announced(&[11, 12]), Ok(PLANNED.epoch));
}

/// Numbers the kinds. The match has no wildcard, so that new ones must join `all_commands`.
fn kind_of(command: &Command) -> u8 {
    match command {
        Command::Writes(_) => 0,
        Command::RaiseCeiling => 1,
        Command::InitDescriptor(_) => 2,
        Command::Settings(_) => 3,
        Command::Pin(_) => 4,
        Command::Split(_) => 5,
        Command::AnnounceMerge(_) => 6,
        Command::Freeze(_) => 7,
        Command::Thaw(_) => 8,
        Command::Absorb(_) => 9,
        Command::EndMerge(_) => 10,
        Command::StartLog => 11,
        Command::Holds { .. } => 12,
        Command::BeginImports => 13,
        Command::Import(_) => 14,
        Command::EndImports => 15,
        Command::Steps(_) => 16,
        Command::IndexStep(_) => 17,
    }
}

/// Returns one command of each kind, and for those that end a merge one per refusal reason.
fn all_commands(group: &TestGroup) -> Vec<Command> {
    let now_ms = group.now_ms;
    let epoch = PLANNED.epoch;
    let announce = |merge, absorbs| {
        let replicas = BTreeSet::new();
        Command::AnnounceMerge(AnnounceMerge {
            planned: PLANNED,
            merge,
            absorbs,
            replicas,
            rules: rules(),
        })
    };
    let freeze = |merge| Command::Freeze(FreezeShard { planned: PLANNED, merge });
    let mut all = vec![
        Command::Writes(vec![Write {
            position: AT,
            ..request(group.id(5, 1), vec![put("u", "late")])
        }]),
        Command::RaiseCeiling,
        Command::InitDescriptor(Descriptor { shard: 9, ring: 0, arc: Some((0, 0)), epoch: 9 }),
        Command::Settings(vec![Settings {
            keyspace: KEYSPACE,
            history_ms: 1,
            revision: 99,
            change_log_off: false,
            indexes: None,
        }]),
        Command::Pin(Pin { keyspace: KEYSPACE, version: now_ms << 16, until_ms: now_ms + 100_000 }),
        Command::Split(SplitShard { planned: PLANNED, at: AT + 1, ..plan() }),
        Command::Absorb(plan_to_absorb(group)),
        Command::IndexStep(coracle_raft::command::IndexStep {
            keyspace: KEYSPACE,
            index: 1,
            clears: true,
            start: Bytes::new(),
            end: Bytes::new(),
            limit: 1,
        }),
        Command::StartLog,
        Command::Holds { read_at: 1, holds: Vec::new() },
        Command::BeginImports,
        Command::Import(coracle_raft::command::Import {
            keyspace: KEYSPACE,
            arc: (AT, AT + 1),
            position: now_ms << 16,
            kind: coracle_raft::command::ImportKind::Base,
            records: Vec::new(),
        }),
        Command::EndImports,
        Command::Steps(vec![Step {
            write: Write { position: AT, ..request(group.id(5, 2), vec![put("u", "late")]) },
            action: Action::commit(Vec::new()),
        }]),
    ];
    for merge in [7, 8] {
        all.extend([announce(merge, true), announce(merge, false), freeze(merge)]);
        all.push(Command::EndMerge(EndMerge { merge, epoch }));
    }
    for (merge, epoch) in [(7, epoch - 1), (7, epoch + 1), (8, epoch)] {
        all.push(Command::Thaw(EndMerge { merge, epoch }));
    }
    assert_eq!(all.iter().map(kind_of).collect::<BTreeSet<_>>(), (0..=17).collect());
    all
}

#[test]
fn only_a_valid_thaw_changes_a_frozen_group() {
    for announced in [true, false] {
        let (_, mut right) = neighbours();
        let first = Write { position: AT, ..request(right.id(1, 1), vec![put("u", "v")]) };
        applied_version(&right.write(first));
        if announced {
            announce(&mut right, false);
        }
        right.entry(Command::Freeze(FreezeShard { planned: PLANNED, merge: 7 }));
        let (state, raw) = (right.store.state(), right.store.raw());
        assert!(state.merge.frozen.is_some());
        for command in all_commands(&right) {
            right.now_ms += 5_000;
            right.entry(command.clone());
            assert_eq!(right.store.state(), state, "{command:?}");
            assert_eq!(right.store.raw(), raw, "{command:?}");
        }
        right.now_ms += 5_000;
        right.entry(Command::Thaw(EndMerge { merge: 7, epoch: PLANNED.epoch }));
        let after = right.store.state();
        assert!(after.merge.frozen.is_none() && after.ceiling > state.ceiling);
    }
}

#[test]
fn merge_evicts_results_down_to_the_limits() {
    let bounds = Bounds { results: 100, result_bytes: 1 << 20, watermarks: 100 };
    let fill = |group: &mut TestGroup, clients: std::ops::Range<u64>, position| {
        for client in clients {
            let write = request(group.id(client, 1), vec![put("k", "v")]);
            applied_version(&group.write(Write { position, ..write }));
        }
    };
    for (old, left_over) in [(90, 99), (20, 120)] {
        let (mut left, mut right) = (TestGroup::fresh(bounds), TestGroup::fresh(bounds));
        left.entry(Command::InitDescriptor(Descriptor {
            shard: 1,
            ring: 0,
            arc: Some((0, AT)),
            epoch: 1,
        }));
        right.entry(Command::InitDescriptor(Descriptor {
            shard: 2,
            ring: 0,
            arc: Some((AT, 0)),
            epoch: 1,
        }));
        // Ties in creation time are broken by client id, so that all replicas evict the same
        // results.
        fill(&mut left, 0..old, 5);
        for group in [&mut left, &mut right] {
            group.now_ms += 3 * AGE_MS_MIN;
        }
        fill(&mut left, old..90, 5);
        fill(&mut right, 1_000..1_050, AT);
        announce(&mut left, true);
        right.entry(Command::Freeze(FreezeShard { planned: PLANNED, merge: 7 }));
        let plan = plan_to_absorb(&right);
        let (state, outcome) = absorb(&mut left, &right, &plan);
        assert!(matches!(outcome, Outcome::Reshaped(Ok(_))), "{outcome:?}");
        // Eviction proceeds in steps and spares recent results.
        let kept = state.dedup.results;
        assert!(kept <= left_over && kept + 64 > left_over, "{kept}");
        assert_eq!(state.dedup.watermarks, kept);
        assert_eq!(left.store.count(Kind::Result) as u64, kept);
        assert_eq!(left.store.count(Kind::ResultAge) as u64, 2 * kept);
        let late = request(
            RequestId { created_ms: left.now_ms, ..left.id(5_000, 1) },
            vec![put("k", "v")],
        );
        let reply = left.write(late);
        let refused = matches!(reply.outcome, Outcome::Overloaded { .. });
        assert_eq!(refused, left_over >= bounds.results, "{reply:?}");
        let retry = request(left.id(1_049, 1), vec![put("k", "v")]);
        assert!(left.write(retry).duplicate, "a recent result is retained");
    }
}

#[test]
fn imports_go_on_across_a_merge_and_a_split() {
    use coracle_raft::command::{Import, ImportKind, ImportRecord};

    let import = |arc, position: u64| {
        let record = ImportRecord { key: "k".into(), version: position + 1, put: None };
        let (kind, records) = (ImportKind::Changes, vec![record]);
        Command::Import(Import { keyspace: KEYSPACE, arc, position, kind, records })
    };
    let outcome = |group: &mut TestGroup, command| group.entry(command).remove(0).outcome;
    let (mut left, mut right) = neighbours();
    for (group, arc, position) in [(&mut left, (0, AT), 10), (&mut right, (AT, 0), 20)] {
        let settings = Settings {
            keyspace: KEYSPACE,
            history_ms: 0,
            revision: 1,
            change_log_off: false,
            indexes: None,
        };
        group.entry(Command::Settings(vec![settings]));
        group.entry(Command::BeginImports);
        assert!(matches!(outcome(group, import(arc, position)), Outcome::Applied { .. }));
    }
    announce(&mut left, true);
    announce(&mut right, false);
    right.entry(Command::Freeze(FreezeShard { planned: PLANNED, merge: 7 }));
    let absorption = plan_to_absorb(&right);
    assert!(matches!(outcome(&mut right, import((AT, 0), 20)), Outcome::StaleRoute { .. }));
    absorb(&mut left, &right, &absorption);
    assert_eq!(outcome(&mut left, import((AT, 0), 10)), Outcome::ImportTooOld { oldest: 20 });
    assert!(matches!(outcome(&mut left, import((AT, 0), 30)), Outcome::Applied { .. }));

    left.entry(Command::EndMerge(EndMerge { merge: 7, epoch: 2 }));
    let planned = PlannedState { epoch: 3, membership: MEMBERSHIP };
    let (parent, reshaped, child) = split(&left, members(), SplitShard { planned, ..plan() });
    assert!(reshaped.is_ok(), "{reshaped:?}");
    let halves = [(parent, (0, AT), (AT, 0)), (child.expect("a child").state, (AT, 0), (0, AT))];
    for (mut state, own, other) in halves {
        assert_eq!(state.history.threshold(KEYSPACE), 30, "the threshold still waits");
        let mut run = |command| {
            let entry = TimestampedCommand { timestamp: 0, ceiling: 0, command }.encode();
            let at = Position { term: left.term, index: left.index + 2 };
            let applied = apply(&mut left.store.overlay(), &mut state, at, &entry, None);
            applied.expect("a valid entry").replies.remove(0).outcome
        };
        assert!(matches!(run(import(other, 30)), Outcome::StaleRoute { .. }));
        assert!(matches!(run(import(own, 30)), Outcome::Applied { .. }));
    }
}
