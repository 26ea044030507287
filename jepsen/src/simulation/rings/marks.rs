//! Searches disks, buckets and the long link for the marks with which keys and values begin.
//!
//! No disk of a run is encrypted, and its stores compress nothing. A run writes too little for the
//! log to reuse a segment, so the log still has what a store has dropped.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_backup::{Keys, object};
use coracle_jepsen_check::epilogue;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::read_file;
use parking_lot::Mutex;

use super::world::{AUDIT_FILE, Region, Ring, World};
use crate::cluster::SimCluster;

/// Bytes that are skipped at once if no mark begins in them. Most of a log's segment is empty.
const BLOCK_BYTES: usize = 256;

/// Bytes that a violation shows, from the mark on.
const SHOWN_BYTES: usize = 48;

/// The kinds of places that are searched.
const PLACES: [&str; 3] = ["data directory", "audit log", "backup"];

/// The kinds of places in which each ring's marks were rightly found.
type Seen = BTreeSet<(Ring, &'static str)>;

/// Returns the place at which the first mark that crosses the link wrongly is described.
pub(super) fn watch_link(cluster: &SimCluster, world: World) -> Arc<Mutex<Option<String>>> {
    let first: Arc<Mutex<Option<String>>> = Arc::default();
    let (found, marks) = (first.clone(), Ring::ALL.map(|ring| (ring, ring.mark())));
    cluster.net.inspect_borders(Box::new(move |from, to, region, bytes| {
        let region = [Region::Fra, Region::Iad][region];
        for (_, mark) in marks.iter().filter(|(ring, _)| !world.allows(*ring, region)) {
            if let Some(shown) = find(bytes, mark) {
                let rule = "the keys of local users stay in their ring's regions";
                found.lock().get_or_insert(format!("{rule}: {from} sends {to} {shown}"));
            }
        }
    }));
    first
}

/// Like [`search`], and fails if it does not see a ring's marks where they must be.
pub(super) fn check_search(cluster: &SimCluster, world: World) -> Result<(), String> {
    let seen = search(cluster, world)?;
    let mut all = Ring::ALL.into_iter().flat_map(|ring| PLACES.map(|place| (ring, place)));
    match all.find(|wanted| !seen.contains(wanted)) {
        Some((ring, place)) => Err(format!("the search finds marks: no {place} has one of {ring}")),
        None => Ok(()),
    }
}

/// Fails with the first mark on a disk outside its ring's regions, or in another ring's backup.
pub(super) fn search(cluster: &SimCluster, world: World) -> Result<Seen, String> {
    let ([data, audit, backup], mut seen) = (PLACES, Seen::new());
    let mut inspect = |place, name: &str, bytes: &[u8], allows: &dyn Fn(Ring) -> bool| {
        for ring in Ring::ALL {
            if !allows(ring) {
                if let Some(shown) = find(bytes, &ring.stem()) {
                    return Err(format!("no {place} has a foreign key or value: {name}: {shown}"));
                }
            } else if !seen.contains(&(ring, place)) && find(bytes, &ring.stem()).is_some() {
                seen.insert((ring, place));
            }
        }
        Ok(())
    };
    for at in 0..cluster.len() {
        let (files, region) = (cluster.files(at), world.region_of(at));
        let mut paths = vec![PathBuf::from("/data"), PathBuf::from(AUDIT_FILE)];
        while let Some(path) = paths.pop() {
            if let Ok(names) = files.read_dir(&path) {
                paths.extend(names.iter().map(|name| path.join(name)));
            } else if let Ok(bytes) = read_file(&files, &path) {
                let place = if path == Path::new(AUDIT_FILE) { audit } else { data };
                let name =
                    format!("{} on {} in {}", path.display(), cluster.name(at), region.name());
                inspect(place, &name, &bytes, &|ring| world.allows(ring, region))?;
            }
        }
    }
    for (url, stored) in cluster.buckets.objects() {
        let bytes = object::content(stored.clone(), &Keys::default());
        let allows = |ring: Ring| {
            let of_epilogue = format!("{}/{}", ring.home().bucket(), epilogue::NAME);
            [ring.backup_url(), of_epilogue].iter().any(|folder| url.starts_with(folder))
        };
        inspect(backup, &url, bytes.as_deref().unwrap_or(&stored), &allows)?;
    }
    Ok(seen)
}

/// Formats the first occurrence of a mark, with what follows it.
fn find(bytes: &[u8], mark: &str) -> Option<String> {
    let mark = mark.as_bytes();
    let blocks = bytes.chunks(BLOCK_BYTES).enumerate().filter(|(_, it)| it.contains(&mark[0]));
    let mut starts = blocks.flat_map(|(at, it)| at * BLOCK_BYTES..at * BLOCK_BYTES + it.len());
    let start = starts.find(|at| bytes[*at] == mark[0] && bytes[*at..].starts_with(mark))?;
    Some(bytes[start..bytes.len().min(start + SHOWN_BYTES)].escape_ascii().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_found_across_blocks_and_only_whole() {
        let (mark, mut bytes) = (Ring::Us.mark(), vec![0; 2 * BLOCK_BYTES - 2]);
        bytes.extend(Ring::Us.travel_mark().as_bytes());
        assert_eq!(find(&bytes, &mark), None);
        assert_eq!(find(&bytes, &Ring::Us.stem()), Some(Ring::Us.travel_mark()));
        bytes.extend(mark.as_bytes());
        assert_eq!(find(&bytes, &mark), Some(mark));
    }
}
