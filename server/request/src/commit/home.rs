//! Checks that a home may decide a batch, and proposes the commit of a batch or a round there.

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Cause, Entity, Refusal, Step, StepOutcome};
use coracle_raft::error::GroupError;
use coracle_raft::group::{Group, Written};
use coracle_raft::state_machine::ReadView;
use tokio::time::Instant;

use super::Commits;
use super::ballot::Locked;
use super::batch::{Batch, Part, check_open};
use super::decision;
use crate::call::context::Origin;
use crate::call::error::{self, ServeError};
use crate::call::growth::growth_of;

impl Commits {
    /// Proposes a commit that has `bytes` of operations, and waits as long as `pace` allows.
    pub(super) async fn propose_commit(
        &self,
        group: &Group,
        step: Step,
        bytes: usize,
    ) -> Result<Written, Fault> {
        let (map, deadline) =
            (self.router.current_map()?, Instant::now() + self.timeouts(bytes).wait);
        group.step(step, deadline).await.map_err(|error| match error {
            // The deadline is this task's, so the caller's may allow another attempt.
            GroupError::Expired => error::no_quorum(Some(&*map), group.shard()),
            error => self.router.to_api_error(&map, group.shard(), group, error.into()),
        })
    }

    /// Returns the locks that the decision in a reply lists, if it has one. If the commit was late,
    /// tells `pace` the time since its prepares `began`.
    pub(super) fn locks_of(&self, reply: &Reply, began: Instant) -> Option<Locked> {
        let Outcome::Step(StepOutcome::Decided(decision)) = &reply.outcome else { return None };
        if matches!(decision, Err(Refusal { cause: Cause::Late, .. })) {
            // The commit's own wait for an entry counts against the span too.
            self.pace.lock().record_time(began.elapsed(), Instant::now());
        }
        let participants = decision.iter().flat_map(|done| &done.participants);
        Some(participants.map(|it| (it.entity, it.version)).collect())
    }

    /// Checks a batch just before its commit. Returns the refusal to store instead, if any.
    pub(super) fn check_again(
        &self,
        group: &Group,
        batch: &Batch,
    ) -> Result<Option<Refusal>, Fault> {
        let map = self.router.current_map()?;
        self.check_map_is_current(&map, group, batch)?;
        Ok(self.check_still_open(&map, group, batch).err())
    }

    /// Refuses an attempt, and stores nothing, if the group knows newer settings of any keyspace
    /// than `map`. The node may have missed a restore whose backup holds the batch: it would apply
    /// the batch again, or store an abort after which the client does.
    pub(super) fn check_map_is_current(
        &self,
        map: &ShardMap,
        group: &Group,
        batch: &Batch,
    ) -> Result<(), Fault> {
        let ids = batch.parts.iter().map(|part| KeyspaceId(part.write.keyspace));
        let mut keyspaces = ids.filter_map(|id| map.keyspace_by_id(id));
        if keyspaces.all(|keyspace| group.settings_revision(keyspace.id.0) <= keyspace.revision) {
            return Ok(());
        }
        let stale = ServeError::StaleRoute(group.descriptor());
        Err(self.router.to_api_error(map, group.shard(), group, stale))
    }

    /// Checks all keyspaces again. The commit version is that of the participants' writes too, and
    /// must not exceed the version at which one of their keyspaces closes.
    fn check_still_open(
        &self,
        map: &ShardMap,
        group: &Group,
        batch: &Batch,
    ) -> Result<(), Refusal> {
        for Part { keyspace, write, .. } in &batch.parts {
            check_open(map, keyspace, Some(write.keyspace), &write.id, Origin::Node)
                .map_err(|fault| decision::refusal(write.entity(), &fault))?;
        }
        let home = batch.home();
        self.router
            .check_writable(map, group, KeyspaceId(home.keyspace), growth_of(map, home))
            .map_err(|fault| decision::refusal(home.entity(), &fault))
    }
}

/// Checks that the replica leads with a quorum, and holds the home. Returns its descriptor.
pub(super) async fn confirm_leadership(
    group: &Group,
    home: Entity,
    epoch: u64,
    deadline: Instant,
) -> Result<Descriptor, ServeError> {
    // A view would cost each batch several copies, and after a cache miss a blocking thread.
    let descriptor = match group.index_under_lease() {
        Some(_) => group.threshold_and_descriptor(home.keyspace).1,
        None => {
            group.read_cached_first(deadline, |view: &ReadView| view.descriptor.clone()).await?
        }
    };
    if !group.leads() {
        return Err(GroupError::NotLeader { leader: None }.into());
    }
    match descriptor {
        Some(descriptor) if descriptor.serves(home.keyspace, home.position, epoch) => {
            Ok(descriptor)
        }
        descriptor => Err(ServeError::StaleRoute(descriptor)),
    }
}
