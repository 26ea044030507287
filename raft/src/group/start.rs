//! Configures openraft and starts it on a replica's log and state.
//!
//! Starting never waits for another group.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coracle_proto::shard_map::META_SHARD;
use coracle_storage::log::Log;
use coracle_storage::{Error, ReplicaId};
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use tokio_util::sync::CancellationToken;

use crate::campaigns::Campaigns;
use crate::command::descriptor::Descriptor;
use crate::host_context::HostContext;
use crate::lease::Timing;
use crate::log_store::LogStore;
use crate::network::NetworkFactory;
use crate::network::acks::Acks;
use crate::network::outgoing::CommitNotices;
use crate::network::snapshot::Snapshots;
use crate::raft_status::{Raft, RaftStatus};
use crate::state_machine::{self, AppliedState, Startup, StateMachine};
use crate::types::ShardId;

/// The parameters for starting a group.
pub(crate) struct GroupSpec {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    pub(crate) store_path: PathBuf,
    pub(crate) state: AppliedState,
    pub(crate) initial: Descriptor,
    /// Whether the replica existed before this process started.
    pub(crate) restarted: bool,
}

/// Creates the factory of a group's clients. Stream ids start at `first_id`.
pub(super) fn networks(
    shard: ShardId,
    context: &HostContext,
    snapshots: Arc<Snapshots>,
    first_id: u64,
) -> NetworkFactory {
    // Nodes act on the records of the meta group as soon as they apply them.
    let delay = if shard != META_SHARD { context.timing.notice_delay() } else { Duration::ZERO };
    NetworkFactory {
        shard,
        transport: context.transport.clone(),
        snapshots,
        sessions: Arc::new(AtomicU64::new(first_id)),
        timing: context.timing,
        notices: Arc::new(CommitNotices::new(delay)),
        acks: Arc::new(Acks::new(context.timing, context.transport.clone())),
        lease_reads: Arc::default(),
        campaigns: Arc::new(Campaigns::new(context.timing.lease())),
    }
}

/// Starts openraft and replays the entries known to be committed. If an entry would wait for
/// another local group, replay stops there and resumes once a leader reports it as committed again.
/// The node serves its other groups meanwhile.
pub(super) fn start_core<'a>(
    spec: &'a GroupSpec,
    context: &'a HostContext,
    networks: NetworkFactory,
    config: Config,
    stop: &'a CancellationToken,
) -> BoxFuture<'a, Result<Raft, Error>> {
    Box::pin(start_core_unboxed(spec, context, networks, config, stop))
}

async fn start_core_unboxed(
    spec: &GroupSpec,
    context: &HostContext,
    networks: NetworkFactory,
    config: Config,
    stop: &CancellationToken,
) -> Result<Raft, Error> {
    let mut log = LogStore::new(context.log.clone(), spec.replica, context.exec.clone())
        .observed_by(context.observer.clone())
        .reporting_to(networks.campaigns.clone(), networks.lease_reads.clone());
    let config = Arc::new(config);
    let mut startup = Arc::new(Startup::default());
    loop {
        let machine = StateMachine::new(state_machine::MachineParts {
            state: spec.state.clone(),
            exec: context.exec.clone(),
            engines: context.engines.clone(),
            store_path: spec.store_path.clone(),
            startup: startup.clone(),
            observer: context.observer.clone(),
            replica: spec.replica,
            local_groups: context.local_groups.clone(),
            space: networks.snapshots.space.clone(),
            stop: stop.clone(),
        });
        let machine = machine.reading_from(log.clone());
        let id = spec.replica.0;
        let core = Raft::new(id, config.clone(), networks.clone(), log.clone(), machine);
        match context.ticks.scope(core).await {
            Ok(raft) => {
                startup.end();
                let metrics = raft.server_metrics();
                networks.notices.set_voters(move |replica| {
                    let metrics = metrics.borrow_watched();
                    let configs = metrics.membership_config.membership().get_joint_config();
                    configs.iter().any(|voters| voters.contains(&replica.0))
                });
                let status = RaftStatus::new(&raft);
                networks.acks.set_quorum(move |counts| {
                    status.has_majority(|replica, _| counts(ReplicaId(replica)))
                });
                return Ok(raft);
            }
            // Happens at most once: the second attempt replays nothing.
            Err(_) if startup.is_replay_postponed() => {
                log = log.without_commit_hint();
                startup = Arc::new(startup.for_retry());
            }
            Err(fatal) => return Err(Error::invalid(format!("group {}: {fatal}", spec.shard))),
        }
    }
}

/// Checks whether the replica's log ends at entry 0.
pub(super) fn has_only_bootstrap_entry(log: &Log, replica: ReplicaId) -> Result<bool, Error> {
    let state = log.state(replica)?;
    Ok(state.purged.is_none() && matches!(state.last, Some((0, _))))
}

pub(super) fn config(timing: &Timing, may_elect: bool) -> Config {
    let ms = |duration: Duration| duration.as_millis() as u64;
    Config {
        heartbeat_interval: ms(timing.heartbeat),
        heartbeat_min_interval: Some(ms(timing.heartbeat_omission())),
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        enable_elect: may_elect,
        enable_pre_vote: Some(true),
        max_payload_entries: 512,
        // Bounds openraft's own queues; bytes are bounded by the proposer and the transport.
        api_channel_size: Some(4_096),
        notification_channel_size: Some(4_096),
        state_machine_channel_size: Some(256),
        // The host schedules flushes and purges by size.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1_024,
        // A former leader would campaign as it starts, under the vote embargo.
        enable_leader_restore: Some(false),
        // openraft's task for this wakes with every append on a follower. See `Group::watch_role`.
        removed_leader_step_down: StepDownPolicy::Never,
        // Otherwise openraft stops the leader when a follower has lost acknowledged entries. With
        // it, replication to that follower starts over. The server's `identity` keeps such a node
        // out of quorums and decides how it recovers.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn omission_ms(timing: &Timing) -> u64 {
        let config = config(timing, true).validate().unwrap();
        config.heartbeat_min_interval.unwrap()
    }

    #[test]
    fn distant_read_replicas_lengthen_requests_but_no_election() {
        let ms = Duration::from_millis;
        let near = Timing { round_trip: ms(200), ..Timing::default() };
        let far = Timing { voter_round_trip: ms(200), election_max: ms(1_700), ..near };
        assert_eq!(config(&near, true).election_timeout_max, 500);
        assert_eq!([near, far].map(|it| it.stretch_for_voters(ms(50), 2)), [ms(50), ms(450)]);
        assert_eq!([near, far].map(|it| it.stretch(ms(50), 2)), [ms(450); 2]);
        assert_eq!([near, far].map(|it| it.distant_lease()), [far.lease(); 2]);
    }

    #[test]
    fn omitted_heartbeats_risk_no_election_and_no_lease() {
        assert_eq!(omission_ms(&Timing::default()), 80);
        for heartbeat in [10, 11, 50, 100, 333, 10_000] {
            for election_min in [heartbeat + 1, heartbeat * 2, heartbeat * 4] {
                let timing = Timing {
                    heartbeat: Duration::from_millis(heartbeat),
                    election_min: Duration::from_millis(election_min),
                    election_max: Duration::from_millis(heartbeat * 5),
                    ..Timing::default()
                };
                assert_eq!(timing.check(), None);
                let omission = omission_ms(&timing);
                let gap = omission + heartbeat + heartbeat * 3 / 5;
                assert!(omission < heartbeat, "{timing:?}");
                assert!(omission == 0 || gap < election_min, "{timing:?}");
                assert!(Duration::from_millis(gap) < timing.lease() / 2, "{timing:?}");
            }
        }
    }
}
