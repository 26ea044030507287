//! Derives a ring's layout, its replicas in each region, from an operator's options, and judges
//! nodes and moves by it.
//!
//! A layout lists the regions with voters first, in the order in which leaders prefer them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::limits::check_learners;
use crate::rings;
use crate::v1::{self, NodeState, RegionReplicas, ReplicaRole, Survive};

/// The name of the ring that always exists.
pub const DEFAULT_RING: &str = "default";

/// Zones, or regions, that a majority needs to outlast the loss of any one.
const DOMAINS_MIN: usize = 3;

/// A zone. Zones of one name in two regions are different zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Zone<'a> {
    /// The region that contains it; empty if none of its nodes names one.
    pub region: &'a str,
    /// Its name within the region.
    pub name: &'a str,
}

/// Writes `a of fra`, or `a` without a region.
impl fmt::Display for Zone<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.region {
            "" => f.write_str(self.name),
            region => write!(f, "{} of {region}", self.name),
        }
    }
}

/// Returns the zone of each node, by its id.
///
/// A node without a region shares the zone of the first node that has a region and the same name of
/// a zone. Otherwise each zone would count as two while its nodes get their region one by one.
pub fn zones<'a>(nodes: impl IntoIterator<Item = &'a v1::Node> + Clone) -> BTreeMap<u64, Zone<'a>> {
    let mut first: BTreeMap<&str, &str> = BTreeMap::new();
    for node in nodes.clone().into_iter().filter(|it| !it.region.is_empty() && !has_left(it)) {
        first.entry(&node.zone).or_insert(&node.region);
    }
    let zone = |node: &'a v1::Node| {
        let region = match node.region.as_str() {
            "" => first.get(node.zone.as_str()).copied().unwrap_or_default(),
            region => region,
        };
        (node.id, Zone { region, name: &node.zone })
    };
    nodes.into_iter().map(zone).collect()
}

/// Returns the layout of a ring. Only `default` can have none, and it is then empty.
pub fn of(map: &v1::ShardMap, ring: u64) -> &[RegionReplicas] {
    let ring = map.rings.iter().find(|it| it.id == ring);
    ring.map(|ring| ring.regions.as_slice()).unwrap_or_default()
}

/// Records the layout of a ring that exists. That of `default` replaces the settings for voters and
/// read replicas.
pub fn set(map: &mut v1::ShardMap, ring: u64, regions: Vec<RegionReplicas>) {
    if ring == rings::DEFAULT {
        map.replicas = regions.iter().map(|region| region.voters).sum();
        map.read_replicas.clear();
        if map.rings.iter().all(|it| it.id != ring) {
            map.rings.insert(0, v1::Ring { name: DEFAULT_RING.to_owned(), ..v1::Ring::default() });
        }
    }
    if let Some(entry) = map.rings.iter_mut().find(|it| it.id == ring) {
        entry.regions = regions;
    }
}

/// Returns the failure that a layout is made to survive.
pub fn goal(layout: &[RegionReplicas]) -> Survive {
    match layout.iter().filter(|region| region.voters > 0).count() {
        0 => Survive::Unspecified,
        1 => Survive::Zone,
        _ => Survive::Region,
    }
}

/// Returns how much leaders prefer a region: 0 is the home, and unlisted regions come last.
pub fn rank(layout: &[RegionReplicas], region: &str) -> usize {
    layout.iter().position(|it| it.region == region).unwrap_or(layout.len())
}

/// Applies `options` to the `current` layout, which may be empty. The error is for the operator.
pub fn resolve(
    current: &[RegionReplicas],
    options: &v1::LayoutOptions,
) -> Result<Vec<RegionReplicas>, String> {
    let voting = current.iter().filter(|region| region.voters > 0);
    let names: Vec<&String> = match options.regions.is_empty() {
        true => voting.map(|it| &it.region).collect(),
        false => options.regions.iter().collect(),
    };
    let survive = match (options.survive(), goal(current)) {
        (Survive::Unspecified, Survive::Unspecified) if names.len() > 1 => Survive::Region,
        (Survive::Unspecified, Survive::Unspecified) => Survive::Zone,
        (Survive::Unspecified, survive) | (survive, _) => survive,
    };
    let voters = match (options.voters, survive) {
        (0, _) if survive == goal(current) => current.iter().map(|region| region.voters).sum(),
        (0, Survive::Region) => 5,
        (0, _) => 3,
        (voters, _) => voters,
    };
    check_shape(&names, survive, voters)?;
    let regions = names.len() as u32;
    let share = |(name, at): (&String, u32)| RegionReplicas {
        region: name.clone(),
        voters: voters / regions + u32::from(at < voters % regions),
        read_replicas: 0,
    };
    let mut layout: Vec<RegionReplicas> = names.into_iter().zip(0_u32..).map(share).collect();
    for wanted in current.iter().chain(&options.read_replicas) {
        match layout.iter().position(|it| it.region == wanted.region) {
            Some(at) => layout[at].read_replicas = wanted.read_replicas,
            None => layout.push(RegionReplicas { voters: 0, ..wanted.clone() }),
        }
    }
    layout.retain(|region| region.voters > 0 || region.read_replicas > 0);
    let read_replicas = layout.iter().map(|region| u64::from(region.read_replicas)).sum();
    check_learners(read_replicas).map_err(|error| error.to_string())?;
    Ok(layout)
}

fn check_shape(names: &[&String], survive: Survive, voters: u32) -> Result<(), String> {
    let count = names.len();
    let why = match survive {
        _ if count == 0 => "the ring has no layout yet: name its regions with --regions".to_owned(),
        _ if names.iter().collect::<BTreeSet<_>>().len() < count => {
            "a region is named twice in --regions".to_owned()
        }
        _ if voters != 3 && voters != 5 => format!("a layout has 3 or 5 voters, not {voters}"),
        Survive::Zone if count > 1 => format!(
            "--survive zone keeps all voters in one region, not in {count}: name one in --regions \
             and others in --read-replicas, or pass --survive region"
        ),
        Survive::Region if count < DOMAINS_MIN => format!(
            "surviving a region takes {DOMAINS_MIN} regions, not {count}: name more in --regions, \
             or one with --survive zone"
        ),
        _ if count > voters as usize => {
            format!("{voters} voters cannot be in {count} regions: name fewer in --regions")
        }
        _ => return Ok(()),
    };
    Err(why)
}

/// Checks that the nodes that stay can hold a layout. The error is for the operator.
pub fn check_nodes(layout: &[RegionReplicas], nodes: &[v1::Node]) -> Result<(), String> {
    let staying =
        || nodes.iter().filter(|it| !has_left(it) && it.state() != NodeState::Decommissioning);
    if let Some(node) = staying().find(|node| node.region.is_empty()) {
        return Err(format!(
            "n{} at {} names no region: restart it with --region",
            node.id, node.address
        ));
    }
    for RegionReplicas { region, voters, read_replicas } in layout {
        let there = || staying().filter(|node| node.region == *region);
        let (found, needed) = (there().count(), (voters + read_replicas) as usize);
        if found == 0 {
            let known: BTreeSet<&str> = staying().map(|node| node.region.as_str()).collect();
            let known = Vec::from_iter(known).join(", ");
            return Err(format!("no node is in region {region:?}; the regions are {known}"));
        }
        if found < needed {
            let fewer = if *voters == 2 { ", or pass --voters 3" } else { "" };
            return Err(format!(
                "region {region} needs {needed} nodes, one for each replica of a shard, and has \
                 {found}: start more with --region {region}{fewer}"
            ));
        }
        let zones = there().map(|node| &node.zone).collect::<BTreeSet<_>>().len();
        if goal(layout) == Survive::Zone && *voters > 0 && zones < DOMAINS_MIN {
            return Err(format!(
                "surviving a zone takes {DOMAINS_MIN} zones, and region {region} has {zones}: \
                 start nodes there with another --zone"
            ));
        }
    }
    Ok(())
}

fn has_left(node: &v1::Node) -> bool {
    matches!(node.state(), NodeState::Gone | NodeState::Decommissioned)
}

/// Returns a node's region; empty if it names none or is unknown.
pub fn region_of(map: &v1::ShardMap, node: u64) -> &str {
    map.nodes.iter().find(|it| it.id == node).map_or("", |node| node.region.as_str())
}

/// Counts a shard's voters in each region that has some.
pub fn voters_by_region<'a>(map: &'a v1::ShardMap, shard: &v1::Shard) -> BTreeMap<&'a str, u32> {
    let mut counts = BTreeMap::new();
    for voter in shard.replicas.iter().filter(|it| it.role() == ReplicaRole::Voter) {
        *counts.entry(region_of(map, voter.node)).or_default() += 1;
    }
    counts
}

/// Returns whether a shard has just the voters that the layout asks for, or there is no layout.
pub fn is_met(map: &v1::ShardMap, shard: &v1::Shard) -> bool {
    let voting = of(map, shard.ring).iter().filter(|region| region.voters > 0);
    let wanted: BTreeMap<&str, u32> = voting.map(|it| (it.region.as_str(), it.voters)).collect();
    wanted.is_empty() || wanted == voters_by_region(map, shard)
}

/// Returns the nodes outside the regions that have voters. A ring without a layout, which is then the
/// only one, keeps off them, or the start of a distant node would move data abroad.
pub fn nodes_abroad(map: &v1::ShardMap) -> BTreeSet<u64> {
    if !of(map, rings::DEFAULT).is_empty() || map.nodes.iter().all(|node| node.region.is_empty()) {
        return BTreeSet::new();
    }
    let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
    let voters = replicas.filter(|replica| replica.role() == ReplicaRole::Voter);
    let hosts: BTreeSet<u64> = voters.map(|voter| voter.node).collect();
    let regions: BTreeSet<&str> = hosts.into_iter().map(|node| region_of(map, node)).collect();
    let abroad = map.nodes.iter().filter(|node| !regions.contains(node.region.as_str()));
    abroad.map(|node| node.id).collect()
}

/// Checks the move of a voter between nodes, where 0 is none. It must stay in its region or bring
/// the shard closer to its layout, and must not let a single region commit writes.
pub fn check_move(map: &v1::ShardMap, shard: u64, from: u64, to: u64) -> Result<(), String> {
    let layout = of(map, rings::of_shard(map, shard));
    let (source, target) = (region_of(map, from), region_of(map, to));
    if to == 0 {
        return check_removal(map, shard, source);
    }
    if from != 0 && source == target {
        return Ok(());
    }
    if nodes_abroad(map).contains(&to) {
        return Err(format!("n{to} is outside the regions of the ring: see coracle ring set"));
    }
    let entry = map.shards.iter().find(|it| it.id == shard);
    let Some(entry) = entry.filter(|_| !layout.is_empty()) else { return Ok(()) };
    let counts = voters_by_region(map, entry);
    let has = |region: &str| counts.get(region).copied().unwrap_or(0);
    let wants = |region: &str| layout.get(rank(layout, region)).map_or(0, |it| it.voters);
    if has(target) >= wants(target) || (from != 0 && has(source) <= wants(source)) {
        return Err(format!(
            "a voter of s{shard} on n{to} would break the ring's layout: keep it in its region, \
             or see coracle ring set"
        ));
    }
    let before: u32 = counts.values().sum();
    let was_spread = before >= 3 && counts.values().all(|voters| 2 * voters <= before);
    let is_quorum = 2 * (has(target) + 1) > before + u32::from(from == 0);
    match goal(layout) == Survive::Region && was_spread && is_quorum {
        true => Err(format!("region {target} alone would be a majority of s{shard}")),
        false => Ok(()),
    }
}

/// Checks the removal of a voter from a region that has too many. Its plan has counted on earlier
/// moves, which may have failed.
fn check_removal(map: &v1::ShardMap, shard: u64, source: &str) -> Result<(), String> {
    let layout = of(map, rings::of_shard(map, shard));
    let entry = map.shards.iter().find(|it| it.id == shard);
    let Some(entry) = entry.filter(|_| goal(layout) == Survive::Region) else { return Ok(()) };
    let mut counts = voters_by_region(map, entry);
    let before: u32 = counts.values().sum();
    let was_spread = before >= 3 && counts.values().all(|voters| 2 * voters <= before);
    let wanted = layout.get(rank(layout, source)).map_or(0, |it| it.voters);
    match counts.get_mut(source) {
        Some(voters) if was_spread && *voters > wanted => *voters -= 1,
        _ => return Ok(()),
    }
    match counts.into_iter().find(|(_, voters)| 2 * voters > before - 1) {
        Some((region, _)) => Err(format!("region {region} alone would be a majority of s{shard}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(regions: &str, survive: Survive, voters: u32) -> v1::LayoutOptions {
        let regions = regions.split_terminator(',').map(str::to_owned).collect();
        v1::LayoutOptions { regions, survive: survive.into(), voters, read_replicas: Vec::new() }
    }

    fn text(layout: &[RegionReplicas]) -> String {
        let part = |it: &RegionReplicas| format!("{}{}+{}", it.region, it.voters, it.read_replicas);
        layout.iter().map(part).collect::<Vec<_>>().join(" ")
    }

    /// Builds a map with n1 and n2 in a, n3 and n4 in b, n5 and n6 in c, and one shard.
    fn map_with(voters: &[u64]) -> v1::ShardMap {
        let node = |(region, id): (char, u64)| v1::Node {
            id,
            zone: format!("z{id}"),
            region: region.to_string(),
            ..Default::default()
        };
        let role: i32 = ReplicaRole::Voter.into();
        let replicas = voters.iter().map(|&node| v1::Replica { node, role, ..Default::default() });
        v1::ShardMap {
            nodes: "aabbcc".chars().zip(1_u64..).map(node).collect(),
            shards: vec![v1::Shard { id: 1, replicas: replicas.collect(), ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn options_change_only_what_they_name() {
        let mut first = options("a,b,c", Survive::Unspecified, 0);
        first.read_replicas.push(RegionReplicas {
            region: "d".into(),
            voters: 9,
            read_replicas: 1,
        });
        let layout = resolve(&[], &first).unwrap();
        assert_eq!(text(&layout), "a2+0 b2+0 c1+0 d0+1");
        let after = |regions, survive, voters| {
            text(&resolve(&layout, &options(regions, survive, voters)).unwrap())
        };
        assert_eq!(after("b,a,c", Survive::Unspecified, 0), "b2+0 a2+0 c1+0 d0+1");
        assert_eq!(after("", Survive::Unspecified, 3), "a1+0 b1+0 c1+0 d0+1");
        assert_eq!(after("d", Survive::Zone, 0), "d3+1");
    }

    #[test]
    fn impossible_layouts_are_refused_with_the_reason() {
        let nodes = map_with(&[]).nodes;
        for (regions, survive, voters, why) in [
            ("", Survive::Zone, 0, "name its regions"),
            ("a,b", Survive::Region, 0, "takes 3 regions"),
            ("a,b", Survive::Zone, 0, "in one region"),
            ("a,b,a", Survive::Region, 0, "twice"),
            ("a,b,c", Survive::Region, 4, "3 or 5"),
            ("a,b,c,d", Survive::Region, 3, "name fewer"),
            ("a,b,x", Survive::Region, 0, "the regions are a, b, c"),
            ("a", Survive::Zone, 0, "needs 3 nodes"),
        ] {
            let layout = resolve(&[], &options(regions, survive, voters));
            let error = layout.and_then(|layout| check_nodes(&layout, &nodes)).unwrap_err();
            assert!(error.contains(why), "{regions}: {error}");
        }
    }

    #[test]
    fn a_zone_is_known_by_its_region_and_name() {
        let node = |((region, zone), id): ((&str, &str), u64)| v1::Node {
            id,
            zone: zone.to_owned(),
            region: region.to_owned(),
            ..Default::default()
        };
        let labels = [("", "a"), ("fra", "a"), ("ams", "a"), ("", "b")];
        let nodes: Vec<v1::Node> = labels.into_iter().zip(1_u64..).map(node).collect();
        let found: Vec<String> = zones(&nodes).values().map(Zone::to_string).collect();
        assert_eq!(found, ["a of fra", "a of fra", "a of ams", "b"]);
    }

    #[test]
    fn a_removal_after_a_failed_move_makes_no_region_a_majority() {
        for (voters, is_safe) in [([1, 2, 3, 5], false), ([1, 6, 3, 5], true)] {
            let mut map = map_with(&voters);
            map.nodes[5].region = "d".to_owned();
            set(&mut map, 0, resolve(&[], &options("a,b,d", Survive::Region, 3)).unwrap());
            assert_eq!(check_move(&map, 1, 5, 0).is_ok(), is_safe, "{voters:?}");
        }
    }

    #[test]
    fn a_voter_leaves_its_region_only_towards_the_layout() {
        let mut map = map_with(&[1, 2, 3]);
        assert!(check_move(&map, 1, 1, 4).is_ok() && check_move(&map, 1, 1, 5).is_err());
        set(&mut map, 0, resolve(&[], &options("a,b,c", Survive::Region, 3)).unwrap());
        assert!(check_move(&map, 1, 1, 5).is_ok() && check_move(&map, 1, 3, 4).is_ok());
        assert!(check_move(&map, 1, 3, 5).is_err() && check_move(&map, 1, 0, 4).is_err());
        let mut map = map_with(&[1, 3, 5]);
        map.nodes[5].region = "d".to_owned();
        set(&mut map, 0, resolve(&[], &options("a,b,d", Survive::Region, 5)).unwrap());
        assert!(check_move(&map, 1, 5, 2).unwrap_err().contains("majority"));
        assert!(check_move(&map, 1, 0, 2).is_ok() && check_move(&map, 1, 5, 6).is_ok());
    }
}
