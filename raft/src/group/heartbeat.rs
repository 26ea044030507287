//! Responds to a leader's heartbeat without waiting for the disk, and sends heartbeats out of turn.
//!
//! openraft's response waits behind its earlier commands, as while a snapshot is installed or the
//! entries of a former leader are synced, which could cost a leader its quorum. The response
//! promises only that this replica grants no vote for a lease, and the vote embargo keeps that
//! promise after a crash.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::raft::AppendEntriesRequest;
use openraft_rt::Instant as _;
use openraft_rt_tokio::TokioInstant;

use super::Group;
use crate::clock::HostServices;
use crate::network::message::PeerResponse;
use crate::raft_status::read_core;
use crate::types::{Role, TypeConfig};

/// Divisor of the heartbeat interval: the time after which a response stops waiting for openraft.
const WAIT_DIVISOR: u32 = 5;

impl Group {
    /// Returns the interval that the shortest lease among a leader's voters needs, if that is below
    /// its own. A leader with a stalled disk sends no heartbeats.
    pub(crate) fn shorter_heartbeat(&self) -> Option<Duration> {
        if !self.leads() || !self.context.healthy() {
            return None;
        }
        let others = self.status().members.into_iter().filter(|(id, _)| *id != self.replica.0);
        // A voter that has never responded may not have named its lease.
        let voters = others.filter(|(_, it)| it.role == Role::Voter && it.last_contact.is_some());
        let lease = voters.map(|(_, member)| self.context.transport.lease_of(member.node)).min()?;
        Some(self.timing.heartbeat_for(lease)).filter(|interval| *interval < self.timing.heartbeat)
    }

    /// Sends a heartbeat to every follower, unless this replica does not lead or is transferring.
    pub(crate) async fn send_heartbeats(&self) {
        // openraft's trigger omits followers that have responded within most of its own interval.
        // Its read index omits none. Nothing is read at that index.
        let _ = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
    }

    pub(super) async fn receive_heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<PeerResponse, String> {
        self.campaigns.heard_leader();
        let (vote, previous, received) = (request.vote, request.prev_log_id, TokioInstant::now());
        let accepted = async {
            tokio::time::sleep(self.timing.heartbeat / WAIT_DIVISOR).await;
            let is_accepted = read_core(&self.raft, move |state| {
                *state.vote_ref() == vote
                    && state.vote_last_modified().is_some_and(|renewed| renewed >= received)
                    && state.log_ids.last() >= previous.as_ref()
            });
            matches!(is_accepted.await, Ok(true)) && self.context.healthy()
        };
        let result = tokio::select! {
            biased;
            result = self.raft.append_entries(request) => result.map_err(|it| it.to_string())?,
            true = accepted => Ok(previous),
        };
        // A leader must notice a follower whose disk has stalled.
        if result.is_ok() && !self.context.healthy() && self.has_unsynced_entries() {
            return Err("the disk has stalled".to_owned());
        }
        Ok(PeerResponse::Append(result))
    }

    fn has_unsynced_entries(&self) -> bool {
        let synced = self.raft.watch_log_progress().get().and_then(|point| point.last_log_id);
        synced.map(|id| id.index()) < self.brief_status().last_index
    }
}
