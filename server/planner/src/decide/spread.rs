//! Decides whether a ring with few shards would serve more calls with another one.
//!
//! A small ring begins with one shard, which is cheapest, and whose leader does most of the work. A
//! split raises the peak in two cases:
//!
//! - The leader's node is short of processor time, and another voter could lead a part.
//! - Applying entries one after another limits the shard, as in an import, and cores are idle.
//!
//! Each split cuts off whole **fair shares**: the part of the ring that one of the possible leaders
//! should lead. Three nodes thus get thirds, where halving would leave half of the load on one.
//!
//! A split also turns batches over several entities into two-phase commits, and makes each scan over
//! several entities ask every shard. So it is withheld if those are much of the load. A number of
//! shards that an operator chose always stays.

use std::collections::BTreeMap;

use coracle_proto::limits::READS_PER_WRITE;
use coracle_proto::{layout, peer, rings, v1};
use v1::StallCause;

use super::shard_count::last_offset;
use crate::observed::ObservedState;
use crate::obstacle::Obstacle;
use crate::record_set::{RecordSet, is_voter};

/// Share of a shard's work in batches over several entities, in percent, above which a split lowers
/// the peak. With three shards for one, the busiest node spends about 0.6 times as much on a put,
/// but 2.2 times as much on such a batch. The two cancel out at a quarter.
const BATCHED_MAX_PERCENT: u64 = 25;
/// Use of its limit, in thousandths, from which a node is short of processor time.
const SHORT_FROM: u64 = 800;
/// The same use up to which a node can lead more.
const ROOM_UP_TO: u64 = 700;
/// Divisor of the leader's processor time that must be idle on such a node's machine, since a split
/// moves at least that part. Nodes on the same saturated cores have none to gain.
const MOVED_DIVISOR: u64 = 3;
/// Share of the time in thousandths from which applying entries limits a group. The rest of its
/// serial work comes on top.
pub(super) const APPLYING_MIN: u64 = 500;
/// Thousandths in one core, in one fair share, and in a whole arc.
const WHOLE: u64 = 1_000;
/// Thousandths of a fair share from which an arc is worth cutting down to one.
const WIDE_FROM: u64 = 1_400;
/// Fair shares of a ring that has only one possible leader. They apply their entries in parallel.
const LONE_SHARES: u64 = 3;
/// Shards for each fair share from which a ring gets no more here. Transfers can even them out.
const SHARDS_PER_SHARE_MAX: u64 = 2;

/// A shard whose leader limits its ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Strain {
    pub(super) shard: u64,
    pub(super) leader: u64,
    /// Whether the leader has further shards, so that a transfer may relieve it without a split.
    pub(super) may_transfer: bool,
}

/// Returns the strained shards of a ring, each with the reason against its split, if there is one.
pub(super) fn strains(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
) -> BTreeMap<Strain, Option<Obstacle>> {
    let shards: Vec<&v1::Shard> = rings::shards(&records.map, ring).collect();
    // A large ring must not visit the nodes for each of its shards.
    let shares_max = LONE_SHARES.max(rings::voters(&records.map, ring).into());
    if !records.operations.shards_asked(ring).is_default
        || shards.len() as u64 >= shares_max * SHARDS_PER_SHARE_MAX
    {
        return BTreeMap::new();
    }
    shards.iter().filter_map(|shard| strain(records, observed, shard, &shards)).collect()
}

fn strain(
    records: &RecordSet,
    observed: &ObservedState,
    shard: &v1::Shard,
    ring: &[&v1::Shard],
) -> Option<(Strain, Option<Obstacle>)> {
    let (leader, usage, own) = leader_usage(observed, shard)?;
    let others = other_leaders(records, observed, shard);
    let shares = fair_shares(others.len());
    let led: Vec<&v1::Shard> =
        ring.iter().copied().filter(|it| observed.leaders.get(&it.id) == Some(&leader)).collect();
    let widest = led.iter().max_by_key(|it| last_offset(it))?;
    let is_short = usage.busy_permille >= SHORT_FROM
        && !others.is_empty()
        && has_load(records, own)
        && led.iter().map(|it| width(it)).sum::<u64>() * shares >= WIDE_FROM;
    let cores = observed.cores.get(&leader).copied().unwrap_or(0);
    let is_serial = is_limited_by_apply(usage, own, cores) && width(shard) * shares >= WIDE_FROM;
    if !(is_short || is_serial)
        || widest.id != shard.id
        || ring.len() as u64 >= shares * SHARDS_PER_SHARE_MAX
    {
        return None;
    }
    let why = if batched_percent(own) > BATCHED_MAX_PERCENT {
        Some(format!(
            "{} % of its work is in batches or scans over several entities, which a split would \
             make slower",
            batched_percent(own)
        ))
    } else if is_serial || others.iter().any(|node| has_room(observed, node, usage)) {
        None
    } else {
        Some("no other voter has processor time to spare".to_owned())
    };
    let obstacle = why.map(|why| {
        let text = format!("s{} keeps n{leader} busy, but does not split: {why}", shard.id);
        Obstacle::new(StallCause::NoGain, text)
    });
    Some((Strain { shard: shard.id, leader, may_transfer: !is_serial && led.len() > 1 }, obstacle))
}

/// Returns whether a shard has much work in batches or scans, and is so wide that a split would
/// divide many of them for the first time.
pub(super) fn would_slow_batches(
    records: &RecordSet,
    observed: &ObservedState,
    shard: &v1::Shard,
) -> bool {
    leader_usage(observed, shard).is_some_and(|it| batched_percent(it.2) > BATCHED_MAX_PERCENT)
        && first_part(records, observed, shard).is_some()
}

/// Returns the part of a shard, in thousandths, that should lie before its split point: as many whole
/// fair shares as fit into its half, but at least one. `None` if the shard is too narrow for that,
/// or if an operator chose the number of shards.
pub(super) fn first_part(
    records: &RecordSet,
    observed: &ObservedState,
    shard: &v1::Shard,
) -> Option<u64> {
    let shares = width(shard) * fair_shares(other_leaders(records, observed, shard).len());
    let is_wide = records.operations.shards_asked(shard.ring).is_default && shares >= WIDE_FROM;
    // A quarter is added, because earlier cuts were inexact.
    is_wide.then(|| ((shares + WHOLE / 4) / (2 * WHOLE)).max(1) * WHOLE * WHOLE / shares)
}

/// Returns whether a shard's work is something else than calls, such as the imports of a restore.
/// Its histogram then says nothing about that work.
pub(super) fn has_few_calls(
    records: &RecordSet,
    observed: &ObservedState,
    shard: &v1::Shard,
) -> bool {
    leader_usage(observed, shard).is_some_and(|(_, _, own)| !has_load(records, own))
}

/// Returns a shard's leader, the usage of that node, and the shard's part in it.
fn leader_usage<'a>(
    observed: &'a ObservedState,
    shard: &v1::Shard,
) -> Option<(u64, &'a peer::ProcessorUsage, &'a peer::ReplicaUsage)> {
    let leader = *observed.leaders.get(&shard.id)?;
    let usage = observed.usage.get(&leader)?;
    Some((leader, usage, usage.replicas.iter().find(|it| it.shard == shard.id)?))
}

fn batched_percent(own: &peer::ReplicaUsage) -> u64 {
    (own.batched * 100 / (own.writes + own.reads / READS_PER_WRITE).max(1)).min(100)
}

/// Returns whether a replica has four times the load at which its halves would merge again.
fn has_load(records: &RecordSet, own: &peer::ReplicaUsage) -> bool {
    own.reads + own.writes >= records.operations.split_load()
}

/// Returns the nodes of a shard's other voters that may lead it: under a layout, those in the
/// leader's region.
fn other_leaders<'a>(
    records: &'a RecordSet,
    observed: &ObservedState,
    shard: &v1::Shard,
) -> Vec<&'a v1::Node> {
    let (regions, nodes) = (layout::of(&records.map, shard.ring), &records.map.nodes);
    let rank = |node: &v1::Node| layout::rank(regions, &node.region);
    let leader = nodes.iter().find(|node| observed.leaders.get(&shard.id) == Some(&node.id));
    let Some(leader) = leader else { return Vec::new() };
    let votes = |id: u64| shard.replicas.iter().any(|it| it.node == id && is_voter(it));
    nodes
        .iter()
        .filter(|it| it.id != leader.id && votes(it.id) && rank(it) == rank(leader))
        .collect()
}

fn fair_shares(other_leaders: usize) -> u64 {
    if other_leaders == 0 { LONE_SHARES } else { other_leaders as u64 + 1 }
}

/// Returns a shard's part of its ring, in thousandths.
fn width(shard: &v1::Shard) -> u64 {
    last_offset(shard) / (u64::MAX / WHOLE)
}

/// Returns whether a node could lead a part of what keeps another one `busy`.
fn has_room(observed: &ObservedState, node: &v1::Node, busy: &peer::ProcessorUsage) -> bool {
    let usage = observed.usage.get(&node.id).filter(|_| node.state() == v1::NodeState::Active);
    usage.is_some_and(|it| {
        it.busy_permille <= ROOM_UP_TO && it.idle_millicores >= busy.used_millicores / MOVED_DIVISOR
    })
}

/// Returns whether a replica mostly applies entries, by computing rather than by waiting for a disk,
/// while a core could do the same for another shard.
fn is_limited_by_apply(usage: &peer::ProcessorUsage, own: &peer::ReplicaUsage, cores: u32) -> bool {
    let unused = (u64::from(cores) * WHOLE).saturating_sub(usage.used_millicores);
    (APPLYING_MIN..=usage.used_millicores).contains(&own.applying_permille)
        && usage.busy_permille < SHORT_FROM
        && unused.min(usage.idle_millicores) >= WHOLE
}
