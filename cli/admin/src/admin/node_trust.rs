//! Implements `coracle node trust`, which makes a node accept its data directory at its next start.
//!
//! A running node rewrites its start history, so the command only leaves a file for that start.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::world::now_ms;
use coracle_server_base::identity::{IDENTITY, TRUST, trust};
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TrustView {
    data_dir: String,
    trusted: bool,
}

/// Creates or removes the file, durably.
pub(super) fn run(dir: &Path, cancel: bool, output: &Output) -> Result<(), Failure> {
    fs::metadata(dir.join(IDENTITY)).map_err(|error| {
        Failure::io("find a member's data in", dir, &error)
            .next("run this on the node's machine, with its --data-dir")
    })?;
    let path = dir.join(TRUST);
    // The node may run as another user than this command.
    let share = |()| fs::set_permissions(&path, Permissions::from_mode(0o644));
    let changed =
        if cancel { fs::remove_file(&path) } else { trust(dir, now_ms()).and_then(share) };
    match changed.and_then(|()| File::open(dir)?.sync_all()) {
        Err(error) if cancel && error.kind() == ErrorKind::NotFound => {}
        other => other.map_err(|error| Failure::io("change", &path, &error))?,
    }
    let view = TrustView { data_dir: dir.display().to_string(), trusted: !cancel };
    output.item("NodeTrust", &view, || match cancel {
        true => format!("the next start checks {} as usual", view.data_dir),
        false => format!(
            "a start within an hour serves what {} holds, even if it lacks acknowledged writes. \
             Next: do the same on every node, then restart them all at once; --cancel takes it back",
            view.data_dir
        ),
    })
}
