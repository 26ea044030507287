//! Generates random histories for the apply tests: writes, retries, late and reordered requests,
//! clock jumps in both directions, and membership changes. Uses only what clients and leaders know,
//! never the state.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::formats;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{
    Change, Command, Condition, DeleteRange, KeyHashing, Lifetime, NO_FENCE, Operation, Pin,
    RequestId, Settings, TimestampedCommand, Write,
};
use proptest::prelude::*;

use crate::apply_harness::START_MS;
use crate::apply_store::{Entry, Payload};

/// The group's arc in every history.
pub(crate) const ARC: (u64, u64) = (100, 1 << 63);

#[derive(Clone, Debug)]
pub(crate) enum HistoryStep {
    /// A client's next write; its watermark trails by `lag`.
    Write {
        client: u8,
        lag: u8,
        operations: Vec<Operation>,
        route: Route,
    },
    /// A retry of an earlier write, with its original or the current client watermark.
    Retry {
        which: prop::sample::Index,
        newer_mark: bool,
    },
    /// A reused sequence number with another creation time.
    ReusedSequence {
        which: prop::sample::Index,
        birth_ms: i64,
    },
    /// The leader's clock advances or jumps back.
    Time(i64),
    /// The entry ends; the next request starts a new one.
    Cut,
    /// A new leader with this clock offset.
    Leader(i64),
    Advance,
    Membership,
    Describe,
    Settings(Vec<Settings>),
    /// A pin of the version `ago_ms` in the past, for `for_ms` from now.
    Pin {
        keyspace: u32,
        ago_ms: i64,
        for_ms: i64,
    },
}

#[derive(Copy, Clone, Debug)]
pub(crate) enum Route {
    Unnamed,
    Current,
    OldEpoch,
    OutsideArc,
    System,
}

fn settings() -> impl Strategy<Value = Settings> {
    let history = prop_oneof![
        2 => Just(0),
        2 => 1..10_000u64,
        1 => Just(60_000),
        2 => 60_000..1_000_000u64,
        1 => Just(u64::MAX),
    ];
    (1..3u32, history, 0..6u64).prop_map(|(keyspace, history_ms, revision)| Settings {
        keyspace,
        history_ms,
        revision,
        change_log_off: false,
        indexes: None,
    })
}

fn pin() -> impl Strategy<Value = HistoryStep> {
    let ago = prop_oneof![-600..2_000i64, 0..70_000i64, 500_000..700_000i64];
    let long = prop_oneof![-100..100i64, 0..100_000i64, 590_000..610_000i64];
    (1..4u32, ago, long).prop_map(|(keyspace, ago_ms, for_ms)| HistoryStep::Pin {
        keyspace,
        ago_ms,
        for_ms,
    })
}

fn operations() -> impl Strategy<Value = Operation> {
    let value = prop_oneof![Just("1"), Just("2"), Just("x"), Just("9223372036854775807")]
        .prop_map(|text| Bytes::from_static(text.as_bytes()));
    let condition = prop_oneof![
        6 => Just(None),
        1 => Just(Some(Condition::IfAbsent)),
        1 => Just(Some(Condition::IfPresent)),
        // An offset, resolved on send to a likely version or one next to it.
        1 => (0..3u64).prop_map(|off| Some(Condition::IfVersion(off))),
        1 => value.clone().prop_map(|value| Some(Condition::IfValue(value))),
    ];
    let change = prop_oneof![
        1 => lifetime().prop_map(|lifetime| Change::Touch { lifetime }),
        1 => (value.clone(), lifetime())
            .prop_map(|(value, lifetime)| Change::PutKeepTtl { value, lifetime }),
        1 => (-2..3i64, lifetime())
            .prop_map(|(by, lifetime)| Change::IncrementWithin { by, lifetime, min: -1, max: 2 }),
        2 => Just(Change::Get),
        4 => (value, lifetime()).prop_map(|(value, lifetime)| Change::Put { value, lifetime }),
        1 => Just(Change::Delete),
        2 => (-2..3i64).prop_map(|by| Change::Increment { by }),
        2 => (-2..3i64, lifetime())
            .prop_map(|(by, lifetime)| Change::IncrementKeepTtl { by, lifetime }),
        1 => Just(Change::Check),
        2 => (0..4u8, lifetime()).prop_map(|(counter, lifetime)| {
            Change::Append { counter: vec![b'k', counter].into(), value: "m".into(), lifetime }
        }),
    ];
    (0..4u8, condition, change).prop_map(|(key, condition, change)| Operation {
        key: Bytes::from(vec![b'k', key]),
        condition: condition.filter(|_| !matches!(change, Change::Append { .. })),
        change,
    })
}

/// An absolute expiry is in milliseconds from a second ago, and is resolved on send.
fn lifetime() -> impl Strategy<Value = Lifetime> {
    prop_oneof![
        4 => Just(Lifetime::FOREVER),
        3 => (1..5_000u64).prop_map(Lifetime::Ttl),
        1 => Just(Lifetime::Ttl(u64::MAX)),
        2 => prop_oneof![Just(1_000u64), 0..5_000u64].prop_map(Lifetime::Until),
    ]
}

/// Generates a delete-range over some keys. With a rule and a seed, some of them are out of range.
fn ranges() -> impl Strategy<Value = Operation> {
    let end = prop_oneof![2 => Just(None), 3 => (0..5u8).prop_map(Some)];
    let owned = proptest::option::of(0..6u64);
    let how = (any::<bool>(), owned);
    // An age in milliseconds, resolved to a version on send.
    let fence = prop_oneof![3 => Just(NO_FENCE), 1 => 0..60u64, 1 => 60..60_000u64];
    (0..4u8, end, 1..4u32, fence, how).prop_map(|(start, end, limit, fence, (whole, seed))| {
        let end = end.map_or_else(Bytes::new, |end| Bytes::from(vec![b'k', end]));
        let owned = seed.map(|hash_seed| KeyHashing { rule: EntityRule::Whole, hash_seed });
        let change =
            Change::DeleteRange(DeleteRange { end, limit, fence, atomic: whole, hashing: owned });
        Operation { key: Bytes::from(vec![b'k', start]), condition: None, change }
    })
}

pub(crate) fn steps() -> impl Strategy<Value = HistoryStep> {
    let route = prop_oneof![
        12 => Just(Route::Unnamed),
        12 => Just(Route::Current),
        1 => Just(Route::OldEpoch),
        1 => Just(Route::OutsideArc),
        1 => Just(Route::System),
    ];
    let operations = prop_oneof![
        5 => prop::collection::vec(operations(), 1..4),
        1 => ranges().prop_map(|range| vec![range]),
    ];
    let time = prop_oneof![
        8 => 0..50i64,
        2 => -400..0i64,
        3 => 1_000..30_000i64,
        2 => 60_000..130_000i64,
        1 => 600_000..700_000i64,
    ];
    let lag = prop_oneof![2 => Just(0u8), 2 => 0..5u8, 3 => Just(u8::MAX)];
    let index = any::<prop::sample::Index>();
    prop_oneof![
        20 => (0..5u8, lag, operations, route).prop_map(
            |(client, lag, operations, route)| HistoryStep::Write { client, lag, operations, route }
        ),
        10 => (index, any::<bool>())
            .prop_map(|(which, newer_mark)| HistoryStep::Retry { which, newer_mark }),
        2 => (any::<prop::sample::Index>(), -2_000..1_000i64)
            .prop_map(|(which, birth_ms)| HistoryStep::ReusedSequence { which, birth_ms }),
        6 => time.prop_map(HistoryStep::Time),
        10 => Just(HistoryStep::Cut),
        1 => (-450..450i64).prop_map(HistoryStep::Leader),
        1 => Just(HistoryStep::Advance),
        1 => Just(HistoryStep::Membership),
        1 => Just(HistoryStep::Describe),
        2 => prop::collection::vec(settings(), 0..3).prop_map(HistoryStep::Settings),
        3 => pin(),
    ]
}

/// A builder that turns steps into a log, without access to the state.
#[derive(Default)]
pub(crate) struct LogBuilder {
    log: Vec<Entry>,
    requests: Vec<Write>,
    sent: Vec<Write>,
    next_sequence: BTreeMap<u64, u64>,
    lowest: BTreeMap<u64, u64>,
    now_ms: u64,
    skew_ms: i64,
    term: u64,
    epoch: u64,
}

impl LogBuilder {
    pub(crate) fn log(steps: &[HistoryStep]) -> Vec<Entry> {
        let mut writer =
            LogBuilder { now_ms: START_MS, term: 1, epoch: 1, ..LogBuilder::default() };
        writer.push(Command::InitDescriptor(Descriptor {
            shard: 1,
            ring: 0,
            arc: Some(ARC),
            epoch: 1,
        }));
        steps.iter().for_each(|step| writer.step(step));
        writer.cut();
        writer.log
    }

    fn step(&mut self, step: &HistoryStep) {
        match step {
            HistoryStep::Write { client, lag, operations, route } => {
                self.write(u64::from(*client), *lag, operations, *route);
            }
            HistoryStep::Retry { which, newer_mark } if !self.sent.is_empty() => {
                let mut request = which.get(&self.sent).clone();
                if *newer_mark {
                    let lowest = self.lowest[&request.id.client].min(request.id.sequence);
                    request.id.lowest_unanswered = request.id.lowest_unanswered.max(lowest);
                }
                self.requests.push(request);
            }
            HistoryStep::ReusedSequence { which, birth_ms } if !self.sent.is_empty() => {
                let mut request = which.get(&self.sent).clone();
                request.id.created_ms = self.now_ms.saturating_add_signed(*birth_ms);
                self.sent.push(request.clone());
                self.requests.push(request);
            }
            HistoryStep::Retry { .. } | HistoryStep::ReusedSequence { .. } => {}
            HistoryStep::Time(ms) => {
                self.cut();
                self.now_ms = self.now_ms.saturating_add_signed(*ms);
            }
            HistoryStep::Cut => self.cut(),
            HistoryStep::Leader(skew_ms) => {
                self.cut();
                self.term += 1;
                self.skew_ms = *skew_ms;
            }
            HistoryStep::Advance => {
                self.cut();
                self.push(Command::RaiseCeiling);
            }
            HistoryStep::Membership => {
                self.cut();
                self.epoch += 1;
                let index = self.log.len() as u64 + 1;
                self.log.push((self.term, index, Payload::Membership));
            }
            HistoryStep::Describe => {
                self.cut();
                self.push(Command::InitDescriptor(Descriptor {
                    shard: 9,
                    ring: 0,
                    arc: None,
                    epoch: 77,
                }));
            }
            HistoryStep::Settings(settings) => {
                self.cut();
                self.push(Command::Settings(settings.clone()));
            }
            HistoryStep::Pin { keyspace, ago_ms, for_ms } => {
                self.cut();
                let version = self.now_ms.saturating_add_signed(-ago_ms) << 16;
                let until_ms = self.now_ms.saturating_add_signed(*for_ms);
                self.push(Command::Pin(Pin { keyspace: *keyspace, version, until_ms }));
            }
        }
    }

    fn write(&mut self, client: u64, lag: u8, operations: &[Operation], route: Route) {
        let sequence = self.next_sequence.entry(client).or_default();
        *sequence += 1;
        let lowest = self.lowest.entry(client).or_default();
        *lowest = (*lowest).max(sequence.saturating_sub(u64::from(lag)));
        let id = RequestId {
            client,
            sequence: *sequence,
            created_ms: self.now_ms,
            lowest_unanswered: *lowest,
        };
        let (keyspace, position, epoch) = match route {
            Route::Unnamed => (1, 150, 0),
            Route::Current => (1, ARC.0, self.epoch),
            Route::OldEpoch => (1, 150, self.epoch + 1),
            Route::OutsideArc => (1, ARC.1, self.epoch),
            Route::System => (0, 150, 0),
        };
        let mut operations = operations.to_vec();
        for operation in &mut operations {
            if let Some(Condition::IfVersion(version)) = &mut operation.condition {
                // The version that a leader without skew gives to an entry's first request.
                *version += self.now_ms << 16;
            }
            if let Change::Put { lifetime, .. }
            | Change::PutKeepTtl { lifetime, .. }
            | Change::Touch { lifetime }
            | Change::IncrementKeepTtl { lifetime, .. }
            | Change::IncrementWithin { lifetime, .. }
            | Change::Append { lifetime, .. } = &mut operation.change
                && let Lifetime::Until(offset_ms) = *lifetime
            {
                *lifetime = Lifetime::new(0, self.now_ms - 1_000 + offset_ms);
            }
            if let Change::DeleteRange(range) = &mut operation.change
                && range.fence != NO_FENCE
            {
                range.fence = (self.now_ms - range.fence) << 16;
            }
        }
        let request = Write { id, keyspace, position, epoch, operations };
        self.sent.push(request.clone());
        self.requests.push(request);
    }

    fn cut(&mut self) {
        if !self.requests.is_empty() {
            let requests = std::mem::take(&mut self.requests);
            self.push(Command::Writes(requests));
        }
    }

    fn push(&mut self, command: Command) {
        let timestamp = self.now_ms.saturating_add_signed(self.skew_ms) << 16;
        let index = self.log.len() as u64 + 1;
        // The upgrade is finalized within most histories, and some leaders learn of it late.
        let is_new = index > 12 && !index.is_multiple_of(5);
        let active = if is_new { formats::NEWEST } else { formats::FLOOR };
        let entry = TimestampedCommand { timestamp, ceiling: timestamp + (250 << 16), command }
            .encode_at(active);
        self.log.push((self.term, index, Payload::Command(entry)));
    }
}
