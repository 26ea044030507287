//! Checks, before a standby is promoted, that it can start its own continuous backup.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;

use super::state::BackupControl;
use super::{jobs, settings};

impl BackupControl {
    /// Runs the checks of a new continuous backup without recording it. Passes if the cluster has
    /// one, because a promotion then starts none.
    pub(crate) async fn check_first_continuous(
        &self,
        step: v1::CheckBackupStep,
    ) -> Result<(), Fault> {
        let backups = self.load_backups().await?;
        if backups.entries.values().any(|it| it.settings.continuous) {
            return Ok(());
        }
        let v1::CheckBackupStep { name, url, encrypted } = step;
        let wanted = v1::BackupSettings { name, url, continuous: true, ..Default::default() };
        let valid = settings::validate(wanted)?;
        jobs::admit(&backups, &valid.settings, 0)?;
        // The check of the bucket requires the same key on the other nodes.
        if encrypted && self.uploader.keys().is_empty() {
            let message = "the primary's backup is encrypted, or the standby's data is, but its \
                           nodes have no key, and would write in plain text: restart them with \
                           backup.keys, or if the primary's backup is plain, pass --accept-plain";
            return Err(Fault::new(Reason::Conflict, message));
        }
        self.check_bucket_on_nodes(&valid, 0, self.records.now_ms(), !encrypted).await.map(drop)
    }
}
