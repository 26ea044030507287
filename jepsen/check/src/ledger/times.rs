//! Judges a record by its times: the gaps between responses, and whether they still come.

use std::time::Duration;

use tokio::time::Instant;

use super::{Ack, Fate, Record, Request, acks};

/// Returns the requests that were acknowledged since `moment`. Each key must have one writer.
pub fn acks_since(record: &Record, moment: Instant) -> impl Iterator<Item = (&Request, Ack)> {
    record.values().flat_map(move |requests| {
        acks(requests).rev().take_while(move |(request, _)| request.ended >= moment)
    })
}

/// Returns the longest gap between acknowledgements, starting at the last one before `from`. A gap
/// still open ends at `to`.
pub fn longest_gap<'a>(
    requests: impl IntoIterator<Item = &'a Request>,
    from: Instant,
    to: Instant,
) -> Duration {
    let acknowledged = requests.into_iter().filter(|request| request.ack().is_some());
    let mut responses: Vec<Instant> = acknowledged.map(|request| request.ended).collect();
    responses.sort_unstable();
    let first = responses.partition_point(|at| *at < from);
    let mut last = first.checked_sub(1).map_or(from, |at| responses[at]);
    let mut longest = Duration::ZERO;
    for at in responses[first..].iter().copied().take_while(|at| *at <= to).chain([to]) {
        longest = longest.max(at - last);
        last = at;
    }
    longest
}

/// Returns the longest time between two acknowledgements of a key that ends after `since`.
pub fn longest_pause(record: &Record, since: Instant) -> Duration {
    let pauses = record.values().filter_map(|requests| {
        let (last, _) = acks(requests).next_back()?;
        Some(longest_gap(requests, since, last.ended))
    });
    pauses.max().unwrap_or_default()
}

/// Fails unless each key's last acknowledged request began at `began` or later, and ended after
/// `ended`. An earlier request proves nothing about later events.
pub fn check_progress(record: &Record, began: Instant, ended: Instant) -> Result<(), String> {
    for (key, requests) in record {
        let last = acks(requests).next_back();
        if last.is_none_or(|(last, _)| last.began < began || last.ended <= ended) {
            let answered = requests.iter().rfind(|request| request.fate != Fate::Pending);
            let why = answered.and_then(Request::error).unwrap_or("its call is pending");
            return Err(format!("{key} stands still: {why}"));
        }
    }
    Ok(())
}
