//! Runs a seed of `sim --disaster composed`: a few disasters in any order, each met with the real
//! commands of `coracle`. The run's machines form several clusters, which share the buckets.
//!
//! `story` holds the state and the checks that follow every step. `recovery` and `promotion` have
//! the large steps, and `drills` and `restore` the last two. `writes`, `moments` and `standby` keep
//! what the checks compare. The rules are:
//!
//! - A moment that was restorable stays restorable, with the same content, until it is pruned.
//! - Two clusters never both acknowledge writes once the old one could know.
//! - A promotion whose dry run has passed succeeds, and one that is refused changes nothing.
//! - The plan of a recovery says so if the backup has writes that the survivor lacks.
//! - A follower deletes no acknowledged write.
//! - A copy or a drill leaves the primary and its backup as they are.
//! - A restore gives exactly the keys of its moment.

mod sites;
mod writes;
mod moments;
mod standby;
mod story;
mod recovery;
mod drills;
mod promotion;
mod restore;

use std::collections::BTreeMap;

use coracle_jepsen_check::trace::Trace;
use tokio::task::LocalSet;

use crate::cluster::{Settings, SimCluster};
use promotion::Promotion;
use story::Story;

/// The counts that a small sweep must reach.
pub(crate) const MAIN_EVENTS: [&str; 4] = ["recovery", "return", "moment checked", "restore"];

/// The further counts that a large sweep must reach.
pub(crate) const RARE_EVENTS: [&str; 26] = [
    "recovery that loses writes",
    "loss announced",
    "second recovery",
    "interrupted recovery",
    "switchover",
    "failover",
    "failover despite damage",
    "interrupted promotion",
    "aborted promotion",
    "overtaken promotion",
    "rival refused",
    "refused promotion",
    "stale standby refused",
    "follower stopped",
    "damaged object",
    "damaged marker",
    "moment from an older base",
    "moment pruned",
    "copy that serves",
    "recovery drill refused",
    "failover drill refused",
    "restore by nodes",
    "restore by the command",
    "replacing restore",
    "interrupted restore",
    "node killed in a restore",
];

/// The fewest and the most steps of a seed.
const STEPS: (u64, u64) = (3, 5);

/// Machines of a run. Each boots in one site only, and a step takes at most three.
const MACHINES: usize = 30;

/// Standbys that follow one primary.
const STANDBYS_MAX: usize = 2;

/// Heartbeat and election timeouts. Long ones are cheap, because idle groups mostly send heartbeats.
const RAFT_MS: [u64; 3] = [400, 1_000, 2_000];

/// The result of a run.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) violation: Option<String>,
    /// How often each event has happened.
    pub(crate) counts: BTreeMap<String, u64>,
    /// The writes that any cluster has acknowledged.
    pub(crate) acknowledged: u64,
}

/// What happens next.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Two of the primary's three nodes are lost, and the third is recovered.
    Recover,
    /// Lost nodes or a former primary start again.
    Return,
    /// An object of the primary's backup is damaged or removed.
    Damage,
    /// The primary gets a standby.
    AddStandby,
    /// A standby of the primary is promoted.
    Promote(Promotion),
    /// A standby of a former primary is promoted, which must be refused.
    PromoteStale,
    /// A follower is killed if it runs, and starts again.
    RestartFollower,
    /// All nodes of the primary lose power, and start again.
    RestartPrimary,
    /// The primary makes a base.
    Base,
    /// The damage is repaired, and the primary's backup is pruned.
    Prune,
}

/// Returns `drawn` with the machines of a run.
pub(crate) fn settings(drawn: Settings) -> Settings {
    Settings { nodes: MACHINES, raft_ms: RAFT_MS, ..drawn }
}

/// Runs the steps of a seed, up to the first violation. Leaves only the primary running.
pub(crate) async fn run(cluster: &SimCluster, seed: u64, trace: &Trace) -> Outcome {
    // Commands cannot move between threads, and followers run in the background.
    let steps = async {
        let mut story = match Story::begin(cluster, seed, trace).await {
            Ok(story) => story,
            Err(why) => return Outcome { violation: Some(why), ..Outcome::default() },
        };
        let violation = tell(&mut story, seed).await.err();
        let others = (0..cluster.len()).filter(|at| !story.primary.machines.contains(at));
        story.sites.crash(&Vec::from_iter(others));
        Outcome { violation, counts: story.counts.take(), acknowledged: story.writes.count() }
    };
    LocalSet::new().run_until(Box::pin(steps)).await
}

async fn tell(story: &mut Story<'_>, seed: u64) -> Result<(), String> {
    for _ in 0..story.rng.below(STANDBYS_MAX as u64 + 1) {
        story.add_standby().await?;
    }
    story.check(true).await?;
    let steps = STEPS.0 + story.rng.below(STEPS.1 - STEPS.0 + 1);
    for number in 1..=steps {
        let step = draw(story);
        story.trace.event(format_args!("step {number} of {steps}: {step:?}"));
        take(story, step).await?;
        // Otherwise the next step meets the backup and the followers in the middle of this one.
        let settles = number == steps || story.rng.one_in(2);
        story.check(settles).await?;
        story.stop_some_former();
    }
    Box::pin(story.drill(seed)).await?;
    Box::pin(story.restore()).await
}

/// Draws one of the steps that are possible now. Those that need an earlier one weigh more.
fn draw(story: &mut Story<'_>) -> Step {
    let current = story.standbys.iter().filter(|it| !it.is_stale).count();
    let has_former = !story.former.is_empty();
    let weights = [
        (Step::Recover, 4, true),
        (Step::Return, if story.returned < story.former.len() { 8 } else { 1 }, has_former),
        (Step::Damage, 3, true),
        (Step::AddStandby, 3, current < STANDBYS_MAX),
        (Step::Promote(Promotion::Switchover), 6, current > 0),
        (Step::Promote(Promotion::Failover), 4, current > 0),
        (Step::PromoteStale, 4, current < story.standbys.len()),
        (Step::RestartFollower, 1, !story.standbys.is_empty()),
        (Step::RestartPrimary, 1, true),
        (Step::Base, 1, true),
        (Step::Prune, 1, true),
    ];
    let possible = weights.into_iter().filter(|(_, _, is_possible)| *is_possible);
    let lots: Vec<Step> =
        possible.flat_map(|(step, weight, _)| std::iter::repeat_n(step, weight)).collect();
    lots[story.draw_index(lots.len())]
}

async fn take(story: &mut Story<'_>, step: Step) -> Result<(), String> {
    match step {
        Step::Recover => story.recover().await?,
        Step::Return => story.bring_back().await?,
        Step::Damage => story.damage(),
        Step::AddStandby => story.add_standby().await?,
        Step::Promote(kind) => story.promote(kind).await?,
        Step::PromoteStale => story.promote_stale().await?,
        Step::RestartFollower => story.restart_follower(),
        Step::RestartPrimary => story.restart_primary().await?,
        Step::Base => story.make_base().await?,
        Step::Prune => story.prune().await?,
    }
    Ok(())
}
