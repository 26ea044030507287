//! Tests the command encoding: golden bytes, round trips, and rejection of invalid input.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::command::{
    AbsorbShard, AnnounceMerge, Change, Command, Condition, DecodeError, DeleteRange, EndMerge,
    FreezeShard, Hold, KeyHashing, Lifetime, NO_FENCE, Operation, Pin, PlannedState, RequestId,
    Settings, SplitShard, TimestampedCommand, Write,
};
use coracle_raft::types::Position;
use proptest::collection::vec;
use proptest::prelude::*;

/// Returns the entry for the golden bytes, with each condition and single-key change.
fn sample() -> TimestampedCommand {
    let operation = |key: &'static [u8], condition, change| Operation {
        key: Bytes::from_static(key),
        condition,
        change,
    };
    let request = |sequence, operations| Write {
        id: RequestId { client: 0xC1, sequence, created_ms: 0xB1, lowest_unanswered: 1 },
        keyspace: 2,
        position: 0x0102_0304_0506_0708,
        epoch: 5,
        operations,
    };
    TimestampedCommand {
        timestamp: 0x0A_0000,
        ceiling: 0x0B_0000,
        command: Command::Writes(vec![
            request(
                9,
                vec![
                    operation(
                        b"a",
                        None,
                        Change::Put {
                            value: Bytes::from_static(b"vv"),
                            lifetime: Lifetime::Ttl(1000),
                        },
                    ),
                    operation(b"", Some(Condition::IfAbsent), Change::Delete),
                ],
            ),
            request(
                10,
                vec![
                    operation(b"b\0", Some(Condition::IfVersion(7)), Change::Increment { by: -2 }),
                    operation(
                        b"c",
                        Some(Condition::IfValue(Bytes::from_static(b"x"))),
                        Change::Check,
                    ),
                ],
            ),
        ]),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn golden_bytes_of_an_increment_that_keeps_its_ttl() {
    let mut entry = sample();
    let Command::Writes(writes) = &mut entry.command else { panic!("the sample has writes") };
    writes[1].operations[1].change =
        Change::IncrementKeepTtl { by: -2, lifetime: Lifetime::Ttl(1000) };
    let released = hex(&sample().encode());
    let before_change = released.strip_suffix("04").expect("the sample ends with a check");
    let change = "06".to_string() + "fffffffffffffffe" + "00000000000003e8";
    assert_eq!(hex(&entry.encode()), format!("{before_change}{change}"));
}

#[test]
fn golden_bytes_of_every_command() {
    let id = |sequence: &str| {
        format!("00000000000000c1{sequence}00000000000000b10000000000000001")
            + "00000002"
            + "0102030405060708"
            + "0000000000000005"
    };
    let requests = "0101".to_string()
        + "00000000000a0000"
        + "00000000000b0000"
        + "00000002"
        + &id("0000000000000009")
        + "00000002"
        + "0000000161" // key
        + "00" // no condition
        + "0100000000000003e8000000027676" // put, ttl, value
        + "00000000" // the empty key
        + "01" // if absent
        + "02" // delete
        + &id("000000000000000a")
        + "00000002"
        + "000000026200"
        + "020000000000000007" // if version
        + "03fffffffffffffffe" // increment by -2
        + "0000000163"
        + "030000000178" // if value
        + "04"; // check
    assert_eq!(hex(&sample().encode()), requests);

    let timestamped = |command| TimestampedCommand { timestamp: 1, ceiling: 2, command };
    assert_eq!(
        hex(&timestamped(Command::RaiseCeiling).encode()),
        "010200000000000000010000000000000002"
    );
    let shard = Descriptor { shard: 3, ring: 0, arc: Some((4, 0)), epoch: 1 };
    assert_eq!(
        hex(&timestamped(Command::InitDescriptor(shard)).encode()),
        "010300000000000000010000000000000002".to_string()
            + "0100000000000000030000000000000001"
            + "0100000000000000040000000000000000"
    );
    let pin = Pin { keyspace: 7, version: 0x0A_0001, until_ms: 0x0B };
    assert_eq!(
        hex(&timestamped(Command::Pin(pin)).encode()),
        "010500000000000000010000000000000002".to_string()
            + "0000000700000000000a0001000000000000000b"
    );
    assert_eq!(
        hex(&timestamped(Command::Split(split())).encode()),
        "010600000000000000010000000000000002".to_string()
            + "0000000000000005" // epoch
            + "00000000000000030000000000000009" // membership: term, index
            + "8000000000000000" // at
            + "0000000000000002" // child
            + "00000002"
            + "000000000000000b0000000000000015"
            + "000000000000000c0000000000000016"
            + "01" // rules
            + "0000000000000007" // seed
            + "00000003"
            + "000000010100000000" // whole
            + "00000002020000002f" // delimiter
            + "000000030300000004" // prefix
    );
}

#[test]
fn golden_bytes_of_settings() {
    let timestamped = |command| TimestampedCommand { timestamp: 1, ceiling: 2, command };
    let settings = Settings {
        keyspace: 7,
        history_ms: 0x0102,
        revision: 3,
        change_log_off: false,
        indexes: None,
    };
    assert_eq!(
        hex(&timestamped(Command::Settings(vec![settings])).encode()),
        "010400000000000000010000000000000002".to_string()
            + "00000001"
            + "0000000700000000000001020000000000000003"
    );
}

#[test]
fn golden_bytes_of_the_commands_of_a_merge() {
    let timestamped =
        |command| hex(&TimestampedCommand { timestamp: 1, ceiling: 2, command }.encode());
    let head = |kind: &str| format!("01{kind}00000000000000010000000000000002");
    let planned = "0000000000000005" // epoch
        .to_owned()
        + "00000000000000030000000000000009"; // membership: term, index
    let no_rules = "01000000000000000700000000";
    let rules = EntityRules { hash_seed: 7, keyspaces: BTreeMap::new() };
    let plan = PlannedState { epoch: 5, membership: Position { term: 3, index: 9 } };
    let merge = "000000000000004d";
    let announce = AnnounceMerge {
        planned: plan,
        merge: 77,
        absorbs: true,
        replicas: [11, 12].into(),
        rules: rules.clone(),
    };
    assert_eq!(
        timestamped(Command::AnnounceMerge(announce)),
        head("07")
            + &planned
            + merge
            + "01"
            + "00000002000000000000000b000000000000000c" // replicas
            + no_rules
    );
    let freeze = FreezeShard { planned: plan, merge: 77 };
    assert_eq!(timestamped(Command::Freeze(freeze)), head("08") + &planned + merge);
    let end = EndMerge { merge: 77, epoch: 5 };
    assert_eq!(timestamped(Command::Thaw(end)), head("09") + merge + "0000000000000005");
    let absorb = AbsorbShard {
        planned: plan,
        merge: 77,
        other: Descriptor { shard: 2, ring: 0, arc: Some((1 << 63, 0)), epoch: 4 },
        frozen_at: 6,
        replicas: BTreeMap::from([(11, 21)]),
        rules,
    };
    assert_eq!(
        timestamped(Command::Absorb(absorb)),
        head("0a")
            + &planned
            + merge
            + "0100000000000000020000000000000004" // descriptor: shard, epoch
            + "0180000000000000000000000000000000" // its arc
            + "0000000000000006"
            + "00000001000000000000000b0000000000000015"
            + no_rules
    );
    assert_eq!(timestamped(Command::EndMerge(end)), head("0b") + merge + "0000000000000005");
}

fn split() -> SplitShard {
    SplitShard {
        planned: PlannedState { epoch: 5, membership: Position { term: 3, index: 9 } },
        at: 1 << 63,
        child: 2,
        replicas: BTreeMap::from([(11, 21), (12, 22)]),
        rules: EntityRules {
            hash_seed: 7,
            keyspaces: BTreeMap::from([
                (1, EntityRule::Whole),
                (2, EntityRule::Delimiter(b'/')),
                (3, EntityRule::Prefix(4)),
            ]),
        },
    }
}

fn delete_range(range: DeleteRange) -> Operation {
    let key = Bytes::from_static(b"a");
    Operation { key, condition: None, change: Change::DeleteRange(range) }
}

#[test]
fn golden_bytes_of_delete_ranges() {
    let bytes = |operation| {
        let id = RequestId { client: 1, sequence: 1, created_ms: 1, lowest_unanswered: 1 };
        let operations = vec![operation];
        let request = Write { id, keyspace: 1, position: 0, epoch: 0, operations };
        let command = Command::Writes(vec![request]);
        let encoded = TimestampedCommand { timestamp: 0, ceiling: 0, command }.encode();
        // Skip the entry and request headers.
        hex(&encoded[22 + 56..])
    };
    let (fence, end) = (NO_FENCE, Bytes::new());
    let whole = DeleteRange { end, limit: 10_000, fence, atomic: true, hashing: None };
    assert_eq!(
        bytes(delete_range(whole)),
        "0000000161".to_string() + "00" + "050000000000002710" + "ffffffffffffffff" + "0100"
    );
    let rules = [
        (EntityRule::Whole, "0100000000"),
        (EntityRule::Delimiter(b'/'), "020000002f"),
        (EntityRule::Prefix(4_096), "0300001000"),
    ];
    for (rule, code) in rules {
        let owned = Some(KeyHashing { rule, hash_seed: 0x2A });
        let end = Bytes::from_static(b"z");
        let range = DeleteRange { end, limit: 1, fence: 7, atomic: false, hashing: owned };
        let golden = "0000000161".to_string()
            + "00"
            + "05000000017a"
            + "00000001"
            + "0000000000000007"
            + "0001"
            + code;
        assert_eq!(bytes(delete_range(range)), golden + "000000000000002a");
    }
}

#[test]
fn active_version_7_changes_only_the_kind_of_writes_and_steps() {
    let kinds = [(sample().command, 19), (Command::Steps(Vec::new()), 20), (Command::StartLog, 13)];
    for (command, kind) in kinds {
        let entry = TimestampedCommand { command, ..sample() };
        let (old, new) = (entry.encode(), entry.encode_at(7));
        assert_eq!(entry.encode_at(6), old);
        assert_eq!((new[0], new[1], &new[2..]), (1, kind, &old[2..]));
        assert_eq!(TimestampedCommand::decode(&new), Ok(entry));
    }
}

#[test]
fn unknown_version_and_unknown_kinds_are_errors() {
    let good = sample().encode();
    let changed = |at: usize, to: u8| {
        let mut bytes = good.to_vec();
        bytes[at] = to;
        TimestampedCommand::decode(&Bytes::from(bytes))
    };
    assert_eq!(changed(0, 2), Err(DecodeError::UnknownVersion { found: 2 }));
    assert_eq!(changed(1, 99), Err(DecodeError::UnknownKind { what: "command", found: 99 }));
    // Skip the entry and request headers.
    let operation = 22 + 56;
    assert_eq!(
        changed(operation + 5, 9),
        Err(DecodeError::UnknownKind { what: "condition", found: 9 })
    );
    assert_eq!(
        changed(operation + 6, 99),
        Err(DecodeError::UnknownKind { what: "change", found: 99 })
    );
    let check_with_expiry = changed(good.len() - 1, 0x84);
    assert_eq!(check_with_expiry, Err(DecodeError::UnknownKind { what: "change", found: 0x84 }));
    assert!(matches!(TimestampedCommand::decode(&Bytes::new()), Err(DecodeError::Malformed(_))));
}

#[test]
fn decoded_keys_and_values_share_the_entrys_memory() {
    let entry = sample().encode();
    let Command::Writes(requests) =
        TimestampedCommand::decode(&entry).expect("valid bytes").command
    else {
        panic!("requests decoded as another command");
    };
    let span = entry.as_ptr_range();
    let operation = &requests[0].operations[0];
    let Change::Put { value, .. } = &operation.change else { panic!("expected a put") };
    assert!(span.contains(&operation.key.as_ptr()) && span.contains(&value.as_ptr()));
}

fn bytes_up_to(len: usize) -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..len).prop_map(Bytes::from)
}

fn owned() -> impl Strategy<Value = Option<KeyHashing>> {
    let rule = prop_oneof![
        Just(EntityRule::Whole),
        any::<u8>().prop_map(EntityRule::Delimiter),
        any::<u32>().prop_map(EntityRule::Prefix),
    ];
    proptest::option::of(
        (rule, any::<u64>()).prop_map(|(rule, hash_seed)| KeyHashing { rule, hash_seed }),
    )
}

fn lifetime() -> impl Strategy<Value = Lifetime> {
    prop_oneof![any::<u64>().prop_map(Lifetime::Ttl), any::<u64>().prop_map(Lifetime::Until)]
}

fn operations() -> impl Strategy<Value = Operation> {
    let condition = prop_oneof![
        Just(None),
        Just(Some(Condition::IfAbsent)),
        any::<u64>().prop_map(|version| Some(Condition::IfVersion(version))),
        bytes_up_to(20).prop_map(|value| Some(Condition::IfValue(value))),
    ];
    let change = prop_oneof![
        (bytes_up_to(40), lifetime()).prop_map(|(value, lifetime)| Change::Put { value, lifetime }),
        (bytes_up_to(20), bytes_up_to(40), lifetime())
            .prop_map(|(counter, value, lifetime)| Change::Append { counter, value, lifetime }),
        Just(Change::Delete),
        any::<i64>().prop_map(|by| Change::Increment { by }),
        (any::<i64>(), lifetime())
            .prop_map(|(by, lifetime)| Change::IncrementKeepTtl { by, lifetime }),
        Just(Change::Check),
        (bytes_up_to(20), any::<u32>(), any::<u64>(), any::<bool>(), owned()).prop_map(
            |(end, limit, fence, whole, owned)| {
                Change::DeleteRange(DeleteRange {
                    end,
                    limit,
                    fence,
                    atomic: whole,
                    hashing: owned,
                })
            }
        ),
    ];
    (bytes_up_to(20), condition, change).prop_map(|(key, condition, change)| Operation {
        key,
        condition,
        change,
    })
}

fn requests() -> impl Strategy<Value = Write> {
    let numbers = (any::<[u64; 6]>(), any::<u32>());
    (numbers, vec(operations(), 0..4)).prop_map(|((numbers, keyspace), operations)| {
        let [client, sequence, birth_ms, lowest_unanswered, position, epoch] = numbers;
        let id = RequestId { client, sequence, created_ms: birth_ms, lowest_unanswered };
        Write { id, keyspace, position, epoch, operations }
    })
}

fn holds() -> impl Strategy<Value = Command> {
    let hold = any::<(u32, u64, u64)>().prop_map(|(keyspace, version, keep_ms)| Hold {
        keyspace,
        version,
        keep_ms,
    });
    (any::<u64>(), vec(hold, 0..4)).prop_map(|(read_at, holds)| Command::Holds { read_at, holds })
}

fn entries() -> impl Strategy<Value = TimestampedCommand> {
    let command = prop_oneof![
        4 => vec(requests(), 0..4).prop_map(Command::Writes),
        1 => prop_oneof![Just(Command::RaiseCeiling), Just(Command::StartLog), holds()],
        1 => (any::<u64>(), 1..u64::MAX, any::<bool>()).prop_map(|(shard, epoch, meta)| {
            let arc = (!meta).then_some((epoch / 2, epoch));
            Command::InitDescriptor(Descriptor { shard, ring: 0, arc, epoch })
        }),
        1 => vec(any::<(u32, u64, u64, bool)>(), 0..4).prop_map(|all| Command::Settings(
            all.into_iter()
                .map(|(keyspace, history_ms, revision, change_log_off)| {
                    Settings { keyspace, history_ms, revision, change_log_off, indexes: None }
                })
                .collect(),
        )),
        1 => any::<(u32, u64, u64)>().prop_map(|(keyspace, version, until_ms)| {
            Command::Pin(Pin { keyspace, version, until_ms })
        }),
        1 => any::<[u64; 8]>().prop_map(|[epoch, term, index, at, child, one, other, hash_seed]| {
            let planned = PlannedState { epoch, membership: Position { term, index } };
            let replicas = BTreeMap::from([(one, other)]);
            let keyspaces = BTreeMap::from([(at as u32, EntityRule::Prefix(child as u32))]);
            let rules = EntityRules { hash_seed, keyspaces };
            Command::Split(SplitShard { planned, at, child, replicas, rules })
        }),
    ];
    (any::<u64>(), any::<u64>(), command).prop_map(|(timestamp, ceiling, command)| {
        TimestampedCommand { timestamp, ceiling, command }
    })
}

proptest! {
    #[test]
    fn entries_round_trip_with_the_predicted_size(entry in entries()) {
        let bytes = entry.encode();
        if let Command::Writes(_) | Command::Settings(_) = &entry.command {
            prop_assert_eq!(bytes.len(), entry.command.size());
        }
        prop_assert!(bytes.len() <= entry.command.size());
        prop_assert_eq!(TimestampedCommand::decode(&bytes), Ok(entry));
    }

    #[test]
    fn decoding_any_bytes_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        let _ = TimestampedCommand::decode(&Bytes::from(bytes));
    }

    /// An entry with one changed byte, or a truncated one, either decodes or is rejected.
    #[test]
    fn decoding_damaged_entries_never_panics(
        entry in entries(),
        at in any::<prop::sample::Index>(),
        to in any::<u8>(),
        cut in any::<bool>(),
    ) {
        let bytes = entry.encode();
        let at = at.index(bytes.len());
        if cut {
            prop_assert!(TimestampedCommand::decode(&bytes.slice(..at)).is_err());
        } else {
            let mut bytes = bytes.to_vec();
            bytes[at] = to;
            let _ = TimestampedCommand::decode(&Bytes::from(bytes));
        }
    }
}
