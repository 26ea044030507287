//! Chooses large or persistently hot shards for automatic splits, and their split points.
//!
//! A shard is hot if it has far more load than the others, or if its own serial work limits it.
//! In a ring with few shards, `spread` finds a hot one within seconds.
//! One that is hot because of a single key or entity is left alone: no split would help.
//!
//! A high rate alone splits no shard, because that would split evenly loaded clusters for no gain.
//! Nor does latency, which also rises with a slow disk or link.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::limits::SHARDS_MAX;
use coracle_proto::{peer, rings, v1};
use tokio::time::Instant;
use v1::{SplitBy, StallCause};

use super::spread::{self, APPLYING_MIN, Strain};
use super::{reshape, shard_count};
use crate::observed::ObservedState;
use crate::obstacle::Obstacle;
use crate::record_set::{RecordSet, is_voter};
use crate::size;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Splits in a ring from which no automatic one starts: half of all that may run, so that an operator
/// can start some too.
const TOGETHER_MAX: usize = 8;
/// Bytes of all shards below which balancing waits only for splits that are due. Copying so few
/// twice takes a second.
const AWAITED_BYTES_MIN: u64 = 32 << 20;
/// Share of the bytes, in percent, that may await a split or cleanup while the others are balanced.
/// In a large cluster, some shard nearly always does.
const UNSETTLED_MAX_PERCENT: u64 = 10;
/// Space above the reserve with which any cleanup proceeds: it rewrites one file at a time.
const CLEANUP_BYTES_MAX: u64 = 64 << 20;
/// Time for which a shard must be hot before it is split.
const HOT_FOR: Duration = Duration::from_secs(60);
/// The same for a strain that no transfer can relieve: three checks, each with new measurements.
const STRAINED_FOR: Duration = Duration::from_secs(4);
/// Backoff after a shard could not be split.
const BACKOFF: Duration = Duration::from_secs(300);
/// Backoff after its leader gave no sample, as during an election.
const SAMPLE_BACKOFF: Duration = Duration::from_secs(10);
/// Minimum load of a hot shard, in multiples of the mean shard load.
const HOT_FACTOR: u64 = 2;
/// The same in percent with the default number of shards, where twice the mean may be two thirds
/// of all load. The load must then also exceed the arc's share by as much, unlike even load.
const DEFAULT_HOT_PERCENT: u128 = 150;
/// Load that a hot shard's leader node must exceed, in percent of the mean node load.
const OVERLOAD_PERCENT: u64 = 120;
/// Least processor time of a node, in percent of the time for which its replicas apply. Applying
/// is well below two thirds of a node's work, so with less they wait for a disk or a processor.
const USED_MIN_PERCENT: u64 = 150;
/// Use of a node's cores, in percent, above which none is left for another group.
const USED_MAX_PERCENT: u64 = 75;
/// Share of the time in thousandths for which a node with idle cores may wait for a processor. With
/// more, other processes use them.
const WAITING_MAX: u64 = 100;
/// Thousandths in one core.
const CORE: u64 = 1_000;
/// Half of a shard, in thousandths.
const HALF: u64 = 500;
/// Maximum percentage of the load on either side of a load-based split.
const PART_MAX_PERCENT: u128 = 80;

/// The controller's in-memory state for automatic splits.
#[derive(Debug, Default)]
pub struct AutoSplit {
    checked_at: Option<Instant>,
    /// Time at which each hot shard became hot.
    hot_since: BTreeMap<u64, Instant>,
    /// Time at which each strain began, and what withholds its split.
    strains: BTreeMap<Strain, (Instant, Option<Obstacle>)>,
    /// Why each shard's last split did not start, and the time of its next try.
    refused: BTreeMap<u64, (Obstacle, Instant)>,
}

impl AutoSplit {
    /// Returns the next shards to split, each with its criterion. Without one, the nodes need more
    /// shards.
    pub fn next(
        &mut self,
        records: &RecordSet,
        observed: &ObservedState,
        now: Instant,
    ) -> Vec<(v1::Shard, SplitBy)> {
        if self.checked_at.is_some_and(|at| now.duration_since(at) < CHECK_INTERVAL) {
            return Vec::new();
        }
        self.checked_at = Some(now);
        let ids = rings::ids(&records.map);
        let mut hot: Vec<u64> =
            ids.clone().flat_map(|ring| hot_shards(records, ring, observed)).collect();
        hot.extend(bottlenecks(records, observed));
        self.hot_since.retain(|shard, _| hot.contains(shard));
        for shard in hot {
            self.hot_since.entry(shard).or_insert(now);
        }
        let is_shard = |id: &u64| records.map.shards.iter().any(|shard| shard.id == *id);
        self.refused.retain(|shard, (_, at)| is_shard(shard) && now < *at);
        // A strain begins anew after a backoff, so that splits for size or nodes get their turn.
        let strains = ids.clone().flat_map(|ring| spread::strains(records, ring, observed));
        let strains = strains.filter(|(strain, _)| !self.refused.contains_key(&strain.shard));
        let strains = strains.map(|(strain, obstacle)| {
            let before = self.strains.get(&strain);
            let same = before.filter(|(_, earlier)| earlier.is_some() == obstacle.is_some());
            (strain, (same.map_or(now, |(since, _)| *since), obstacle))
        });
        self.strains = strains.collect();
        ids.flat_map(|ring| self.next_in(records, ring, observed, now)).collect()
    }

    /// Returns the shards whose strain had lasted at the latest check, each with what withholds its
    /// split.
    fn lasting_strains(&self) -> impl Iterator<Item = (u64, Option<&Obstacle>)> {
        let lasting = self.strains.iter().filter(|(strain, (since, _))| {
            let wait = if strain.may_transfer { HOT_FOR } else { STRAINED_FOR };
            self.checked_at.is_some_and(|at| at.duration_since(*since) >= wait)
        });
        lasting.map(|(strain, (_, obstacle))| (strain.shard, obstacle.as_ref()))
    }

    fn next_in(
        &mut self,
        records: &RecordSet,
        ring: u64,
        observed: &ObservedState,
        now: Instant,
    ) -> Vec<(v1::Shard, SplitBy)> {
        let running = records.splits_in(ring);
        let slots = TOGETHER_MAX.saturating_sub(running.len());
        if records.operations.balancing_off || slots == 0 {
            return Vec::new();
        }
        let eligible = |shard: &&v1::Shard| !self.refused.contains_key(&shard.id);
        let shards: Vec<&v1::Shard> = rings::shards(&records.map, ring).filter(eligible).collect();
        let is_hot = |shard: &&v1::Shard| {
            let since = self.hot_since.get(&shard.id);
            (since.is_some_and(|since| now.duration_since(*since) >= HOT_FOR)
                || self.lasting_strains().any(|(id, why)| id == shard.id && why.is_none()))
                && may_split(records, observed, shard)
        };
        let hottest = shards.iter().copied().filter(is_hot);
        let hottest = hottest.min_by_key(|shard| Reverse(observed.load(shard.id)));
        // Splits by load run one at a time, so that the next decision sees their effect.
        if let Some(shard) = hottest.filter(|_| running.iter().all(|it| it.by() != SplitBy::Load)) {
            self.hot_since.remove(&shard.id);
            self.strains.retain(|strain, _| strain.shard != shard.id);
            return vec![(shard.clone(), SplitBy::Load)];
        }
        let (mut due, mut by) = (largest(records, ring, observed, &shards), SplitBy::Size);
        if due.is_empty() && observed.knows_all_nodes(records, ring, now) {
            let is_ready = |shard: &v1::Shard| may_split(records, observed, shard);
            due = shard_count::to_split(records, ring, observed, &shards, is_ready, now);
            by = SplitBy::Unspecified;
        }
        due.into_iter().take(slots).map(|shard| (shard.clone(), by)).collect()
    }

    /// Notes that a shard could not be split.
    pub fn refused(&mut self, shard: u64, why: Obstacle, now: Instant) {
        self.refused.insert(shard, (why, now + BACKOFF));
    }

    /// Notes that a shard's leader gave no sample.
    pub fn not_sampled(&mut self, shard: u64, why: &str, now: Instant) {
        let why = format!("s{shard} waits for a sample of its keys before it splits: {why}");
        self.refused.insert(shard, (Obstacle::other(why), now + SAMPLE_BACKOFF));
    }

    /// Returns why each split candidate was not split.
    pub fn reasons(&self) -> BTreeMap<u64, Obstacle> {
        let withheld = self.lasting_strains().filter_map(|(shard, why)| Some((shard, why?)));
        let refused = self.refused.iter().map(|(shard, (why, _))| (*shard, why));
        withheld.chain(refused).map(|(shard, why)| (shard, why.clone())).collect()
    }
}

/// Returns why balancing should wait, if splits would make it copy bytes twice. Before them it
/// would have to run again, and before their cleanup each half would be copied with the other's
/// keys. It does not wait for splits that cannot start or have failed, nor for a cleanup on a tight
/// disk.
pub(super) fn balance_delay(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
) -> Option<&'static str> {
    let is_own = |split: &v1::ShardSplit| rings::of_shard(&records.map, split.shard) == ring;
    let last =
        records.operations.list.iter().rev().find(|it| it.split.as_ref().is_some_and(is_own));
    if last.is_some_and(|it| it.state() != v1::OperationState::Done) {
        return None;
    }
    // A split that is withheld for load still comes for size or nodes.
    let eligible = |it: &&v1::Shard| {
        observed.split_refusals.get(&it.id).is_none_or(|why| why.cause == StallCause::NoGain)
    };
    let shards: Vec<&v1::Shard> = rings::shards(&records.map, ring).filter(eligible).collect();
    let is_ready = |shard: &v1::Shard| may_split(records, observed, shard);
    let total = records.groups_of(ring).map(|it| observed.size(it.id)).fold(0, u64::saturating_add);
    let is_awaited = total >= AWAITED_BYTES_MIN;
    let until = if is_awaited { now + shard_count::SPLIT_AFTER } else { now };
    if observed.knows_all_nodes(records, ring, now)
        && !shard_count::to_split(records, ring, observed, &shards, is_ready, until).is_empty()
    {
        return Some("the shards split for the new nodes first, once no more of them join");
    }
    let limit = size::split_bytes(records, ring, observed);
    let is_unsettled =
        |shard: &&v1::Shard| observed.size(shard.id) >= limit || observed.awaits_cleanup(shard.id);
    let unsettled = shards.into_iter().filter(is_unsettled);
    if unsettled.clone().any(|shard| has_tight_disk(observed, shard)) {
        return None;
    }
    let unsettled = unsettled.filter(|shard| is_ready(shard)).map(|shard| observed.size(shard.id));
    (is_awaited && unsettled.fold(0, u64::saturating_add) > total / 100 * UNSETTLED_MAX_PERCENT)
        .then_some("shards split, and their halves drop each other's keys, before they move")
}

/// Returns whether one of a shard's disks may lack the space for a cleanup. Only moves relieve it.
fn has_tight_disk(observed: &ObservedState, shard: &v1::Shard) -> bool {
    // Both halves rewrite the files.
    let files = observed.copy_size(shard.id).unwrap_or(0).saturating_mul(2);
    let mut disks = shard.replicas.iter().filter_map(|replica| observed.disks.get(&replica.node));
    disks.any(|disk| {
        let needed = disk.reserve.saturating_add(files.min(CLEANUP_BYTES_MAX));
        disk.capacity.saturating_sub(disk.used) < needed
    })
}

/// Returns the oversized `candidates` that may split, largest first. They share no node with each
/// other or with a running split, because a node takes part in one at a time.
fn largest<'a>(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    candidates: &[&'a v1::Shard],
) -> Vec<&'a v1::Shard> {
    let (limit, mut due) = (size::split_bytes(records, ring, observed), candidates.to_vec());
    due.retain(|shard| observed.size(shard.id) >= limit);
    due.sort_by_key(|shard| Reverse(observed.size(shard.id)));
    let running = records.splits_in(ring).into_iter();
    let running = running.filter_map(|split| reshape::find(records, split.shard));
    let mut taken: BTreeSet<u64> = running.flat_map(|it| &it.replicas).map(|it| it.node).collect();
    due.retain(|shard| {
        let is_free = shard.replicas.iter().all(|replica| !taken.contains(&replica.node))
            && may_split(records, observed, shard);
        taken.extend(shard.replicas.iter().map(|replica| replica.node).filter(|_| is_free));
        is_free
    });
    due
}

/// Returns whether a shard has no other work, and nothing is wrong with its own nodes.
fn may_split(records: &RecordSet, observed: &ObservedState, shard: &v1::Shard) -> bool {
    !shard.forming
        && shard.replicas.iter().all(|replica| !replica.joining)
        && obstacle(records, observed, shard).is_none()
        && !records.operations.is_busy(shard.id)
}

/// Returns what keeps a shard from splitting automatically.
fn obstacle(records: &RecordSet, observed: &ObservedState, shard: &v1::Shard) -> Option<Obstacle> {
    if records.map.shards.len() > SHARDS_MAX {
        return Some(Obstacle::other(format!("a cluster has at most {SHARDS_MAX} shards")));
    }
    shard.replicas.iter().find_map(|replica| {
        let node = replica.node;
        if !observed.is_available(node) {
            // A read replica stays on a lost node if no other can take it.
            is_voter(replica).then(|| Obstacle::other(format!("n{node} does not answer")))
        } else if observed.damaged.contains_key(&replica.id) {
            Some(Obstacle::other(format!("its replica on n{node} is damaged")))
        } else {
            // The halves need space to rewrite the files that they share.
            let text = || format!("the disk of n{node} is under its reserve");
            observed.full.contains(&node).then(|| Obstacle::new(StallCause::DiskSpace, text()))
        }
    })
}

/// Explains why a shard stays above the split size, if one does.
pub(super) fn waiting_reason(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
) -> Option<Obstacle> {
    let (limit, shards) =
        (size::split_bytes(records, ring, observed), rings::shards(&records.map, ring));
    shards.filter(|it| observed.size(it.id) >= limit).find_map(|shard| {
        let Obstacle { cause, text } = obstacle(records, observed, shard)?;
        Some(Obstacle::new(cause, format!("s{} waits to be split: {text}", shard.id)))
    })
}

/// Returns the shards with high absolute and relative load whose leader nodes are overloaded.
fn hot_shards(records: &RecordSet, ring: u64, observed: &ObservedState) -> Vec<u64> {
    let shards: Vec<(u64, u64)> = rings::shards(&records.map, ring)
        .map(|shard| (shard.id, observed.load(shard.id)))
        .collect();
    let total: u64 = shards.iter().fold(0, |sum: u64, (_, load)| sum.saturating_add(*load));
    let mut nodes: BTreeMap<u64, u64> = BTreeMap::new();
    // Unreachable nodes must not lower the mean, even if they are not marked gone.
    let serving = records.nodes_of(ring).filter(|node| {
        node.state() == v1::NodeState::Active && !observed.unreachable.contains_key(&node.id)
    });
    nodes.extend(serving.map(|node| (node.id, 0)));
    for (shard, load) in &shards {
        if let Some(node_load) = observed.leaders.get(shard).and_then(|node| nodes.get_mut(node)) {
            *node_load = node_load.saturating_add(*load);
        }
    }
    let count = nodes.len() as u64;
    let overloaded = |shard: u64| {
        let node_load = observed.leaders.get(&shard).and_then(|node| nodes.get(node));
        node_load.is_some_and(|node_load| {
            node_load.saturating_mul(100) > (total / count) * OVERLOAD_PERCENT
        })
    };
    let load_min = records.operations.split_load();
    let mean = total / (shards.len() as u64).max(1);
    let is_skewed = |shard: &v1::Shard, load: u64| {
        let share = (u128::from(total) * u128::from(shard_count::last_offset(shard))) >> 64;
        records.operations.shards_asked(ring).is_default
            && u128::from(load) * 100 >= share.max(mean.into()) * DEFAULT_HOT_PERCENT
    };
    let hot = rings::shards(&records.map, ring).zip(&shards).filter(|(shard, (_, load))| {
        *load >= load_min
            && (*load >= mean.saturating_mul(HOT_FACTOR) || is_skewed(shard, *load))
            && count > 1
            && overloaded(shard.id)
    });
    hot.map(|(shard, _)| shard.id).collect()
}

/// Returns the shards whose leaders spend most of their time applying entries, on nodes that could
/// do so for two halves at once. A number of shards that an operator chose stays, and so does a
/// shard whose batches would suffer.
fn bottlenecks(records: &RecordSet, observed: &ObservedState) -> Vec<u64> {
    let mut shards = Vec::new();
    for (node, work) in &observed.work {
        let cores = observed.cores.get(node).copied().unwrap_or(0);
        if !has_idle_core(work, cores) {
            continue;
        }
        let is_limited = |replica: &&peer::BusyReplica| {
            replica.applying_permille >= APPLYING_MIN
                && observed.leaders.get(&replica.shard) == Some(node)
                // Below a quarter of this, the halves would merge again.
                && observed.load(replica.shard) >= records.operations.split_load()
                && reshape::find(records, replica.shard).is_some_and(|shard| {
                    records.operations.shards_asked(shard.ring).is_default
                        && !spread::would_slow_batches(records, observed, shard)
                })
        };
        shards.extend(work.replicas.iter().filter(is_limited).map(|replica| replica.shard));
    }
    shards
}

/// Returns whether a node's replicas compute rather than wait, and leave a core unused. Otherwise
/// a split would only make entries smaller.
fn has_idle_core(work: &peer::NodeWork, cores: u32) -> bool {
    let (used, all) = (work.used_millicores, u64::from(cores) * CORE);
    let applying = work.replicas.iter().map(|replica| replica.applying_permille.min(CORE));
    let least = CORE.max(applying.sum::<u64>() * USED_MIN_PERCENT / 100);
    let most = all.saturating_sub(CORE).min(all * USED_MAX_PERCENT / 100);
    (least..most).contains(&used) && work.waiting_permille <= WAITING_MAX
}

/// Returns whether a shard that was chosen for its size holds that much in its own arc, by its
/// leader's sample. Otherwise corrects its observed size, so that other shards get their turn.
pub fn confirm_size(
    records: &RecordSet,
    observed: &mut ObservedState,
    (shard, points): (u64, &peer::SplitPoints),
    now: Instant,
) -> bool {
    let ring = rings::of_shard(&records.map, shard);
    let is_large = points.bytes >= size::split_bytes(records, ring, observed);
    if !is_large {
        observed.note_sample(shard, points.bytes, now);
    }
    is_large
}

/// Returns the point of an automatic split, or why there is none.
pub fn automatic_point(
    records: &RecordSet,
    observed: &ObservedState,
    (shard, points): (&v1::Shard, &peer::SplitPoints),
    by: SplitBy,
) -> Result<u64, Obstacle> {
    match spread::first_part(records, observed, shard).filter(|_| by == SplitBy::Load) {
        None => split_point(shard, points, by),
        Some(part) if spread::has_few_calls(records, observed, shard) => {
            Ok(shard.start + shard_count::last_offset(shard) / 1_000 * part)
        }
        Some(part) => check_inside(shard, by_load(shard, &points.load, part)?),
    }
}

/// Returns the point that halves a shard, or why there is none.
pub fn split_point(
    shard: &v1::Shard,
    points: &peer::SplitPoints,
    by: SplitBy,
) -> Result<u64, Obstacle> {
    let at = match by {
        SplitBy::Load => by_load(shard, &points.load, HALF)?,
        SplitBy::Size | SplitBy::Unspecified => points.by_size.ok_or_else(|| {
            let id = shard.id;
            let text = format!("s{id} holds too few keys to find its middle, or only one entity");
            Obstacle::new(StallCause::OneEntity, text)
        })?,
    };
    check_inside(shard, at)
}

fn check_inside(shard: &v1::Shard, at: u64) -> Result<u64, Obstacle> {
    match reshape::is_inside(shard, at) {
        true => Ok(at),
        false => Err(Obstacle::other(format!("the arc of s{} has changed: try again", shard.id))),
    }
}

/// Returns the bucket boundary that comes closest to having `part` thousandths of the load before it.
fn by_load(shard: &v1::Shard, buckets: &[peer::LoadBucket], part: u64) -> Result<u64, Obstacle> {
    let load = |bucket: &peer::LoadBucket| u128::from(bucket.reads) + u128::from(bucket.writes);
    let total: u128 = buckets.iter().map(load).sum();
    if total == 0 {
        return Err(Obstacle::other(format!("s{} has had no recent load", shard.id)));
    }
    let mut before: u128 = 0;
    let mut best: Option<(u128, u64)> = None;
    for bucket in buckets {
        let divides = before.max(total - before) * 100 <= total * PART_MAX_PERCENT;
        let error = (before * 1_000).abs_diff(total * u128::from(part));
        if bucket.start > shard.start && divides && best.is_none_or(|(least, _)| error < least) {
            best = Some((error, bucket.start));
        }
        before += load(bucket);
    }
    let peak_percent = buckets.iter().map(load).max().unwrap_or(0) * 100 / total;
    match best {
        Some((_, at)) => Ok(at),
        None => Err(Obstacle::new(
            StallCause::OneEntity,
            format!(
                "{peak_percent} % of the load of s{} is on one narrow part of its arc: a split \
                 cannot divide one key or entity",
                shard.id
            ),
        )),
    }
}

#[cfg(test)]
mod tests;
