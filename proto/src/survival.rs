//! Computes which failures a shard survives. `status`, `ring ls`, the previews, the strict probe
//! and the console all take their claims from here.
//!
//! A shard survives a failure if a majority of its voters remains in which all reach each other.
//! One voter that reaches a majority is not enough: with the links A–B and B–C but not A–C, only B
//! can win an election, and it cannot if its log is the shortest.

use std::collections::BTreeMap;

use crate::layout::Zone;

/// Voters with a broken link that count, since every subset of them is tried. Further ones are
/// ignored, which only lowers the result.
const CUT_VOTERS_MAX: usize = 7;

/// The failures after which a shard still takes writes. The default is none.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Survival {
    /// Any this many nodes may fail.
    pub nodes: usize,
    /// Any one zone may fail.
    pub zone: bool,
    /// Any one region may fail. False if a working voter's zone is in no region.
    pub region: bool,
}

impl Survival {
    /// Judges a shard by the nodes of its `voters`. A voter counts if it `works` and is in `zones`.
    /// `is_linked` says whether two nodes reach each other in both directions.
    pub fn of(
        voters: &[u64],
        zones: &BTreeMap<u64, Zone<'_>>,
        works: impl Fn(u64) -> bool,
        is_linked: impl Fn(u64, u64) -> bool,
    ) -> Survival {
        let working = voters.iter().filter(|node| works(**node));
        let working: Vec<(u64, Zone<'_>)> =
            working.filter_map(|node| Some((*node, *zones.get(node)?))).collect();
        let is_cut = |one: u64, other: u64| one != other && !is_linked(one, other);
        let (mut cut, whole): (Vec<_>, Vec<_>) = working
            .iter()
            .copied()
            .partition(|(one, _)| working.iter().any(|it| is_cut(*one, it.0)));
        cut.truncate(CUT_VOTERS_MAX);
        // A subset of `cut` has one bit for each voter.
        let subsets = || 0..1_u32 << cut.len();
        let members = |set: u32| {
            let all = cut.iter().enumerate();
            all.filter(move |(at, _)| set & (1 << at) != 0).map(|(_, (node, _))| *node)
        };
        let is_meshed = |set: &u32| members(*set).all(|a| members(*set).all(|b| !is_cut(a, b)));
        let meshes: Vec<u32> = subsets().filter(is_meshed).collect();
        // The most voters of `cut` that all reach each other, without the `lost` ones.
        let meshed = |lost: u32| {
            meshes.iter().map(|set| (set & !lost).count_ones() as usize).max().unwrap_or(0)
        };
        let minority = voters.len() / 2;
        // The fewest failures that stop the shard: any that leave no more than a minority.
        let fatal = subsets().map(|lost| {
            lost.count_ones() as usize + (whole.len() + meshed(lost)).saturating_sub(minority)
        });
        let Some(nodes @ 1..) = fatal.min().and_then(|fatal| fatal.checked_sub(1)) else {
            return Survival::default();
        };
        let survives = |is_lost: &dyn Fn(Zone<'_>) -> bool| {
            let lost = cut.iter().enumerate().filter(|(_, (_, zone))| is_lost(*zone));
            let lost = lost.fold(0_u32, |set, (at, _)| set | (1 << at));
            whole.iter().filter(|(_, zone)| !is_lost(*zone)).count() + meshed(lost) > minority
        };
        let used = || working.iter().map(|(_, zone)| *zone);
        Survival {
            nodes,
            zone: used().all(|lost| survives(&|zone| zone == lost)),
            region: used().all(|lost| {
                !lost.region.is_empty() && survives(&|zone| zone.region == lost.region)
            }),
        }
    }

    /// Returns the failures that both survive.
    #[must_use]
    pub fn and(self, other: Survival) -> Survival {
        Survival {
            nodes: self.nodes.min(other.nodes),
            zone: self.zone && other.zone,
            region: self.region && other.region,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{layout, v1};

    /// Judges voters n1, n2, … at `places`, each a region's letter and a zone's digit.
    fn survival(places: &str, down: &[u64], cut: &[(u64, u64)]) -> (usize, bool, bool) {
        let node = |(place, id): (&str, u64)| {
            let (region, zone) = place.split_at(place.len() - 1);
            v1::Node { id, region: region.to_owned(), zone: zone.to_owned(), ..Default::default() }
        };
        let nodes: Vec<v1::Node> = places.split(' ').zip(1..).map(node).collect();
        let voters: Vec<u64> = nodes.iter().map(|node| node.id).collect();
        let is_linked = |one: u64, other: u64| !cut.contains(&(one.min(other), one.max(other)));
        let found =
            Survival::of(&voters, &layout::zones(&nodes), |node| !down.contains(&node), is_linked);
        (found.nodes, found.zone, found.region)
    }

    const NOTHING: (usize, bool, bool) = (0, false, false);

    #[test]
    fn a_majority_of_all_voters_must_remain() {
        assert_eq!(survival("a1", &[], &[]), NOTHING);
        assert_eq!(survival("a1 b1", &[], &[]), NOTHING);
        assert_eq!(survival("1 2 3", &[], &[]), (1, true, false));
        assert_eq!(survival("a1 a1 b1", &[], &[]), (1, false, false));
        assert_eq!(survival("a1 b1 c1", &[], &[]), (1, true, true));
        assert_eq!(survival("a1 b1 c1", &[3], &[]), NOTHING);
        assert_eq!(survival("a1 b1 c1", &[1, 2, 3], &[]), NOTHING);
        assert_eq!(survival("a1 a2 b1 c1", &[], &[]), (1, true, false));
        assert_eq!(survival("a1 a2 b1 b2 c1", &[], &[]), (2, true, true));
        assert_eq!(survival(&["1"; 31].join(" "), &[], &[]), (15, false, false));
        assert_eq!(survival("a1 a2 b1 b2 c1", &[5], &[]), (1, true, false));
    }

    #[test]
    fn the_majority_must_reach_each_other() {
        assert_eq!(survival("a1 b1 c1", &[], &[(2, 3)]), NOTHING);
        assert_eq!(survival("a1 a2 b1 b2 c1", &[], &[(3, 5)]), (1, true, false));
        assert_eq!(survival("a1 a2 b1 b2 c1", &[], &[(2, 3), (4, 5)]), NOTHING);
    }
}
