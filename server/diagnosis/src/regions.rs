//! Sums up a snapshot by region: nodes, leaders, round trips, and how far the layout is met.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::{layout, v1};

use super::health::Health;
use super::reach;
use super::snapshot::Snapshot;
use super::view::View;

/// A round trip may exceed the configured one by this much. Busy nodes in one room measure a few
/// milliseconds, which the timeouts allow for.
const ROUND_TRIP_SLACK: Duration = Duration::from_millis(10);
/// The limit of the setting `raft.round_trip`, in milliseconds.
const ROUND_TRIP_MAX_MS: u128 = 400;

/// The way from one region to another.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Link {
    /// The lowest round trip between any two of their nodes; `None` if none was measured.
    pub round_trip: Option<Duration>,
    /// Bytes recently sent per second.
    pub bytes_per_second: u64,
}

/// One region.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Region {
    /// Its name.
    pub name: String,
    /// Its members.
    pub nodes: Vec<u64>,
    /// Number of those that are not known to be down.
    pub nodes_up: usize,
    /// Voters per shard in the layout.
    pub voters: u32,
    /// Read replicas per shard in the layout.
    pub read_replicas: u32,
    /// Number of shards that it leads, without the meta group.
    pub leaders: usize,
    /// Whether it is the first of the layout.
    pub is_home: bool,
    /// The ways to other regions, by their names.
    pub links: BTreeMap<String, Link>,
}

/// The regions of a cluster.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Regions {
    /// Those of the layout in its order, then the others by name. Empty if no node names one.
    pub list: Vec<Region>,
    /// Number of shards, without the meta group.
    pub shards: usize,
    /// Number of those whose voters are in the regions that the layout asks for.
    pub shards_in_layout: usize,
    /// The round trip that the timeouts allow for.
    pub round_trip_allowed: Duration,
    /// Whether there are several regions, and a node may restart without stopping a shard.
    may_restart: bool,
    /// The pairs of running nodes without contact.
    cut_links: BTreeSet<(u64, u64)>,
}

impl Regions {
    /// Sums up a snapshot.
    pub fn of(snapshot: &Snapshot) -> Regions {
        Regions::of_view(&View::new(snapshot))
    }

    pub(super) fn of_view(view: &View<'_>) -> Regions {
        let Some(map) = &view.snapshot.map else { return Regions::default() };
        let wanted = layout::of(map);
        let named = view.members.values().map(|node| node.region.as_str());
        let all = named.chain(wanted.iter().map(|it| it.region.as_str()));
        let mut names: Vec<&str> = all.filter(|name| !name.is_empty()).collect();
        names.sort_unstable_by_key(|name| (layout::rank(wanted, name), *name));
        names.dedup();
        let shards = || map.shards.iter().filter(|shard| shard.id != 0);
        Regions {
            cut_links: reach::cut_links(view),
            may_restart: names.len() > 1 && Health::of_view(view).nodes_to_lose > 0,
            list: names.into_iter().map(|name| region(view, wanted, name)).collect(),
            shards: shards().count(),
            shards_in_layout: shards().filter(|shard| layout::is_met(map, shard)).count(),
            round_trip_allowed: Duration::from_millis(map.round_trip_ms.into()),
        }
    }

    /// Describes a broken link between two nodes of the regions for which `counts` holds.
    pub fn broken_link(&self, counts: impl Fn(&str) -> bool) -> Option<String> {
        let region = |node: u64| {
            let found = self.list.iter().find(|it| it.nodes.contains(&node));
            found.map(|it| it.name.as_str()).filter(|name| counts(name))
        };
        self.cut_links.iter().find_map(|(one, other)| {
            let (here, there) = (region(*one)?, region(*other)?);
            Some(format!(
                "n{one} in {here} has no contact with n{other} in {there}: repair the network \
                 between them"
            ))
        })
    }

    /// Returns the evidence and the remedy if two regions are further apart than the timeouts allow
    /// for. Only regions for which `counts` holds are compared.
    pub fn too_distant(&self, counts: impl Fn(&str) -> bool) -> Option<(String, String)> {
        let links = self.list.iter().flat_map(|from| {
            from.links.iter().filter_map(move |(to, link)| Some((link.round_trip?, &from.name, to)))
        });
        let links = links.filter(|(_, from, to)| counts(from.as_str()) && counts(to.as_str()));
        let (longest, from, to) = links.max()?;
        if longest <= self.round_trip_allowed + ROUND_TRIP_SLACK {
            return None;
        }
        let (measured, allowed) = (longest.as_millis(), self.round_trip_allowed.as_millis());
        // A tenth more, so that a slightly longer route needs no restart.
        let needed = (measured + measured / 10).next_multiple_of(10).min(ROUND_TRIP_MAX_MS);
        let evidence = format!(
            "the round trip between {from} and {to} takes {measured} ms, and the timeouts allow \
             for {allowed} ms"
        );
        let remedy = if allowed >= needed || measured > needed + ROUND_TRIP_SLACK.as_millis() {
            format!("choose closer regions: no setting allows for more than {needed} ms")
        } else if self.may_restart {
            format!("restart the nodes one by one with --round-trip {needed}ms")
        } else {
            format!(
                "a restart could stop shards now; once coracle status says that the cluster can \
                 lose a node, give one node after the other --round-trip {needed}ms"
            )
        };
        Some((evidence, remedy))
    }
}

/// Returns a member's region; empty if it names none or has left.
pub(super) fn region_of<'a>(view: &View<'a>, node: u64) -> &'a str {
    view.members.get(&node).copied().map_or("", |node| node.region.as_str())
}

fn region(view: &View<'_>, wanted: &[v1::RegionReplicas], name: &str) -> Region {
    let is_here = |node: &u64| region_of(view, *node) == name;
    let nodes: Vec<u64> = view.members.keys().copied().filter(is_here).collect();
    let mut links: BTreeMap<String, Link> = BTreeMap::new();
    for peer in nodes.iter().filter_map(|node| view.status(*node)).flat_map(|it| &it.peers) {
        let to = region_of(view, peer.node);
        if to.is_empty() || to == name {
            continue;
        }
        let link = links.entry(to.to_owned()).or_default();
        link.bytes_per_second = link.bytes_per_second.saturating_add(peer.sent_bytes_per_second);
        let measured = (peer.round_trip_us > 0).then(|| Duration::from_micros(peer.round_trip_us));
        link.round_trip = link.round_trip.into_iter().chain(measured).min();
    }
    let leaders = view.shards.values().filter(|shard| shard.id != 0).filter_map(|it| it.leader);
    let entry = wanted.iter().find(|it| it.region == name);
    Region {
        name: name.to_owned(),
        nodes_up: nodes.iter().filter(|node| !view.is_down(**node)).count(),
        voters: entry.map_or(0, |it| it.voters),
        read_replicas: entry.map_or(0, |it| it.read_replicas),
        leaders: leaders.filter(is_here).count(),
        is_home: wanted.first().is_some_and(|home| home.region == name),
        nodes,
        links,
    }
}
