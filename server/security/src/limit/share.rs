//! Divides each rate limit among the nodes: a fifth equally, the rest by demand.
//!
//! What a node does not need of its equal part is also given to the others, or demand at one node
//! of many would get only four fifths. The node keeps that part for new callers. So the shares add
//! up to at most 120 % of the limit, while the parts in demand add up to at most 100 %.

use std::collections::BTreeMap;

use coracle_proto::{peer, v1};

/// Fraction of a limit that is divided equally.
const EQUAL_FRACTION: f64 = 0.2;
/// Steps of the search for the shares, which leave an error below a millionth of the limit.
const BISECTIONS: u32 = 20;
/// Maximum demand of a node as a multiple of the limit. It keeps sums finite, and equally
/// overwhelmed nodes equal.
const DEMAND_FACTOR_MAX: f64 = 1_000.0;

/// Returns each node's share of every limit that has a rate, in the order of `demands`, which has
/// one entry per node. A missing or invalid demand counts as none.
pub fn divide(limits: &[v1::Limit], demands: &[Vec<peer::LimitRate>]) -> Vec<Vec<peer::LimitRate>> {
    let by_name: Vec<BTreeMap<&str, &peer::LimitRate>> = demands
        .iter()
        .map(|node| node.iter().map(|demand| (demand.name.as_str(), demand)).collect())
        .collect();
    let mut shares = vec![Vec::new(); demands.len()];
    for limit in limits {
        if limit.operations_per_second == 0 && limit.bytes_per_second == 0 {
            continue;
        }
        let (operations, bytes): (Vec<f64>, Vec<f64>) = by_name
            .iter()
            .map(|node| node.get(limit.name.as_str()))
            .map(|demand| demand.map_or((0.0, 0.0), |demand| (demand.operations, demand.bytes)))
            .unzip();
        let operations = divide_rate(limit.operations_per_second as f64, operations);
        let bytes = divide_rate(limit.bytes_per_second as f64, bytes);
        for (node, (operations, bytes)) in shares.iter_mut().zip(operations.into_iter().zip(bytes))
        {
            node.push(peer::LimitRate { name: limit.name.clone(), operations, bytes });
        }
    }
    shares
}

/// Gives each node its equal part plus a fraction of its demand, the same fraction for all.
fn divide_rate(limit: f64, mut demands: Vec<f64>) -> Vec<f64> {
    for demand in &mut demands {
        let valid = demand.is_normal() && *demand > 0.0;
        *demand = if valid { demand.min(limit * DEMAND_FACTOR_MAX) } else { 0.0 };
    }
    let (total, equal_share) = (demands.iter().sum::<f64>(), limit / demands.len() as f64);
    if total <= 0.0 {
        return vec![equal_share; demands.len()];
    }
    let share = |demand: f64, pool: f64| EQUAL_FRACTION * equal_share + pool * (demand / total);
    // Finds the largest amount to divide by demand with which the nodes use no more than the limit.
    let (mut low, mut pool) = (0.0, limit);
    if total > limit {
        for _ in 0..BISECTIONS {
            let middle = (low + pool) / 2.0;
            let used: f64 = demands.iter().map(|demand| demand.min(share(*demand, middle))).sum();
            if used < limit {
                low = middle;
            } else {
                pool = middle;
            }
        }
    }
    demands.iter().map(|demand| share(*demand, pool).min(limit)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rounded(limit: f64, demands: &[f64]) -> Vec<u64> {
        divide_rate(limit, demands.to_vec()).iter().map(|share| share.round() as u64).collect()
    }

    #[test]
    fn a_fifth_is_divided_equally_and_the_rest_by_demand() {
        assert_eq!(rounded(1_000.0, &[3_000.0, 1_000.0]), [700, 300]);
        assert_eq!(rounded(1_000.0, &[3_000.0, 0.0]), [1_000, 100], "the idle part is lent");
        assert_eq!(rounded(1_000.0, &[0.0, 0.0]), [500, 500]);
        assert_eq!(rounded(1_000.0, &[f64::NAN, -1.0, f64::INFINITY, 0.0]), [250; 4]);
        assert_eq!(rounded(1_000.0, &[f64::MAX, f64::MAX]), [500, 500]);
    }

    #[test]
    fn each_node_gets_a_share_of_each_rate() {
        let limits = [
            v1::Limit { name: "quota".into(), stored_bytes: 1, ..Default::default() },
            v1::Limit { name: "rate".into(), bytes_per_second: 100, ..Default::default() },
        ];
        let rate =
            |name: &str, bytes| peer::LimitRate { name: name.into(), operations: 0.0, bytes };
        let shares = divide(&limits, &[vec![rate("removed", 9.0)], vec![rate("rate", 9.0)]]);
        assert_eq!(shares, [[rate("rate", 10.0)], [rate("rate", 100.0)]]);
        assert!(divide(&limits, &[]).is_empty());
    }

    proptest! {
        #[test]
        fn nodes_can_use_the_limit_or_their_whole_demand(
            limit in 1.0..1e4_f64,
            demands in prop::collection::vec(prop_oneof![Just(0.0), 0.01..1e3_f64], 1..50),
        ) {
            let shares = divide_rate(limit, demands.clone());
            let used: f64 = shares.iter().zip(&demands).map(|(a, b)| a.min(*b)).sum();
            let expected = limit.min(demands.iter().sum());
            prop_assert!((used - expected).abs() <= limit * 1e-4, "{} of {}", used, expected);
            prop_assert!(shares.iter().sum::<f64>() <= limit * 1.201);
            prop_assert!(shares.iter().all(|share| *share >= limit * 0.199 / shares.len() as f64));
        }
    }
}
