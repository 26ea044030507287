//! Checks, before a backup is recorded, that every reachable node of its ring can write to its
//! bucket. Some attempts check again that the nodes share the folder and the key.

use std::sync::Arc;
use std::time::Duration;

use coracle_backup::{Bucket, BucketUrl, layout};
use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::NodeId;
use coracle_server_planner::record_set::RecordsError;
use futures_util::FutureExt;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, timeout};

use super::attempt::key_name;
use super::record::Entry;
use super::settings::ValidSettings;
use super::state::{BackupControl, BucketCheck};
use crate::nodes::Nodes;

/// Time for which one request waits for a check. With the writes that follow, it fits the timeout
/// of a command. After it, the calling node retries and joins the same check.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Timeout of one node's part. It outlasts a bucket's own retries, whose error names the cause.
const NODE_TIMEOUT: Duration = Duration::from_secs(7);
/// Timeout for deleting the probes. A node need not have that right, and leftovers are harmless.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which a check is dropped, because its request is no longer retried.
const CHECK_AGE_MAX: Duration = Duration::from_secs(20);
/// Maximum concurrent checks. Beyond: `OVERLOADED`.
const CHECKS_MAX: usize = 32;

impl BackupControl {
    /// Checks a backup's URL in the series that was created at `created_ms`. Returns that time, or
    /// the one of an earlier try of the same request. Unless it `may_be_plain`, it refuses an
    /// encrypted node without a key for backups.
    pub(super) async fn check_bucket_on_nodes(
        &self,
        valid: &ValidSettings,
        request: u64,
        created_ms: u64,
        may_be_plain: bool,
    ) -> Result<u64, Fault> {
        let (url, ring) = (&valid.url, &valid.settings.ring);
        let key = (url.to_string(), request);
        let check = {
            let mut checks = self.checks.lock();
            checks.retain(|_, check| check.began.elapsed() < CHECK_AGE_MAX);
            match checks.get(&key) {
                Some(check) => check.clone(),
                None if checks.len() >= CHECKS_MAX => {
                    let message = format!("{CHECKS_MAX} buckets are being checked: try again");
                    return Err(Fault::new(Reason::Overloaded, message));
                }
                None => {
                    let check = Check { may_be_plain, ..self.new_check(ring, url, created_ms)? };
                    let result = check.run().boxed().shared();
                    let check = BucketCheck { began: Instant::now(), created_ms, result };
                    checks.insert(key.clone(), check.clone());
                    check
                }
            }
        };
        let Ok(result) = timeout(WAIT_MAX, check.result).await else {
            let message = format!(
                "some node has no answer from {url} yet: check that every node reaches it, and try \
                 again"
            );
            return Err(Fault::new(Reason::NoQuorum, message));
        };
        self.checks.lock().remove(&key);
        result.map(|()| check.created_ms)
    }

    /// Checks that the nodes that can write to a recorded backup's URL still agree.
    pub(super) async fn recheck_bucket(&self, url: &BucketUrl, entry: &Entry) -> Result<(), Fault> {
        let check = self.new_check(&entry.settings.ring, url, entry.created_ms)?;
        Check { is_recheck: true, ..check }.run().boxed().await
    }

    fn new_check(
        &self,
        ring: &str,
        url: &BucketUrl,
        created_ms: u64,
    ) -> Result<Check, RecordsError> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let (_, local) = self.identity_store.identity().ok_or(RecordsError::NoMap)?;
        let others = self.reachable_in(ring)?.into_iter().filter(|node| *node != local);
        let first = self.is_inside(ring).then_some(local);
        Ok(Check {
            agents: self.nodes.clone(),
            bucket: self.open_url(ring, &url.to_string()).ok(),
            controller: (local.0, self.uploader.keys().first_id().unwrap_or_default()),
            nodes: first.into_iter().chain(others).map(|node| node.0).collect(),
            url: url.clone(),
            series: layout::series(created_ms, map.cluster_id()),
            tag: self.records.new_request_id(),
            is_recheck: false,
            may_be_plain: true,
        })
    }
}

/// One check. It borrows nothing, so that it can outlast a request.
struct Check {
    agents: Arc<Nodes>,
    /// For deleting the probes.
    bucket: Option<Arc<dyn Bucket>>,
    /// This node and the id of its key, with which it seals manifests even from outside the ring.
    controller: (u64, String),
    /// This node if it is inside the ring, then the others.
    nodes: Vec<u64>,
    url: BucketUrl,
    series: String,
    tag: u64,
    /// Whether to ignore nodes that an attempt can do without, because their uploads would fail.
    is_recheck: bool,
    /// Whether a node with an encrypted data directory may write in plain text.
    may_be_plain: bool,
}

impl Check {
    async fn run(self) -> Result<(), Fault> {
        let result = self.write_and_read().await;
        if let Some(bucket) = &self.bucket {
            let probes: Vec<String> = self.nodes.iter().map(|node| self.probe(*node)).collect();
            let deletes = join_all(probes.iter().map(|probe| bucket.delete(probe)));
            let _ = timeout(CLEANUP_TIMEOUT, deletes).await;
        }
        result
    }

    fn probe(&self, node: u64) -> String {
        layout::probe(&self.series, self.tag, node)
    }

    async fn write_and_read(&self) -> Result<(), Fault> {
        // One node creates a folder alone: the others copy its permissions, which it sets last.
        let (first, rest) = self.nodes.split_at(self.nodes.len().min(self.url.is_folder().into()));
        let mut writes = join_all(first.iter().map(|&node| self.ask(node, None))).await;
        writes.extend(join_all(rest.iter().map(|&node| self.ask(node, None))).await);
        let mut keys = Vec::new();
        for (&node, written) in self.nodes.iter().zip(writes) {
            if !self.may_be_plain && matches!(&written, Ok(Some(it)) if it.lacks_key) {
                let message = format!(
                    "n{node} encrypts its data, but would write it to {} in plain text: restart \
                     every node with backup.keys, or if the bucket encrypts, pass --accept-plain",
                    self.url
                );
                return Err(Fault::new(Reason::Conflict, message));
            }
            if written.is_ok() || !self.is_recheck {
                keys.extend(written?.map(|checked| (node, checked.key_id)));
            }
        }
        if keys.is_empty() && !self.is_recheck {
            let message = format!(
                "the controller reaches no node of the ring, so none has checked {}: coracle doctor",
                self.url
            );
            return Err(Fault::new(Reason::NoQuorum, message));
        }
        if !self.is_recheck || self.controller.1.is_empty() {
            check_same_key(&[std::slice::from_ref(&self.controller), keys.as_slice()].concat())?;
        }
        // A cloud bucket is the same for all nodes, which need not be allowed to read it.
        if !self.url.is_folder() || keys.len() < 2 {
            return Ok(());
        }
        let mut reads = Vec::new();
        for (at, (reader, _)) in keys.iter().enumerate() {
            reads.push(self.ask(*reader, Some(keys[(at + 1) % keys.len()].0)));
        }
        join_all(reads).await.into_iter().try_for_each(|read| read.map(drop))
    }

    /// Asks a node to read the probe of `writer`, or else to write its own. Returns `None` if the
    /// node is down.
    async fn ask(
        &self,
        node: u64,
        writer: Option<u64>,
    ) -> Result<Option<peer::BucketChecked>, Fault> {
        let mut request = peer::CheckBucket { url: self.url.to_string(), ..Default::default() };
        match writer {
            Some(writer) => request.read = self.probe(writer),
            None => request.write = self.probe(node),
        }
        let sent = self.agents.send(NodeId(node), Kind::CheckBucket(request), NODE_TIMEOUT);
        let answer = match sent.await {
            Ok(done) if done.error.is_empty() => {
                peer::BucketChecked::decode(done.body).map_err(|error| error.to_string())
            }
            Ok(done) => Err(done.error),
            Err(error) if error.was_sent => {
                let message = format!("n{node} did not finish checking {}: {error}", self.url);
                return Err(Fault::new(Reason::NoQuorum, message));
            }
            Err(_) => return Ok(None),
        };
        answer.map(Some).map_err(|why| refusal(&self.url, node, writer, &why))
    }
}

/// Explains a node's failure to write, or to read the probe of `writer`.
fn refusal(url: &BucketUrl, node: u64, writer: Option<u64>, why: &str) -> Fault {
    let message = match writer {
        None => format!("n{node} cannot write to {url}: {why}"),
        Some(writer) => format!(
            "n{node} does not see what n{writer} wrote to {url}: mount one shared file system \
             there on all nodes, or use a cloud bucket ({why})"
        ),
    };
    Fault::new(Reason::BucketUnusable, message)
}

/// Refuses nodes that encrypt differently, given each one's key id.
fn check_same_key(keys: &[(u64, String)]) -> Result<(), Fault> {
    let Some([(one, key), (other, other_key)]) = keys.windows(2).find(|it| it[0].1 != it[1].1)
    else {
        return Ok(());
    };
    let message = format!(
        "n{one} encrypts with {}, n{other} with {}: give backup.keys the same first key on every \
         node",
        key_name(key),
        key_name(other_key)
    );
    Err(Fault::new(Reason::BucketUnusable, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_need_the_same_key() {
        let check = |ids: [&str; 3]| {
            let keys: Vec<_> = (1..).zip(ids.map(str::to_owned)).collect();
            check_same_key(&keys).map_err(|fault| fault.message)
        };
        assert_eq!((check(["", "", ""]), check(["a", "a", "a"])), (Ok(()), Ok(())));
        let message = check(["a", "a", ""]).unwrap_err();
        assert!(message.starts_with("n2 encrypts with key a, n3 with no key"), "{message}");
    }

    #[test]
    fn refusals_name_the_node_and_the_remedy() {
        let url = BucketUrl::parse("/mnt/b/main").unwrap();
        let unshared = refusal(&url, 2, Some(3), "it is missing");
        assert_eq!(unshared.reason, Reason::BucketUnusable);
        assert!(
            unshared.message.starts_with("n2 does not see what n3 wrote to /mnt/b/main: mount")
        );
    }
}
