//! Merges a moment's deltas for a command: shows the progress, and words warnings and errors.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use coracle_backup::erasures::version_ms;
use coracle_backup::last_changes::LastChanges;
use coracle_backup::merge::{self, MergeError};
use coracle_backup::moment::Moment;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, count_of, timestamp};
use coracle_cli_base::quote::printable;

use super::moment::{at_words, refusal};

/// Reads and checks all deltas of a moment, and keeps the changes of some keyspaces and a prefix.
/// Returns `None` for the moment of a base. Warns of keyspaces that have no change log.
pub(crate) async fn last_changes(
    moment: &Moment,
    keyspaces: BTreeSet<u32>,
    prefix: &[u8],
    output: &Output,
) -> Result<Option<Arc<LastChanges>>, Failure> {
    let (keyspaces, mut progress) = (logged(moment, keyspaces, output), output.progress());
    let show = |count: u64, reached: u64| {
        progress.update(|| {
            format!("{} read, up to {}", count_of(count, "change"), timestamp(version_ms(reached)))
        });
    };
    merge::last_changes(moment, keyspaces, prefix, show).await.map_err(|error| match error {
        MergeError::Deltas { error, reached } => refusal(moment, &error, reached),
        MergeError::Scratch(error) => no_room(error),
    })
}

/// Returns those of some keyspaces that have a change log, and warns of the others.
pub(crate) fn logged(
    moment: &Moment,
    mut keyspaces: BTreeSet<u32>,
    output: &Output,
) -> BTreeSet<u32> {
    for keyspace in &moment.manifest().keyspaces {
        if moment.unlogged.contains(&keyspace.id) && keyspaces.remove(&keyspace.id) {
            output.note(&printable(&format!(
                "warning: keyspace {} has no change log, so it has the keys of {}",
                keyspace.name,
                timestamp(moment.base.manifest().taken_at_ms)
            )));
        }
    }
    keyspaces
}

/// Warns that a moment lacks a deleted keyspace, although it may have another one of that name.
pub(crate) fn deletion_warning(name: &str, last: u64) -> String {
    printable(&format!(
        "warning: a keyspace {name} was deleted before that moment or shortly after it, so its \
         keys are left out; its last moment in the backup is {}",
        at_words(last)
    ))
}

fn no_room(error: io::Error) -> Failure {
    let failure = Failure::io("keep the backup's changes in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them")
}
