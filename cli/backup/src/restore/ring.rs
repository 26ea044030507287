//! Chooses the ring that a restore fills, and checks where its records would go.

use coracle_backup::manifest::Manifest;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::rings::{self, Abroad};
use coracle_client::admin::RingInfo;
use coracle_proto::layout::DEFAULT_RING;

/// The ring that a restore fills.
#[derive(Clone, Debug)]
pub(super) struct TargetRing {
    pub(super) name: String,
    /// The name of the backup's ring.
    pub(super) source: String,
    /// The regions in which the backup's records belong; empty if it names none.
    pub(super) regions: Vec<String>,
    /// If accepted, the ring may have other regions. The controller checks that.
    pub(super) abroad: Abroad,
}

/// Returns the name that the backed-up ring had.
pub(super) fn source_ring(manifest: &Manifest) -> &str {
    manifest.ring.as_ref().map_or(DEFAULT_RING, |ring| &ring.name)
}

impl TargetRing {
    /// Takes the named ring, or else the backup's.
    pub(super) fn new(name: Option<&str>, abroad: &Abroad, manifest: &Manifest) -> TargetRing {
        TargetRing {
            name: name.unwrap_or(source_ring(manifest)).to_owned(),
            source: source_ring(manifest).to_owned(),
            regions: manifest.ring.as_ref().map(|ring| ring.regions.clone()).unwrap_or_default(),
            abroad: abroad.clone(),
        }
    }

    /// Fails if the cluster lacks the ring, or the command runs abroad. That holds for every
    /// restore: the command reads keys in the lists of files, and runs each load that nodes cannot.
    pub(super) fn check(&self, all: &[RingInfo], output: &Output) -> Result<(), Failure> {
        let TargetRing { name, source, regions, abroad } = self;
        if !regions.is_empty() && all.iter().all(|ring| ring.name != *name) {
            let what = format!("this cluster has no ring {name}: nothing was restored");
            let next = format!("create it first: {}", rings::create_command(name, regions));
            return Err(Failure::new(Exit::Precondition, printable(&what)).next(next));
        }
        let here = rings::regions(&rings::choose(all, Some(name), "--ring NAME")?.regions);
        if regions.is_empty() {
            return match all.len() {
                1 => Ok(()),
                _ => abroad.check_command(name, &here, output),
            };
        }
        if abroad.is_accepted && here.iter().any(|region| !regions.contains(region)) {
            output.note(&printable(&format!(
                "warning: the backup is from {}, and ring {name} is in {} here",
                regions.join(", "),
                here.join(", ")
            )));
        }
        abroad.check_command(source, regions, output)
    }
}
