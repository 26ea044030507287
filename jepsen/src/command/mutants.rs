//! Enables each mutant (a deliberate bug) in turn and prints how many seeds it takes to detect it.
//! The mutants are defined in `coracle_storage_env::mutant`.
//!
//! To add a mutant, list it in `storage/env/src/mutant.rs` and test `Mutant::ItsName.enabled()` in
//! the code that it breaks. `mutants --only NAME` searches for it, and `sim --mutant NAME --seed N
//! --trace` shows one run.
//!
//! The observer detects most mutants of leases, syncs and request ids when they first act. Others
//! depend on specific faults.
//! `no-embargo` rarely causes a stale read, so the monitor looks for the early vote itself.
//! `forgets-truncations` needs a restart after a truncation, and shows only as a damaged log.
//! `ignores-ceilings` needs reads at future versions just before a transfer to a node whose clock
//! is behind. `unknown-is-not-applied` needs deadlines that expire while the entry is in flight.
//!
//! `drops-refused-batch`, `batch-shares-id` and `batch-swaps-answers` need small values, and the
//! last two also a burst of puts to one shard. `omits-queued-results` needs a restart, snapshot or
//! split, and shows mostly in the final comparison of the replicas.
//!
//! `keeps-notices`, `delays-readers` and `paces-quiet-nodes` only add latency, so they need the
//! probes of `simulation::write_delays`. `interval-never-ends` needs a leader on a node that
//! simulates overload, whose shard then takes no write.
//!
//! `keeps-released-results` needs the pipelines of `simulation::bulk_writer`.
//!
//! `checks-only-home-arc` needs a batch just behind a split in the log, and `recommits-after-split`
//! a retry on the child; `nemesis::retries` sends both. `checks-only-home-locks` needs a transfer
//! within a shard while one across shards has locked an account.
//!
//! The mutants of rounds need the workload `busy`. `reserves-out-of-order` only stalls batches, so it
//! needs `simulation::contention` on a cluster with fast links and disks.
//!
//! Those of indexes and appends need the workload `index`. Queries pass over stray entries, so only
//! `observer::entries` detects a mutant that leaves them.
//!
//! A mutant of the change feed runs with its workload in every seed, and only that workload's
//! violations count. `--feed NAME` does the same for any mutant: `mutants --feed feed --only
//! fixes-nothing --only ignores-ceilings` shows that watches depend on fixed versions. For the
//! second, the workload resolves a future version and then transfers a leadership.
//!
//! The mutants of queues run with the workload `queue` in the same way. `forgets-taken-tasks` needs
//! a take whose answer is lost and retried soon, and `takes-before-due` an abandoned task.
//!
//! Mutants that take slow for dead need `sim --slow`, and those of the lease need
//! `sim --mixed-timeouts`. Those of backups, recoveries and promotions need `sim --disaster`, and
//! those of transactions `sim --transactions`. `repairs-abroad` needs `sim --regions`, which also
//! detects `trusts-own-lease`. `staleness-from-response` errs by the delay of an answer, so it needs
//! late answers. Those of `status` and the strict probe need `sim --claims`, and those of rings
//! `sim --rings`. `RunKind` gives each mutant the runs that it needs.
//!
//! `retry-takes-new-version` needs a load that fails after a later one with the same key has begun,
//! and `drops-expired-change` a key whose last change has expired. The restore at the end of
//! composed disasters has both. `delta-precedes-last-part` needs a seed with tiny files.
//!
//! Real processes detect some mutants with `run --only FAULTS --times 2 --mutant NAME`: `crash`
//! detects `swaps-answers`, `ignores-conditions`, `fixes-nothing` and `applies-out-of-order`;
//! `pause,cut,loss` detects `skips-read-index` and `forgets-request-ids`; `cut,cut-one-way` detects
//! `lease-too-long`; `cut-partly,loss` detects `followers-do-not-ask` and `forgets-sessions`;
//! `split` detects `serves-foreign-keys`; `merge` detects `takes-nothing-in`. `reads` detects
//! `ignores-bounds` with `--set test.mutant=ignores-bounds`, and `exactly-once --fresh-ids` equals
//! `retries-under-new-ids`. Real processes miss mutants that need a crash within a millisecond, a
//! long history or log, a clock error too small for a node to notice, short deadlines or concurrent
//! snapshots.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use coracle_storage_env::Mutant;

use super::sim::cores;
use crate::disaster::Disaster;
use crate::nemesis::Slowness;
use crate::simulation::{FeedWorkload, RunParams, Scaling, TransactionWorkload};
use crate::sweep::{Summary, Sweep, reproduction};

/// The mutants of a batch in one entry. Unlike most mutants of steps, they are simulated too.
const OF_ONE_ENTRY: [Mutant; 3] =
    [Mutant::ChecksOnlyHomeArc, Mutant::ChecksOnlyHomeLocks, Mutant::RecommitsAfterSplit];

/// The mutants of rounds that are simulated too.
const OF_ROUNDS: [Mutant; 5] = [
    Mutant::RoundsIgnoreConflicts,
    Mutant::RoundsRepeatSums,
    Mutant::RoundsIgnoreBounds,
    Mutant::ResolvesWholeRound,
    Mutant::ReservesOutOfOrder,
];

/// See [`Command::Mutants`](super::Command::Mutants).
#[derive(Debug, clap::Args)]
pub struct Mutants {
    /// Test only this mutant; repeatable
    #[arg(long, value_name = "NAME")]
    pub only: Vec<Mutant>,
    /// Test only a seventh of the mutants, another on each day of the week
    #[arg(long, conflicts_with = "only")]
    pub quick: bool,
    /// Require this workload of the change feed to detect the mutants
    #[arg(long, value_name = "NAME")]
    pub feed: Option<FeedWorkload>,
    /// Number of seeds within which each mutant must be detected
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub seeds: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub from: u64,
    /// Duration of the faults per seed, in virtual seconds
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub seconds: u64,
    /// Parallel processes (default: one per core)
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// List the mutants and exit
    #[arg(long)]
    pub list: bool,
}

/// The seed and violation that detected a mutant.
struct Detection {
    seed: u64,
    by: String,
}

/// The kind of run that must detect a mutant.
#[derive(Clone, Copy, Default, Eq, Ord, PartialEq, PartialOrd)]
struct RunKind {
    feed: Option<FeedWorkload>,
    transactions: Option<TransactionWorkload>,
    slow: Option<Slowness>,
    disaster: Option<Disaster>,
    regions: bool,
    scaling: Option<Scaling>,
    claims: bool,
    rings: bool,
    mixed_timeouts: bool,
}

impl RunKind {
    fn of(mutant: Mutant) -> RunKind {
        let ordinary = RunKind { feed: workload_of(mutant), ..RunKind::default() };
        match mutant {
            Mutant::TrustsOwnLease | Mutant::ForgetsLease => {
                RunKind { mixed_timeouts: true, ..ordinary }
            }
            Mutant::DropsLateResponses | Mutant::CampaignsAtOnce | Mutant::ProposesRetriesAgain => {
                RunKind { slow: Some(Slowness::Syncs), ..ordinary }
            }
            Mutant::TimesOutByAge => RunKind { slow: Some(Slowness::ThinLinks), ..ordinary },
            Mutant::StalenessFromResponse => {
                RunKind { slow: Some(Slowness::LateAnswers), ..ordinary }
            }
            Mutant::KeepsStalledLeader => RunKind { slow: Some(Slowness::HungStore), ..ordinary },
            Mutant::RecordsCursorEarly
            | Mutant::DropsBackupHold
            | Mutant::DeltaPrecedesLastPart => {
                RunKind { disaster: Some(Disaster::Backup), ..ordinary }
            }
            Mutant::RecoveryKeepsSeries
            | Mutant::CopyWritesBackup
            | Mutant::ServesBeforeLooking
            | Mutant::PromotesUnchecked
            | Mutant::RetryTakesNewVersion
            | Mutant::DropsExpiredChange => {
                RunKind { disaster: Some(Disaster::Composed), ..ordinary }
            }
            Mutant::RepairsAbroad => RunKind { regions: true, ..ordinary },
            Mutant::ServesOtherRing
            | Mutant::AdmitsCrossRing
            | Mutant::InlinesForeignDelta
            | Mutant::AuditsForeignKey
            | Mutant::RecoversAcrossRings
            | Mutant::PlansByDefaultLayout => RunKind { rings: true, ..ordinary },
            Mutant::WantedEarly => RunKind { scaling: Some(Scaling::Nodes), ..ordinary },
            Mutant::CountsCutVoters | Mutant::ProbeIgnoresLinks => {
                RunKind { claims: true, ..ordinary }
            }
            Mutant::SkipsSurvivorTail => RunKind { disaster: Some(Disaster::Majority), ..ordinary },
            Mutant::CommitsUnprepared
            | Mutant::ReportsUnstoredAbort
            | Mutant::DiscardsUndecided
            | Mutant::ForgetsRecordEarly
            | Mutant::DiscardsWithoutInquiry
            | Mutant::LeavesLocks
            | Mutant::FixedReadsIgnoreLocks
            | Mutant::FeedIgnoresLocks
            | Mutant::ChecksOnlyHomeArc
            | Mutant::ChecksOnlyHomeLocks
            | Mutant::RecommitsAfterSplit => {
                RunKind { transactions: Some(TransactionWorkload::Transfer), ..ordinary }
            }
            Mutant::GetsIgnoreLocks | Mutant::ValidatesNothing => {
                RunKind { transactions: Some(TransactionWorkload::Append), ..ordinary }
            }
            _ if OF_ROUNDS.contains(&mutant) => {
                RunKind { transactions: Some(TransactionWorkload::Busy), ..ordinary }
            }
            _ if Mutant::OF_INDEXES.contains(&mutant) => {
                RunKind { transactions: Some(TransactionWorkload::Index), ..ordinary }
            }
            _ => ordinary,
        }
    }
}

fn selected(cmd: &Mutants) -> Vec<Mutant> {
    // These need sequences that the tests of `raft` and `server/request` reach far sooner.
    // `proposes-retries-again` only delays a write: clients and forwarding nodes double their
    // attempts until one outlasts a slow commit. A test of `raft` counts its surplus entries.
    // `import-passes-threshold` needs a load that stalls for an hour, as in the model of imports.
    let others = [
        Mutant::ReportsUnstoredAbort,
        Mutant::ProposesRetriesAgain,
        Mutant::ImportPassesThreshold,
        Mutant::ListsPastLocks,
        Mutant::ListsExpiredKeys,
        Mutant::ListsPartOfRing,
    ];
    let is_scripted = |it: &Mutant| {
        let is_simulated = OF_ONE_ENTRY.contains(it) || OF_ROUNDS.contains(it);
        (Mutant::OF_STEPS.contains(it) && !is_simulated) || others.contains(it)
    };
    let all = Mutant::ALL.iter().copied().filter(|mutant| !is_scripted(mutant));
    if cmd.quick {
        let days = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 86_400;
        return all.skip(days as usize % 7).step_by(7).collect();
    }
    if cmd.only.is_empty() { all.collect() } else { cmd.only.clone() }
}

pub(super) fn run(cmd: &Mutants) -> Result<bool, String> {
    let mutants = selected(cmd);
    let width = Mutant::ALL.iter().map(|mutant| mutant.name().len()).max().unwrap_or(0) + 1;
    if cmd.list {
        mutants
            .iter()
            .for_each(|mutant| println!("{:width$} {}", mutant.name(), mutant.description()));
        return Ok(true);
    }
    if !cfg!(debug_assertions) {
        return Err("release builds have no mutants: build without --release".into());
    }
    println!("{:width$} {:>5} {:>6} {:>8}  found by", "defect", "seed", "seeds", "took");
    let mut missed = Vec::new();
    let mut needed: BTreeMap<RunKind, u64> = BTreeMap::new();
    for mutant in mutants.iter().copied() {
        let kind = RunKind::of(mutant);
        let kind = RunKind { feed: cmd.feed.or(kind.feed), ..kind };
        let summary = sweep(cmd, cmd.seeds, Some(mutant), kind).run(|_| ())?;
        let (seeds, took) = (summary.reports.len(), format_secs(summary.elapsed));
        match found(&summary) {
            Some(Detection { seed, by }) => {
                let needed = needed.entry(kind).or_default();
                *needed = (seeds as u64).max(*needed);
                println!("{:width$} {seed:>5} {seeds:>6} {took:>8}  {by}", mutant.name());
            }
            None => {
                println!("{:width$} {:>5} {seeds:>6} {took:>8}  NOT FOUND", mutant.name(), "-");
                missed.push(mutant.name());
            }
        }
    }
    let mut is_sound = true;
    for (kind, seeds) in needed {
        let control = sweep(cmd, seeds, None, kind);
        let summary = control.run(|_| ())?;
        let (failed, took) = (summary.failed(), format_secs(summary.elapsed));
        let with = control.params.args().join(" ");
        println!("without a mutant: {seeds} seeds with {with}, {} failed, {took}", failed.len());
        for seed in &failed {
            println!("  again: {}", reproduction(*seed, &control.params));
        }
        is_sound &= failed.is_empty();
    }
    match missed.is_empty() {
        true if is_sound => println!("all {} mutants were found", mutants.len()),
        true => println!("no verdict, because seeds also fail without a mutant"),
        false => println!("not found: {}", missed.join(", ")),
    }
    Ok(missed.is_empty() && is_sound)
}

fn sweep(cmd: &Mutants, seeds: u64, mutant: Option<Mutant>, kind: RunKind) -> Sweep {
    let (from, jobs) = (cmd.from, cmd.jobs.unwrap_or_else(cores));
    let (feed, slow, mixed_timeouts) = (kind.feed, kind.slow.map(Some), kind.mixed_timeouts);
    let (disaster, ordinary) = (kind.disaster, RunParams::seconds(cmd.seconds));
    let transactions = kind.transactions.map(Some);
    let RunKind { regions, scaling, claims, rings, .. } = kind;
    let ordinary = RunParams { regions, scaling, claims, rings, ..ordinary };
    let params =
        RunParams { mutant, feed, transactions, slow, disaster, mixed_timeouts, ..ordinary };
    Sweep { from, seeds, jobs, until_failure: mutant.is_some(), params }
}

/// Returns the workload that must detect a mutant of the change feed or of queues.
fn workload_of(mutant: Mutant) -> Option<FeedWorkload> {
    match mutant {
        Mutant::RegistersLate
        | Mutant::SkipsUnasked
        | Mutant::BooksAskedArc
        | Mutant::TellsMissing
        | Mutant::RunsAhead
        | Mutant::CutsByLast
        | Mutant::DropsChangesEarly => Some(FeedWorkload::Feed),
        Mutant::KeepsChanged => Some(FeedWorkload::Cached),
        Mutant::KeepsQueuePosition | Mutant::ForgetsTakenTasks | Mutant::TakesBeforeDue => {
            Some(FeedWorkload::Queue)
        }
        _ => None,
    }
}

/// Returns the first failing seed and its violation.
fn found(summary: &Summary) -> Option<Detection> {
    let report = summary.reports.values().find(|report| !report.violations.is_empty())?;
    let first = report.violations[0].lines().next().unwrap_or_default();
    Some(Detection { seed: report.seed, by: first.chars().take(90).collect() })
}

fn format_secs(took: Duration) -> String {
    format!("{:.1} s", took.as_secs_f64())
}
