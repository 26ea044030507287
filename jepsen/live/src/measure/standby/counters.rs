//! Increments counters, each from one writer, so that the returned values show every write that
//! was lost or applied twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Outcome, Version};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The prefix of the counters' keys.
pub(super) const PREFIX: &str = "counter/";
/// Enough counters that most shards have one.
const COUNTERS: usize = 8;
/// Pause between the increments of one counter. Two clusters share the machine.
const PAUSE: Duration = Duration::from_millis(50);

/// The writers. Dropping them stops them.
pub(super) struct Counters {
    outcomes: Arc<Mutex<Outcomes>>,
    _writers: JoinSet<()>,
}

/// The increments of each counter, in order.
#[derive(Clone)]
pub(super) struct Outcomes(Vec<Vec<Increment>>);

#[derive(Clone)]
enum Increment {
    Acknowledged(Ack),
    Unknown,
    Failed(String),
}

#[derive(Clone, Copy)]
struct Ack {
    at: Instant,
    value: i64,
    version: Version,
}

impl Counters {
    pub(super) fn start(client: &Client) -> Counters {
        let outcomes = Arc::new(Mutex::new(Outcomes(vec![Vec::new(); COUNTERS])));
        let mut writers = JoinSet::new();
        for number in 0..COUNTERS {
            writers.spawn(write(client.clone(), number, outcomes.clone()));
        }
        Counters { outcomes, _writers: writers }
    }

    pub(super) fn outcomes(&self) -> Outcomes {
        self.outcomes.lock().clone()
    }
}

async fn write(client: Client, number: usize, outcomes: Arc<Mutex<Outcomes>>) {
    loop {
        let increment = match client.increment(format!("{PREFIX}{number}"), 1).await {
            Ok(counter) => {
                let (value, version) = (counter.value, counter.written.version);
                Increment::Acknowledged(Ack { at: Instant::now(), value, version })
            }
            Err(error) if error.outcome() == Outcome::Unknown => Increment::Unknown,
            Err(error) => Increment::Failed(error.to_string()),
        };
        outcomes.lock().0[number].push(increment);
        sleep(PAUSE).await;
    }
}

impl Outcomes {
    /// Fails unless every counter has an acknowledgement after `since`.
    pub(super) fn check_progress(&self, since: Instant) -> Result<(), String> {
        match self.acks().position(|acks| acks.last().is_none_or(|last| last.at <= since)) {
            Some(number) => Err(format!("counter {number} stands still")),
            None => Ok(()),
        }
    }

    /// Returns the versions of all acknowledged writes.
    pub(super) fn versions(&self) -> BTreeSet<Version> {
        self.acks().flatten().map(|ack| ack.version).collect()
    }

    /// Returns the longest time between two acknowledgements of a counter that ends after `since`.
    pub(super) fn longest_pause(&self, since: Instant) -> Duration {
        let pauses = self.acks().filter_map(|acks| {
            let pairs = acks.windows(2).filter(|pair| pair[1].at > since);
            pairs.map(|pair| pair[1].at - pair[0].at).max()
        });
        pauses.max().unwrap_or_default()
    }

    /// Returns how long before `failure` the first lost write was acknowledged.
    pub(super) fn time_lost(&self, failure: Instant) -> Duration {
        let first_lost = self.acks().filter_map(|acks| {
            let again = acks.windows(2).find(|pair| pair[1].value <= pair[0].value)?[1].value;
            acks.iter().find(|ack| ack.value >= again).map(|ack| ack.at)
        });
        first_lost.min().map_or(Duration::ZERO, |at| failure.saturating_duration_since(at))
    }

    /// Describes what must not happen. A counter may fall back once, after a `failure`.
    pub(super) fn faults(&self, failure: Option<Instant>) -> Vec<String> {
        let mut faults = Vec::new();
        for (number, increments) in self.0.iter().enumerate() {
            let (mut value, mut version, mut unknown, mut excuse) = (0, Version(0), 0, failure);
            let mut fault = |what: String| faults.push(format!("counter {number}: {what}"));
            for increment in increments {
                match increment {
                    Increment::Unknown => unknown += 1,
                    Increment::Failed(error) => fault(error.clone()),
                    Increment::Acknowledged(ack) => {
                        if ack.value > value + 1 + unknown {
                            fault(format!("{} follows {value}: applied twice", ack.value));
                        } else if ack.value <= value && excuse.take_if(|at| *at < ack.at).is_none()
                        {
                            fault(format!("{} follows {value}: writes are lost", ack.value));
                        }
                        if ack.version <= version {
                            fault(format!("{:?} follows {version:?}", ack.version));
                        }
                        // A write of unknown outcome may still be applied after this one.
                        unknown -= (ack.value - value - 1).clamp(0, unknown);
                        (value, version) = (ack.value, ack.version);
                    }
                }
            }
        }
        faults
    }

    fn acks(&self) -> impl Iterator<Item = Vec<Ack>> + '_ {
        self.0.iter().map(|increments| increments.iter().filter_map(Increment::ack).collect())
    }
}

impl Increment {
    fn ack(&self) -> Option<Ack> {
        match self {
            Increment::Acknowledged(ack) => Some(*ack),
            Increment::Unknown | Increment::Failed(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_show_losses_and_duplicates() {
        let start = Instant::now();
        let second = |number: u64| start + Duration::from_secs(number);
        // One increment a second; 0 stands for an unknown outcome.
        let outcomes = |values: &[i64]| {
            let increments = (1..).zip(values).map(|(number, &value)| {
                let ack = Ack { at: second(number), value, version: Version(number) };
                if value == 0 { Increment::Unknown } else { Increment::Acknowledged(ack) }
            });
            Outcomes(vec![increments.collect()])
        };
        assert!(outcomes(&[1, 0, 3, 0, 4]).faults(None).is_empty());
        assert!(outcomes(&[1, 0, 3, 5]).faults(None)[0].contains("twice"));
        let fallen = outcomes(&[1, 2, 3, 4, 0, 2, 3]);
        assert!(fallen.faults(None)[0].contains("lost"));
        assert!(fallen.faults(Some(second(5))).is_empty());
        assert_eq!(fallen.time_lost(second(5)), Duration::from_secs(3));
        assert_eq!(fallen.longest_pause(second(5)), Duration::from_secs(2));
        assert_eq!(outcomes(&[1, 2, 1, 1]).faults(Some(second(2))).len(), 1);
    }
}
