//! Connects the drivers of all languages to one cluster through proxies, and runs their workloads.
//! The proxies count lost answers and reads on followers, to show that a run tested something.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::testing::conformance::Handle;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use super::control::Defective;
use super::workloads::{Progress, Violations, Workloads};
use crate::cluster::proxy::{FaultRates, Proxies};
use crate::testbed::driver::{Driver, Mode};

/// Each lost answer delays its caller by the attempt timeout, which also limits the load.
const FAULTS: FaultRates = FaultRates { drop: 0.04, duplicate: 0.02 };

/// Wait for the workloads to advance; many times what a busy machine needs.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// The drivers of all languages on one cluster.
pub(super) struct Drivers {
    admin: Client,
    languages: Vec<Language>,
}

/// The two processes of one language.
struct Language {
    mode: Mode,
    /// Makes all calls but the reads with a mark.
    writer: Driver,
    lossy: Proxies,
    /// Makes the reads with a mark.
    reader: Driver,
    counting: Proxies,
}

/// The running workloads, in the order of the languages.
pub(super) struct Load<'a> {
    drivers: &'a Drivers,
    workloads: Vec<Workloads>,
}

/// What one language has done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) calls: Progress,
    pub(super) lost_answers: u64,
    /// Reads with a mark that a follower served.
    pub(super) follower_reads: u64,
}

/// The result of one language.
pub(super) struct Report {
    pub(super) mode: Mode,
    pub(super) counts: Counts,
    pub(super) violations: [Violations; 3],
}

impl Drivers {
    /// Starts the drivers. `nodes` maps each advertised address to the one that reaches the node.
    pub(super) async fn start(
        modes: &[Mode],
        admin: Client,
        nodes: &BTreeMap<String, String>,
        seed: u64,
    ) -> Result<Drivers, String> {
        let addresses: Vec<String> = nodes.values().cloned().collect();
        let through = |proxies: &Proxies| -> BTreeMap<String, String> {
            let table = proxies.table();
            nodes.iter().map(|(node, address)| (node.clone(), table[address].clone())).collect()
        };
        let mut languages = Vec::new();
        for mode in modes.iter().copied() {
            let lossy = Proxies::start(&addresses, FAULTS, seed).await?;
            let counting = Proxies::start(&addresses, FaultRates::default(), seed).await?;
            counting.count_follower_reads();
            let writer = Driver::start(mode, &through(&lossy))?;
            let reader = Driver::start(mode, &through(&counting))?;
            languages.push(Language { mode, writer, lossy, reader, counting });
        }
        Ok(Drivers { admin, languages })
    }

    /// Prepares workloads whose keyspaces end in `suffix`.
    pub(super) async fn load(&self, suffix: &str, is_defective: bool) -> Result<Load<'_>, String> {
        let handle = |driver: &Driver| match is_defective {
            true => Handle::new(Arc::new(Defective(driver.subject()))),
            false => Handle::new(driver.subject()),
        };
        let mut workloads = Vec::new();
        for Language { mode, writer, reader, .. } in &self.languages {
            let name = format!("{}-{suffix}", mode.name());
            let created = Workloads::create(&self.admin, name, handle(writer), handle(reader));
            workloads.push(created.await?);
        }
        Ok(Load { drivers: self, workloads })
    }

    /// Ends the drivers; see [`Driver::finish`].
    pub(super) async fn finish(self) -> Result<(), String> {
        let drivers = self.languages.into_iter().flat_map(|it| [it.writer, it.reader]);
        join_all(drivers.map(Driver::finish)).await.into_iter().collect()
    }
}

impl Load<'_> {
    /// Runs the workloads until `script` ends, and checks them.
    pub(super) async fn run(
        &self,
        seed: u64,
        script: impl Future<Output = Result<(), String>>,
    ) -> Result<Vec<Report>, String> {
        let stop = watch::Sender::new(false);
        let workloads = join_all(self.workloads.iter().map(|it| it.run(seed, stop.subscribe())));
        let script = async {
            let result = script.await;
            stop.send_replace(true);
            result
        };
        tokio::join!(workloads, script).1?;
        let mut reports = Vec::new();
        for (at, counts) in self.counts().into_iter().enumerate() {
            let violations = self.workloads[at].check(&self.drivers.admin).await?;
            reports.push(Report { mode: self.drivers.languages[at].mode, counts, violations });
        }
        Ok(reports)
    }

    /// Waits until every language has made `calls` more successful calls in each workload. Among
    /// them must be a lost answer. A follower must have served a read, though perhaps earlier:
    /// after a kill, the nearest node may lead all shards.
    pub(super) async fn advance(&self, calls: u64) -> Result<(), String> {
        let (before, deadline) = (self.counts(), Instant::now() + PROGRESS_DEADLINE);
        for (at, language) in self.drivers.languages.iter().enumerate() {
            while !self.counts_of(at).is_ahead(before[at], calls) {
                let is_broken = language.writer.is_broken() || language.reader.is_broken();
                if is_broken || Instant::now() > deadline {
                    let (name, from, to) = (language.mode.name(), before[at], self.counts_of(at));
                    return Err(format!("the run is vacuous: {name} got from {from:?} to {to:?}"));
                }
                tokio::time::sleep(POLL).await;
            }
        }
        Ok(())
    }

    fn counts(&self) -> Vec<Counts> {
        (0..self.workloads.len()).map(|at| self.counts_of(at)).collect()
    }

    fn counts_of(&self, at: usize) -> Counts {
        let language = &self.drivers.languages[at];
        Counts {
            calls: self.workloads[at].progress(),
            lost_answers: language.lossy.counts().dropped,
            follower_reads: language.counting.follower_reads(),
        }
    }
}

impl Counts {
    fn is_ahead(self, before: Counts, calls: u64) -> bool {
        self.calls.is_ahead(before.calls, calls)
            && self.lost_answers > before.lost_answers
            && self.follower_reads > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_needs_every_workload_a_lost_answer_and_a_read_on_a_follower() {
        let calls = Progress { increments: 5, register_calls: 5, marked_reads: 5 };
        let enough = Counts { calls, lost_answers: 1, follower_reads: 1 };
        assert!(enough.is_ahead(Counts::default(), 5));
        for vacuous in [
            Counts { lost_answers: 0, ..enough },
            Counts { follower_reads: 0, ..enough },
            Counts { calls: Progress { increments: 4, ..calls }, ..enough },
            Counts { calls: Progress { register_calls: 4, ..calls }, ..enough },
            Counts { calls: Progress { marked_reads: 4, ..calls }, ..enough },
        ] {
            assert!(!vacuous.is_ahead(Counts::default(), 5), "{vacuous:?}");
        }
    }
}
