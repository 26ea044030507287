//! Finds the programs and the monitoring files under test.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cluster::process::server_binary;

/// The folder `deploy` of the checkout from which the harness was built.
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");

/// What every case uses. The paths are absolute, because commands run in another directory.
#[derive(Clone, Debug)]
pub(super) struct Inputs {
    pub(super) program: PathBuf,
    /// Binary of the release before.
    pub(super) from: Option<PathBuf>,
    pub(super) prometheus: PathBuf,
    /// The folder with the rules and the dashboard.
    pub(super) monitoring: PathBuf,
    /// Whether the rules keep their `for`.
    pub(super) is_real_time: bool,
}

impl Inputs {
    /// Checks that the programs exist. Without `prometheus`, `deploy/tool` may download it.
    pub(super) fn find(
        program: Option<PathBuf>,
        from: Option<PathBuf>,
        prometheus: Option<PathBuf>,
        is_real_time: bool,
    ) -> Result<Inputs, String> {
        Ok(Inputs {
            program: existing(server_binary(program)?)?,
            from: from.map(existing).transpose()?,
            prometheus: existing(prometheus.map_or_else(fetch_prometheus, Ok)?)?,
            monitoring: Path::new(DEPLOY).join("monitoring"),
            is_real_time,
        })
    }
}

fn existing(path: PathBuf) -> Result<PathBuf, String> {
    path.canonicalize().map_err(|error| format!("{}: {error}", path.display()))
}

fn fetch_prometheus() -> Result<PathBuf, String> {
    let mut command = Command::new(Path::new(DEPLOY).join("tool"));
    let ended = command.arg("prometheus").stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    match ended {
        Ok(ended) if ended.status.success() => {
            Ok(PathBuf::from(String::from_utf8_lossy(&ended.stdout).trim()))
        }
        _ => Err("`deploy/tool prometheus` failed: pass --prometheus FILE".to_owned()),
    }
}
