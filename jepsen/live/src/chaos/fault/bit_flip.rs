//! Injects silent corruption: flips bits in the log or in a replica's SST files, while the node is
//! down or running.

use std::path::{Path, PathBuf};

use coracle_storage_env::fs::faulty::SeededRng;

use super::{InjectError, Installed};
use crate::chaos::target::Target;
use crate::machines::disk::{files, flip};
use crate::testbed::Testbed;

const BITS: usize = 3;
/// Length of the log tail left intact. The log format cannot distinguish corruption of the last
/// batch from a torn write for up to half a second; this exceeds the data written in that time.
const INTACT_TAIL: usize = 1 << 20;

/// The files in which bits flip.
#[derive(Clone, Copy)]
pub(super) enum FileKind {
    Log,
    State,
}

/// Flips bits in one file of the target.
pub(super) async fn inject(
    testbed: &mut Testbed,
    target: &Target,
    kind: FileKind,
) -> Result<Installed, InjectError> {
    let (at, mut rng) = (target.at, SeededRng::new(target.seed));
    let data = testbed.machines.disks[at].folder().join("data");
    let (folder, ending, spared) = match kind {
        FileKind::Log => (PathBuf::from("log"), "log", INTACT_TAIL),
        FileKind::State => (replica(testbed, target).await?, "sst", 0),
    };
    let folder = data.join(folder);
    let runs = match kind {
        FileKind::Log => false,
        FileKind::State => {
            // Ensure that SST files exist and that all of them are in use.
            compact(testbed, target).await?;
            rng.one_in(2)
        }
    };
    if !runs {
        testbed.cluster.kill(at)?;
    }
    let mut files = files(&folder, ending);
    let mut why = format!("no .{ending} file found");
    while !files.is_empty() {
        let file = files.swap_remove(rng.below(files.len() as u64) as usize);
        match flip(&file, BITS, spared, &mut rng) {
            Err(small) => why = small,
            Ok(offset) => {
                let found = match runs {
                    true => {
                        format!("; immediate read: {:?}", compact(testbed, target).await)
                    }
                    false => String::new(),
                };
                let file = file.strip_prefix(&data).unwrap_or(&file).display();
                return Installed::confirmed(format!("{file}, first at byte {offset}{found}"));
            }
        }
    }
    Err(why.into())
}

/// Returns the directory of the target's replica, relative to its data directory.
async fn replica(testbed: &Testbed, target: &Target) -> Result<PathBuf, String> {
    let groups = testbed.cluster.status(target.at).await?.groups;
    let group = groups.iter().find(|group| group.shard == target.shard);
    let group = group.ok_or_else(|| format!("shard {} has left the node", target.shard))?;
    Ok(Path::new("shards").join(format!("{:016x}", group.replica.0)))
}

/// Compacts the target's replica.
pub(super) async fn compact(testbed: &Testbed, target: &Target) -> Result<(), String> {
    let address = testbed.cluster.address(target.at);
    let done = testbed.cluster.client().admin().compact_shard(address, target.shard).await;
    done.map(drop).map_err(|error| error.to_string())
}
