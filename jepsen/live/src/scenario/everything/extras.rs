//! Starts a cluster with TLS, encryption at rest and a folder for backups, and adds the clients and
//! commands that several steps use to the testbed.

use std::fs;
use std::time::Duration;

use coracle_client::{Builder, Client, Credentials, Version};

use super::load::Load;
use super::refusals::Refusal;
use super::switchover;
use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, Setup};
use crate::testbed::{Testbed, until};

/// Nodes that stay, each in a zone of its own. The cluster starts with one more.
pub(super) const NODES: usize = 3;
const SHARDS: u32 = 4;

/// The certificate of the load.
pub(super) const APP: &str = "app";
/// The keyspace that is deleted and created again.
pub(super) const ORDERS: &str = "orders";

/// Deadline of a request; longer than any failover on a busy machine.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a command is killed; longer than its own timeouts.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Deadline for the next base; shorter than the wait for a node that has left with its part.
const BASE_TIMEOUT: Duration = Duration::from_secs(90);

/// What the steps need besides the cluster and its operator.
pub(super) struct Extras {
    pub(super) seed: u64,
    /// The absolute path of the folder for backups.
    pub(super) bucket: String,
    /// `None` unless it runs.
    pub(super) load: Option<Load>,
    /// The nodes of the standby; `None` once it is promoted.
    pub(super) standby: Option<Cluster>,
    pub(super) refusals: Vec<Refusal>,
}

/// Starts the cluster, and the nodes of its standby.
pub(super) async fn start(mut operator: Operator, seed: u64) -> Result<Testbed<Extras>, String> {
    let (setup, bucket) = prepare(&mut operator, NODES + 1).await?;
    let standby = Some(switchover::start_nodes(&operator, setup.clone()).await?);
    let extras = Extras { seed, bucket, load: None, standby, refusals: Vec::new() };
    Testbed::start(operator, setup, extras).await
}

/// Creates the nodes' certificate and key. Returns their setup, and a new folder for backups.
pub(super) async fn prepare(
    operator: &mut Operator,
    nodes: usize,
) -> Result<(Setup, String), String> {
    let bucket = operator.file("backups").display().to_string();
    if bucket.contains(char::is_whitespace) {
        return Err("pass a --dir without spaces".to_owned());
    }
    fs::create_dir(&bucket).map_err(|error| format!("{bucket}: {error}"))?;
    operator.enter_folder("certs")?;
    operator.timeout = Some(COMMAND_TIMEOUT);
    operator.run("cert new 127.0.0.1").await?;
    let node_pem = operator.file("node.pem");
    let setup = Setup {
        nodes,
        shards: SHARDS,
        settings: vec![
            operator.storage_keys()?,
            format!("backup.allow={bucket}"),
            "observability.log_filter=info".into(),
        ],
        flags: vec![vec![format!("--credentials={}", node_pem.display())]; nodes],
        ..Setup::default()
    };
    operator.credentials = Some(node_pem);
    Ok((setup, bucket))
}

impl Testbed<Extras> {
    /// Returns a builder of clients with the certificate of this name.
    pub(super) fn builder(&self, certificate: &str) -> Builder {
        self.builder_for(certificate, self.operator.endpoints.clone())
    }

    /// Returns such a builder with other seeds than the cluster's nodes.
    pub(super) fn builder_for(&self, certificate: &str, seeds: Vec<String>) -> Builder {
        let credentials = Credentials::file(self.operator.file(&format!("{certificate}.pem")));
        let builder = Client::builder().seeds(seeds).name("coracle-jepsen");
        builder.credentials(credentials).operation_timeout(REQUEST_TIMEOUT)
    }

    /// Creates a client with the certificate of this name.
    pub(super) fn client(&self, certificate: &str) -> Result<Client, String> {
        self.builder(certificate).connect_lazy().map_err(|error| error.to_string())
    }

    /// Lets a certificate read, scan and write `scope`: a keyspace, perhaps with `--prefix`.
    pub(super) async fn grant(&self, certificate: &str, scope: &str) -> Result<(), String> {
        self.operator.run(&format!("access grant scan,write {scope} --to cert:{certificate}")).await
    }

    /// Returns a version that covers every acknowledged write.
    pub(super) async fn version(&self) -> Result<Version, String> {
        let snapshot = self.client(APP)?.snapshot().await;
        snapshot.map(|it| it.version()).map_err(|error| format!("take a snapshot: {error}"))
    }

    /// Schedules the backup `main`, so often that bases meet every step.
    pub(super) async fn schedule_backup(&self) -> Result<(), String> {
        let bucket = &self.extras.bucket;
        let schedule = "--every 10s --keep 1m --continuous --accept-plain";
        self.operator.run(&format!("backup create main --to {bucket} {schedule}")).await
    }

    /// Waits until the schedule has made a base with every write that is acknowledged by now.
    pub(super) async fn wait_for_base(&self) -> Result<(), String> {
        let Version(now) = self.version().await?;
        self.wait_for_base_above(now).await
    }

    /// Waits until a base above `version` is complete.
    pub(super) async fn wait_for_base_above(&self, version: u64) -> Result<(), String> {
        let completed = until("a scheduled base is complete", BASE_TIMEOUT, async || {
            let listed = self.cluster.client().admin().backups().list().await;
            let listed = listed.map_err(|error| error.to_string())?;
            let mut bases = listed.iter().filter_map(|backup| backup.complete.as_ref());
            match bases.any(|base| base.version > version) {
                true => Ok(()),
                false => Err(format!("none is above version {version}: {listed:?}")),
            }
        });
        completed.await?;
        self.say("ok: a scheduled base is complete");
        Ok(())
    }
}
