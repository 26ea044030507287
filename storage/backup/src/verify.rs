//! Reads a whole base and reports every object that a restore could not use.
//!
//! The checks build on each other. [`Base::files`] checks that an arc's files ascend without
//! overlap and add up to the manifest's totals. [`Records`] checks that a file's records ascend and
//! match its entry in that list. This module adds that each key lies in its file's arc, and that
//! no record is newer than the base.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::ring;
use futures_util::{StreamExt, stream};

use crate::base::Base;
use crate::bucket::Bucket;
use crate::catalog::BaseName;
use crate::data::Records;
use crate::error::Error;
use crate::layout;
use crate::manifest::{FileEntry, Manifest};

/// Data files that are read at once. Each takes about 16 MiB of memory, and a thread.
const FILES_MAX: usize = 4;

/// Problems that a report lists. It only counts the rest.
pub const PROBLEMS_MAX: usize = 1000;

/// Consecutive unreachable objects after which a verification ends. Each costs a timeout, so going
/// through a large base during an outage would take days.
const UNAVAILABLE_MAX: u32 = 8;

/// The result of a verification. The base is intact if `problems` is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of intact data files.
    pub files: u64,
    /// Number of their records.
    pub records: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// One problem per bad object, in the manifest's order; the first [`PROBLEMS_MAX`].
    pub problems: Vec<Error>,
    /// Number of further problems.
    pub problems_omitted: u64,
}

impl Report {
    pub(crate) fn add(&mut self, problem: Error) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        } else {
            self.problems_omitted += 1;
        }
    }
}

/// A data file with the index of its arc, or a file list that could not be read.
struct Step {
    /// The stored bytes that it adds to the progress.
    stored_bytes: u64,
    file: Result<(usize, FileEntry), Error>,
}

/// Reads and checks every object and record of a base, and goes on after a problem. Calls
/// `progress` with the stored bytes that are done, and with their total.
pub async fn verify(base: &Base, progress: impl Fn(u64, u64)) -> Report {
    let manifest = base.manifest();
    let bounds = &Arc::new(Bounds::new(manifest));
    let steps = stream::iter(0..manifest.arcs.len()).then(|arc| steps_of(base, arc));
    let checks = steps.flat_map(stream::iter).map(|Step { stored_bytes, file }| async move {
        match file {
            Ok((arc, file)) => (stored_bytes, check_file(base, bounds, arc, file).await),
            Err(problem) => (stored_bytes, Err(problem)),
        }
    });
    let mut checks = checks.buffered(FILES_MAX).boxed();

    let (mut report, total) = (Report::default(), manifest.stored_bytes());
    let (mut done, mut unavailable) = (0_u64, 0);
    progress(0, total);
    while let Some((stored_bytes, result)) = checks.next().await {
        let is_unavailable = matches!(result, Err(Error::Unavailable { .. }));
        unavailable = if is_unavailable { unavailable + 1 } else { 0 };
        match result {
            Ok(file) => {
                report.files += 1;
                report.records += file.records();
                report.bytes += file.bytes();
            }
            Err(problem) => report.add(problem),
        }
        if unavailable == UNAVAILABLE_MAX {
            let why = format!("{UNAVAILABLE_MAX} objects in a row failed; the rest is unchecked");
            report
                .add(Error::Unavailable { object: base.bucket().url().object(base.folder()), why });
            return report;
        }
        done = done.saturating_add(stored_bytes);
        progress(done, total);
    }
    // The file lists count only here.
    progress(total, total);
    report
}

async fn steps_of(base: &Base, arc: usize) -> Vec<Step> {
    let entry = &base.manifest().arcs[arc];
    let step = |file: FileEntry| Step { stored_bytes: file.object.size, file: Ok((arc, file)) };
    match base.files(entry).await {
        Ok(files) => files.into_iter().map(step).collect(),
        Err(problem) => vec![Step { stored_bytes: entry.stored_bytes, file: Err(problem) }],
    }
}

/// Returns `file` if it is intact.
async fn check_file(
    base: &Base,
    bounds: &Arc<Bounds>,
    arc: usize,
    file: FileEntry,
) -> Result<FileEntry, Error> {
    let records = base.read(&file).await?;
    let object = base.bucket().url().object(&file.object.name);
    let check = {
        let (bounds, object) = (Arc::clone(bounds), object.clone());
        move || bounds.check(records, arc, object)
    };
    match tokio::task::spawn_blocking(check).await {
        Ok(checked) => checked.map(|()| file),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(Error::Unavailable { object, why: "the program is stopping".to_owned() }),
    }
}

/// What the manifest demands of each record.
struct Bounds {
    version: u64,
    hash_seed: u64,
    rules: BTreeMap<u32, EntityRule>,
    arcs: Vec<ring::Arc>,
}

impl Bounds {
    fn new(manifest: &Manifest) -> Self {
        const CHECKED: &str = "`Base::open` checked the manifest";
        let rules = manifest.keyspaces.iter().map(|keyspace| {
            (keyspace.id, EntityRule::from_request(keyspace.entity_rule.as_ref()).expect(CHECKED))
        });
        let arcs =
            manifest.arcs.iter().map(|arc| ring::Arc::new(arc.start, arc.end).expect(CHECKED));
        Self {
            version: manifest.version,
            hash_seed: manifest.hash_seed,
            rules: rules.collect(),
            arcs: arcs.collect(),
        }
    }

    /// Reads all records. An error does not quote the key, which may be personal data.
    fn check(&self, records: Records, arc: usize, object: String) -> Result<(), Error> {
        let arc = self.arcs[arc];
        for (number, record) in (1_u64..).zip(records) {
            let record = record?;
            let Some(rule) = self.rules.get(&record.keyspace) else {
                let why =
                    format!("record {number} is of the unlisted keyspace {}", record.keyspace);
                return Err(Error::Damaged { object, why });
            };
            if record.version > self.version {
                let why = format!("record {number} has version {}, above its base", record.version);
                return Err(Error::Damaged { object, why });
            }
            let at = ring::position(self.hash_seed, record.keyspace, rule.entity(&record.key));
            if !arc.contains(at) {
                let why = format!("record {number} has position {at}, outside its arc {arc}");
                return Err(Error::Damaged { object, why });
            }
        }
        Ok(())
    }
}

/// Records in the bucket that a base passed a verification, for the cluster's metric.
pub async fn record(bucket: &dyn Bucket, base: &BaseName, now_ms: u64) -> Result<(), Error> {
    bucket.put(&layout::verified(&base.series, now_ms, base.version), Bytes::new()).await
}
