//! Checks and starts the continuous backup of a standby that becomes the primary.

use std::time::Duration;

use coracle_backup::BucketUrl;
use coracle_cli_base::args::PromoteArgs;
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::source::parse_url;
use coracle_client::Client;
use coracle_client::admin::BackupSettings;
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;

use super::decide::{FollowerPosition, record_of};
use super::stop::{Stop, call, check, with_next};

/// Interval between bases, if the old primary cannot tell its own.
const EVERY_DEFAULT: Duration = Duration::from_secs(86_400);

/// The backup that protects the new primary.
pub(super) struct OwnBackup {
    /// The bucket without the backup's name; `None` if the operator wants no backup.
    to: Option<BucketUrl>,
    /// The old primary's settings, or the defaults.
    pub(super) settings: BackupSettings,
    /// Whether the old primary's backup is encrypted.
    pub(super) is_encrypted: bool,
    /// Whether nodes that encrypt their data may continue a plain backup.
    accepts_plain: bool,
}

impl OwnBackup {
    /// Gives it the name of the backup at `url`, which the standby follows.
    pub(super) fn new(
        args: &PromoteArgs,
        url: &str,
        standby: &v1::StandbyState,
    ) -> Result<OwnBackup, Failure> {
        let name = url.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let mut settings = BackupSettings::new(name, "");
        settings.every = Some(EVERY_DEFAULT);
        let is_encrypted = FollowerPosition::of(&record_of(standby))?.is_encrypted;
        let to = args.to.as_deref().map(parse_url).transpose()?;
        Ok(OwnBackup { to, settings, is_encrypted, accepts_plain: args.accept_plain })
    }

    /// Refuses a backup that the nodes cannot write, or only in plain text.
    pub(super) async fn check(&self, client: &Client) -> Result<(), Stop> {
        let Some(to) = &self.to else { return Ok(()) };
        let (name, url) = (self.settings.name.clone(), to.to_string());
        let encrypted = self.is_encrypted || (!self.accepts_plain && encrypts_data(client).await?);
        let step = v1::CheckBackupStep { name, url, encrypted };
        check(client, "back up the new primary", Step::CheckBackup(step)).await
    }

    /// Starts it, unless an earlier run has done so.
    pub(super) async fn start(
        self,
        client: &Client,
        promoted: &v1::StandbyState,
        output: &Output,
    ) -> Result<(), Failure> {
        let Some(to) = &self.to else {
            output.note("warning: no backup was started: coracle backup create NAME --continuous");
            return Ok(());
        };
        let failed = |stop: Stop| {
            let next = "the cluster serves, but has no backup: run this command again, if need be \
                        with another --to";
            with_next(stop, next)
        };
        let backups = client.admin().backups();
        let all = call("list the backups", || backups.list()).await.map_err(failed)?;
        if all.iter().any(|it| it.settings.continuous) {
            return Ok(());
        }
        // A run that continues after the decision has not checked it.
        self.check(client).await.map_err(failed)?;
        let mut settings = self.settings;
        (settings.url, settings.continuous) = (to.to_string(), true);
        settings.accept_plain = self.accepts_plain && !self.is_encrypted;
        // The standby lacks what the old backup left out, and a cluster refuses an unknown name.
        settings.without.retain(|name| promoted.keyspaces.iter().any(|it| it.name == *name));
        let created = call("start the backup", || backups.create(&settings)).await;
        let url = created.map_err(failed)?.url();
        output.note(&printable(&format!(
            "the backup to {url} has started, and protects the cluster once its first base is \
             complete: coracle backup status"
        )));
        Ok(())
    }
}

/// Returns whether any node that responds encrypts its data directory.
async fn encrypts_data(client: &Client) -> Result<bool, Failure> {
    let nodes = ClusterState::fetch(client).await?.snapshot.nodes;
    Ok(nodes.values().any(|it| !it.storage_key_id.is_empty()))
}
