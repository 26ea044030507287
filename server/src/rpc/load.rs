//! Runs the loads of `ImportService.Load` within the node's settings and limits.
//!
//! The node never declares a file damaged or missing, because its folder may be another than the
//! caller's. It answers `NOT_ALLOWED`, and the caller reads the file itself.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::load::{self, File, LOADS_MAX, LoadError, ROUND_BYTES_MAX, Sink};
use coracle_backup::{Bucket, BucketUrl, Buckets, Error, Keys};
use coracle_proto::reason::{Fault, Outcome, Reason, Retry};
use coracle_proto::v1;
use coracle_server_request::call::context::{Priority, RequestContext};
use coracle_server_request::entry::Door;
use coracle_server_security::access::Caller;
use coracle_storage_env::exec::Exec;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::rings::check_load;
use crate::node::NodeParts;

/// The first wait before an import is repeated. It doubles up to [`RETRY_WAIT_MAX`].
const RETRY_WAIT_MIN: Duration = Duration::from_millis(50);
/// The longest such wait, unless the error asks for more.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(1);

/// The loads of a node. Nothing remains of one after its call.
pub(crate) struct Loads {
    door: Door,
    exec: Arc<dyn Exec>,
    buckets: Arc<dyn Buckets>,
    /// `backup.allow` and `backup.read`.
    readable: Vec<BucketUrl>,
    keys: Keys,
    /// `limits.request_bytes_in_flight`.
    budget_bytes: u64,
    running: Mutex<Running>,
}

/// The totals of all live [`Slot`]s.
#[derive(Default)]
struct Running {
    loads: usize,
    bytes: u64,
}

/// The place of one load, released on drop.
struct Slot<'a> {
    running: &'a Mutex<Running>,
    bytes: u64,
}

/// A request as the audit log shows it: without keys, prefixes and fences.
pub(super) struct Audited<'a>(pub(super) &'a v1::LoadRequest);

/// This node as the sink of one load.
struct NodeSink<'a> {
    loads: &'a Loads,
    caller: &'a Caller,
    ctx: RequestContext,
}

impl Loads {
    pub(crate) fn new(door: Door, parts: &NodeParts, keys: Keys) -> Loads {
        let backup = &parts.config.backup;
        Loads {
            door,
            exec: parts.exec.clone(),
            buckets: parts.buckets.clone(),
            readable: backup.allow.iter().chain(&backup.read).cloned().collect(),
            // The request's hash vouches for the file, and the caller has checked where it is from.
            keys: keys.allowing_unencrypted(),
            budget_bytes: parts.config.limits.request_bytes_in_flight,
            running: Mutex::default(),
        }
    }

    /// Runs a load until it ends or is dropped. The caller must have checked for `ADMIN`.
    pub(super) async fn run(
        &self,
        request: &v1::LoadRequest,
        caller: &Caller,
        ctx: RequestContext,
    ) -> Result<v1::LoadResponse, Fault> {
        let (map, admission) = (self.door.router().current_map()?, self.door.router().admission());
        check_load(&map, self.door.router().node(), request)?;
        let file = File::of(request).map_err(|error| Fault::invalid("file", error.to_string()))?;
        let bucket = self.open(&request.url)?;
        let sink = NodeSink { loads: self, caller, ctx };
        let bytes = file.memory_bytes(request, sink.round_bytes_max());
        admission.check_capacity(Priority::Normal, 1)?;
        let _slot = self.take_slot(bytes)?;
        let mut reservation = admission.force_reserve(0);
        reservation.resize(bytes)?;
        let loading = load::load(request, &*bucket, &self.keys, &map, &sink);
        match admission.shutdown().run_until_cancelled(loading).await {
            Some(Ok(counts)) => Ok(counts),
            Some(Err(LoadError::Import(fault))) => Err(fault),
            Some(Err(LoadError::Read(error))) => Err(self.unread(&error)),
            None => Err(Fault::new(Reason::Draining, "this node is shutting down")),
        }
    }

    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, Fault> {
        let url =
            BucketUrl::parse(url).map_err(|error| Fault::invalid("url", error.to_string()))?;
        if !self.readable.iter().any(|readable| readable.covers(&url)) {
            let message = format!(
                "neither backup.allow nor backup.read of n{} covers {url}: add this URL or one \
                 above it to backup.read on every node that loads it, and restart them",
                self.door.router().node().0
            );
            return Err(Fault::new(Reason::NotAllowed, message));
        }
        self.buckets.open(&url).map_err(|error| self.unread(&error))
    }

    /// Admits a load. Together, loads hold at most half of the memory for requests, and their
    /// imports about a quarter. The rest stays for clients.
    fn take_slot(&self, bytes: u64) -> Result<Slot<'_>, Fault> {
        let (node, bytes_max) = (self.door.router().node().0, self.budget_bytes / 2);
        if bytes > bytes_max {
            let message = format!(
                "n{node} needs {} MiB for this file, and has {} MiB for loads: raise \
                 limits.request_bytes_in_flight to twice the need",
                bytes.div_ceil(1 << 20),
                bytes_max >> 20
            );
            return Err(Fault::new(Reason::NotAllowed, message));
        }
        let mut running = self.running.lock();
        if running.loads == LOADS_MAX || running.bytes + bytes > bytes_max {
            let message =
                format!("n{node} has no room beside its {} loads: try again", running.loads);
            return Err(Fault::new(Reason::Overloaded, message));
        }
        running.loads += 1;
        running.bytes += bytes;
        Ok(Slot { running: &self.running, bytes })
    }

    fn unread(&self, error: &Error) -> Fault {
        let reason = match error {
            Error::Unavailable { .. } => Reason::Unreachable,
            _ => Reason::NotAllowed,
        };
        let message = format!("n{} cannot read the backup: {error}", self.door.router().node().0);
        Fault::new(reason, message).with_outcome(Outcome::NotApplied)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut running = self.running.lock();
        running.loads -= 1;
        running.bytes -= self.bytes;
    }
}

impl NodeSink<'_> {
    /// Repeats an import until its own deadline, since a failure costs the caller a whole file.
    async fn import_patiently(&self, request: v1::ImportRequest) -> Result<(), Fault> {
        let (ctx, mut backoff) = (self.ctx.next_page(), RETRY_WAIT_MIN);
        loop {
            let Err(fault) = self.loads.door.import(self.caller, &request, &ctx).await else {
                return Ok(());
            };
            let wait = backoff.max(Duration::from_millis(fault.retry_after_ms));
            if fault.retry() == Retry::Never || Instant::now() + wait >= ctx.deadline {
                return Err(fault);
            }
            sleep(wait).await;
            backoff = RETRY_WAIT_MAX.min(backoff * 2);
        }
    }
}

impl Sink for NodeSink<'_> {
    type Error = Fault;

    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(self.import_patiently(request))
    }

    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        self.loads.exec.background(job);
        Box::pin(std::future::ready(()))
    }

    fn round_bytes_max(&self) -> u64 {
        ROUND_BYTES_MAX.min(self.loads.budget_bytes / 4 / LOADS_MAX as u64)
    }
}

impl fmt::Debug for Audited<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let keyspaces: Vec<u32> = request.keyspaces.iter().map(|it| it.target_id).collect();
        // An invalid URL may hold a credential.
        let url = BucketUrl::parse(&request.url).map(|url| url.to_string()).unwrap_or_default();
        let file = File::of(request).map(|file| file.name().to_owned()).unwrap_or_default();
        f.debug_struct("LoadRequest")
            .field("url", &url)
            .field("file", &file)
            .field("keyspaces", &keyspaces)
            .field("version", &request.version)
            .field("check_only", &request.check_only)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use coracle_backup::manifest::{FileEntry, ObjectRef, Part};

    use super::*;

    #[test]
    fn the_audit_log_gets_the_file_but_no_key_fence_or_credential() {
        let object = ObjectRef { name: "base/1.crb".to_owned(), ..ObjectRef::default() };
        let parts = vec![Part { first_key: "alice".into(), ..Part::default() }];
        let request = v1::LoadRequest {
            url: "s3://me:secret@bucket".to_owned(),
            file: Some(load::data_file(&FileEntry { object, parts })),
            keyspaces: vec![v1::LoadKeyspace { target_id: 7, fence: 99, ..Default::default() }],
            prefix: "alice".into(),
            ..Default::default()
        };
        assert_eq!(
            format!("{:?}", Audited(&request)),
            "LoadRequest { url: \"\", file: \"base/1.crb\", keyspaces: [7], version: 0, \
             check_only: false, .. }"
        );
    }
}
