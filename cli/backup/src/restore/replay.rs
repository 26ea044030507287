//! Turns a moment's deltas into loads that follow those of its base: change files for the nodes,
//! and inline or merged changes for the command.
//!
//! A key's changes ascend through a delta's files and then its inline changes. So if the loads get
//! ascending versions, each key ends with its last change.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::pin::pin;
use std::sync::Arc;

use coracle_backup::Error as BucketError;
use coracle_backup::delta::{Chain, Change, Delta, Deltas, Selection, State};
use coracle_backup::erasures::version_ms;
use coracle_backup::last_changes::{Entry, LastChanges};
use coracle_backup::load::change_file;
use coracle_backup::merge::Roster;
use coracle_backup::moment::Moment;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, count, timestamp};
use coracle_cli_base::world::Environment;
use coracle_proto::v1;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use crate::backup::moment::refusal;
use crate::loads::{Load, LoadError, Loader};

use super::plan::{PAGES_PER_FILE, Plan, Replay};
use super::stop::Stop;

/// Memory at which the changes that the command holds become a load. Until then they gather, so
/// that small deltas share their log entries.
const HELD_BYTES: u64 = 8 << 20;

/// Memory of a change besides its key and value.
const CHANGE_OVERHEAD_BYTES: u64 = 128;

/// A load before it has its version and filters.
pub(super) struct Work {
    pub(super) source: Source,
    pub(super) advance: Advance,
}

/// What a load reads.
pub(super) enum Source {
    BaseFile(v1::LoadFile),
    /// Its changes count above the version `after`, since deltas may overlap.
    ChangeFile {
        file: v1::LoadFile,
        after: u64,
    },
    /// Possibly none.
    Changes(Vec<Change>),
}

/// The progress that a load makes, once all earlier ones are complete too.
#[derive(Clone, Copy)]
pub(super) struct Advance {
    /// See [`Plan::bytes_all`].
    pub(super) bytes: u64,
    pub(super) files: u64,
    /// `None` if another run cannot continue right after it.
    pub(super) completes: Option<Completed>,
}

/// What a position can cover.
#[derive(Clone, Copy)]
pub(super) enum Completed {
    /// One more file of the base.
    BaseFile,
    /// The deltas up to this version.
    Deltas(u64),
    /// This many pages of the merged changes.
    Pages(usize),
}

/// Reads the deltas of a moment in order, without their files.
struct Walk<'a> {
    moment: &'a Moment,
    selection: Selection,
    /// The version up to which deltas were returned.
    reached: u64,
    deltas: Deltas,
}

impl<'a> Walk<'a> {
    fn new(moment: &'a Moment, keyspaces: &BTreeSet<u32>, after: u64) -> Walk<'a> {
        let selection = Selection { keyspaces: keyspaces.clone(), base: moment.chain.after };
        let reached = after.max(moment.chain.after);
        let chain = Chain { after: reached, ..moment.chain.clone() };
        let deltas = moment.series.deltas(&chain, Some(selection.clone()));
        Walk { moment, selection, reached, deltas }
    }

    /// Returns the next delta, with only those inline changes that count, and the bytes of all.
    async fn next(&mut self) -> Result<Option<(Delta, Arc<State>, u64)>, BucketError> {
        let (moment, after) = (self.moment, self.reached);
        let Some((mut delta, state)) = self.deltas.next().await? else { return Ok(None) };
        self.reached = delta.name.to.min(moment.chain.end);
        let inline_bytes = delta.inline.iter().map(Change::bytes).sum();
        delta.inline.retain(|change| {
            change.version > after
                && change.version <= self.reached
                && self.selection.keyspaces.contains(&change.keyspace)
        });
        Ok(Some((delta, state, inline_bytes)))
    }
}

/// Reads and checks a moment's deltas without their files. Returns `None` as soon as their keys and
/// values exceed `bytes_max`.
pub(super) async fn survey(
    plan: &Plan,
    bytes_max: u64,
    output: &Output,
) -> Result<Option<Replay>, Failure> {
    let (moment, mut progress) = (&plan.moment, output.progress());
    let mut keyspaces = plan.filled_ids();
    keyspaces.retain(|id| !moment.unlogged.contains(id));
    let (mut walk, mut roster) = (Walk::new(moment, &keyspaces, 0), Roster::new(moment));
    let mut replay = Replay { keyspaces, ..Replay::default() };
    while replay.bytes <= bytes_max {
        let after = walk.reached;
        let next = walk.next().await.map_err(|error| refusal(moment, &error, after))?;
        let Some((delta, state, inline_bytes)) = next else {
            return Ok(Some(Replay { deleted: roster.deleted(moment), ..replay }));
        };
        roster.follow(&state, after);
        let sizes = delta.files.iter().map(|file| file.bytes).chain([inline_bytes]);
        replay.bytes = sizes.fold(replay.bytes, u64::saturating_add);
        replay.files += delta.files.len() as u64;
        replay.has_changes |= !delta.files.is_empty()
            || delta.inline.iter().any(|change| change.key.starts_with(&plan.options.prefix));
        progress.update(|| format!("deltas read up to {}", timestamp(version_ms(walk.reached))));
    }
    Ok(None)
}

/// Has every change file read and checked, so that damage is found before anything changes.
pub(super) async fn check_files(
    plan: &Plan,
    replay: &Replay,
    loader: &Loader<'_>,
    output: &Output,
) -> Result<(), Failure> {
    if replay.files == 0 {
        return Ok(());
    }
    let (moment, mut progress) = (&plan.moment, output.progress());
    let url = moment.base.bucket().url().to_string();
    let loads = replayed(moment, replay, 0).map_err(LoadError::Bucket).map_ok(|work| {
        let request = v1::LoadRequest { url: url.clone(), check_only: true, ..Default::default() };
        let load = match work.source {
            Source::ChangeFile { file, .. } => {
                Load::File(v1::LoadRequest { file: Some(file), ..request })
            }
            _ => Load::Changes(request, Vec::new()),
        };
        (work.advance, load)
    });
    let (mut checked, mut files, mut reached) = (pin!(loader.run(loads)), 0, moment.chain.after);
    while let Some(result) = checked.next().await {
        let (advance, _) = result.map_err(|error| match error {
            LoadError::Bucket(error) => refusal(moment, &error, reached),
            LoadError::Cluster(error) => Failure::call("check the change files", &error),
        })?;
        if let Some(Completed::Deltas(version)) = advance.completes {
            reached = version;
        }
        files += advance.files;
        progress
            .update(|| format!("{} of {} change files checked", count(files), count(replay.files)));
    }
    Ok(())
}

/// Streams the loads of the deltas above a version.
pub(super) fn replayed<'a>(
    moment: &'a Moment,
    replay: &Replay,
    after: u64,
) -> impl Stream<Item = Result<Work, BucketError>> + use<'a> {
    let walk = Walk::new(moment, &replay.keyspaces, after);
    let replayer =
        Replayer { walk, ready: VecDeque::new(), held: Vec::new(), bytes: 0, has_ended: false };
    stream::try_unfold(replayer, |mut replayer| async move {
        while replayer.ready.is_empty() && !replayer.has_ended {
            replayer.read_delta().await?;
        }
        Ok::<_, BucketError>(replayer.ready.pop_front().map(|work| (work, replayer)))
    })
}

/// Divides deltas into loads.
struct Replayer<'a> {
    walk: Walk<'a>,
    ready: VecDeque<Work>,
    /// The inline changes since the last load.
    held: Vec<Change>,
    /// The bytes of all inline changes of those deltas, whose memory `held` shares.
    bytes: u64,
    has_ended: bool,
}

impl Replayer<'_> {
    async fn read_delta(&mut self) -> Result<(), BucketError> {
        let after = self.walk.reached;
        let Some((delta, _, inline_bytes)) = self.walk.next().await? else {
            self.has_ended = true;
            self.flush(after);
            return Ok(());
        };
        if !delta.files.is_empty() {
            self.flush(after);
        }
        self.ready.extend(delta.files.iter().map(|file| Work {
            source: Source::ChangeFile { file: change_file(file, delta.name), after },
            advance: Advance { bytes: file.bytes, files: 1, completes: None },
        }));
        self.held.extend(delta.inline);
        self.bytes += inline_bytes;
        if self.bytes + self.held.len() as u64 * CHANGE_OVERHEAD_BYTES >= HELD_BYTES {
            self.flush(self.walk.reached);
        }
        Ok(())
    }

    /// Makes a load of the held changes, which completes the deltas up to a version.
    fn flush(&mut self, reached: u64) {
        let (bytes, completes) =
            (std::mem::take(&mut self.bytes), Some(Completed::Deltas(reached)));
        let source = Source::Changes(std::mem::take(&mut self.held));
        self.ready.push_back(Work { source, advance: Advance { bytes, files: 0, completes } });
    }
}

/// Streams the loads of the merged changes, from a page on.
pub(super) fn merged(
    changes: Arc<LastChanges>,
    page: usize,
    environment: Environment,
) -> impl Stream<Item = Result<Work, Stop>> {
    let pages = MergedPages { changes, next: page, entries: Vec::new() };
    stream::try_unfold(pages, move |mut pages| {
        environment.blocking(move || match pages.next_work() {
            Ok(work) => Ok(work.map(|work| (work, pages))),
            Err(error) => {
                let what = "read the backup's changes in";
                Err(Stop::from(Failure::io(what, std::env::temp_dir(), &error)))
            }
        })
    })
}

/// Divides the merged changes into loads.
struct MergedPages {
    changes: Arc<LastChanges>,
    /// The first page that is not read.
    next: usize,
    /// The rest of the page before it. Large values divide a page among several loads.
    entries: Vec<Entry>,
}

impl MergedPages {
    fn next_work(&mut self) -> io::Result<Option<Work>> {
        let (mut held, mut memory, all) = (Vec::new(), 0, self.changes.pages());
        let mut advance = Advance { bytes: 0, files: 0, completes: None };
        while memory < HELD_BYTES {
            if self.entries.is_empty() {
                if self.next >= all {
                    break;
                }
                self.entries = self.changes.page(self.next)?;
                self.next += 1;
            }
            let Some(entry) = self.entries.pop() else { continue };
            let change = self.changes.change(entry)?;
            memory += change.bytes() + CHANGE_OVERHEAD_BYTES;
            advance.bytes += if change.value.is_some() { change.bytes() } else { 0 };
            held.push(change);
            advance.completes = self.entries.is_empty().then_some(Completed::Pages(self.next));
            if self.entries.is_empty() {
                let ends_file = self.next.is_multiple_of(PAGES_PER_FILE) || self.next == all;
                advance.files += u64::from(ends_file);
                // Ending with a page lets the position advance.
                if memory >= HELD_BYTES / 2 {
                    break;
                }
            }
        }
        Ok((!held.is_empty()).then_some(Work { source: Source::Changes(held), advance }))
    }
}
