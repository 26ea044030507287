//! Checks that transactions which read and append to lists are strictly serializable.
//!
//! Every element is unique, so the longest read of a list shows the order of its appends. That
//! gives the dependencies between transactions, and real time adds more. They must have no cycle,
//! and a replay in their order must repeat every read.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Violation;
use crate::history::calls::{Call, CallEnd};

const COMMITTED: &str = "a read shows only appends that may have committed, each once";
const PREFIXES: &str = "all reads of a list agree on its order";
const ACYCLIC: &str = "dependencies and real time have no cycle";
const REPLAYED: &str = "a transaction sees whole transactions, and its own writes";

/// One step of a transaction.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Step {
    /// Reads a list. It counts only if the transaction has succeeded.
    Read {
        /// The list's number.
        key: u64,
        /// Its elements; none if the key is absent.
        list: Vec<u64>,
    },
    /// Appends an element that no other step appends to this list.
    Append {
        /// The list's number.
        key: u64,
        /// The element.
        element: u64,
    },
}

/// A transaction with its times and its outcome.
pub type Transaction = Call<Vec<Step>>;

/// The transaction that appends each element, by key and element.
type Writers = BTreeMap<(u64, u64), usize>;
/// The longest read of each list.
type Orders<'a> = BTreeMap<u64, &'a [u64]>;

/// For each node, the nodes that must precede it and why. The first nodes are the transactions.
/// The others are the moments at which they end, which keep the edges of real time few.
struct Graph(Vec<Vec<(usize, Cause)>>);

#[derive(Clone, Copy)]
enum Cause {
    RealTime,
    /// A dependency through this list.
    List(u64),
}

/// Returns the first violation, because one anomaly usually causes many.
pub fn check(calls: &[Transaction]) -> Vec<Violation> {
    find_order(calls).err().into_iter().collect()
}

fn find_order(calls: &[Transaction]) -> Result<(), Violation> {
    let mut writers = Writers::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.end != CallEnd::Fail) {
        for step in &call.act {
            if let Step::Append { key, element } = step {
                writers.insert((*key, *element), at);
            }
        }
    }
    let orders = orders(calls, &writers)?;
    // A transaction with an unknown outcome that nobody has seen may as well have failed.
    let mut committed: BTreeSet<usize> = (0..calls.len()).filter(|at| calls[*at].is_ok()).collect();
    for (key, order) in &orders {
        committed.extend(order.iter().map(|element| writers[&(*key, *element)]));
    }
    writers.retain(|_, at| committed.contains(at));
    let mut graph = Graph(vec![Vec::new(); calls.len()]);
    graph.add_dependencies(calls, &writers, &orders);
    graph.add_real_time(calls);
    let mut order = graph.sort(calls.len())?;
    order.retain(|at| committed.contains(at));
    replay(calls, &order)
}

/// Returns the transaction, key and list of each read that counts.
fn reads(calls: &[Transaction]) -> Vec<(usize, u64, &[u64])> {
    let mut reads = Vec::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.is_ok()) {
        for step in &call.act {
            if let Step::Read { key, list } = step {
                reads.push((at, *key, list.as_slice()));
            }
        }
    }
    reads
}

fn orders<'a>(calls: &'a [Transaction], writers: &Writers) -> Result<Orders<'a>, Violation> {
    let mut orders = Orders::new();
    for (at, key, list) in reads(calls) {
        let longest = orders.entry(key).or_default();
        if longest.starts_with(list) {
            continue;
        }
        if !list.starts_with(longest) {
            return Err(violation(PREFIXES, key, format!("{list:?} and {longest:?}"), at));
        }
        for (index, element) in list.iter().enumerate().skip(longest.len()) {
            if !writers.contains_key(&(key, *element)) || list[..index].contains(element) {
                return Err(violation(COMMITTED, key, format!("{element} in {list:?}"), at));
            }
        }
        *longest = list;
    }
    Ok(orders)
}

impl Graph {
    fn add(&mut self, before: usize, after: usize, cause: Cause) {
        if before != after {
            self.0[after].push((before, cause));
        }
    }

    fn add_dependencies(&mut self, calls: &[Transaction], writers: &Writers, orders: &Orders<'_>) {
        // Appends that no read shows follow all those that one does, in any order.
        let mut unseen: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for ((key, element), at) in writers {
            if orders.get(key).is_some_and(|order| !order.contains(element)) {
                unseen.entry(*key).or_default().push(*at);
            }
        }
        let writers_after = |key: u64, len: usize| match orders[&key].get(len) {
            Some(element) => vec![writers[&(key, *element)]],
            None => unseen.get(&key).cloned().unwrap_or_default(),
        };
        for (key, order) in orders {
            for (index, element) in order.iter().enumerate() {
                for next in writers_after(*key, index + 1) {
                    self.add(writers[&(*key, *element)], next, Cause::List(*key));
                }
            }
        }
        for (reader, key, list) in reads(calls) {
            if let Some(last) = list.last() {
                self.add(writers[&(key, *last)], reader, Cause::List(key));
            }
            for next in writers_after(key, list.len()) {
                self.add(reader, next, Cause::List(key));
            }
        }
    }

    fn add_real_time(&mut self, calls: &[Transaction]) {
        // An unknown outcome has no end: the transaction may commit at any later time.
        let mut ended: Vec<usize> = (0..calls.len()).filter(|at| calls[*at].is_ok()).collect();
        ended.sort_by_key(|at| calls[*at].ended_us);
        for (rank, at) in ended.iter().enumerate() {
            self.0.push(vec![(*at, Cause::RealTime)]);
            if rank > 0 {
                self.add(calls.len() + rank - 1, calls.len() + rank, Cause::RealTime);
            }
        }
        for (at, call) in calls.iter().enumerate() {
            let earlier = ended.partition_point(|other| calls[*other].is_before(call));
            if earlier > 0 {
                self.add(calls.len() + earlier - 1, at, Cause::RealTime);
            }
        }
    }

    /// Returns the nodes, each after all that must precede it, or else a cycle.
    fn sort(&self, transactions: usize) -> Result<Vec<usize>, Violation> {
        let (mut order, mut is_sorted) = (Vec::new(), vec![false; self.0.len()]);
        let mut is_entered = is_sorted.clone();
        for root in 0..self.0.len() {
            // Each node of the search's path, with the number of its edges that were followed.
            let mut path = if is_entered[root] { Vec::new() } else { vec![(root, 0)] };
            while let Some((node, followed)) = path.pop() {
                is_entered[node] = true;
                let Some((before, _)) = self.0[node].get(followed) else {
                    is_sorted[node] = true;
                    order.push(node);
                    continue;
                };
                path.push((node, followed + 1));
                if !is_entered[*before] {
                    path.push((*before, 0));
                } else if !is_sorted[*before] {
                    let start = path.iter().position(|(node, _)| node == before).unwrap_or(0);
                    return Err(self.describe(&path[start..], transactions));
                }
            }
        }
        Ok(order)
    }

    fn describe(&self, cycle: &[(usize, usize)], transactions: usize) -> Violation {
        let (mut found, mut links) = (violation(ACYCLIC, 0, String::new(), 0), Vec::new());
        found.calls.clear();
        for (node, followed) in cycle.iter().filter(|(node, _)| *node < transactions) {
            found.calls.push(*node as u64);
            links.push(match self.0[*node][followed - 1].1 {
                Cause::RealTime => format!("{node} follows in real time"),
                Cause::List(key) => {
                    found.key = key.to_string();
                    format!("{node} follows through list {key}")
                }
            });
        }
        let why =
            format!("each call follows the next, and the last the first: {}", links.join(", "));
        Violation { why, ..found }
    }
}

fn replay(calls: &[Transaction], order: &[usize]) -> Result<(), Violation> {
    let mut lists: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for at in order {
        for step in &calls[*at].act {
            match step {
                Step::Append { key, element } => lists.entry(*key).or_default().push(*element),
                Step::Read { key, list } => {
                    let expected = lists.get(key).map_or(&[][..], Vec::as_slice);
                    if calls[*at].is_ok() && list.as_slice() != expected {
                        let why = format!("it read {list:?} instead of {expected:?}");
                        return Err(violation(REPLAYED, *key, why, *at));
                    }
                }
            }
        }
    }
    Ok(())
}

fn violation(rule: &'static str, key: u64, why: String, at: usize) -> Violation {
    Violation { rule, key: key.to_string(), why, calls: vec![at as u64] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    fn read(key: u64, list: &[u64]) -> Step {
        Step::Read { key, list: list.to_vec() }
    }

    fn append(key: u64, element: u64) -> Step {
        Step::Append { key, element }
    }

    fn ok(times: [u64; 2], steps: &[Step]) -> Transaction {
        call(1, times, CallEnd::Ok, steps.to_vec())
    }

    fn rule(calls: &[Transaction]) -> Option<&'static str> {
        check(calls).first().map(|violation| violation.rule)
    }

    /// Returns the rule that concurrent transactions violate.
    fn concurrent(all: &[&[Step]]) -> Option<&'static str> {
        rule(&all.iter().map(|steps| ok([0, 9], steps)).collect::<Vec<_>>())
    }

    #[test]
    fn concurrent_transactions_may_take_any_order() {
        let second = [read(1, &[1]), append(1, 2), read(1, &[1, 2]), append(2, 2)];
        assert_eq!(concurrent(&[&second, &[append(1, 1)], &[read(1, &[]), read(2, &[])]]), None);
    }

    #[test]
    fn each_anomaly_of_isolation_is_found() {
        let both = [append(1, 1), append(2, 1)];
        let half = [read(1, &[1]), read(2, &[])];
        assert_eq!(concurrent(&[&both, &half]), Some(ACYCLIC), "half a transaction");
        let skew = [[read(1, &[]), append(2, 1)], [read(2, &[]), append(1, 2)]];
        assert_eq!(concurrent(&[&skew[0], &skew[1]]), Some(ACYCLIC), "write skew");
        let lost = [[read(1, &[]), append(1, 1)], [read(1, &[]), append(1, 2)]];
        assert_eq!(concurrent(&[&lost[0], &lost[1]]), Some(ACYCLIC), "a lost update");
        let other_half = [read(1, &[]), read(2, &[1])];
        let fork = concurrent(&[&both[..1], &both[1..], &half, &other_half]);
        assert_eq!(fork, Some(ACYCLIC), "a long fork");
        let two = [append(1, 1), append(1, 2)];
        assert_eq!(concurrent(&[&two, &[read(1, &[1])]]), Some(ACYCLIC), "an intermediate read");
        assert_eq!(concurrent(&[&two, &[read(1, &[2, 1])]]), Some(REPLAYED));
        assert_eq!(concurrent(&[&two, &[read(1, &[1, 2]), read(1, &[2])]]), Some(PREFIXES));
        assert_eq!(concurrent(&[&two, &[read(1, &[1, 2, 1])]]), Some(COMMITTED), "applied twice");
        assert_eq!(concurrent(&[&[append(1, 1), read(1, &[])]]), Some(REPLAYED));
    }

    #[test]
    fn real_time_orders_transactions_on_different_keys() {
        let stale = |began| [ok([0, 2], &[append(1, 1)]), ok([began, 5], &[read(1, &[])])];
        assert_eq!((rule(&stale(2)), rule(&stale(3))), (None, Some(ACYCLIC)));
        let reader = ok([0, 9], &[read(1, &[]), read(2, &[1])]);
        let found = check(&[ok([1, 2], &[append(1, 1)]), ok([3, 4], &[append(2, 1)]), reader]);
        assert_eq!(found[0].calls, [0, 2, 1], "{found:?}");
    }

    #[test]
    fn an_unknown_outcome_commits_whole_at_any_later_time_or_never() {
        let history = |end, last: &[Step]| {
            let first = call(1, [0, 1], end, vec![append(1, 1), append(2, 1)]);
            rule(&[first, ok([2, 3], &[read(1, &[])]), ok([4, 5], last)])
        };
        assert_eq!(history(CallEnd::Unknown, &[read(1, &[]), read(2, &[])]), None);
        assert_eq!(history(CallEnd::Unknown, &[read(1, &[1]), read(2, &[1])]), None);
        assert_eq!(history(CallEnd::Unknown, &[read(1, &[1]), read(2, &[])]), Some(ACYCLIC));
        assert_eq!(history(CallEnd::Fail, &[read(1, &[1])]), Some(COMMITTED));
    }
}
