//! Checks tickets: numbers that clients derive from what they have read, and that must be unique.
//! A phantom, or a write by a lock's former holder, gives two clients the same one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FINAL_READ, LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const COUNTED: &str = "the tickets of a series count up from zero, each once";
const REFUSED: &str = "a refused write is never visible";
const FENCED: &str = "no guarded write commits after a later acquisition";

/// A ticket as it is stored.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct Ticket {
    /// The series. Each counts by itself.
    pub series: u64,
    /// The number of earlier tickets that its writer has seen.
    pub number: u64,
    /// The fencing token of its writer's lock; 0 without a lock.
    pub token: u64,
    /// The unique id of the call that wrote it.
    pub id: u64,
}

/// A call of the ticket workload.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TicketOp {
    /// Writes the ticket with this id.
    Take(u64),
    /// Reads all tickets, after the clients have stopped.
    Final(Vec<Ticket>),
}

/// Returns the violations in a history.
pub fn check(calls: &[Call<TicketOp>]) -> Vec<Violation> {
    let violation = |rule: &'static str, at: usize, why: String| Violation {
        rule,
        key: "tickets".to_owned(),
        why,
        calls: vec![at as u64],
    };
    let last = calls.iter().enumerate().rev().find_map(|(at, call)| match &call.act {
        TicketOp::Final(tickets) => Some((at, tickets.clone())),
        TicketOp::Take(_) => None,
    });
    let Some((last, mut tickets)) = last else {
        return vec![violation(FINAL_READ, 0, "the history has no final read".to_owned())];
    };
    tickets.sort();
    let mut found = Vec::new();
    for series in tickets.chunk_by(|a, b| a.series == b.series) {
        if !series.iter().map(|ticket| ticket.number).eq(0..series.len() as u64) {
            found.push(violation(COUNTED, last, format!("{series:?}")));
        } else if !series.is_sorted_by_key(|ticket| ticket.token) {
            found.push(violation(FENCED, last, format!("{series:?}")));
        }
    }
    let stored: BTreeMap<u64, &Ticket> = tickets.iter().map(|it| (it.id, it)).collect();
    for (at, call) in calls.iter().enumerate() {
        let TicketOp::Take(id) = call.act else { continue };
        match (call.end, stored.get(&id)) {
            (CallEnd::Ok, None) => found.push(violation(LOST, at, format!("{id} is missing"))),
            (CallEnd::Fail, Some(it)) => found.push(violation(REFUSED, at, format!("{it:?}"))),
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    /// Checks a call with the id 0, and tickets given by number and token.
    fn rules(end: CallEnd, stored: &[(u64, u64)]) -> Vec<&'static str> {
        let ticket = |(id, &(number, token))| Ticket { series: 1, number, token, id };
        let last = TicketOp::Final((0..).zip(stored).map(ticket).collect());
        let calls = [call(1, [0, 1], end, TicketOp::Take(0)), call(0, [2, 3], CallEnd::Ok, last)];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn tickets_are_unique_and_their_tokens_rise() {
        assert_eq!(rules(CallEnd::Ok, &[(1, 6), (0, 5)]), [""; 0]);
        assert_eq!(rules(CallEnd::Ok, &[(0, 0), (0, 0)]), [COUNTED]);
        assert_eq!(rules(CallEnd::Ok, &[(0, 6), (1, 5)]), [FENCED]);
        assert_eq!(rules(CallEnd::Ok, &[]), [LOST]);
        assert_eq!(rules(CallEnd::Fail, &[(0, 0)]), [REFUSED]);
    }
}
