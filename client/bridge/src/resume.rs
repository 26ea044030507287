//! Keeps what one call of a scan or stepwise delete leaves for the next: the open stream of a
//! delete, and the cluster in which a resume token is valid.
//!
//! Scans are not parked: programs often read only one page, and an open scan occupies its node.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::range::DeleteStream;
use coracle_client::{Client, ErrorKind};
use tokio::time::{Instant, sleep_until};

use crate::answer::Answer;
use crate::call::DeleteRange;
use crate::failure::{Failure, interrupted};
use crate::process::lock;

/// Time for which a parked delete waits for its next call. Its node goes on deleting meanwhile, so
/// this also limits how long an abandoned delete runs.
const PARKED_TIME_MAX: Duration = Duration::from_secs(1);
/// Limits the parked deletes of a client, each of which occupies a node. The oldest gives way.
const PARKED_MAX: usize = 64;
/// Limits the tokens remembered after a switch of clusters, to 128 KiB. The oldest gives way.
const TOKENS_MAX: usize = 16_384;

/// The state of a handle's scans and deletes between their calls. It outlasts idle times.
#[derive(Default)]
pub(crate) struct Resumption {
    parked: Mutex<VecDeque<(Instant, NextStep, OpenDelete)>>,
    /// Id of the handle's first cluster.
    first_cluster: OnceLock<String>,
    /// Hashes of cluster id and token, for the tokens that later clusters have issued.
    tokens: Mutex<VecDeque<u64>>,
    hasher: RandomState,
}

/// The call that continues a parked delete.
#[derive(PartialEq)]
pub(crate) struct NextStep {
    pub(crate) keyspace: String,
    pub(crate) request: DeleteRange,
    /// A stream keeps the timeout with which it was opened.
    pub(crate) timeout: Duration,
}

/// A stepwise delete in progress.
pub(crate) struct OpenDelete {
    pub(crate) reports: DeleteStream,
    /// Keys that earlier calls have reported.
    pub(crate) reported: u64,
}

impl Resumption {
    /// Keeps a delete open for its next call, because its node runs ahead of the reports.
    pub(crate) fn park(self: &Arc<Self>, next: NextStep, delete: OpenDelete) {
        let until = Instant::now() + PARKED_TIME_MAX;
        let mut parked = lock(&self.parked);
        if parked.len() == PARKED_MAX {
            parked.pop_front();
        }
        parked.push_back((until, next, delete));
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            sleep_until(until).await;
            if let Some(this) = this.upgrade() {
                lock(&this.parked).retain(|(other, ..)| *other > until);
            }
        });
    }

    /// Takes the delete that waits for this call.
    pub(crate) fn unpark(&self, call: &NextStep) -> Option<OpenDelete> {
        let mut parked = lock(&self.parked);
        let index = parked.iter().position(|(_, next, _)| next == call)?;
        parked.remove(index).map(|(.., delete)| delete)
    }

    /// Ends all parked deletes.
    pub(crate) fn drop_parked(&self) {
        lock(&self.parked).clear();
    }

    /// Records the client's cluster, if it is the first.
    pub(crate) fn note_cluster(&self, client: &Client) {
        if self.first_cluster.get().is_none()
            && let Some(id) = cluster_id(client)
        {
            self.first_cluster.get_or_init(|| id);
        }
    }

    /// Runs a call that takes a resume token, or an empty one to begin. Restored keys have higher
    /// versions than a token of the lost cluster, which would skip them all. So after a switch,
    /// only tokens that this handle has received since are accepted.
    pub(crate) async fn guard<F: Future<Output = Result<Answer, Failure>>>(
        &self,
        client: &Client,
        token: &Bytes,
        is_write: bool,
        call: impl Fn() -> F,
    ) -> Result<Answer, Failure> {
        loop {
            let cluster = self.later_cluster(client);
            let hash = |token: &Bytes| cluster.as_ref().map(|id| self.hasher.hash_one((id, token)));
            let is_foreign = |hash| !lock(&self.tokens).iter().rev().any(|known| *known == hash);
            if !token.is_empty() && hash(token).is_some_and(is_foreign) {
                return Err(replaced(false));
            }
            let answer = call().await?;
            if self.later_cluster(client) != cluster {
                // Either cluster may have answered. A first call has no effect, so it is repeated.
                match token.is_empty() {
                    true => continue,
                    false => return Err(replaced(is_write)),
                }
            }
            let issued = match &answer {
                Answer::Page(page) => hash(&page.resume_token),
                Answer::Deleted(progress) => hash(&progress.resume_token),
                _ => None,
            };
            let mut tokens = lock(&self.tokens);
            tokens.extend(issued);
            if tokens.len() > TOKENS_MAX {
                tokens.pop_front();
            }
            return Ok(answer);
        }
    }

    /// Returns the id of the client's cluster, unless it is the first.
    fn later_cluster(&self, client: &Client) -> Option<String> {
        cluster_id(client).filter(|id| self.first_cluster.get_or_init(|| id.clone()) != id)
    }
}

fn cluster_id(client: &Client) -> Option<String> {
    client.known_cluster().map(|cluster| cluster.id().to_owned())
}

fn replaced(may_have_written: bool) -> Failure {
    let message = "a restored cluster has replaced the one where this scan or delete-range may \
                   have begun: start it again";
    let mut failure = Failure::new(ErrorKind::VersionGone, interrupted(may_have_written), message);
    failure.0.reason = Some("VERSION_GONE".to_owned());
    failure
}

#[cfg(test)]
mod tests {
    use coracle_client::testing::FakeCluster;

    use super::*;

    #[tokio::test]
    async fn parked_deletes_are_limited_in_number_and_time() {
        let client = FakeCluster::start().client().await;
        let resumption = Arc::new(Resumption::default());
        let next = |number: usize| NextStep {
            keyspace: number.to_string(),
            request: DeleteRange::default(),
            timeout: Duration::ZERO,
        };
        for number in 0..=PARKED_MAX {
            let reports = client.delete_range(..).stream();
            resumption.park(next(number), OpenDelete { reports, reported: 0 });
        }
        assert!(resumption.unpark(&next(0)).is_none());
        assert!(resumption.unpark(&next(1)).is_some());
        let deadline = Instant::now() + PARKED_TIME_MAX * 20;
        while !lock(&resumption.parked).is_empty() {
            assert!(Instant::now() < deadline, "abandoned deletes end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
