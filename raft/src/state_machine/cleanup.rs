//! Drops the out-of-range keys of a *family*: the local replicas that share files after splits.
//!
//! A store sorts its keys by name, and an arc selects them by hash. So every file holds keys of
//! both halves of a split, and none can be dropped whole. The halves share the files as hard links,
//! and a file's space becomes free only when both have replaced it:
//!
//! ```text
//! one replica after the other   [AB][AB][AB]  ->  [AB][AB][AB] + [A][A][A]   half as much again
//! one file after the other      [AB][AB][AB]  ->  [A][B] + [AB][AB] + [A]    one file more
//! ```
//!
//! Each rewrite is an atomic compaction under the usual filter, so an interruption loses nothing.
//! A replica is clean once it has no file left from before the cleanup began.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Weak;

use coracle_storage::state::{DataFile, ReplicaState};

use super::applied_state::AppliedState;
use super::merge::Compacted;
use crate::apply::GroupState;
use crate::room::{Need, Room, STEP_BYTES_MAX};

/// The outcome for each member of a family, by its place among the candidates.
type Outcomes = Vec<(usize, io::Result<Compacted>)>;

/// Compacts the first candidate to its arc, together with those that share its files. A member that
/// must wait for space fails with [`io::ErrorKind::StorageFull`]. Blocks for as long as it takes to
/// rewrite them all.
pub(crate) fn clean_family(candidates: &[AppliedState], room: &Room) -> Outcomes {
    let files = |state: &AppliedState| state.data_files().unwrap_or_default();
    let inodes: BTreeSet<u64> = files(&candidates[0]).iter().map(|file| file.inode).collect();
    let mut family: Files = candidates.iter().map(files).enumerate().collect();
    family.retain(|(at, files)| *at == 0 || files.iter().any(|it| inodes.contains(&it.inode)));
    let members = family.iter().map(|(at, _)| (*at, &candidates[*at]));
    let bytes: u64 = members.clone().map(|(_, state)| state.store_bytes()).sum();
    let step = next_step(&family);
    let kept_bytes = step.as_ref().map_or(0, |step| step.need.kept_bytes);
    let whole = Need { step_bytes: bytes.min(STEP_BYTES_MAX), kept_bytes };
    // Above the bottom level, a rewrite leaves a marker for each dropped key. Those would be a
    // large part of a small store, so it gets a full compaction if there is room.
    let (is_whole, admitted) = match step {
        Some(_) if room.fits(whole) && bytes <= STEP_BYTES_MAX => (true, Ok(())),
        Some(step) => (false, room.check(step.need)),
        None => (true, room.check(whole)),
    };
    match admitted {
        // Checked before the first flush, which would leave a file at every attempt.
        Err(error) => members.map(|(at, _)| (at, Err(copy_of(&error)))).collect(),
        Ok(()) if is_whole => members.map(|(at, state)| (at, state.compact_to_arc())).collect(),
        Ok(()) => rewrite_files(members, room),
    }
}

/// Rewrites each old file in all members that have it, and then the next.
fn rewrite_files<'a>(
    members: impl Iterator<Item = (usize, &'a AppliedState)>,
    room: &Room,
) -> Outcomes {
    let mut members: BTreeMap<usize, io::Result<RewrittenReplica<'a>>> =
        members.map(|(at, state)| (at, RewrittenReplica::begin(state))).collect();
    loop {
        let old_files = members
            .iter_mut()
            .filter_map(|(at, member)| Some((*at, attempt(member, RewrittenReplica::old_files)?)));
        let Some(step) = next_step(&old_files.collect()) else { break };
        if let Err(error) = room.check(step.need) {
            members.values_mut().filter(|it| it.is_ok()).for_each(|it| *it = Err(copy_of(&error)));
            break;
        }
        for (at, file) in step.holders {
            let member = members.get_mut(&at).expect("a member has listed the file");
            attempt(member, |member| {
                member.store()?.engine().rewrite_file(file.number).map_err(io::Error::other)
            });
        }
    }
    members
        .into_iter()
        .map(|(at, member)| (at, member.and_then(RewrittenReplica::finish)))
        .collect()
}

/// Runs `act` on a member that has not failed. The others continue without one that fails.
fn attempt<'a, T>(
    member: &mut io::Result<RewrittenReplica<'a>>,
    act: impl FnOnce(&RewrittenReplica<'a>) -> io::Result<T>,
) -> Option<T> {
    act(member.as_ref().ok()?).map_err(|error| *member = Err(error)).ok()
}

fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// The files that each member has yet to rewrite.
type Files = Vec<(usize, Vec<DataFile>)>;

/// The rewrite of one file.
struct Step {
    /// The members that have the file.
    holders: Vec<(usize, DataFile)>,
    need: Need,
}

/// Picks a file. Shared ones go first, because only they may have to wait. The others may be the
/// output of an interrupted cleanup, and every further attempt would rewrite them again.
fn next_step(family: &Files) -> Option<Step> {
    let mut by_inode = BTreeMap::<u64, Vec<(usize, DataFile)>>::new();
    for (at, files) in family {
        files.iter().for_each(|file| by_inode.entry(file.inode).or_default().push((*at, *file)));
    }
    let kept = by_inode.values().filter(|holders| holders[0].1.links > holders.len() as u64);
    let kept_bytes = kept.map(|holders| holders[0].1.bytes).sum();
    let holders = by_inode.into_values().min_by_key(|it| (it[0].1.links == 1, it[0].1.number))?;
    let need = match holders[0].1 {
        DataFile { links: 1, .. } => Need::default(),
        DataFile { bytes, .. } => Need { step_bytes: bytes, kept_bytes },
    };
    Some(Step { holders, need })
}

/// A replica whose files are being rewritten. It holds no handle of its store, which would keep
/// that from closing while the other members work.
struct RewrittenReplica<'a> {
    state: &'a AppliedState,
    open_marker: Weak<()>,
    /// See [`Compacted`].
    group: GroupState,
    pause_count: u64,
    /// The highest number of a file that may hold out-of-range keys.
    newest: u64,
}

impl<'a> RewrittenReplica<'a> {
    fn begin(state: &'a AppliedState) -> io::Result<Self> {
        let Compacted { store, group, pause_count } = state.begin_cleanup()?;
        let newest = store.engine().begin_rewrites().map_err(io::Error::other)?;
        Ok(RewrittenReplica {
            state,
            open_marker: store.engine().open_marker(),
            group,
            pause_count,
            newest,
        })
    }

    /// Returns the store, unless a snapshot has replaced it or its arc has changed.
    fn store(&self) -> io::Result<ReplicaState> {
        let current = self.state.0.current.read();
        let is_same = |store: &ReplicaState| {
            store.engine().open_marker().ptr_eq(&self.open_marker)
                && current.group.has_same_arc(&self.group)
        };
        let changed = || io::Error::new(io::ErrorKind::Interrupted, "the store or its arc changed");
        current.store.clone().filter(is_same).ok_or_else(changed)
    }

    fn old_files(&self) -> io::Result<Vec<DataFile>> {
        let mut files = self.store()?.engine().data_files().map_err(io::Error::other)?;
        files.retain(|file| file.number <= self.newest);
        Ok(files)
    }

    fn finish(self) -> io::Result<Compacted> {
        Ok(Compacted { store: self.store()?, group: self.group, pause_count: self.pause_count })
    }
}

impl AppliedState {
    /// Fails if a compaction of this store alone must wait for space. It frees none of the files
    /// that the store shares. Blocks.
    pub(crate) fn check_room(&self, room: &Room) -> io::Result<()> {
        let shared = self.data_files()?.into_iter().filter(|file| file.links > 1);
        room.check(Need { step_bytes: 0, kept_bytes: shared.map(|file| file.bytes).sum() })
    }

    fn data_files(&self) -> io::Result<Vec<DataFile>> {
        self.store()?.engine().data_files().map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests;
