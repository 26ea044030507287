//! Reads keys from one local replica: checks that the view may serve them, and chooses the version
//! at which expiry is evaluated.
//!
//! Once one replica reports an entry as expired, none may return it again. That is settled if the
//! group clock has passed the expiry, or if no clock and no reader can have reached it. Otherwise
//! the leader fixes a version V, also on behalf of a follower, which on a quiet shard takes a log
//! entry. An entry that expires after V was live when it was read. One that expires by V may have
//! been overwritten between the read and V, so the read is repeated at V.
//!
//! A read that finds a write lock on one of its entities waits for the locks that exist then, and
//! is repeated. It ignores later locks, whose batches were not acknowledged when it began. Only
//! `Any` waits for none.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::VersionSpan;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Entity;
use coracle_raft::error::GroupError;
use coracle_raft::group::{Awaited, FixedVersion, Group, LockScope};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::Position;
use coracle_storage::state::{self, Prefetch, Versioned, Wanted};
use coracle_storage_env::Mutant;
use tokio::time::Instant;

use super::consistency::{Lookup, ReadConsistency, check_unchanged};
use crate::call::error::ServeError;

/// Time for a follower to reach the session mark before the read goes to the leader: a few
/// heartbeats, which carry the commit index.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// Maximum gets per batch. More would delay the first ones and leave other threads idle.
pub(crate) const GET_BATCH_MAX: usize = 64;

/// Maximum keys for a cached read: one full batch of gets. Each key blocks other reads for about a
/// microsecond. Larger reads use a view directly.
const CACHED_KEYS_MAX: usize = GET_BATCH_MAX;

/// Entries read, and the log position of the state that they came from.
#[derive(Default)]
pub(crate) struct ReadResult {
    /// In the order of the keys; `None` where the key is absent.
    pub(crate) entries: Vec<Option<Versioned>>,
    pub(crate) position: Position,
    /// The shard's arc in the view.
    pub(crate) arc: Option<(u64, u64)>,
    /// The group clock in the view.
    pub(crate) clock: u64,
    /// Version at which expiry was evaluated, for the session mark.
    pub(crate) expiry_version: u64,
    /// Upper bound of the staleness; `None` if only the group clock gives one.
    pub(crate) staleness: Option<Duration>,
    pub(crate) validity: Validity,
}

/// What a view shows of the versions at which its entries hold.
#[derive(Clone, Copy, Default)]
pub(crate) struct Validity {
    /// The last write, deletion or expiry of a key.
    from: u64,
    /// The version after which a key may change by an expiry or by the batch of an ignored lock, or
    /// the version of the read.
    upto: u64,
    /// The group clock in the view.
    clock: u64,
}

impl Validity {
    /// Returns the versions at which entries hold that were read at the log position `index`.
    pub(crate) fn span(self, group: &Group, index: u64) -> VersionSpan {
        let last = self.upto.min(self.clock.max(group.fixed_upto(index)));
        VersionSpan { first: self.from, last }
    }
}

/// Keys to read from a view.
#[derive(Clone)]
struct KeyQuery {
    keyspace: u32,
    keys: Arc<Vec<(u64, Bytes)>>,
    /// The read fails at a write lock up to this version. It is [`ALL_LOCKS`] until it has waited.
    locks_upto: u64,
    /// See [`ReadConsistency::UnchangedSince`].
    unchanged_since: Option<u64>,
}

/// A version above all locks.
const ALL_LOCKS: u64 = u64::MAX;
/// A version below all locks.
const NO_LOCKS: u64 = 0;

/// Backoff before repeating a read that raced with compaction; the race is brief.
const RACE_BACKOFF: Duration = Duration::from_millis(2);

/// Reads keys at the requested consistency. A read that outlasted the keyspace's retention may have
/// missed compacted versions, and is repeated.
pub(crate) async fn look_up(
    group: &Group,
    keyspace: u32,
    lookup: &Lookup,
    now_ms: u64,
    deadline: Instant,
) -> Result<ReadResult, ServeError> {
    let keys = Arc::new(lookup.keys.clone());
    let mut query = KeyQuery { keyspace, keys, locks_upto: ALL_LOCKS, unchanged_since: None };
    loop {
        match look_up_once(group, query.clone(), lookup, now_ms, deadline).await {
            Err(ServeError::CompactionRace) if Instant::now() < deadline => {
                tokio::time::sleep(RACE_BACKOFF).await;
            }
            Err(ServeError::Group(GroupError::Locked)) => {
                Box::pin(query.await_locks(group, lookup, deadline)).await?;
            }
            Ok(mut found) if query.has_waited() => {
                // The ignored locks are as old as the first view allowed.
                match lookup.consistency {
                    ReadConsistency::Bounded { bound } => found.staleness = Some(bound),
                    ReadConsistency::Session { .. } => found.staleness = None,
                    _ => {}
                }
                return Ok(found);
            }
            result => return result,
        }
    }
}

async fn look_up_once(
    group: &Group,
    query: KeyQuery,
    lookup: &Lookup,
    now_ms: u64,
    deadline: Instant,
) -> Result<ReadResult, ServeError> {
    match lookup.consistency.clone() {
        ReadConsistency::Linearizable { expiry_version_min } => {
            linearizable(group, query, expiry_version_min, now_ms, deadline).await
        }
        mut other => {
            // The replica may lack restored keys. Opening the keyspace raises its revision, whose
            // entry advances the clock of an idle group too.
            if lookup.readable_from > 0 && group.clock() < lookup.readable_from {
                other = other.without_staleness();
            }
            Box::pin(look_up_relaxed(group, query, other, now_ms, deadline)).await
        }
    }
}

/// Serves all reads other than linearizable ones. Boxed, to keep the future of those small.
async fn look_up_relaxed(
    group: &Group,
    query: KeyQuery,
    consistency: ReadConsistency,
    now_ms: u64,
    deadline: Instant,
) -> Result<ReadResult, ServeError> {
    match consistency {
        ReadConsistency::Any => {
            let query = KeyQuery { locks_upto: NO_LOCKS, ..query };
            let keys = query.keys.len();
            let read_fn = move |view: &ReadView| query.read(view, u64::MAX);
            let mut found = match keys {
                1 => group.read_local_cached_first(deadline, read_fn).await??,
                // A cached read could see a part of an ignored lock's batch.
                _ => group.read_local(0, deadline, read_fn).await??,
            };
            let expiry_version = found.clock.max(HybridTime::at_ms(now_ms).0);
            found.drop_absent(expiry_version);
            Ok(found)
        }
        ReadConsistency::Session { index, expiry_version_min, epoch } => {
            let leads = group.status().state == RaftRole::Leader;
            // A leader waits only for committed entries, through the linearizable path.
            let wait = if leads { Duration::ZERO } else { group.timing().stretch(CATCH_UP_MAX, 1) };
            let until = deadline.min(Instant::now() + wait);
            let local = query.clone();
            let read_fn = move |view: &ReadView| {
                // The read itself rejects a view without a descriptor.
                let has_epoch = view.descriptor.as_ref().is_none_or(|shard| shard.epoch >= epoch);
                has_epoch.then(|| local.read(view, u64::MAX)).transpose()
            };
            let index = if Mutant::ForgetsSessions.enabled() { 0 } else { index };
            let found = match group.read_local(index, until, read_fn).await {
                Err(GroupError::TooStale) if leads => None,
                read => read??,
            };
            let resolved = found.and_then(|mut found| {
                query.try_expire(&mut found, expiry_version_min, now_ms).then_some(found)
            });
            let found = match resolved {
                Some(found) => found,
                None => linearizable(group, query, expiry_version_min, now_ms, deadline).await?,
            };
            check_session_index(index, found.position.index)?;
            Ok(found)
        }
        ReadConsistency::Bounded { bound } => {
            let local = query.clone();
            let read_fn = move |view: &ReadView| local.read(view, u64::MAX);
            let (found, staleness) = match group.read_bounded(bound, deadline, read_fn).await {
                // The read has waited longer than its bound, as for a slow disk. So would a retry.
                Err(GroupError::TooStale) if group.status().state == RaftRole::Leader => {
                    return linearizable(group, query, 0, now_ms, deadline).await;
                }
                read => read?,
            };
            let mut found = found?;
            found.staleness = Some(staleness);
            match query.try_expire(&mut found, 0, now_ms) {
                true => Ok(found),
                false => linearizable(group, query, 0, now_ms, deadline).await,
            }
        }
        ReadConsistency::AtVersion(version) => {
            let mut found = query.read_at(group, Some(version), deadline).await?;
            found.drop_absent(version);
            found.expiry_version = version;
            check_retained(group, query.keyspace, version, found.arc)?;
            Ok(found)
        }
        ReadConsistency::Linearizable { expiry_version_min } => {
            linearizable(group, query, expiry_version_min, now_ms, deadline).await
        }
        ReadConsistency::UnchangedSince(version) => {
            unchanged(group, query, version, now_ms, deadline).await
        }
    }
}

/// Performs a linearizable read that fails if a key has changed after `since`.
async fn unchanged(
    group: &Group,
    query: KeyQuery,
    since: u64,
    now_ms: u64,
    deadline: Instant,
) -> Result<ReadResult, ServeError> {
    let keyspace = query.keyspace;
    let query = KeyQuery { unchanged_since: Some(since), ..query };
    let found = linearizable(group, query, since, now_ms, deadline).await?;
    // Otherwise a tombstone may be gone.
    check_retained(group, keyspace, since, found.arc)?;
    Ok(found)
}

/// Rejects a session that is ahead of the latest state. Sessions see only committed entries, so it
/// comes from elsewhere and waiting would not help.
fn check_session_index(session_index: u64, latest: u64) -> Result<(), Fault> {
    if session_index <= latest {
        return Ok(());
    }
    let message = format!(
        "the session has seen entry {session_index} of a shard whose latest entry is {latest}: it \
         belongs to another cluster, or predates a restore of this one; begin a new session"
    );
    Err(Fault::invalid("read.session", message))
}

/// Performs a linearizable read; see the module documentation.
async fn linearizable(
    group: &Group,
    query: KeyQuery,
    expiry_version_min: u64,
    now_ms: u64,
    deadline: Instant,
) -> Result<ReadResult, ServeError> {
    let local = query.clone();
    let read_fn = move |view: &ReadView| local.read(view, u64::MAX);
    let mut found = match query.keys.len() {
        // A cached read could see a part of an ignored lock's batch, which may lie below its clock.
        ..=CACHED_KEYS_MAX if !query.has_waited() => {
            group.read_cached_first(deadline, read_fn).await??
        }
        _ => group.read(deadline, read_fn).await??,
    };
    found.staleness = Some(Duration::ZERO);
    // The batch of an ignored lock may have renewed a key before the group clock passed its expiry.
    let passed = if query.has_waited() { 0 } else { found.clock };
    if let Some(expiry) = found.first_expiry_after(passed)
        && (expiry <= expiry_version_min || may_have_passed(group, expiry, now_ms))
    {
        let read =
            linearizable_with_expiry(group, query, found, expiry, expiry_version_min, deadline);
        return Box::pin(read).await;
    }
    query.check_unchanged(&found, passed)?;
    if found.first_expiry_after(0).is_some() {
        found.expiry_version = passed.max(expiry_version_min);
    }
    found.drop_absent(passed);
    Ok(found)
}

/// Returns whether a leader's clock, or a version that a reader has fixed, may have reached an
/// expiry. Call it after the read. `now_ms` is 0 if this node's clock is out of bounds.
pub(crate) fn may_have_passed(group: &Group, expiry: u64, now_ms: u64) -> bool {
    let now = HybridTime::at_ms(now_ms).0;
    now_ms == 0 || expiry <= latest_timestamp(now).max(group.ceiling())
}

/// Returns the highest timestamp that a leader may have at `now`. This clock and the leader's may
/// each be one bound off the median, and a reader can push a leader one bound further.
fn latest_timestamp(now: u64) -> u64 {
    now.saturating_add(3 * HybridTime::BOUND)
}

/// Completes a linearizable read that found an entry which may just have expired.
async fn linearizable_with_expiry(
    group: &Group,
    query: KeyQuery,
    mut found: ReadResult,
    expiry: u64,
    expiry_version_min: u64,
    deadline: Instant,
) -> Result<ReadResult, ServeError> {
    let mut fixed = fix(group, None, deadline).await?;
    if fixed.version < expiry_version_min {
        fixed = fix(group, Some(expiry_version_min), deadline).await?;
    }
    if fixed.version >= expiry {
        found = query.read_fixed(group, fixed, deadline).await?;
        match check_retained(group, query.keyspace, fixed.version, found.arc) {
            Err(ServeError::VersionGone { .. }) => return Err(ServeError::CompactionRace),
            checked => checked?,
        }
    }
    query.check_unchanged(&found, fixed.version)?;
    found.drop_absent(fixed.version);
    found.expiry_version = fixed.version;
    Ok(found)
}

/// Fixes a version, within the deadline.
pub(crate) async fn fix(
    group: &Group,
    version: Option<u64>,
    deadline: Instant,
) -> Result<FixedVersion, GroupError> {
    let fixed = tokio::time::timeout_at(deadline, group.fix_version(version)).await;
    fixed.unwrap_or(Err(GroupError::Expired))
}

/// Checks after a versioned read that garbage collection has not passed `version`; it follows the
/// current state, not the view. The view's `arc` must be unchanged too, because keys that moved to
/// a child may be dropped.
pub(crate) fn check_retained(
    group: &Group,
    keyspace: u32,
    version: u64,
    arc: Option<(u64, u64)>,
) -> Result<(), ServeError> {
    let (oldest, descriptor) = group.threshold_and_descriptor(keyspace);
    if descriptor.as_ref().is_none_or(|descriptor| descriptor.arc != arc) {
        return Err(ServeError::StaleRoute(descriptor));
    }
    if version < oldest && !Mutant::ReadsBelowGcThreshold.enabled() {
        return Err(ServeError::VersionGone { oldest });
    }
    Ok(())
}

impl KeyQuery {
    fn scope(&self) -> LockScope {
        LockScope::Entities(self.keys.iter().map(|(position, _)| self.entity(*position)).collect())
    }

    fn entity(&self, position: u64) -> Entity {
        Entity { keyspace: self.keyspace, position }
    }

    fn has_waited(&self) -> bool {
        self.locks_upto != ALL_LOCKS
    }

    /// Waits for the write locks that exist now, unless the read has waited already or must not.
    async fn await_locks(
        &mut self,
        group: &Group,
        lookup: &Lookup,
        deadline: Instant,
    ) -> Result<(), ServeError> {
        let is_fixed = matches!(lookup.consistency, ReadConsistency::AtVersion(_));
        if lookup.waits && !is_fixed && !self.has_waited() {
            self.locks_upto = group.clock();
            let scope = self.scope();
            match group.await_release(&scope, Awaited::Writes(self.locks_upto), deadline).await {
                Err(GroupError::Locked) => {}
                released => return Ok(released?),
            }
        }
        let locks = group.locks();
        let locked = self.keys.iter().find(|(at, _)| locks.on(self.entity(*at)).next().is_some());
        let fault = Fault::new(Reason::KeyLocked, GroupError::Locked.to_string());
        Err(match locked {
            Some((_, key)) => fault.with_key(key).into(),
            None => fault.into(),
        })
    }

    /// Like [`ReadResult::try_expire_locally`]. The batch of an ignored lock may have renewed a key
    /// before it expired, so a read that has waited leaves every expiry to the leader.
    fn try_expire(&self, found: &mut ReadResult, expiry_version_min: u64, now_ms: u64) -> bool {
        let is_uncertain = self.has_waited() && found.first_expiry_after(0).is_some();
        !is_uncertain && found.try_expire_locally(expiry_version_min, now_ms)
    }

    /// Applies `unchanged_since` to entries that still include the absent ones.
    fn check_unchanged(&self, found: &ReadResult, now: u64) -> Result<(), Fault> {
        let Some(since) = self.unchanged_since else { return Ok(()) };
        for ((_, key), entry) in self.keys.iter().zip(&found.entries) {
            if let Some(entry) = entry {
                check_unchanged(key, (entry.version, entry.expires_at_version), since, now)?;
            }
        }
        Ok(())
    }

    async fn read_at(
        &self,
        group: &Group,
        version: Option<u64>,
        deadline: Instant,
    ) -> Result<ReadResult, ServeError> {
        let fixed = fix(group, version, deadline).await?;
        self.read_fixed(group, fixed, deadline).await
    }

    async fn read_fixed(
        &self,
        group: &Group,
        fixed: FixedVersion,
        deadline: Instant,
    ) -> Result<ReadResult, ServeError> {
        let query = KeyQuery { locks_upto: NO_LOCKS, ..self.clone() };
        let read_fn = move |view: &ReadView| query.read(view, fixed.version);
        let scope = self.scope();
        let mut found: ReadResult = if self.keys.len() <= CACHED_KEYS_MAX {
            group.read_scope_cached_first(fixed, scope, deadline, read_fn).await??
        } else {
            group.read_scope_at(fixed, scope, deadline, read_fn).await??
        };
        found.staleness = Some(Duration::ZERO);
        Ok(found)
    }

    fn read(&self, view: &ReadView, version: u64) -> Result<ReadResult, ServeError> {
        let mut entries = Vec::with_capacity(self.keys.len());
        let (mut bytes, mut prefetch) = (0, Prefetch::new(view.prefetcher.as_ref()));
        let lookup = |(_, key): &(u64, Bytes)| state::Lookup {
            keyspace: self.keyspace,
            key: key.clone(),
            wants: Wanted::Newest,
        };
        for (at, (position, key)) in self.keys.iter().enumerate() {
            // Only key ownership matters here, not the route's epoch.
            let owns = |descriptor: &coracle_raft::command::descriptor::Descriptor| {
                descriptor.owns(self.keyspace, *position)
            };
            if !view.descriptor.as_ref().is_some_and(owns) {
                return Err(ServeError::StaleRoute(view.descriptor.clone()));
            }
            prefetch.before(self.keys[at..].iter().map(lookup));
            let found = view.reader.get_recent(self.keyspace, key, version)?;
            bytes += found.as_ref().map_or(0, |found| found.value.len());
            limits::check_batch_get_answer(bytes).map_err(Fault::from)?;
            entries.push(found);
        }
        let is_locked =
            |upto| !view.locks.is_empty() && self.scope().has(&view.locks, Awaited::Writes(upto));
        if is_locked(self.locks_upto) {
            return Err(GroupError::Locked.into());
        }
        if !view.is_complete(self.keyspace) {
            return Err(ServeError::CompactionRace);
        }
        let arc = view.descriptor.as_ref().and_then(|descriptor| descriptor.arc);
        let (position, clock) = (view.position, view.clock);
        let mut from = entries.iter().flatten().map(|found| found.version).max().unwrap_or(0);
        if entries.iter().any(Option::is_none) {
            // Compaction may have dropped a tombstone.
            from = from.max(view.compacted_threshold(self.keyspace));
        }
        let ignores_lock = version == u64::MAX && self.has_waited() && is_locked(ALL_LOCKS);
        let upto = if ignores_lock { self.locks_upto } else { version };
        let validity = Validity { from, upto, clock };
        Ok(ReadResult {
            entries,
            position,
            arc,
            clock,
            expiry_version: 0,
            staleness: None,
            validity,
        })
    }
}

impl ReadResult {
    /// Returns an upper bound of the staleness, for a read that began at `now_ms`.
    pub(crate) fn staleness_ms(&self, now_ms: u64) -> u64 {
        match self.staleness {
            Some(age) => u64::try_from(age.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX),
            // This replica may lack any write acknowledged after its group clock.
            None => {
                let age_ms = now_ms.saturating_sub(HybridTime(self.clock).ms());
                age_ms + limits::CLOCK_BOUND.as_millis() as u64
            }
        }
    }

    /// Returns the entries' earliest expiry above `version`.
    fn first_expiry_after(&self, version: u64) -> Option<u64> {
        let expiries = self.entries.iter().flatten().filter(|found| !found.tombstone);
        expiries.map(|found| found.expires_at_version).filter(|expiry| *expiry > version).min()
    }

    /// Evaluates expiry locally if the result is certain; otherwise changes nothing and returns
    /// false.
    ///
    /// An entry has expired once the group clock has passed its expiry. The session's version
    /// (`expiry_version_min`) proves less: a lagging replica may lack the write that renewed the key. An
    /// entry is live if it expires after `expiry_version_min` and after any possible leader timestamp.
    /// `now_ms` is 0 if this node's clock is out of bounds.
    fn try_expire_locally(&mut self, expiry_version_min: u64, now_ms: u64) -> bool {
        let version = self.clock.max(expiry_version_min);
        let now = HybridTime::at_ms(now_ms).0.max(self.clock);
        let horizon = latest_timestamp(now).max(expiry_version_min);
        let expiry = self.first_expiry_after(self.clock);
        if expiry.is_some_and(|expiry| expiry <= horizon || now_ms == 0) {
            // Only the leader can decide the expiry in a way that binds all replicas.
            return false;
        }
        self.drop_absent(version);
        self.expiry_version = version;
        true
    }

    /// Drops entries that are deleted, or expired at `version`.
    fn drop_absent(&mut self, version: u64) {
        let Validity { from, upto, .. } = &mut self.validity;
        for entry in &mut self.entries {
            match entry.as_ref().map_or(0, |found| found.expires_at_version) {
                0 => {}
                expiry if expiry <= version => *from = expiry.max(*from),
                expiry => *upto = (expiry - 1).min(*upto),
            }
            entry.take_if(|found| found.is_absent_at(version));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(expires_at_version: u64, tombstone: bool) -> Option<Versioned> {
        Some(Versioned { version: 1, value: Bytes::new(), expires_at_version, tombstone })
    }

    fn found(entries: Vec<Option<Versioned>>) -> ReadResult {
        ReadResult { entries, ..ReadResult::default() }
    }

    #[test]
    fn only_expiring_entries_need_a_version() {
        let first = |entries, version| found(entries).first_expiry_after(version);
        assert_eq!(first(vec![None, entry(0, false), entry(9, true)], 0), None);
        assert_eq!(first(vec![entry(9, false), entry(7, false)], 0), Some(7));
        assert_eq!(first(vec![entry(9, false), entry(7, false)], 7), Some(9));
    }

    #[test]
    fn uncertain_expiry_is_left_to_the_leader() {
        let at = |ms| HybridTime::at_ms(ms).0;
        let is_live = |expires_at, clock, expiry_version_min, now_ms| {
            let mut found = ReadResult { clock, ..found(vec![entry(expires_at, false)]) };
            let is_certain = found.try_expire_locally(expiry_version_min, now_ms);
            is_certain.then(|| found.entries[0].is_some())
        };
        assert_eq!(is_live(at(5_000), at(5_000), 0, 4_000), Some(false), "past on the group clock");
        assert_eq!(
            is_live(at(5_000), at(1_000), at(6_000), 4_000),
            None,
            "a renewal may be missing"
        );
        assert_eq!(is_live(at(5_000), at(1_000), at(6_000), 1_000), None, "the session is ahead");
        assert_eq!(is_live(at(5_000), at(1_000), 0, 3_499), Some(true), "beyond every clock");
        assert_eq!(is_live(at(5_000), at(1_000), 0, 3_500), None);
        assert_eq!(is_live(at(5_000), at(1_000), 0, 9_000), None);
        assert_eq!(is_live(at(5_000), at(1_000), 0, 0), None, "the clock is out of bounds");
        assert_eq!(is_live(0, at(1_000), 0, 0), Some(true), "it never expires");
    }

    #[test]
    fn expiries_bound_the_versions_at_which_entries_hold() {
        let mut found = found(vec![entry(0, false), entry(5, false), entry(9, false)]);
        found.validity = Validity { from: 1, upto: u64::MAX, clock: 1 };
        found.drop_absent(7);
        assert_eq!((found.validity.from, found.validity.upto), (5, 8));
    }

    #[test]
    fn entry_is_gone_from_its_expiry_on() {
        let is_live = |version| {
            let mut found = found(vec![entry(0, true), entry(0, false), entry(7, false)]);
            found.drop_absent(version);
            found.entries.iter().map(Option::is_some).collect::<Vec<_>>()
        };
        assert_eq!(is_live(6), [false, true, true]);
        assert_eq!(is_live(7), [false, true, false]);
    }
}
