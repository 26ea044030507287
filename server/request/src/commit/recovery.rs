//! Ends the entity locks and records of the shards that this node leads, and reports locks that
//! last.
//!
//! It works only from replicated state, so a new leader continues where the last one stopped. A
//! record has its participants resolved, and is then deleted. A lock past its deadline asks the
//! home, whose answer is final. No retry takes over the locks of a round, so those ask much sooner,
//! and get their answer unless the round is still running.
//!
//! Records whose only participants share a shard are first tried in one task, with one list for the
//! participants and one for the records. A record that this leaves gets a task of its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_proto::ring::Position;
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Action, Entity, Step, StepOutcome, TransactionRecord};
use coracle_raft::group::Group;
use coracle_raft::locks::{Lock, Locks};
use coracle_storage_env::Mutant;
use coracle_storage_env::failpoint::Failpoint;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::Commits;
use super::{BatchName, batch_name};
use crate::route::rings;

/// Age in leases from which a lock past its deadline is a problem. With the usual span, recovery
/// after one death takes at most twelve.
const OLD_LOCK_LEASES: u32 = 20;

/// What a task looks after.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Chore {
    Record(BatchName),
    /// The entity, and the version of its prepare.
    Lock(Entity, u64),
    /// The locks of a round on one shard.
    Round(ShardId, BatchName),
}

impl Commits {
    /// Starts a task for each record and overdue lock of `groups`, which this node leads, unless it
    /// has one. Call it several times a lease.
    pub(crate) fn tend_locks(&self, groups: &[Arc<Group>]) {
        let mut provisional_writes = 0;
        for group in groups {
            let Some(locks) = locks_to_tend(group) else { continue };
            locks.records().for_each(|record| self.tend_record(group, record));
            let (now_ms, lease_ms) =
                (self.router.now_ms(), self.router.leases(1).as_millis() as u64);
            for lock in locks.iter() {
                provisional_writes += i64::from(lock.is_write());
                if Mutant::LeavesLocks.enabled() {
                    continue;
                }
                if HybridTime(lock.deadline).ms() < now_ms {
                    self.tend_lock(group, lock);
                } else if HybridTime(lock.version).ms() + lease_ms < now_ms
                    && let Some(recall) = lock.recall()
                {
                    self.recall_round(group, recall);
                }
            }
        }
        self.router.parts.metrics.provisional_writes.set(provisional_writes);
    }

    pub(super) fn tend_record(&self, group: &Arc<Group>, record: &Arc<TransactionRecord>) {
        if !self.tended.lock().insert(chore_of(record)) {
            return;
        }
        let shard = match record.participants[..] {
            [(entity, _)] if !Mutant::ForgetsRecordEarly.enabled() => {
                rings::of_group(group).and_then(|ring| self.shard_of_entity(ring, entity))
            }
            _ => None,
        };
        let Some(shard) = shard else { return self.resolve_alone(group, record.clone()) };
        let shards = [group.shard(), shard];
        if self.records.join(shards, record.clone()) {
            let group = group.clone();
            self.spawn("resolve", move |commits| async move {
                tokio::task::yield_now().await;
                let records = commits.records.take(shards);
                commits.resolve_together(&group, shard, records).await;
            });
        }
    }

    fn resolve_alone(&self, group: &Arc<Group>, record: Arc<TransactionRecord>) {
        let group = group.clone();
        self.spawn("resolve", move |commits| async move {
            commits.resolve_record(&group, &record).await;
            commits.tended.lock().remove(&chore_of(&record));
        });
    }

    /// Like [`Commits::resolve_record`], for records that each have one participant, on `shard`.
    async fn resolve_together(
        &self,
        group: &Arc<Group>,
        shard: ShardId,
        mut records: Vec<Arc<TransactionRecord>>,
    ) {
        self.failpoint(Failpoint::ResolveBegun, group).await;
        let resolves = records.iter().flat_map(|record| record.resolves()).collect();
        self.advance_records(group, &mut records, shard, resolves).await;
        if records.is_empty() {
            return;
        }
        self.failpoint(Failpoint::BatchResolved, group).await;
        let forgets = records.iter().map(|it| Step::at(it.home, it.id, Action::Forget)).collect();
        self.advance_records(group, &mut records, group.shard(), forgets).await;
        let mut tended = self.tended.lock();
        for record in &records {
            tended.remove(&chore_of(record));
        }
    }

    /// Sends one step for each record. Keeps the records whose step is applied, and gives each of
    /// the others a task.
    async fn advance_records(
        &self,
        group: &Arc<Group>,
        records: &mut Vec<Arc<TransactionRecord>>,
        shard: ShardId,
        steps: Vec<Step>,
    ) {
        assert_eq!(steps.len(), records.len(), "a record in a list has one participant");
        let steps = steps.into_iter().map(|step| (step, String::new())).collect();
        let deadline = Instant::now() + self.timeouts(0).step;
        let results = self.send_list(shard, steps, deadline).await;
        for (record, result) in std::mem::take(records).into_iter().zip(results) {
            match result {
                Some(Ok(StepOutcome::Done)) => records.push(record),
                _ => self.resolve_alone(group, record),
            }
        }
    }

    fn tend_lock(&self, group: &Arc<Group>, lock: &Arc<Lock>) {
        let chore = Chore::Lock(lock.entity, lock.version);
        if self.tended.lock().insert(chore) {
            let (group, lock) = (group.clone(), lock.clone());
            self.spawn("recover a lock", move |commits| async move {
                commits.recover_lock(&group, &lock).await;
                commits.tended.lock().remove(&chore);
            });
        }
    }

    /// Makes one attempt to end a round's locks on a shard.
    fn recall_round(&self, group: &Arc<Group>, recall: Step) {
        let Some(ring) = rings::of_group(group) else { return };
        let name = batch_name(recall.write.entity(), &recall.write.id);
        let (chore, group) = (Chore::Round(group.shard(), name), group.clone());
        if !self.tended.lock().insert(chore) {
            return;
        }
        self.spawn("recall a round", move |commits| async move {
            if let Ok(StepOutcome::Found(record)) = commits.send_cleanup(&recall, ring, None).await
            {
                let (commits, mut sent) = (&commits, Vec::new());
                for lock in group.locks().iter().filter(|it| batch_name(it.home, &it.id) == name) {
                    let ending = lock.ending(record.as_ref());
                    sent.push(async move { drop(commits.send_cleanup(&ending, ring, None).await) });
                }
                join_all(sent).await;
            }
            commits.tended.lock().remove(&chore);
        });
    }

    /// Resolves all participants, and only then deletes the record: an inquiry that finds none
    /// discards.
    async fn resolve_record(&self, group: &Group, record: &TransactionRecord) {
        let exists = |locks: &Locks| locks.record(record.home, &record.id).is_some();
        let forget = Step::at(record.home, record.id, Action::Forget);
        if Mutant::ForgetsRecordEarly.enabled() {
            self.insist(group, &forget, &exists).await;
        }
        self.failpoint(Failpoint::ResolveBegun, group).await;
        let exists = |locks: &Locks| Mutant::ForgetsRecordEarly.enabled() || exists(locks);
        let (steps, mut resolves) = (record.resolves().collect::<Vec<Step>>(), Vec::new());
        for step in &steps {
            resolves.push(self.insist(group, step, &exists));
        }
        let outcomes = join_all(resolves).await;
        if outcomes.iter().all(Option::is_some) {
            self.failpoint(Failpoint::BatchResolved, group).await;
            self.insist(group, &forget, &exists).await;
        }
    }

    async fn recover_lock(&self, group: &Group, lock: &Lock) {
        let exists = |locks: &Locks| locks.get(lock.entity, lock.version).is_some();
        self.failpoint(Failpoint::InquiryBegun, group).await;
        let answer = match Mutant::DiscardsWithoutInquiry.enabled() {
            true => Some(StepOutcome::Found(None)),
            false => self.insist(group, &lock.inquiry(), &exists).await,
        };
        let Some(StepOutcome::Found(record)) = answer else { return };
        self.failpoint(Failpoint::InquiryAnswered, group).await;
        let ending = lock.ending(record.as_ref());
        self.insist(group, &ending, &exists).await;
    }

    /// Sends a step until it is applied. Returns `None` once the replica no longer leads, or what
    /// the step is for no longer `exists` there.
    async fn insist(
        &self,
        group: &Group,
        step: &Step,
        exists: &(dyn Fn(&Locks) -> bool + Sync),
    ) -> Option<StepOutcome> {
        while locks_to_tend(group).is_some_and(|locks| exists(&locks)) {
            match self.send_cleanup(step, rings::of_group(group)?, None).await {
                Ok(outcome) => return Some(outcome),
                Err(fault) => tracing::debug!(shard = group.shard().0, %fault, "a step has failed"),
            }
            sleep(self.router.leases(1) / 4).await;
        }
        None
    }

    /// Counts the locked entities of the shards that this node leads.
    pub fn locked_entities(&self) -> u64 {
        let tables =
            self.router.parts.host.groups().into_iter().filter_map(|it| locks_to_tend(&it));
        let count = |locks: Locks| locks.iter().map(|it| it.entity).collect::<BTreeSet<_>>().len();
        tables.map(count).sum::<usize>() as u64
    }

    /// Returns the warning `keys_locked`, if shards that this node leads have old locks.
    pub fn locks_warning(&self) -> Option<v1::NodeProblem> {
        let (map, now_ms) = (self.router.parts.map.current()?, self.router.now_ms());
        let age_max_ms = self.router.leases(OLD_LOCK_LEASES).as_millis() as u64;
        let (mut shards, mut homes, mut oldest_ms) = (BTreeSet::new(), BTreeSet::new(), 0);
        for group in self.router.parts.host.groups() {
            let Some(locks) = locks_to_tend(&group) else { continue };
            let Some(ring) = rings::of_group(&group) else { continue };
            for lock in locks.iter() {
                let age_ms = now_ms.saturating_sub(HybridTime(lock.version).ms());
                if age_ms > age_max_ms && HybridTime(lock.deadline).ms() < now_ms {
                    shards.insert(group.shard().0);
                    homes.insert(map.ring(ring).locate(Position(lock.home.position)).id.0);
                    oldest_ms = oldest_ms.max(age_ms);
                }
            }
        }
        let homes: Vec<String> = homes.iter().map(|shard| format!("s{shard}")).collect();
        (!homes.is_empty()).then(|| v1::NodeProblem {
            name: "keys_locked".to_owned(),
            detail: format!(
                "entities have been locked for up to {} s, by batches whose homes are on {}",
                oldest_ms / 1_000,
                homes.join(", ")
            ),
            next: "coracle doctor --explain keys_locked".to_owned(),
            shards: shards.into_iter().collect(),
            ..Default::default()
        })
    }
}

fn chore_of(record: &TransactionRecord) -> Chore {
    Chore::Record(batch_name(record.home, &record.id))
}

/// Returns a replica's locks and records, if it has any and answers for them. Those of a frozen
/// shard pass to the one that absorbs it.
fn locks_to_tend(group: &Group) -> Option<Locks> {
    let locks = group.locks();
    let has_any = !locks.is_empty() || locks.records().next().is_some();
    (has_any && group.leads() && group.merge_status().frozen.is_none()).then_some(locks)
}
