//! Decides from which version the deltas of a continuous backup have all changes of each keyspace,
//! and when they need a new base.
//!
//! A keyspace has a *gap* while no complete base has reached its `since`.
//!
//! Deleting a keyspace also drops the changes that no delta has yet. After a deletion in a backlog
//! it stays in the chain without a log, and its `since` says up to where deltas name it as missing.
//! So does one that was created and deleted between two rounds, as `_deleted-ID`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::peer::{ChainKeyspace, DeltaChain};
use coracle_proto::shard_map::DELETED_KEYSPACE_PREFIX;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;

use super::settings::holds_user_data;

/// Age of the cursor from which deltas are in a backlog. An idle cluster's stays below it.
const BACKLOG_MS: u64 = 30_000;
/// Size of deltas below which they start no base, however small the last one is.
const OUTGROWN_BYTES_MIN: u64 = 256 << 20;
/// Size as which a smaller delta counts, since a restore needs a request for each.
const DELTA_BYTES_MIN: u64 = 16 << 10;

/// Begins a chain at a fixed version. `selected` and `all` keyspaces were read after fixing it.
pub(super) fn begin(version: u64, selected: &[v1::Keyspace], all: &[v1::Keyspace]) -> DeltaChain {
    let since =
        |it: &v1::Keyspace| ChainKeyspace { since: version.max(it.readable_from), ..of(it) };
    let keyspaces: Vec<ChainKeyspace> = selected.iter().map(since).collect();
    let base_needed = keyspaces.iter().map(|it| it.since).fold(version, u64::max);
    let newest_keyspace = all.iter().map(|it| it.id).max().unwrap_or(0);
    DeltaChain {
        began: version,
        cursor: version,
        keyspaces,
        newest_keyspace,
        base_needed,
        bytes: 0,
        lost_before: 0,
    }
}

/// Returns the chain with the `selected` of `all` keyspaces, which were read after fixing `fixed`.
pub(super) fn follow(
    chain: &DeltaChain,
    selected: &[v1::Keyspace],
    all: &[v1::Keyspace],
    (fixed, base): (u64, u64),
) -> DeltaChain {
    let known: BTreeMap<u32, &ChainKeyspace> =
        chain.keyspaces.iter().map(|it| (it.id, it)).collect();
    let newest_keyspace = all.iter().map(|it| it.id).fold(chain.newest_keyspace, u32::max);
    let mut next = DeltaChain { keyspaces: Vec::new(), newest_keyspace, ..chain.clone() };
    for keyspace in selected {
        let known = known.get(&keyspace.id).filter(|it| !it.unlogged && !keyspace.change_log_off);
        let (since, gap_from) = known.map_or((0, 0), |it| (it.since, it.gap_from));
        next.keyspaces.push(ChainKeyspace { since, gap_from, ..of(keyspace) });
        // A restore or a recovery raises `readable_from` and the revision, and so hides changes.
        // Each index raises only the revision, often right after the keyspace's creation.
        let harmless_revisions = 1 + keyspace.indexes.len() as u64;
        let may_hide_changes =
            keyspace.readable_from != 0 && keyspace.revision > harmless_revisions;
        let is_complete = match known {
            Some(known) => known.readable_from == keyspace.readable_from,
            None => keyspace.id > chain.newest_keyspace && !may_hide_changes,
        };
        if !is_complete && !keyspace.change_log_off {
            open_gap(&mut next, keyspace.id, fixed.max(keyspace.readable_from), base);
        }
    }
    next.keyspaces.extend(deleted_in_backlog(chain, all, fixed));
    let new = all.iter().filter(|it| it.id > chain.newest_keyspace);
    let unseen = new.filter(|it| it.name.starts_with(DELETED_KEYSPACE_PREFIX));
    next.keyspaces.extend(unseen.map(|it| ChainKeyspace {
        unlogged: true,
        since: fixed,
        ..of(it)
    }));
    next.keyspaces.sort_by_key(|it| it.id);
    next
}

/// Returns the deleted keyspaces that may have existed during the next delta.
fn deleted_in_backlog(chain: &DeltaChain, all: &[v1::Keyspace], fixed: u64) -> Vec<ChainKeyspace> {
    let live: BTreeSet<u32> = all.iter().filter(|it| holds_user_data(it)).map(|it| it.id).collect();
    let is_backlog = fixed.saturating_sub(chain.cursor) > HybridTime::at_ms(BACKLOG_MS).0;
    let mut deleted = Vec::new();
    for keyspace in chain.keyspaces.iter().filter(|it| !live.contains(&it.id)) {
        let since = if is_deleted(keyspace) { keyspace.since } else { fixed };
        if since > chain.cursor && (is_backlog || is_deleted(keyspace)) {
            deleted.push(ChainKeyspace { unlogged: true, since, ..keyspace.clone() });
        }
    }
    deleted
}

/// Returns whether a keyspace is in the chain only to be named as deleted.
pub(super) fn is_deleted(keyspace: &ChainKeyspace) -> bool {
    keyspace.unlogged && keyspace.since != 0
}

fn of(keyspace: &v1::Keyspace) -> ChainKeyspace {
    ChainKeyspace {
        id: keyspace.id,
        name: keyspace.name.clone(),
        unlogged: keyspace.change_log_off,
        readable_from: keyspace.readable_from,
        since: 0,
        gap_from: 0,
    }
}

/// Records that the deltas lack a keyspace's changes from the cursor up to `since`. `base` is the
/// version of the latest complete base.
pub(super) fn open_gap(chain: &mut DeltaChain, id: u32, since: u64, base: u64) {
    let Some(keyspace) = chain.keyspaces.iter_mut().find(|it| it.id == id) else { return };
    if !has_gap(keyspace, base) {
        keyspace.gap_from = chain.cursor;
    }
    keyspace.since = keyspace.since.max(since);
    chain.base_needed = chain.base_needed.max(since);
}

fn has_gap(keyspace: &ChainKeyspace, base: u64) -> bool {
    !keyspace.unlogged && keyspace.gap_from != 0 && keyspace.since > base
}

/// Returns, for each keyspace with a change log, the version above which the next delta reads it.
pub(super) fn read_after(chain: &DeltaChain) -> BTreeMap<u32, u64> {
    let logged = chain.keyspaces.iter().filter(|it| !it.unlogged);
    logged.map(|it| (it.id, chain.cursor.max(it.since).max(it.readable_from))).collect()
}

/// Moves the cursor past a delta that is in the bucket. `next` is the chain with its keyspaces.
/// Changes nothing if the cursor has moved since.
pub(super) fn advance(chain: &mut DeltaChain, next: &DeltaChain, to: u64, stored_bytes: u64) {
    if (chain.began, chain.cursor) == (next.began, next.cursor) {
        let bytes = chain.bytes + stored_bytes.max(DELTA_BYTES_MIN);
        *chain = DeltaChain { cursor: to, bytes, ..next.clone() };
    }
}

/// Returns whether the deltas lack a base to build on, or have outgrown the latest `complete` one.
pub(super) fn needs_base(chain: &DeltaChain, complete: Option<&v1::Job>) -> bool {
    let Some(base) = complete.filter(|_| chain.cursor != 0) else { return true };
    base.version < chain.base_needed || chain.bytes > base.stored_bytes.max(OUTGROWN_BYTES_MIN)
}

/// Describes a chain for operators. `base` is the version of the latest complete base.
pub(super) fn status(chain: &DeltaChain, base: u64, error: &str) -> v1::DeltaStatus {
    let gaps = || chain.keyspaces.iter().filter(|it| has_gap(it, base));
    let reached = gaps().map(|it| it.gap_from).fold(chain.cursor, u64::min);
    let has_base = chain.cursor != 0 && base >= chain.began;
    let unlogged = chain.keyspaces.iter().filter(|it| it.unlogged && !is_deleted(it));
    v1::DeltaStatus {
        cursor: if chain.cursor == chain.began { 0 } else { chain.cursor },
        restorable_ms: if has_base { HybridTime(reached.max(base)).ms() } else { 0 },
        unlogged: unlogged.map(|it| it.name.clone()).collect(),
        gaps: gaps().map(|it| it.name.clone()).collect(),
        error: error.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::keyspace;

    fn at(ms: u64) -> u64 {
        HybridTime::at_ms(ms).0
    }

    fn base(ms: u64) -> v1::Job {
        v1::Job { version: at(ms), ..Default::default() }
    }

    /// Returns a chain of keyspace 1 from 10 ms to 20 ms. It leaves keyspace 2 out.
    fn running() -> DeltaChain {
        let all = [keyspace(1, "users"), keyspace(2, "cache")];
        DeltaChain { cursor: at(20), ..begin(at(10), &all[..1], &all) }
    }

    /// Returns the `since` of a keyspace that a round finds at 30 ms, and whether it starts a base.
    fn found(chain: &DeltaChain, keyspace: v1::Keyspace) -> (u64, bool) {
        let all = [keyspace];
        let next = follow(chain, &all, &all, (at(30), at(10)));
        (next.keyspaces[0].since, needs_base(&next, Some(&base(10))))
    }

    #[test]
    fn only_a_keyspace_with_unreadable_changes_gets_a_gap() {
        let opened =
            |id, revision| v1::Keyspace { readable_from: at(25), revision, ..keyspace(id, "k") };
        let (chain, gap) = (running(), (at(30), true));
        assert_eq!(found(&chain, keyspace(1, "users")), (at(10), false));
        assert_eq!(found(&chain, opened(3, 1)), (0, false), "it was created");
        assert_eq!(found(&chain, opened(3, 2)), gap, "a restore created it");
        let indexed = |it| v1::Keyspace { indexes: vec![v1::Index::default()], ..it };
        assert_eq!(found(&chain, indexed(opened(3, 2))), (0, false), "it has got an index");
        assert_eq!(found(&chain, indexed(opened(3, 3))), gap, "a restore gave it an index");
        assert_eq!(found(&chain, opened(1, 2)), gap, "a restore filled it");
        assert_eq!(found(&chain, keyspace(2, "cache")), gap, "it was left out");
        let off = [v1::Keyspace { change_log_off: true, ..keyspace(1, "users") }];
        let chain = follow(&chain, &off, &off, (at(30), at(10)));
        assert!(read_after(&chain).is_empty() && !needs_base(&chain, Some(&base(10))));
        assert_eq!(status(&chain, at(10), "").unlogged, ["users"]);
        assert_eq!(found(&chain, keyspace(1, "users")), gap, "its log was off");
    }

    #[test]
    fn a_keyspace_that_was_deleted_in_a_backlog_is_named_until_that_ends() {
        let all = [keyspace(1, "_deleted-1")];
        let after = |chain: &DeltaChain, ms| follow(chain, &[], &all, (at(ms), at(10)));
        assert!(after(&running(), 2_000).keyspaces.is_empty(), "there is no backlog");
        let mut chain = after(&running(), 90_000);
        assert!(read_after(&chain).is_empty() && status(&chain, at(10), "").unlogged.is_empty());
        chain.cursor = at(89_000);
        chain = after(&chain, 91_000);
        assert!(is_deleted(&chain.keyspaces[0]) && chain.keyspaces[0].name == "users");
        chain.cursor = at(90_000);
        assert!(after(&chain, 200_000).keyspaces.is_empty());
    }

    #[test]
    fn a_keyspace_that_no_round_has_seen_alive_is_named_up_to_its_discovery() {
        let all = [keyspace(1, "users"), keyspace(3, "_deleted-3")];
        let after = |chain: &DeltaChain, ms| follow(chain, &all[..1], &all, (at(ms), at(10)));
        let mut chain = after(&running(), 30);
        assert!(is_deleted(&chain.keyspaces[1]) && !needs_base(&chain, Some(&base(10))));
        chain.cursor = at(25);
        chain = after(&chain, 40);
        assert_eq!(chain.keyspaces[1].name, "_deleted-3");
        chain.cursor = at(30);
        assert_eq!(after(&chain, 50).keyspaces.len(), 1);
    }

    #[test]
    fn the_restorable_time_stands_still_until_a_base_ends_the_gap() {
        let mut chain = running();
        assert_eq!([0, 10].map(|ms| status(&chain, at(ms), "").restorable_ms), [0, 20]);
        for (since, to) in [(30, 40), (50, 60)] {
            let mut next = chain.clone();
            open_gap(&mut next, 1, at(since), at(10));
            assert_eq!(read_after(&next)[&1], at(since));
            advance(&mut chain, &next, at(to), 1);
        }
        let (open, ended) = (status(&chain, at(10), ""), status(&chain, at(50), ""));
        assert_eq!((open.restorable_ms, open.gaps), (20, vec!["users".to_owned()]));
        assert_eq!((ended.restorable_ms, ended.gaps.len()), (60, 0));
        assert!(needs_base(&chain, Some(&base(49))) && !needs_base(&chain, Some(&base(50))));
    }

    #[test]
    fn a_late_answer_moves_no_cursor_and_large_deltas_start_a_base() {
        let (mut chain, next) = (running(), running());
        advance(&mut chain, &next, at(40), OUTGROWN_BYTES_MIN + 1);
        advance(&mut chain, &next, at(30), 1);
        assert_eq!(chain.cursor, at(40));
        assert!(needs_base(&chain, Some(&base(10))));
        assert!(!needs_base(&chain, Some(&v1::Job { stored_bytes: 1 << 30, ..base(10) })));
    }
}
