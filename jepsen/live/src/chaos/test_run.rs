//! Executes one test run: starts a new cluster and all workloads, injects each fault a few times,
//! and checks the histories. Always keeps the histories, and the disks after a violation. The
//! journal and directory names call a test run a "chapter".

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::Instant;

use super::fault::FaultKind;
use super::guard::Guard;
use super::injection;
use super::journal::{Closed, InjectionStatus, Journal, Line, Opened, Round};
use super::load::Load;
use super::target::NODES;
use super::workloads::{self, Finding};
use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::machines::disk::Disk;
use crate::machines::{Hardware, Machines};
use crate::testbed::{Testbed, binary};

const SHARDS: u32 = 4;
/// Time before the first fault, for caches to fill and connections to open.
const WARM_UP: Duration = Duration::from_secs(2);

/// Campaign state that a test run needs.
pub(super) struct Campaign<'a> {
    pub(super) dir: &'a Path,
    pub(super) hardware: Hardware,
    pub(super) opened: &'a Opened,
    pub(super) journal: &'a mut Journal,
}

/// Executes the test run with the given number, injecting the faults in order.
pub(super) async fn run(
    campaign: &mut Campaign<'_>,
    chapter: u32,
    faults: &[&'static FaultKind],
) -> Result<Closed, String> {
    let dir = campaign.dir.join(format!("chapter-{chapter}"));
    // Remove leftovers of an interrupted campaign.
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let disks: Vec<PathBuf> = (0..NODES).map(|at| dir.join(format!("n{}", at + 1))).collect();
    let _guard = Guard::for_disks(&disks)?;
    let (mut test, load) = TestRun::start(campaign, chapter, &dir).await?;
    let mut closed = Closed { chapter, ..Closed::default() };
    let mut rounds = Vec::new();
    for kind in faults {
        match test.inject(kind, &load).await {
            Ok(round) => {
                println!("{}", line(&round));
                let broken = round.broken.iter().map(|broken| format!("{}: {broken}", kind.name));
                closed.findings.extend(broken);
                campaign.journal.write(&Line::Round(round.clone()))?;
                rounds.push(round);
            }
            Err(why) => {
                closed.findings.push(format!("{}: test run aborted: {why}", kind.name));
                closed.is_cut_short = true;
                break;
            }
        }
    }
    let checked = load.finish(&test.testbed.cluster, &dir).await?;
    if closed.findings.is_empty() && checked.found.is_empty() {
        closed.findings.extend(test.testbed.run_epilogue().await.err());
    }
    // This kills the nodes, and unmounts their disks.
    drop(test);
    closed.operations = checked.operations;
    closed.lost = losses(&checked.found, &rounds);
    closed.findings.extend(checked.missing);
    closed.findings.extend(checked.found.into_iter().map(|finding| finding.text));
    if closed.findings.is_empty() {
        clear(&disks);
    }
    Ok(closed)
}

/// A cluster under faults.
struct TestRun {
    chapter: u32,
    /// Seed of this test run.
    seed: u64,
    began: Instant,
    testbed: Testbed,
    /// Number of injections so far, by fault.
    times: BTreeMap<&'static str, u64>,
}

impl TestRun {
    /// Bootstraps a cluster, and starts its load. Writes only under `dir`.
    async fn start(
        campaign: &Campaign<'_>,
        chapter: u32,
        dir: &Path,
    ) -> Result<(TestRun, Load), String> {
        let Opened { program, seed, settings, .. } = campaign.opened;
        let operator = Operator::new(&binary(program.clone())?, dir);
        let mut machines = Machines::new(&operator);
        for _ in 0..NODES {
            machines.add(campaign.hardware)?;
        }
        let mut setup = Setup { shards: SHARDS, settings: settings.clone(), ..Setup::default() };
        setup.settings.push("observability.log_filter=info,openraft=warn".to_owned());
        let testbed = Testbed::start_on(machines, operator, setup, ()).await?;
        let (began, seed) = (Instant::now(), seed + u64::from(chapter));
        let load = Load::start(&testbed.cluster, workloads::all(began), seed).await?;
        tokio::time::sleep(WARM_UP).await;
        Ok((TestRun { chapter, seed, began, testbed, times: BTreeMap::new() }, load))
    }

    async fn inject(&mut self, kind: &'static FaultKind, load: &Load) -> Result<Round, String> {
        let time = self.times.entry(kind.name).or_default();
        *time += 1;
        // Independent of earlier faults, so that one fault can be reproduced alone.
        let rng = SeededRng::new(derive_seed(self.seed, kind.name, *time));
        let (mut round, from) =
            injection::inject(&mut self.testbed, &load.probes, kind, rng).await?;
        round.chapter = self.chapter;
        round.began_ms = (from - self.began).as_millis() as u64;
        round.ended_ms = self.began.elapsed().as_millis() as u64;
        Ok(round)
    }
}

impl Drop for TestRun {
    fn drop(&mut self) {
        // Always thaw: a process blocked on a frozen disk cannot even be killed.
        self.testbed.machines.disks.iter().for_each(Disk::thaw);
    }
}

/// Counts lost writes by the fault that was active when they were written, or else the preceding
/// one.
fn losses(found: &[Finding], rounds: &[Round]) -> BTreeMap<String, u64> {
    let mut lost = BTreeMap::new();
    for finding in found.iter().filter(|finding| finding.is_loss) {
        let at_ms = finding.at_us.unwrap_or_default() / 1_000;
        let round = rounds.iter().rev().find(|round| round.began_ms <= at_ms).or(rounds.first());
        let fault = round.map_or("none", |round| round.fault.as_str());
        *lost.entry(fault.to_owned()).or_default() += 1;
    }
    lost
}

/// Removes disks that are not needed for debugging.
fn clear(disks: &[PathBuf]) {
    for disk in disks {
        let _ = fs::remove_file(disk.with_extension("img"));
        let _ = fs::remove_dir_all(disk);
    }
}

/// Derives the seed of one injection (FNV-1a).
fn derive_seed(seed: u64, fault: &str, time: u64) -> u64 {
    let bytes = seed.to_le_bytes().into_iter().chain(fault.bytes()).chain(time.to_le_bytes());
    let fold = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    bytes.fold(0xcbf2_9ce4_8422_2325, fold)
}

fn line(round: &Round) -> String {
    let Round { chapter, fault, reads_ms, writes_ms, why, .. } = round;
    let took = (round.ended_ms - round.began_ms) as f64 / 1e3;
    let mut line = match round.struck {
        InjectionStatus::Installed => format!(
            "{chapter:>3} {fault:<12} no reads for {reads_ms:>7.1} ms, no writes for \
             {writes_ms:>7.1} ms; healthy after {took:>4.1} s; {why}"
        ),
        InjectionStatus::Skipped => format!("{chapter:>3} {fault:<12} SKIPPED: {why}"),
        InjectionStatus::Indeterminate => format!("{chapter:>3} {fault:<12} INDETERMINATE: {why}"),
    };
    for broken in &round.broken {
        line.push_str(&format!("\n    WRONG: {broken}"));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::journal::tests::round;

    #[test]
    fn a_loss_counts_for_the_fault_under_which_it_was_written() {
        let rounds = [(0, "crash"), (10, "cut")].map(|(began_ms, fault)| Round {
            began_ms,
            ended_ms: began_ms + 5,
            ..round(0, fault, 1.0)
        });
        let at =
            |ms: u64, is_loss| Finding { text: String::new(), is_loss, at_us: Some(ms * 1_000) };
        let found = [at(3, true), at(7, true), at(12, true), at(13, false)];
        let lost = losses(&found, &rounds);
        assert_eq!(
            lost.into_iter().collect::<Vec<_>>(),
            [("crash".to_owned(), 2), ("cut".to_owned(), 1)]
        );
    }

    #[test]
    fn each_injection_has_its_own_seed() {
        let all = [
            derive_seed(1, "a", 1),
            derive_seed(2, "a", 1),
            derive_seed(1, "b", 1),
            derive_seed(1, "a", 2),
        ];
        assert!((1..4).all(|at| !all[..at].contains(&all[at])), "{all:?}");
    }
}
