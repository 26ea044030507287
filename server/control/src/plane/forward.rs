//! Forwards a request from any node to the controller, retrying until the deadline.
//!
//! Requests must be safe to retry: they either state a desired result or carry an id that the
//! controller deduplicates by (`peer::Elastic::request`).

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use futures_util::future::BoxFuture;
use peer::cluster_command::Kind;
use peer::elastic::Kind as Elastic;
use prost::Message;
use tokio::time::Instant;

use crate::agent::RECONCILE_INTERVAL;
use crate::interfaces::{COMMAND_TIMEOUT, CommandError, CommandTarget};
use crate::plane::ControlPlane;
use crate::reply::fault_of;

/// Time after which a node that cannot reach the controller returns a refusal, so that the client
/// can try another node within its timeout. A node that is silent for as long gets no command.
const ISOLATED_AFTER: Duration = Duration::from_secs(2);

impl ControlPlane {
    /// Retries a command on the controller until it succeeds or fails permanently. The error says
    /// if the change may have been applied.
    pub(super) async fn call_controller<A: Message + Default>(
        &self,
        kind: Kind,
        deadline: Instant,
    ) -> Result<A, Fault> {
        let body = self.forward(kind, deadline).await.map_err(fault_of)?;
        A::decode(body).map_err(|error| {
            Fault::new(Reason::Internal, format!("invalid response from the controller: {error}"))
        })
    }

    fn forward(
        &self,
        kind: Kind,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, peer::CommandDone>> {
        Box::pin(self.forward_unboxed(kind, deadline))
    }

    async fn forward_unboxed(
        &self,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Bytes, peer::CommandDone> {
        let (mut redirect, mut attempts, began) = (None, 0, Instant::now());
        let mut outcome = CommandOutcome { is_mutation: is_mutation(&kind), unknown: false };
        loop {
            let local_id = self.identity_store.identity().map(|(_, node)| node);
            // Without a meta replica, this node's leader hint may be missing or stale. Any meta
            // voter can redirect.
            let hint = redirect.take().or_else(|| self.meta_leader().filter(|_| attempts % 2 == 0));
            let leader = hint.or_else(|| self.meta_voter(attempts));
            attempts += 1;
            let call = async {
                match leader {
                    // Once sent, an unanswered change could not move on to another node.
                    Some(leader) if self.is_silent(leader) => Err(CommandError {
                        why: format!("this node has no contact with n{}", leader.0),
                        was_sent: false,
                    }),
                    Some(leader) if Some(leader) != local_id => {
                        let target = CommandTarget::Node(leader);
                        self.nodes.commands.command(target, kind.clone(), COMMAND_TIMEOUT).await
                    }
                    _ => Ok(self.handle_command(kind.clone()).await),
                }
            };
            // Reply to the caller by its deadline, even if the command is still in flight.
            let remaining =
                deadline.saturating_duration_since(Instant::now()).max(RECONCILE_INTERVAL);
            let reply = tokio::time::timeout(remaining, call).await.unwrap_or_else(|_| {
                Err(CommandError { why: "no answer in time".to_owned(), was_sent: true })
            });
            let refusal = match reply {
                Ok(done) if done.error.is_empty() => return Ok(done.body),
                Ok(done) => done,
                Err(error) => error.into(),
            };
            let (is_final, ask_node) = (!refusal.reason.is_empty(), refusal.ask_node);
            let failure = outcome.annotate(refusal);
            redirect = (ask_node != 0).then_some(NodeId(ask_node));
            // By then the voters would have stopped following a controller that is down.
            let is_cut_off =
                redirect.is_some_and(|node| !self.nodes.commands.has_contact_with(node));
            let is_futile = !outcome.unknown
                && began.elapsed() >= ISOLATED_AFTER
                && (is_cut_off || self.is_isolated());
            if is_final || is_futile || Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(RECONCILE_INTERVAL).await;
        }
    }

    /// Returns whether contact with a node has broken off.
    fn is_silent(&self, node: NodeId) -> bool {
        let limit = self.host.timing().stretch(ISOLATED_AFTER, 2);
        self.nodes.commands.since_contact(node).is_some_and(|age| age >= limit)
    }

    /// Returns whether the meta group has voters on other nodes, and this node reaches none.
    fn is_isolated(&self) -> bool {
        let Some(map) = self.map.current() else { return false };
        let local_id = self.identity_store.identity().map(|(_, node)| node);
        let voters = map.meta().voters().map(|replica| replica.node);
        let mut others = voters.filter(|node| Some(*node) != local_id).peekable();
        let is_silent =
            |node| self.nodes.commands.since_contact(node).is_none_or(|age| age >= ISOLATED_AFTER);
        others.peek().is_some() && others.all(is_silent)
    }

    fn meta_voter(&self, attempt: usize) -> Option<NodeId> {
        let map = self.map.current()?;
        let voters: Vec<NodeId> = map.meta().voters().map(|replica| replica.node).collect();
        voters.get(attempt % voters.len().max(1)).copied()
    }
}

/// Returns whether a command changes state.
fn is_mutation(kind: &Kind) -> bool {
    use peer::access_call::Kind as Call;
    use peer::backup_call::Kind as BackupCall;
    match kind {
        Kind::Elastic(admin) => !matches!(
            admin.kind,
            Some(Elastic::Plan(_) | Elastic::Operations(_) | Elastic::GetScale(_))
        ),
        Kind::DropIndex(body) => {
            !v1::DropIndexRequest::decode(body.clone()).is_ok_and(|it| it.validate_only)
        }
        Kind::Compare(call) => matches!(call.kind, Some(peer::compare::Kind::Rebuild(_))),
        Kind::AccessCall(call) => {
            matches!(call.kind, Some(Call::ChangePolicy(_) | Call::RecordErasure(_)))
        }
        Kind::BackupCall(call) => match &call.kind {
            Some(
                BackupCall::List(_)
                | BackupCall::Cursor(_)
                | BackupCall::GetStandby(_)
                | BackupCall::Look(_),
            ) => false,
            Some(BackupCall::BeginRestore(body)) => {
                !v1::BeginRestoreRequest::decode(body.clone()).is_ok_and(|it| it.validate_only)
            }
            _ => true,
        },
        _ => true,
    }
}

/// Outcome of a command across its attempts.
struct CommandOutcome {
    is_mutation: bool,
    /// An attempt may have been delivered, and its outcome is unknown.
    unknown: bool,
}

impl CommandOutcome {
    /// Marks a refusal as outcome-unknown if any attempt may have been applied. The last refusal
    /// says nothing about earlier lost replies.
    fn annotate(&mut self, refusal: peer::CommandDone) -> peer::CommandDone {
        self.unknown |= self.is_mutation && refusal.unknown;
        if !self.unknown {
            return refusal;
        }
        let error = format!(
            "the change may have been applied, or may still be: check before you retry. Last \
             error: {}",
            refusal.error
        );
        let reason = Reason::OutcomeUnknown.as_str().to_owned();
        peer::CommandDone { error, reason, unknown: true, ..refusal }
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::reason::Outcome;

    use super::*;

    fn transport_error(was_sent: bool) -> peer::CommandDone {
        CommandError { why: "gone".to_owned(), was_sent }.into()
    }

    #[test]
    fn listing_backups_and_validating_a_restore_change_nothing() {
        use peer::backup_call::Kind as Call;
        let changes = |kind| {
            is_mutation(&Kind::BackupCall(peer::BackupCall {
                kind: Some(kind),
                ..Default::default()
            }))
        };
        let begin = |validate_only| {
            let request = v1::BeginRestoreRequest { validate_only, ..Default::default() };
            Call::BeginRestore(request.encode_to_vec().into())
        };
        assert!(!changes(Call::List(Bytes::new())) && !changes(begin(true)));
        assert!(changes(Call::Create(Bytes::new())) && changes(begin(false)));
    }

    #[test]
    fn possibly_applied_change_reports_unknown_outcome() {
        let conflict = || peer::CommandDone {
            error: "operation 3 is in progress".to_owned(),
            reason: Reason::Conflict.as_str().to_owned(),
            ..Default::default()
        };
        let start = Kind::Elastic(peer::Elastic {
            kind: Some(Elastic::Start(Bytes::new())),
            ..Default::default()
        });
        let mut outcome = CommandOutcome { is_mutation: is_mutation(&start), unknown: false };
        assert_eq!(
            outcome.annotate(transport_error(false)).reason,
            "",
            "the command was never sent"
        );
        assert_eq!(outcome.annotate(conflict()), conflict());
        assert_eq!(outcome.annotate(transport_error(true)).reason, "OUTCOME_UNKNOWN");
        let reply = outcome.annotate(conflict());
        assert_eq!(reply.reason, "OUTCOME_UNKNOWN", "a retry may conflict with itself");
        assert!(reply.error.contains("operation 3 is in progress"), "{}", reply.error);
        assert_eq!(fault_of(reply).outcome, Outcome::Unknown);
        let list = Kind::Elastic(peer::Elastic {
            kind: Some(Elastic::Operations(Bytes::new())),
            ..Default::default()
        });
        let mut outcome = CommandOutcome { is_mutation: is_mutation(&list), unknown: false };
        assert_eq!(outcome.annotate(transport_error(true)).reason, "", "a query changes nothing");
    }
}
