//! Decodes the keys of a subscription, and decides which partitions a member takes and gives up.

use std::collections::BTreeSet;

use coracle_proto::feed_keys::{PARTITIONS, SubscriptionKey, parse_subscription_key};
use coracle_proto::v1;
use prost::Message;

use super::cursors::Cursors;
use crate::answer::{KeyValue, Version};
use crate::error::{Error, ErrorKind};

/// The version of a surplus arc, which releases up to 0.6.0 store in each record with existing keys
/// left.
const GUARD_VERSION: u64 = u64::MAX;

/// The keys of one subscription at one version.
pub(super) struct Roster {
    pub(super) settings: v1::SubscriptionRecord,
    /// The ids of the live members.
    pub(super) members: BTreeSet<String>,
    /// All partitions, by number.
    pub(super) partitions: Vec<Stored>,
    pub(super) version: Version,
}

/// A partition's key.
#[derive(Clone)]
pub(super) struct Stored {
    pub(super) number: u8,
    pub(super) record: v1::PartitionRecord,
    /// The record's cursors.
    pub(super) cursors: Cursors,
    /// The key's version, which a write must name.
    pub(super) lease: Version,
}

/// What brings a member to its share.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Moves {
    pub(super) take: Vec<u8>,
    pub(super) give_up: Vec<u8>,
}

impl Roster {
    /// Decodes the entries of a scan of the subscription `name`.
    pub(super) fn decode(name: &str, keys: &[KeyValue], version: Version) -> Result<Roster, Error> {
        let (mut settings, mut members, mut partitions) = (None, BTreeSet::new(), Vec::new());
        for entry in keys {
            match parse_subscription_key(&entry.key).map(|(_, key)| key) {
                Some(SubscriptionKey::Settings) => {
                    settings = v1::SubscriptionRecord::decode(&entry.value[..]).ok();
                }
                Some(SubscriptionKey::Member(id)) => members.extend([id.to_owned()]),
                Some(SubscriptionKey::Partition(number)) => {
                    let record = decode_partition(&entry.value);
                    if let Some(cursors) = Cursors::from_wire(number, &record.cursors) {
                        partitions.push(Stored { number, record, cursors, lease: entry.version });
                    }
                }
                None => {}
            }
        }
        let settings = settings.ok_or_else(|| missing_error(name))?;
        if partitions.len() != usize::from(PARTITIONS) {
            let message = format!(
                "subscription {name:?} has {} valid partitions of {PARTITIONS}: rewrite them with \
                 `coracle subscription seek`",
                partitions.len()
            );
            return Err(Error::unsent(ErrorKind::Corruption, message));
        }
        Ok(Roster { settings, members, partitions, version })
    }

    /// Plans the moves of `member`, which means to keep the partitions `kept`. Each member prefers
    /// its own stretch of the ring, so that members rarely want the same partition.
    pub(super) fn moves(&self, member: &str, mut kept: Vec<u8>) -> Moves {
        let (total, members) = (usize::from(PARTITIONS), self.members.len());
        let Some(rank) = self.members.iter().position(|id| id == member) else {
            return Moves { take: Vec::new(), give_up: Vec::new() };
        };
        let share = total / members + usize::from(rank < total % members);
        let first = (rank * (total / members) + rank.min(total % members)) % total;
        let distance = |number: &u8| (usize::from(*number) + total - first) % total;
        let free = self.partitions.iter().filter(|it| !self.members.contains(&it.record.owner));
        let mut take: Vec<u8> = free.map(|stored| stored.number).collect();
        take.sort_by_key(distance);
        take.truncate(share.saturating_sub(kept.len()));
        kept.sort_by_key(distance);
        Moves { take, give_up: kept.split_off(share.min(kept.len())) }
    }
}

/// Decodes the value of a partition's key. Any other value gives a record without cursors.
fn decode_partition(value: &[u8]) -> v1::PartitionRecord {
    let mut record = v1::PartitionRecord::decode(value).unwrap_or_default();
    record.cursors.retain(|arc| arc.version != GUARD_VERSION);
    record
}

pub(super) fn missing_error(name: &str) -> Error {
    let message = format!("no subscription {name:?}: run `coracle subscription create` first");
    Error::unsent(ErrorKind::NotFound, message)
}

pub(super) fn orphan_error(kind: ErrorKind, name: &str, keyspace: &str) -> Error {
    let message = format!(
        "subscription {name:?} belongs to an earlier keyspace {keyspace:?}, which was deleted or \
         restored with another id: run `coracle subscription rm {name}`, and create it again"
    );
    Error::unsent(kind, message)
}

/// Refuses the subscription `name` unless it has the keyspace that its handle is bound to, if any.
pub(super) fn check_bound(
    bound_to: Option<&str>,
    name: &str,
    record: &v1::SubscriptionRecord,
) -> Result<(), Error> {
    let Some(own) = bound_to.filter(|own| *own != record.keyspace) else { return Ok(()) };
    Err(Error::invalid(format!(
        "subscription {name:?} belongs to keyspace {:?}, not to {own:?}: use a handle of that \
         keyspace, or create a subscription with another name",
        record.keyspace
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subscription::cursors::arc_of;

    fn roster(members: usize, owner: &str) -> Roster {
        let stored = |number| {
            let (owner, cursors) = (owner.to_owned(), vec![arc_of(number, 1)]);
            let record = v1::PartitionRecord { owner, cursors, ..Default::default() };
            let cursors = Cursors::from_wire(number, &record.cursors).unwrap();
            Stored { number, record, cursors, lease: Version(1) }
        };
        Roster {
            settings: Default::default(),
            members: (0..members).map(|id| format!("{id:02}")).collect(),
            partitions: (0..PARTITIONS).map(stored).collect(),
            version: Version(1),
        }
    }

    #[test]
    fn the_surplus_arc_of_a_stored_partition_is_dropped() {
        let existing = Some(v1::ExistingKeys::default());
        let record =
            v1::PartitionRecord { cursors: vec![arc_of(1, 7)], existing, ..Default::default() };
        let mut stored = record.clone();
        stored.cursors.push(arc_of(1, GUARD_VERSION));
        assert_eq!(decode_partition(&stored.encode_to_vec()), record);
    }

    #[test]
    fn any_number_of_members_takes_each_free_partition_once() {
        for members in 1..=70 {
            let roster = roster(members, "dead");
            let takes = roster.members.iter().map(|id| roster.moves(id, Vec::new()).take);
            let takes: Vec<Vec<u8>> = takes.collect();
            assert!(takes.iter().all(|take| take.len() <= 64_usize.div_ceil(members)));
            assert_eq!(takes.concat(), Vec::from_iter(0..PARTITIONS), "{members} members");
        }
    }

    #[test]
    fn partitions_of_a_live_member_are_given_up_and_not_taken() {
        let roster = roster(2, "01");
        assert_eq!(roster.moves("00", Vec::new()), Moves { take: vec![], give_up: vec![] });
        let moves = roster.moves("01", (0..PARTITIONS).collect());
        assert_eq!(moves, Moves { take: vec![], give_up: (0..32).collect() });
    }
}
