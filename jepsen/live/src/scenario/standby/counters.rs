//! Increments counters, each from one writer, so that the returned values show every write that
//! was lost or applied twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::testing::conformance::Handle;
use coracle_client::{Client, Outcome, Version};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The prefix of the counters' keys.
pub(super) const PREFIX: &str = "counter/";
/// Counters of the Rust client: enough that most shards have one.
const COUNTERS: usize = 8;
/// Counters of each client in another language.
const COUNTERS_PER_DRIVER: usize = 2;
/// Pause between the increments of one counter. Two clusters share the machine.
const PAUSE: Duration = Duration::from_millis(50);

/// The writers. Dropping them stops them.
pub(super) struct Counters {
    outcomes: Arc<Mutex<Outcomes>>,
    writers: JoinSet<()>,
}

/// The increments of each counter in order, by its key.
#[derive(Clone, Default)]
pub(super) struct Outcomes(BTreeMap<String, Vec<Increment>>);

#[derive(Clone)]
enum Increment {
    Acknowledged(Ack),
    Unknown(String),
    Failed(String),
}

#[derive(Clone, Copy)]
struct Ack {
    at: Instant,
    value: i64,
    /// Only the Rust client's increments tell it.
    version: Option<Version>,
}

/// The client through which a counter is incremented.
enum Writer {
    Rust(Box<Client>),
    Driver(Box<Handle>),
}

impl Counters {
    pub(super) fn start(client: &Client) -> Counters {
        let mut counters = Counters { outcomes: Arc::default(), writers: JoinSet::new() };
        for number in 0..COUNTERS {
            counters.add(format!("{PREFIX}rust-{number}"), Writer::Rust(Box::new(client.clone())));
        }
        counters
    }

    /// Adds counters that a client in another language increments.
    pub(super) fn add_driver(&mut self, name: &str, handle: &Handle) {
        for number in 0..COUNTERS_PER_DRIVER {
            self.add(format!("{PREFIX}{name}-{number}"), Writer::Driver(Box::new(handle.clone())));
        }
    }

    fn add(&mut self, key: String, writer: Writer) {
        let outcomes = self.outcomes.clone();
        outcomes.lock().0.insert(key.clone(), Vec::new());
        self.writers.spawn(async move {
            loop {
                let increment = writer.increment(key.clone()).await;
                outcomes.lock().0.entry(key.clone()).or_default().push(increment);
                sleep(PAUSE).await;
            }
        });
    }

    pub(super) fn outcomes(&self) -> Outcomes {
        self.outcomes.lock().clone()
    }
}

impl Writer {
    async fn increment(&self, key: String) -> Increment {
        let result = match self {
            Writer::Rust(client) => match client.increment(key, 1).await {
                Ok(counter) => Ok((counter.value, Some(counter.written.version))),
                Err(error) => Err((error.outcome(), error.to_string())),
            },
            Writer::Driver(handle) => match handle.increment(key, 1).keep_ttl().await {
                Ok(value) => Ok((value, None)),
                Err(failure) => Err((failure.outcome, failure.message)),
            },
        };
        match result {
            Ok((value, version)) => {
                Increment::Acknowledged(Ack { at: Instant::now(), value, version })
            }
            Err((Outcome::Unknown, why)) => Increment::Unknown(why),
            Err((_, why)) => Increment::Failed(why),
        }
    }
}

impl Outcomes {
    /// Fails unless every counter has an acknowledgement after `since`.
    pub(super) fn check_progress(&self, since: Instant) -> Result<(), String> {
        for (key, increments) in &self.0 {
            if increments.iter().rev().find_map(Increment::ack).is_none_or(|it| it.at <= since) {
                let why = match increments.last() {
                    Some(Increment::Unknown(why) | Increment::Failed(why)) => why.as_str(),
                    _ => "its call is pending",
                };
                return Err(format!("{key} stands still: {why}"));
            }
        }
        Ok(())
    }

    /// Returns the versions of all acknowledged writes.
    pub(super) fn versions(&self) -> BTreeSet<Version> {
        self.acks().flatten().filter_map(|ack| ack.version).collect()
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
        for (key, increments) in &self.0 {
            let (mut value, mut version, mut unknown, mut excuse) =
                (0, None::<Version>, 0, failure);
            let mut fault = |what: String| faults.push(format!("{key}: {what}"));
            for increment in increments {
                match increment {
                    Increment::Unknown(_) => unknown += 1,
                    Increment::Failed(error) => fault(error.clone()),
                    Increment::Acknowledged(ack) => {
                        if ack.value > value + 1 + unknown {
                            fault(format!("{} follows {value}: applied twice", ack.value));
                        } else if ack.value <= value && excuse.take_if(|at| *at < ack.at).is_none()
                        {
                            fault(format!("{} follows {value}: writes are lost", ack.value));
                        }
                        if ack.version.is_some() && ack.version <= version {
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
        self.0.values().map(|increments| increments.iter().filter_map(Increment::ack).collect())
    }
}

impl Increment {
    fn ack(&self) -> Option<Ack> {
        match self {
            Increment::Acknowledged(ack) => Some(*ack),
            Increment::Unknown(_) | Increment::Failed(_) => None,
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
                let ack = Ack { at: second(number), value, version: Some(Version(number)) };
                if value == 0 {
                    Increment::Unknown(String::new())
                } else {
                    Increment::Acknowledged(ack)
                }
            });
            Outcomes(BTreeMap::from([("key".to_owned(), increments.collect())]))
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
