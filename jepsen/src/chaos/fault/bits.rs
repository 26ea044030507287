//! Injects silent corruption: flips bits in the log or in a replica's SST files, while the node is
//! down or running.

use std::path::{Path, PathBuf};

use coracle_storage::fs::faulty::Dice;

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::disk::{files, flip};
use crate::chaos::site::{Site, Target};

const BITS: usize = 3;
/// Length of the log tail left intact. The log format cannot distinguish corruption of the last
/// batch from a torn write for up to half a second; this exceeds the data written in that time.
const SPARED: usize = 1 << 20;

enum What {
    Log,
    State,
}

struct Bits(What);

pub(super) fn log() -> Box<dyn Fault> {
    Box::new(Bits(What::Log))
}

pub(super) fn state() -> Box<dyn Fault> {
    Box::new(Bits(What::State))
}

impl Fault for Bits {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let (at, mut dice) = (target.at, Dice::new(target.luck));
            let data = site.disks[at].folder().join("data");
            let (folder, ending, spared) = match self.0 {
                What::Log => (PathBuf::from("log"), "log", SPARED),
                What::State => (replica(site, target).await?, "sst", 0),
            };
            let folder = data.join(folder);
            let runs = match self.0 {
                What::Log => false,
                What::State => {
                    // Ensure that SST files exist and that all of them are in use.
                    compact(site, target).await?;
                    dice.one_in(2)
                }
            };
            if !runs {
                site.cluster.kill(at)?;
            }
            let mut files = files(&folder, ending);
            let mut why = format!("no .{ending} file found");
            while !files.is_empty() {
                let file = files.swap_remove(dice.below(files.len() as u64) as usize);
                match flip(&file, BITS, spared, &mut dice) {
                    Err(small) => why = small,
                    Ok(place) => {
                        let found = match runs {
                            true => format!("; immediate read: {:?}", compact(site, target).await),
                            false => String::new(),
                        };
                        let file = file.strip_prefix(&data).unwrap_or(&file).display();
                        return Installed::by(format!("{file}, first at byte {place}{found}"));
                    }
                }
            }
            Err(why.into())
        })
    }

    fn heal<'a>(&'a mut self, _: &'a mut Site) -> Doing<'a, Result<(), String>> {
        // The cluster repairs the damage itself.
        Box::pin(async { Ok(()) })
    }
}

/// Returns the directory of the target's replica, relative to its data directory.
async fn replica(site: &Site, target: &Target) -> Result<PathBuf, String> {
    let groups = site.cluster.status(target.at).await?.groups;
    let group = groups.iter().find(|group| group.shard == target.shard);
    let group = group.ok_or_else(|| format!("shard {} has left the node", target.shard))?;
    Ok(Path::new("shards").join(format!("{:016x}", group.replica.0)))
}

/// Compacts the target's replica.
async fn compact(site: &Site, target: &Target) -> Result<(), String> {
    let address = site.cluster.address(target.at);
    let done = site.cluster.client().admin().compact_shard(address, target.shard).await;
    done.map(drop).map_err(|error| error.to_string())
}
