//! Judges counters that are incremented by 1. Their values show every write that was lost or
//! applied twice.

use std::time::Duration;

use coracle_client::Outcome;
use tokio::time::Instant;

use super::{Fate, Record, Request, acks};

/// Describes what is wrong with the results of concurrent increments, and with the counter's final
/// `value`. No increment may be in flight.
pub fn violations(key: &str, increments: &[Request], value: Option<&[u8]>) -> Vec<String> {
    let miscount = miscount(key, increments, |it| it.ack().is_some(), value);
    miscount.into_iter().chain(wrong_results(key, increments)).collect()
}

/// Describes the violation if a counter's final `value` lacks an increment that `must_stay`, or has
/// more than were sent and not refused.
pub(super) fn miscount(
    key: &str,
    increments: &[Request],
    must_stay: impl Fn(&Request) -> bool,
    value: Option<&[u8]>,
) -> Option<String> {
    let least = increments.iter().filter(|it| must_stay(it)).count();
    let most = increments.iter().filter(|it| !it.is_refused()).count();
    let value = String::from_utf8_lossy(value.unwrap_or(b"0"));
    let is_right = value.parse::<usize>().is_ok_and(|value| (least..=most).contains(&value));
    (!is_right).then(|| format!("{key} is {value}, not {least} to {most}"))
}

/// Describes the wrong results of concurrent increments. Each result must be distinct, exceed those
/// that had arrived before its start, and count no increment that began after its end.
pub(super) fn wrong_results(key: &str, increments: &[Request]) -> Vec<String> {
    let sent = increments.iter().filter(|it| !it.is_refused());
    let sent: Vec<Instant> = sent.map(|it| it.began).collect();
    let mut results: Vec<(i64, &Request)> =
        acks(increments).map(|(request, ack)| (ack.count, request)).collect();
    results.sort_by_key(|(count, _)| *count);
    // The highest result so far, and the latest start of an increment with a result up to that.
    let (mut wrong, mut highest, mut latest) = (Vec::new(), None, None);
    for (count, request) in results {
        let most = sent.partition_point(|began| *began <= request.ended) as i64;
        if highest == Some(count) {
            wrong.push(format!("{key}: two increments returned {count}"));
        } else if !(1..=most).contains(&count) {
            wrong.push(format!("{key}: an increment returned {count}, but {most} were sent"));
        } else if Some(request.ended) < latest {
            wrong.push(format!("{key}: an increment returned {count}, and a later one less"));
        }
        (highest, latest) = (Some(count), latest.max(Some(request.began)));
    }
    wrong
}

/// Describes what must not happen to counters that have one writer each: a failure of known
/// outcome, a lost or repeated increment, or a falling version. A counter may fall back once, after
/// a `failure`.
pub fn faults(record: &Record, failure: Option<Instant>) -> Vec<String> {
    let mut faults = Vec::new();
    for (key, increments) in record {
        let (mut value, mut version, mut unknown, mut excuse) = (0_i64, 0_u64, 0_i64, failure);
        let mut fault = |what: String| faults.push(format!("{key}: {what}"));
        for increment in increments {
            match &increment.fate {
                Fate::Pending | Fate::Failed(Outcome::Unknown, _) => unknown += 1,
                Fate::Failed(_, error) => fault(error.clone()),
                Fate::Acknowledged(ack) => {
                    if ack.count > value + 1 + unknown {
                        fault(format!("{} follows {value}: applied twice", ack.count));
                    } else if ack.count <= value
                        && excuse.take_if(|at| *at < increment.ended).is_none()
                    {
                        fault(format!("{} follows {value}: writes are lost", ack.count));
                    }
                    if ack.version != 0 && ack.version <= version {
                        fault(format!("version {} follows {version}", ack.version));
                    }
                    // A write of unknown outcome may still be applied after this one.
                    unknown -= (ack.count - value - 1).clamp(0, unknown);
                    (value, version) = (ack.count, ack.version);
                }
            }
        }
    }
    faults
}

/// Returns how long before `failure` the first lost increment was acknowledged. Each counter must
/// have one writer.
pub fn time_lost(record: &Record, failure: Instant) -> Duration {
    let first_lost = record.values().filter_map(|increments| {
        let results: Vec<(Instant, i64)> =
            acks(increments).map(|(request, ack)| (request.ended, ack.count)).collect();
        let again = results.windows(2).find(|pair| pair[1].1 <= pair[0].1)?[1].1;
        results.iter().find(|(_, count)| *count >= again).map(|(at, _)| *at)
    });
    first_lost.min().map_or(Duration::ZERO, |at| failure.saturating_duration_since(at))
}
