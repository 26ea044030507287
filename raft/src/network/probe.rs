//! Keeps the first append of a stream from carrying large entries in vain.
//!
//! openraft begins a stream without knowing how far the follower's log matches, after an election
//! and after every failure. Its probes carry entries, which the follower may have already or must
//! refuse. Empty appends find that out first.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use super::message::{PeerRequest, PeerResponse};
use super::refusal_backoff;
use super::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use crate::types::{Entry, LogId, TypeConfig};

/// Bytes of entries that are sent without asking: half a second at 1 Mbit/s. Asking costs two round
/// trips.
const UNASKED_BYTES_MAX: usize = 64 << 10;

type Append = AppendEntriesRequest<TypeConfig>;

/// The follower of one stream.
pub(super) struct Prober {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) to: Address,
    pub(super) session: u64,
    pub(super) timeout: Duration,
}

impl Prober {
    /// Returns `input` without the large entries of its first append, unless the follower needs
    /// and can take them.
    pub(super) fn trim(
        self,
        mut input: impl Stream<Item = Append> + Send + Unpin + 'static,
    ) -> BoxStream<'static, Append> {
        let trimmed = async move {
            let Some(mut first) = input.next().await else { return stream::empty().boxed() };
            if let Some(large) = last_large(&first.entries) {
                let large_id = Some(first.entries[large].log_id);
                let response = self.ask(&first, large_id).await;
                // A follower that takes no appends must not make the leader read these too often.
                let pause = refusal_backoff(&response, first.entries.iter().map(size).sum());
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
                if confirms(response) {
                    first.prev_log_id = large_id;
                    first.entries.drain(..=large);
                } else if !confirms(self.ask(&first, first.prev_log_id).await) {
                    // openraft must see the refusal. The stream ends even if none comes, because
                    // openraft counts the entries as sent.
                    first.entries.clear();
                    return stream::iter([first]).boxed();
                }
            }
            stream::iter([first]).chain(input).boxed()
        };
        stream::once(trimmed).flatten().boxed()
    }

    /// Asks the follower whether its log has this entry.
    fn ask(&self, append: &Append, prev_log_id: Option<LogId>) -> ResponseFuture {
        let (vote, leader_commit) = (append.vote, append.leader_commit);
        let request = Append { vote, prev_log_id, entries: Vec::new(), leader_commit };
        let message = PeerRequest::Append { session: self.session, first: true, request }.encode();
        self.transport.ask(self.to, Lane::Appends, message, self.timeout)
    }
}

fn confirms(response: Result<Bytes, TransportError>) -> bool {
    matches!(response.map(PeerResponse::decode), Ok(Ok(PeerResponse::Append(Ok(_)))))
}

fn size(entry: &Entry) -> usize {
    if let EntryPayload::Normal(command) = &entry.payload { command.0.len() } else { 0 }
}

/// Returns the last position from which `entries` exceed [`UNASKED_BYTES_MAX`].
fn last_large(entries: &[Entry]) -> Option<usize> {
    let mut bytes = 0;
    entries.iter().rposition(|entry| {
        bytes += size(entry);
        bytes > UNASKED_BYTES_MAX
    })
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
mod tests {
    use coracle_storage::ReplicaId;
    use openraft::raft::AppendError;

    use super::*;
    use crate::types::{EncodedCommand, NodeId, Position, ShardId, Vote, log_id};

    /// A follower whose log ends at this index.
    struct Follower(u64);

    impl Transport for Follower {
        fn ask(&self, _: Address, _: Lane, message: Bytes, _: Duration) -> ResponseFuture {
            let Ok(PeerRequest::Append { request, .. }) = PeerRequest::decode(message) else {
                panic!("a prober sends only appends");
            };
            assert!(request.entries.is_empty());
            let result = match request.prev_log_id {
                Some(prev) if prev.index() > self.0 => {
                    Err(AppendError::Conflict { log_id: prev, hint: None })
                }
                prev => Ok(prev),
            };
            Box::pin(std::future::ready(Ok(PeerResponse::Append(result).encode())))
        }
    }

    fn append(prev: u64, sizes: &[usize]) -> Append {
        let id = |index| log_id(Position { term: 1, index });
        let entry = |(size, index): (&usize, u64)| Entry {
            log_id: id(index),
            payload: EntryPayload::Normal(EncodedCommand(vec![1; *size].into())),
        };
        let entries = sizes.iter().zip(prev + 1..).map(entry).collect();
        let vote = Vote::new_committed(1, 1);
        Append { vote, prev_log_id: Some(id(prev)), entries, leader_commit: None }
    }

    #[tokio::test]
    async fn large_entry_goes_only_to_a_follower_that_needs_it_next() {
        let to = Address { node: NodeId(2), shard: ShardId(1), replica: ReplicaId(2) };
        let cases = [
            (4, 1 << 20, vec![(5, 0)]),
            (5, 1 << 20, vec![(5, 2), (7, 1)]),
            (6, 1 << 20, vec![(6, 1), (7, 1)]),
            (4, 100, vec![(5, 2), (7, 1)]),
        ];
        for (last, size, expected) in cases {
            let transport = Arc::new(Follower(last));
            let prober = Prober { transport, to, session: 1, timeout: Duration::from_secs(1) };
            let input = stream::iter([append(5, &[size, 10]), append(7, &[10])]);
            let shape = |sent: Append| (sent.prev_log_id.unwrap().index(), sent.entries.len());
            let sent: Vec<_> = prober.trim(input).map(shape).collect().await;
            assert_eq!(sent, expected, "the log ends at {last}");
        }
    }
}
