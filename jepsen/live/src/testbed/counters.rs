//! Names counters, reads them back, and checks that each acknowledged increment counts once.

use std::time::Duration;

use coracle_client::Keyspace;

/// Timeout of an increment; long enough that its outcome is always known.
pub(crate) const INCREMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The values returned by the acknowledged increments of one counter.
#[derive(Clone, Debug, Default)]
pub(crate) struct Acked {
    pub(crate) values: Vec<i64>,
}

/// Result of the final check.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Verdict {
    pub(crate) expected: i64,
    pub(crate) sum: i64,
    /// Violations, by counter.
    pub(crate) wrong: Vec<String>,
}

pub(crate) fn key(counter: usize) -> String {
    format!("counter-{counter:03}")
}

/// Reads all counters linearizably.
pub(crate) async fn read_back(kv: &Keyspace, counters: usize) -> Result<Vec<i64>, String> {
    let mut found = Vec::with_capacity(counters);
    for counter in 0..counters {
        let entry = kv.get(key(counter)).timeout(INCREMENT_TIMEOUT).await;
        let entry = entry.map_err(|error| format!("read {} back: {error}", key(counter)))?;
        let value = entry.map_or(Ok(0), |entry| {
            let text = String::from_utf8_lossy(&entry.value).into_owned();
            text.parse().map_err(|_| format!("{} holds {text:?}", key(counter)))
        });
        found.push(value?);
    }
    Ok(found)
}

/// Checks that each counter equals its number of acknowledged increments, and that each increment
/// returned a distinct value.
pub(crate) fn check(acked: &[Acked], found: &[i64]) -> Verdict {
    let mut verdict = Verdict { sum: found.iter().sum(), ..Verdict::default() };
    for (counter, (acked, found)) in acked.iter().zip(found).enumerate() {
        let acknowledged = acked.values.len() as i64;
        verdict.expected += acknowledged;
        if acknowledged != *found {
            let key = key(counter);
            let line = format!("{key}: {acknowledged} acknowledged, but the value is {found}");
            verdict.wrong.push(line);
        }
        let mut values = acked.values.clone();
        values.sort_unstable();
        let odd = values.iter().zip(1..).find(|(value, place)| *value != place);
        if let Some((value, place)) = odd {
            let key = key(counter);
            let line =
                format!("{key}: the results are not 1 to {acknowledged}: {value} at {place}");
            verdict.wrong.push(line);
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acked(values: &[i64]) -> Acked {
        Acked { values: values.to_vec() }
    }

    #[test]
    fn each_increment_counts_once_in_any_order() {
        let verdict = check(&[acked(&[2, 1, 3]), acked(&[])], &[3, 0]);
        assert_eq!(verdict, Verdict { expected: 3, sum: 3, wrong: Vec::new() });
    }

    #[test]
    fn detects_duplicated_and_lost_increments() {
        assert_eq!(check(&[acked(&[1, 3])], &[3]).wrong.len(), 2, "one was applied twice");
        assert_eq!(check(&[acked(&[1, 2, 3])], &[2]).wrong.len(), 1, "an acknowledged one is lost");
    }

    #[test]
    fn detects_errors_that_cancel_out_in_the_sum() {
        let verdict = check(&[acked(&[1, 2]), acked(&[1, 2])], &[3, 1]);
        assert_eq!((verdict.sum, verdict.expected, verdict.wrong.len()), (4, 4, 2));
        let verdict = check(&[acked(&[1, 1])], &[2]);
        assert_eq!(verdict.wrong.len(), 1, "two increments returned the same value");
    }
}
