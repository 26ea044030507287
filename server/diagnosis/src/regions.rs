//! Sums up a snapshot by region: nodes, leaders, round trips, and how far the layout is met.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::{layout, units, v1};

use super::health::Health;
use super::reach;
use super::ring_view::RingView;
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
    /// Voters per shard in the layout; of several rings, the most.
    pub voters: u32,
    /// Read replicas per shard in the layout; of several rings, the most.
    pub read_replicas: u32,
    /// Number of shards that it leads, without the meta group.
    pub leaders: usize,
    /// Whether it is the first of a layout.
    pub is_home: bool,
    /// The ways to other regions, by their names.
    pub links: BTreeMap<String, Link>,
}

/// A round trip that is longer than the `raft.voter_round_trip` of the node that measures it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct LongTrip {
    measured: Duration,
    allowed: Duration,
    from: u64,
    to: u64,
    /// Whether both nodes are voters of one shard.
    joins_voters: bool,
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
    /// Whether a node may restart without stopping a shard. It is only worked out where a round
    /// trip can be too long.
    may_restart: bool,
    /// The pairs of running nodes without contact.
    cut_links: BTreeSet<(u64, u64)>,
    /// The round trips that are too long for voters.
    long_trips: Vec<LongTrip>,
}

impl Regions {
    /// Sums up a snapshot, with all rings.
    pub fn of(snapshot: &Snapshot) -> Regions {
        Regions::of_view(&View::new(snapshot), None)
    }

    /// Sums up a snapshot with the layout, shards and leaders of one ring. All regions are listed.
    pub fn of_ring(snapshot: &Snapshot, ring: u64) -> Regions {
        Regions::of_view(&View::new(snapshot), Some(ring))
    }

    pub(super) fn of_view(view: &View<'_>, only: Option<u64>) -> Regions {
        let Some(map) = &view.snapshot.map else { return Regions::default() };
        let counts = |ring: u64| only.is_none_or(|only| only == ring);
        let rings: Vec<&RingView<'_>> = view.rings.values().filter(|it| counts(it.id)).collect();
        let wanted: Vec<v1::RegionReplicas> =
            rings.iter().flat_map(|ring| ring.layout).cloned().collect();
        let named = view.members.values().map(|node| node.region.as_str());
        let all = named.chain(wanted.iter().map(|it| it.region.as_str()));
        let mut names: Vec<&str> = all.filter(|name| !name.is_empty()).collect();
        names.sort_unstable_by_key(|name| (layout::rank(&wanted, name), *name));
        names.dedup();
        let shards = || map.shards.iter().filter(|shard| shard.id != 0 && counts(shard.ring));
        let long_trips = long_trips(view);
        Regions {
            cut_links: reach::cut_links(view),
            may_restart: (names.len() > 1 || !long_trips.is_empty())
                && Health::of_view(view, None).nodes_to_lose > 0,
            long_trips,
            list: names.into_iter().map(|name| region(view, &rings, name)).collect(),
            shards: shards().count(),
            shards_in_layout: shards().filter(|shard| layout::is_met(map, shard)).count(),
            round_trip_allowed: Duration::from_millis(map.round_trip_ms.into()),
        }
    }

    /// Describes a broken link between two nodes of the regions for which `counts` holds.
    pub fn broken_link(&self, counts: impl Fn(&str) -> bool) -> Option<String> {
        let region = |node: u64| self.name_of(node).filter(|name| counts(name));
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
        let evidence = format!(
            "the round trip between {from} and {to} takes {measured} ms, and the timeouts allow \
             for {allowed} ms"
        );
        Some((evidence, self.remedy(measured, allowed, |ms| format!("--round-trip {ms}ms"))))
    }

    /// Returns the evidence and the remedy if a node is further from one with which it votes than
    /// its `raft.voter_round_trip` allows for.
    pub fn voters_too_distant(&self) -> Option<(String, String)> {
        self.longest_trip(|trip| trip.joins_voters)
    }

    /// Does the same for a layout with voters in the regions for which `votes` holds.
    pub fn too_distant_to_vote(&self, votes: impl Fn(&str) -> bool) -> Option<(String, String)> {
        let may_vote = |node: u64| self.name_of(node).is_some_and(&votes);
        self.longest_trip(|trip| may_vote(trip.from) && may_vote(trip.to))
    }

    fn longest_trip(&self, counts: impl Fn(&LongTrip) -> bool) -> Option<(String, String)> {
        let trip = self.long_trips.iter().filter(|trip| counts(trip)).max()?;
        let (measured, allowed) = (trip.measured.as_millis(), trip.allowed.as_millis());
        let LongTrip { from, to, .. } = trip;
        let evidence = format!(
            "the round trip from n{from} to n{to} takes {measured} ms, and the elections of \
             n{from} allow for {allowed} ms between voters"
        );
        // A node refuses a voter round trip above its round trip.
        let flags = |ms: u128| match ms > self.round_trip_allowed.as_millis() {
            true => format!("--round-trip {ms}ms --voter-round-trip {ms}ms"),
            false => format!("--voter-round-trip {ms}ms"),
        };
        Some((evidence, self.remedy(measured, allowed, flags)))
    }

    /// Returns the remedy for a round trip, in milliseconds. `flags` writes those that set one.
    fn remedy(&self, measured: u128, allowed: u128, flags: impl Fn(u128) -> String) -> String {
        // A tenth more, so that a slightly longer route needs no restart.
        let needed = (measured + measured / 10).next_multiple_of(10).min(ROUND_TRIP_MAX_MS);
        let flags = flags(needed);
        if allowed >= needed || measured > needed + ROUND_TRIP_SLACK.as_millis() {
            format!("choose closer regions: no setting allows for more than {needed} ms")
        } else if self.may_restart {
            format!("restart the nodes one by one with {flags}")
        } else {
            format!(
                "a restart could stop shards now; once coracle status says that the cluster can \
                 lose a node, give one node after the other {flags}"
            )
        }
    }

    fn name_of(&self, node: u64) -> Option<&str> {
        self.list.iter().find(|it| it.nodes.contains(&node)).map(|it| it.name.as_str())
    }
}

/// Lists the round trips that exceed a node's `raft.voter_round_trip`. A node reports that setting
/// only if it has one, and [`Regions::too_distant`] covers the others.
fn long_trips(view: &View<'_>) -> Vec<LongTrip> {
    let mut trips = Vec::new();
    for (from, status) in view.reports() {
        let mut settings = status.vitals.iter().flat_map(|vitals| &vitals.shared_settings);
        let setting = settings.find(|it| it.name == "raft.voter_round_trip");
        let Some(Ok(allowed)) = setting.map(|it| units::parse_duration(&it.value)) else {
            continue;
        };
        let own = view.shards.values().filter(|shard| shard.voters.contains(&from));
        let voters: BTreeSet<u64> = own.flat_map(|shard| shard.voters.iter().copied()).collect();
        for peer in &status.peers {
            let (to, measured) = (peer.node, Duration::from_micros(peer.round_trip_us));
            if measured > allowed + ROUND_TRIP_SLACK {
                let joins_voters = voters.contains(&to);
                trips.push(LongTrip { measured, allowed, from, to, joins_voters });
            }
        }
    }
    trips
}

/// Returns a member's region; empty if it names none or has left.
pub(super) fn region_of<'a>(view: &View<'a>, node: u64) -> &'a str {
    view.members.get(&node).copied().map_or("", |node| node.region.as_str())
}

fn region(view: &View<'_>, rings: &[&RingView<'_>], name: &str) -> Region {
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
    let shards = rings.iter().flat_map(|ring| view.shards_of(ring));
    let leaders = shards.filter(|shard| shard.id != 0).filter_map(|it| it.leader);
    let shares = || rings.iter().flat_map(|ring| ring.layout).filter(|it| it.region == name);
    Region {
        name: name.to_owned(),
        nodes_up: nodes.iter().filter(|node| !view.is_down(**node)).count(),
        voters: shares().map(|it| it.voters).max().unwrap_or(0),
        read_replicas: shares().map(|it| it.read_replicas).max().unwrap_or(0),
        leaders: leaders.filter(is_here).count(),
        is_home: rings.iter().filter_map(|ring| ring.layout.first()).any(|it| it.region == name),
        nodes,
        links,
    }
}
