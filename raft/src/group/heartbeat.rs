//! Responds to a leader's heartbeat without waiting for the disk.
//!
//! openraft responds only once all earlier entries are synced, so slow syncs would cost a leader its
//! quorum. The response promises only that this replica grants no vote for a lease, and the vote
//! embargo keeps that promise after a crash.

use openraft::raft::AppendEntriesRequest;
use openraft_rt::Instant as _;
use openraft_rt_tokio::TokioInstant;

use super::Group;
use crate::clock::HostServices;
use crate::network::message::PeerResponse;
use crate::types::TypeConfig;

/// Divisor of the heartbeat interval: the time after which a response waits no longer for syncs.
const WAIT_DIVISOR: u32 = 5;

impl Group {
    pub(super) async fn receive_heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<PeerResponse, String> {
        self.campaigns.heard_leader();
        let (vote, previous, received) = (request.vote, request.prev_log_id, TokioInstant::now());
        let accepted = async {
            tokio::time::sleep(self.timing.heartbeat / WAIT_DIVISOR).await;
            let is_accepted = self.raft.with_raft_state(move |state| {
                *state.vote_ref() == vote
                    && state.vote_last_modified().is_some_and(|renewed| renewed >= received)
                    && state.log_ids.last() >= previous.as_ref()
            });
            // A leader must notice a follower whose disk has stalled.
            matches!(is_accepted.await, Ok(true)) && self.context.healthy()
        };
        let result = tokio::select! {
            biased;
            response = self.raft.append_entries(request) => {
                response.map_err(|error| error.to_string())?.into_stream_result(previous, previous)
            }
            true = accepted => Ok(previous),
        };
        Ok(PeerResponse::Append(result))
    }
}
