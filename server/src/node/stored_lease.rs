//! Stores in `LEASE` the longest lease that the node may still owe to a leader.
//!
//! A node that restarts with a shorter lease must grant no vote until the longer one has ended. The
//! file holds milliseconds as text. It does not exist while the node has had only the default lease.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::lease::Timing;
use coracle_storage_env::fs::{Fs, read_file, write_file_atomic};

use super::context::NodeContext;

struct LeaseFile {
    fs: Arc<dyn Fs>,
    path: PathBuf,
}

/// Returns the lease of the node's earlier starts, and stores the current one: a longer one now,
/// and a shorter one once the earlier has ended.
pub(super) fn replace(ctx: &NodeContext) -> Result<Duration, String> {
    let (parts, lease) = (&ctx.parts, ctx.parts.config.raft.election_timeout_max);
    let file = LeaseFile { fs: parts.fs.clone(), path: parts.config.node.data_dir.join("LEASE") };
    let earlier = file.load().map_err(|error| {
        format!(
            "{}: {error}. Wait for the longest raft.election_timeout_max that this node has had, \
             remove the file, and start the node again",
            file.path.display()
        )
    })?;
    if lease > earlier {
        file.save(lease).map_err(|error| format!("{}: {error}", file.path.display()))?;
    } else if lease < earlier {
        let (exec, stop) = (parts.exec.clone(), ctx.stop.clone());
        let shorten = async move {
            if stop.run_until_cancelled(tokio::time::sleep(earlier)).await.is_some() {
                // If this fails, the next start only waits longer than it must.
                exec.blocking(Box::new(move || drop(file.save(lease))));
            }
        };
        parts.exec.spawn("lease", Box::pin(shorten));
    }
    Ok(earlier)
}

impl LeaseFile {
    fn load(&self) -> io::Result<Duration> {
        if !self.fs.try_exists(&self.path)? {
            return Ok(Timing::default().lease());
        }
        let bytes = read_file(&*self.fs, &self.path)?;
        let ms = str::from_utf8(&bytes).ok().and_then(|text| text.strip_suffix('\n')?.parse().ok());
        ms.map(|ms: u32| Duration::from_millis(ms.into())).ok_or(io::Error::other("it is damaged"))
    }

    fn save(&self, lease: Duration) -> io::Result<()> {
        write_file_atomic(&*self.fs, &self.path, format!("{}\n", lease.as_millis()).as_bytes())
    }
}
