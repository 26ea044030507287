//! Reads keys from one local replica: checks that the view may serve them, and chooses the version
//! at which expiry is evaluated.
//!
//! A linearizable read needs a version only if an entry has an expiry: once one replica reports it
//! expired, none may return it again. So the leader fixes a version V, also on behalf of a
//! follower. An entry that expires after V was live when it was read. One that expires by V may
//! have been overwritten between the read and V, so the read is repeated at V.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::reason::Fault;
use coracle_raft::clock::HybridTime;
use coracle_raft::error::GroupError;
use coracle_raft::group::{Fixed, Group};
use coracle_raft::leadership::Standing;
use coracle_raft::state_machine::ReadState;
use coracle_raft::types::Position;
use coracle_storage::Mutant;
use coracle_storage::state::Versioned;
use tokio::time::Instant;

use crate::fault::Refusal;
use crate::router::plan::{Freshness, Lookup};
use crate::router::together::GETS_MAX;

/// Time for a follower to reach the session mark before the read goes to the leader: a few
/// heartbeats, which carry the commit index.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// Maximum keys for a cached read: one full batch of gets. Each key blocks other reads for about a
/// microsecond. Larger reads use a view directly.
const KEYS_AT_HAND_MAX: usize = GETS_MAX;

/// Entries read, and the log position of the state that they came from.
pub(crate) struct Found {
    /// In the order of the keys; `None` where the key is absent.
    pub(crate) entries: Vec<Option<Versioned>>,
    pub(crate) at: Position,
    /// The shard's arc in the view.
    pub(crate) arc: Option<(u64, u64)>,
    /// The group clock in the view.
    pub(crate) clock: u64,
    /// Version at which expiry was evaluated, for the session mark.
    pub(crate) judged_at: u64,
    /// Upper bound of the staleness; `None` if only the group clock gives one.
    pub(crate) age: Option<Duration>,
}

/// Keys to read from a view.
#[derive(Clone)]
struct Question {
    keyspace: u32,
    keys: Arc<Vec<(u64, Bytes)>>,
}

/// Backoff before repeating a read that raced with compaction; the race is brief.
const OVERTAKEN_PAUSE: Duration = Duration::from_millis(2);

/// Reads keys at the requested consistency. A read that outlasted the keyspace's retention may have
/// missed compacted versions, and is repeated.
pub(crate) async fn look_up(
    group: &Group,
    keyspace: u32,
    lookup: &Lookup,
    now_ms: u64,
    deadline: Instant,
) -> Result<Found, Refusal> {
    loop {
        match look_up_once(group, keyspace, lookup, now_ms, deadline).await {
            Err(Refusal::Overtaken) if Instant::now() < deadline => {
                tokio::time::sleep(OVERTAKEN_PAUSE).await;
            }
            result => return result,
        }
    }
}

async fn look_up_once(
    group: &Group,
    keyspace: u32,
    lookup: &Lookup,
    now_ms: u64,
    deadline: Instant,
) -> Result<Found, Refusal> {
    let question = Question { keyspace, keys: Arc::new(lookup.keys.clone()) };
    match lookup.freshness.clone() {
        Freshness::Newest { judged_from } => newest(group, question, judged_from, deadline).await,
        other => Box::pin(look_up_otherwise(group, question, other, now_ms, deadline)).await,
    }
}

/// Serves all reads other than linearizable ones. Boxed: see [`Router::execute`].
///
/// [`Router::execute`]: crate::router::Router::execute
async fn look_up_otherwise(
    group: &Group,
    question: Question,
    freshness: Freshness,
    now_ms: u64,
    deadline: Instant,
) -> Result<Found, Refusal> {
    match freshness {
        Freshness::Any => {
            let look = move |state: &ReadState| question.look(state, u64::MAX);
            let mut found = group.read_local(0, deadline, look).await??;
            let judged_at = found.clock.max(HybridTime::at_ms(now_ms).0);
            found.judge(judged_at);
            Ok(found)
        }
        Freshness::Session { index, judged_from, epoch } => {
            let leads = group.status().state == Standing::Leader;
            // A leader waits only for committed entries, through the linearizable path.
            let patience = if leads { Duration::ZERO } else { CATCH_UP_MAX };
            let until = deadline.min(Instant::now() + patience);
            let local = question.clone();
            let look = move |state: &ReadState| {
                // The read itself rejects a view without a descriptor.
                let is_there = state.descriptor.as_ref().is_none_or(|at| at.epoch >= epoch);
                is_there.then(|| local.look(state, u64::MAX)).transpose()
            };
            let index = if Mutant::ForgetsSessions.is_in() { 0 } else { index };
            let found = match group.read_local(index, until, look).await {
                Err(GroupError::TooStale) if leads => None,
                read => read??,
            };
            let judged = found
                .and_then(|mut found| found.judge_surely(judged_from, now_ms).then_some(found));
            let found = match judged {
                Some(found) => found,
                None => newest(group, question, judged_from, deadline).await?,
            };
            check_seen(index, found.at.index)?;
            Ok(found)
        }
        Freshness::Bounded { bound } => {
            let local = question.clone();
            let look = move |state: &ReadState| local.look(state, u64::MAX);
            let (found, age) = group.read_bounded(bound, deadline, look).await?;
            let mut found = found?;
            found.age = Some(age);
            match found.judge_surely(0, now_ms) {
                true => Ok(found),
                false => newest(group, question, 0, deadline).await,
            }
        }
        Freshness::At(version) => {
            let mut found = question.read_at(group, Some(version), deadline).await?;
            found.judge(version);
            found.judged_at = version;
            still_there(group, question.keyspace, version, found.arc)?;
            Ok(found)
        }
        Freshness::Newest { judged_from } => newest(group, question, judged_from, deadline).await,
    }
}

/// Rejects a session that is ahead of the latest state. Sessions see only committed entries, so it
/// comes from elsewhere and waiting would not help.
fn check_seen(seen: u64, newest: u64) -> Result<(), Fault> {
    if seen <= newest {
        return Ok(());
    }
    let message = format!(
        "the session has seen entry {seen} of a shard whose latest entry is {newest}: it \
         belongs to another cluster, or predates a restore of this one; begin a new session"
    );
    Err(Fault::invalid("read.session", message))
}

/// Performs a linearizable read; see the module documentation.
async fn newest(
    group: &Group,
    question: Question,
    judged_from: u64,
    deadline: Instant,
) -> Result<Found, Refusal> {
    let newest = question.clone();
    let look = move |state: &ReadState| newest.look(state, u64::MAX);
    let mut found = match question.keys.len() {
        ..=KEYS_AT_HAND_MAX => group.read_keys(deadline, look).await??,
        _ => group.read(deadline, look).await??,
    };
    found.age = Some(Duration::ZERO);
    match found.first_expiry_after(0) {
        None => {
            found.judge(0);
            Ok(found)
        }
        Some(expiry) => {
            Box::pin(newest_judged(group, question, found, expiry, judged_from, deadline)).await
        }
    }
}

/// Completes a linearizable read that found an entry with an expiry.
async fn newest_judged(
    group: &Group,
    question: Question,
    mut found: Found,
    expiry: u64,
    judged_from: u64,
    deadline: Instant,
) -> Result<Found, Refusal> {
    let mut fixed = fix(group, None, deadline).await?;
    if fixed.version < judged_from {
        fixed = fix(group, Some(judged_from), deadline).await?;
    }
    if fixed.version >= expiry {
        found = question.look_at(group, fixed, deadline).await?;
        match still_there(group, question.keyspace, fixed.version, found.arc) {
            Err(Refusal::Gone { .. }) => return Err(Refusal::Overtaken),
            checked => checked?,
        }
    }
    found.judge(fixed.version);
    found.judged_at = fixed.version;
    Ok(found)
}

/// Fixes a version, within the deadline.
pub(crate) async fn fix(
    group: &Group,
    version: Option<u64>,
    deadline: Instant,
) -> Result<Fixed, GroupError> {
    let fixed = tokio::time::timeout_at(deadline, group.fix_version(version)).await;
    fixed.unwrap_or(Err(GroupError::Expired))
}

/// Checks after a versioned read that garbage collection has not passed `version`; it follows the
/// current state, not the view. The view's `arc` must be unchanged too, because keys that moved to
/// a child may be dropped.
pub(crate) fn still_there(
    group: &Group,
    keyspace: u32,
    version: u64,
    arc: Option<(u64, u64)>,
) -> Result<(), Refusal> {
    let (oldest, held) = group.kept(keyspace);
    if held.as_ref().is_none_or(|held| held.arc != arc) {
        return Err(Refusal::Stale(held));
    }
    if version < oldest && !Mutant::ServesWhatIsGone.is_in() {
        return Err(Refusal::Gone { oldest });
    }
    Ok(())
}

impl Question {
    async fn read_at(
        &self,
        group: &Group,
        version: Option<u64>,
        deadline: Instant,
    ) -> Result<Found, Refusal> {
        let fixed = fix(group, version, deadline).await?;
        self.look_at(group, fixed, deadline).await
    }

    async fn look_at(
        &self,
        group: &Group,
        fixed: Fixed,
        deadline: Instant,
    ) -> Result<Found, Refusal> {
        let question = self.clone();
        let look = move |state: &ReadState| question.look(state, fixed.version);
        let mut found: Found = group.read_at(fixed, deadline, look).await??;
        found.age = Some(Duration::ZERO);
        Ok(found)
    }

    fn look(&self, state: &ReadState, version: u64) -> Result<Found, Refusal> {
        let mut entries = Vec::with_capacity(self.keys.len());
        let mut bytes = 0;
        for (position, key) in self.keys.iter() {
            // Only key ownership matters here, not the route's epoch.
            let owns = |descriptor: &coracle_raft::descriptor::Descriptor| {
                descriptor.owns(self.keyspace, *position)
            };
            if !state.descriptor.as_ref().is_some_and(owns) {
                return Err(Refusal::Stale(state.descriptor.clone()));
            }
            let found = state.reader.get_at(self.keyspace, key, version)?;
            bytes += found.as_ref().map_or(0, |found| found.value.len());
            limits::check_batch_get_answer(bytes).map_err(Fault::from)?;
            entries.push(found);
        }
        if !state.is_whole(self.keyspace) {
            return Err(Refusal::Overtaken);
        }
        let arc = state.descriptor.as_ref().and_then(|descriptor| descriptor.arc);
        let (at, clock) = (state.position, state.clock);
        Ok(Found { entries, at, arc, clock, judged_at: 0, age: None })
    }
}

impl Found {
    /// Returns the entries' earliest expiry above `past`.
    fn first_expiry_after(&self, past: u64) -> Option<u64> {
        let expiries = self.entries.iter().flatten().filter(|found| !found.tombstone);
        expiries.map(|found| found.expires_at_version).filter(|expiry| *expiry > past).min()
    }

    /// Evaluates expiry locally if the result is certain; otherwise changes nothing and returns false.
    ///
    /// An entry has expired once the group clock has passed its expiry. The session's version
    /// (`judged_from`) proves less: a lagging replica may lack the write that renewed the key. An entry
    /// is live if it expires after `judged_from` and after any possible leader timestamp: this clock and
    /// the leader's may each be one bound off the median, and a reader can push a leader one bound
    /// further. `now_ms` is 0 if this node's clock is out of bounds.
    fn judge_surely(&mut self, judged_from: u64, now_ms: u64) -> bool {
        let past = self.clock.max(judged_from);
        let now = HybridTime::at_ms(now_ms).0.max(self.clock);
        let surely_past = now.saturating_add(3 * HybridTime::BOUND).max(judged_from);
        let expiry = self.first_expiry_after(self.clock);
        if expiry.is_some_and(|expiry| expiry <= surely_past || now_ms == 0) {
            // Only the leader can decide the expiry in a way that binds all replicas.
            return false;
        }
        self.judge(past);
        self.judged_at = past;
        true
    }

    /// Drops entries that are deleted, or expired at `version`.
    fn judge(&mut self, version: u64) {
        for entry in &mut self.entries {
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

    fn found(entries: Vec<Option<Versioned>>) -> Found {
        let at = Position::default();
        Found { entries, at, arc: None, clock: 0, judged_at: 0, age: None }
    }

    #[test]
    fn only_what_can_expire_asks_for_a_version() {
        let first = |entries, past| found(entries).first_expiry_after(past);
        assert_eq!(first(vec![None, entry(0, false), entry(9, true)], 0), None);
        assert_eq!(first(vec![entry(9, false), entry(7, false)], 0), Some(7));
        assert_eq!(first(vec![entry(9, false), entry(7, false)], 7), Some(9));
    }

    #[test]
    fn what_is_in_doubt_is_left_to_the_leader() {
        let at = |ms| HybridTime::at_ms(ms).0;
        let judged = |expires_at, clock, judged_from, now_ms| {
            let mut found = Found { clock, ..found(vec![entry(expires_at, false)]) };
            let surely = found.judge_surely(judged_from, now_ms);
            surely.then(|| found.entries[0].is_some())
        };
        assert_eq!(judged(at(5_000), at(5_000), 0, 4_000), Some(false), "past on the group clock");
        assert_eq!(
            judged(at(5_000), at(1_000), at(6_000), 4_000),
            None,
            "a renewal may be missing"
        );
        assert_eq!(judged(at(5_000), at(1_000), at(6_000), 1_000), None, "the session is ahead");
        assert_eq!(judged(at(5_000), at(1_000), 0, 3_499), Some(true), "beyond every clock");
        assert_eq!(judged(at(5_000), at(1_000), 0, 3_500), None);
        assert_eq!(judged(at(5_000), at(1_000), 0, 9_000), None);
        assert_eq!(judged(at(5_000), at(1_000), 0, 0), None, "the clock is out of bounds");
        assert_eq!(judged(0, at(1_000), 0, 0), Some(true), "it never expires");
    }

    #[test]
    fn entry_is_gone_from_its_expiry_on() {
        let judged = |version| {
            let mut found = found(vec![entry(0, true), entry(0, false), entry(7, false)]);
            found.judge(version);
            found.entries.iter().map(Option::is_some).collect::<Vec<_>>()
        };
        assert_eq!(judged(6), [false, true, true]);
        assert_eq!(judged(7), [false, true, false]);
    }
}
