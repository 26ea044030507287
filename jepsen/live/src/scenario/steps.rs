//! Kills a process at each failpoint of moves, splits and merges, and checks that the operation
//! completes or rolls back. `steps_work` defines the operation that reaches each failpoint and its
//! valid outcomes.
//!
//! With `test.hold_steps`, servers pause at each of [`Failpoint::CONTROLLER`] and log its name. The
//! test fails if a failpoint is never reached. A joint configuration cannot be paused, so the test
//! kills the leader slightly later in each attempt until it leaves one behind.
//!
//! The shard maps of all nodes are checked throughout. After each round, a node's `shards/`
//! directory must hold exactly the replicas that the map assigns to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::time::Duration;

use coracle_client::admin::{BalancingChange, Control, OperationId};
use coracle_client::{ClusterMap, ShardId};
use coracle_storage_env::failpoint::Failpoint;
use tokio::time::Instant;

use super::steps_work::{RolePicker, Roles, Work, colocated_pair, outcome, works_at};
use crate::cluster::process::Setup;
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::load::WriteLoad;
use crate::testbed::moves::{self, MapWatch};
use crate::testbed::servers::Servers;
use crate::testbed::{Testbed, conclude, until};

/// Delay at each failpoint, during which the harness sees the log line and kills a node.
const DELAY: Duration = Duration::from_millis(250);
/// Polling interval for the logs.
const POLL: Duration = Duration::from_millis(10);
/// Timeout for reaching a failpoint.
const REACH_MAX: Duration = Duration::from_secs(45);
/// Timeout for failpoints that require abandoning a replica. That happens when its node has been
/// unreachable for a minute, or sooner with failpoints enabled.
const REACH_SLOW_MAX: Duration = Duration::from_secs(120);
/// Downtime of a killed node; long enough for its peers to notice.
const DOWNTIME: Duration = Duration::from_secs(1);
/// Deadline for removing orphaned replicas after an operation ends.
const CLEANUP_MAX: Duration = Duration::from_secs(40);
/// Pause between writes. One writer per shard keeps the moving replicas in use.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// The checked load. A writer's next write would hide that a shard has lost the one before.
const SHAPE: LoadShape = LoadShape { rate: 50, deadline: REACH_MAX, ..LoadShape::LIGHT };
/// Maximum number of shards, including the meta group.
const SHARDS_MAX: usize = 8;
/// Maximum attempts to kill a leader in a joint configuration; each kill comes slightly later than
/// the last.
const JOINT_ATTEMPTS: u32 = 40;
const JOINT_STEP: Duration = Duration::from_millis(1);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Test only these failpoints
    #[arg(long, value_name = "POINT", value_delimiter = ',')]
    pub point: Vec<String>,
    /// Kill only the controller, not the source or the target
    #[arg(long)]
    pub quick: bool,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Role of the node to kill.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Victim {
    /// The meta group's leader, which drives the operation.
    Controller,
    /// The node of the leaving replica.
    Source,
    /// The node of the joining replica.
    Target,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let points = Failpoint::CONTROLLER.into_iter();
    let asked = |point: &Failpoint| opts.point.is_empty() || opts.point.contains(&point.name());
    let points: Vec<Failpoint> = points.filter(asked).collect();
    if opts.point.iter().any(|name| points.iter().all(|point| point.name() != *name)) {
        let names = Failpoint::CONTROLLER.map(Failpoint::name).join(", ");
        return Err(format!("unknown failpoint; available: {names}"));
    }
    let mut reached = BTreeMap::new();
    let mut passed = true;
    let cases = points.iter().flat_map(|point| works_at(*point).iter().map(|work| (*work, *point)));
    let (alone, others): (Vec<_>, Vec<_>) = cases.partition(|(work, _)| *work == Work::OnlyVoter);
    for (nodes, replicas, cases) in [(5, 3, others), (3, 1, alone)] {
        if cases.is_empty() {
            continue;
        }
        println!("{nodes} nodes, {replicas} voters a shard");
        let settings = vec![format!("test.hold_steps={}ms", DELAY.as_millis())];
        let setup = Setup { nodes, replicas, shards: 4, settings, ..Setup::default() };
        passed &= opts.servers.run("steps", setup, async |testbed| {
            rounds(opts, testbed, replicas as usize, &cases, &mut reached).await
        })?;
    }
    println!("\nhits per failpoint:");
    for point in points {
        let times = reached.get(&point.name()).copied().unwrap_or(0);
        let verdict = if times > 0 { "" } else { "  NEVER REACHED" };
        println!("{times:>6}: {}{verdict}", point.name());
        passed &= times > 0;
    }
    Ok(conclude(passed))
}

/// A cluster and the state of its rounds.
struct StepsRun<'a> {
    testbed: &'a mut Testbed,
    /// Read offset in each node's log.
    log_offsets: Vec<u64>,
    /// Hits per failpoint name, over all rounds.
    reached: &'a mut BTreeMap<String, u64>,
    /// Number of rounds so far; rotates the choice of shard.
    round: usize,
    replicas: usize,
}

/// An operation that has begun.
struct Begun {
    work: Work,
    roles: Roles,
    /// The settled shard map before it.
    before: ClusterMap,
    id: Option<OperationId>,
}

async fn rounds(
    opts: &Options,
    testbed: &mut Testbed,
    replicas: usize,
    cases: &[(Work, Failpoint)],
    reached: &mut BTreeMap<String, u64>,
) -> Result<(), String> {
    use Victim::{Controller, Source, Target};
    let victims: &[Victim] = if opts.quick { &[Controller] } else { &[Controller, Source, Target] };
    let client = testbed.cluster.client().clone();
    // No pause between splits is needed: this test does not measure latency.
    let (automatic, split_pause) = (Some(false), Some(Duration::ZERO));
    let change = BalancingChange { automatic, split_pause, ..BalancingChange::default() };
    moves::set_balancing(&client, change).await?;
    let writers = WriteLoad::start(&client, 1, WRITE_PAUSE).await?;
    let watch = MapWatch::start(&testbed.cluster)?;
    let steps = async move |testbed: &mut Testbed, load: &CheckedLoad| -> Result<(), String> {
        load.enter("steps");
        let log_offsets = vec![0; testbed.cluster.len()];
        let mut run = StepsRun { testbed, log_offsets, reached, round: 0, replicas };
        for (work, point) in cases {
            if *work == Work::JointConfig {
                run.kill_in_joint(*point).await?;
                continue;
            }
            for victim in victims {
                run.round(*work, *point, *victim).await?;
            }
        }
        Ok(())
    };
    testbed.beside_checked_load(client, SHAPE, steps).await?;
    testbed.stop_write_load(writers).await?;
    testbed.stop_map_watch(watch).await
}

impl StepsRun<'_> {
    /// Starts an operation, kills a node at the failpoint, and checks the outcome.
    async fn round(&mut self, work: Work, point: Failpoint, victim: Victim) -> Result<(), String> {
        let begun = self.begin(work).await?;
        let at = match victim {
            Victim::Controller => begun.roles.controller,
            Victim::Source => begun.roles.source,
            Victim::Target => begun.roles.target,
        };
        let what = format!("{:<20} {victim:?} n{} killed", point.name(), at + 1);
        if self.wait_for(&begun, point).await? {
            self.inject(at).await?;
        } else {
            self.testbed.violation(format!("{} was not reached", point.name()));
            self.restart_all().await?;
        }
        self.check_outcome(&begun, &what).await
    }

    /// Repeatedly kills a leader during a membership change, until it leaves a joint configuration
    /// that the cluster has to finish.
    async fn kill_in_joint(&mut self, point: Failpoint) -> Result<(), String> {
        for turn in 0..JOINT_ATTEMPTS {
            if self.reached.contains_key(&point.name()) {
                break;
            }
            let begun = self.begin(Work::JointConfig).await?;
            if !self.wait_for(&begun, Failpoint::Promote).await? {
                self.testbed.violation(format!("{} was not reached", Failpoint::Promote.name()));
                break;
            }
            let leaders = self.testbed.cluster.leaders().await;
            let leader = leaders.get(&begun.roles.shard).ok_or("no leader")?.at;
            tokio::time::sleep(DELAY.saturating_sub(POLL * 3) + JOINT_STEP * turn).await;
            self.inject(leader).await?;
            let what = format!("{:<20} leader killed, attempt {}", point.name(), turn + 1);
            self.check_outcome(&begun, &what).await?;
        }
        Ok(())
    }

    /// Begins the next round.
    async fn begin(&mut self, work: Work) -> Result<Begun, String> {
        self.round += 1;
        let roles = self.prepare(work).await?;
        let before = moves::settle(self.testbed.cluster.client()).await?;
        self.poll_logs()?;
        Ok(Begun { work, roles, before, id: self.request(work, roles).await? })
    }

    /// Prepares the cluster for the next round and chooses the participants.
    async fn prepare(&mut self, work: Work) -> Result<Roles, String> {
        let client = self.testbed.cluster.client().clone();
        let map = moves::settle(&client).await?;
        let mut ids = Vec::new();
        for at in 0..self.testbed.cluster.len() {
            ids.push(self.testbed.cluster.status(at).await?.node.id);
        }
        let pair = match work.is_merge() {
            true => Some(self.neighbours(map, work).await?),
            false => {
                self.limit_shards(map).await?;
                None
            }
        };
        let map = moves::settle(&client).await?;
        let controller = self.testbed.controller().await?;
        let leaders = self.testbed.cluster.leaders().await;
        let picker = RolePicker { ids: &ids, leaders: &leaders, controller, round: self.round };
        match pair {
            Some((left, right)) => picker.for_merge(left, right),
            None if work.is_split() => picker.for_split(&map),
            None => picker.for_move(&map),
        }
    }

    /// Prepares two adjacent shards for a merge: on the same nodes, or on different nodes if the
    /// merge is to colocate them first.
    async fn neighbours(&self, map: ClusterMap, work: Work) -> Result<(ShardId, ShardId), String> {
        let client = self.testbed.cluster.client();
        let mut pair = colocated_pair(&map, self.round);
        if pair.is_none() {
            let shards: Vec<ShardId> = moves::arcs(client).await?.into_keys().collect();
            moves::halve(client, shards[self.round % shards.len()]).await?;
            pair = colocated_pair(&moves::settle(client).await?, self.round);
        }
        let (left, right) = pair.ok_or("no colocated shards after a split")?;
        if work == Work::Gather {
            let map = moves::settle(client).await?;
            let holds = moves::placement(&map).remove(&right).unwrap_or_default();
            let to = map.nodes.iter().map(|node| node.id).find(|node| !holds.contains(node));
            let (from, to) = holds.first().copied().zip(to).ok_or("no target node")?;
            let begun = client.admin().move_replica(right, from, to).await;
            let begun = begun.map_err(|error| format!("move a replica away: {error}"))?;
            moves::done(client, begun.id).await?;
        }
        Ok((left, right))
    }

    /// Merges two shards if splits have created too many.
    async fn limit_shards(&self, map: ClusterMap) -> Result<(), String> {
        if map.shards.len() <= SHARDS_MAX {
            return Ok(());
        }
        match colocated_pair(&map, self.round) {
            Some((left, right)) => moves::merge(self.testbed.cluster.client(), left, right).await,
            None => Ok(()),
        }
    }

    /// Starts the operation. Takes its id from the records, because the response may be lost with
    /// the killed node.
    async fn request(&self, work: Work, roles: Roles) -> Result<Option<OperationId>, String> {
        let admin = self.testbed.cluster.client().admin();
        if work == Work::ReadReplicas {
            let set = admin.set_read_replicas("", 1, false).await;
            set.map_err(|error| format!("read replicas: {error}"))?;
            return Ok(None);
        }
        let known = admin.operations().await.map_err(|error| error.to_string())?;
        let last = known.operations.iter().map(|known| known.id).max();
        let task_admin = admin.clone();
        let asked = tokio::spawn(async move { roles.start(work, &task_admin).await });
        let began = Instant::now();
        loop {
            let known = admin.operations().await.map_err(|error| error.to_string())?;
            let new = known.operations.iter().map(|known| known.id).find(|id| Some(*id) > last);
            if new.is_some() {
                return Ok(new);
            }
            if began.elapsed() >= REACH_MAX {
                let why = asked.await.map_err(|error| error.to_string())?.err();
                return Err(format!("{work:?} is not recorded: {why:?}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits for a failpoint and returns whether it was reached.
    async fn wait_for(&mut self, begun: &Begun, point: Failpoint) -> Result<bool, String> {
        let Begun { work, roles, id, .. } = *begun;
        let began = Instant::now();
        let (mut cancelled, mut seen) = (false, Vec::new());
        let timeout = if work == Work::GiveUp { REACH_SLOW_MAX } else { REACH_MAX };
        while began.elapsed() < timeout {
            seen.extend(self.poll_logs()?);
            let of_it = |(_, shard): &&(String, u64)| {
                *shard == 0 || *shard == roles.shard.0 || Some(*shard) == roles.right.map(|id| id.0)
            };
            let relevant = seen.iter().filter(|seen| work == Work::ReadReplicas || of_it(seen));
            if relevant.clone().any(|(name, _)| *name == point.name()) {
                return Ok(true);
            }
            let at = |name: Failpoint| relevant.clone().any(|(seen, _)| *seen == name.name());
            let admin = self.testbed.cluster.client().admin();
            if !cancelled && work.cancelled_at().is_some_and(at) {
                cancelled = true;
                let cancel = admin.control(id, Control::Cancel).await;
                cancel.map_err(|error| format!("cancel: {error}"))?;
            }
            if work == Work::GiveUp
                && at(Failpoint::Made)
                && self.testbed.cluster.is_running(roles.target)
            {
                self.testbed.cluster.kill(roles.target)?;
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(false)
    }

    /// Kills a node, waits, and restarts all nodes that are down.
    async fn inject(&mut self, at: usize) -> Result<(), String> {
        self.testbed.cluster.kill(at)?;
        tokio::time::sleep(DOWNTIME).await;
        self.restart_all().await
    }

    /// Restarts all nodes that are down.
    async fn restart_all(&mut self) -> Result<(), String> {
        let away =
            (0..self.testbed.cluster.len()).filter(|at| !self.testbed.cluster.is_running(*at));
        for at in away.collect::<Vec<_>>() {
            self.testbed.cluster.restart(at)?;
            self.testbed.cluster.wait_restarted(at).await?;
        }
        Ok(())
    }

    /// Waits for the cluster to settle, and checks it.
    async fn check_outcome(&mut self, begun: &Begun, what: &str) -> Result<(), String> {
        let Begun { work, roles, id, .. } = *begun;
        let what = format!("{what}, {}", roles.describe(work));
        let client = self.testbed.cluster.client().clone();
        if work == Work::ReadReplicas {
            let set = client.admin().set_read_replicas("", 0, false).await;
            set.map_err(|error| format!("remove read replicas: {error}"))?;
            let are_gone = async || learners(&self.testbed.shard_map().await?).map_or(Ok(()), Err);
            // The check below reports those that remain.
            let _ = until("the read replicas are gone", CLEANUP_MAX, are_gone).await;
        }
        let map = moves::settle(&client).await.map_err(|why| format!("{what}: {why}"))?;
        let (now, then) = (moves::placement(&map), moves::placement(&begun.before));
        let operation = match id {
            Some(id) => client.admin().operation(id).await.map_err(|error| error.to_string())?,
            None => None,
        };
        let (state, mut wrong) = (operation.as_ref().map(|operation| operation.state), Vec::new());
        let ended = outcome(work, roles, state, &then, &now).unwrap_or_else(|| {
            wrong.push(format!("{state:?}, voters before: {then:?}, after: {now:?}"));
            "done or undone"
        });
        let short = now.values().filter(|voters| voters.len() != self.replicas).count();
        if short > 0 {
            wrong.push(format!("{short} shards do not have {} voters", self.replicas));
        }
        wrong.extend(learners(&map));
        wrong.extend(moves::wait_no_orphans(&self.testbed.cluster, CLEANUP_MAX).await?);
        self.poll_logs()?;
        let message = operation.map(|known| known.message).filter(|message| !message.is_empty());
        let message = message.map_or(String::new(), |message| format!(" ({message})"));
        self.testbed.check(&format!("{what}: {ended}{message}"), &wrong);
        Ok(())
    }

    /// Returns the name and shard of each failpoint logged since the last call.
    fn poll_logs(&mut self) -> Result<Vec<(String, u64)>, String> {
        let mut found = Vec::new();
        for at in 0..self.testbed.cluster.len() {
            let path = self.testbed.cluster.log(at);
            let failed = |error: std::io::Error| format!("{}: {error}", path.display());
            let mut file = File::open(path).map_err(failed)?;
            file.seek(SeekFrom::Start(self.log_offsets[at])).map_err(failed)?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).map_err(failed)?;
            // The last line may be incomplete.
            let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            self.log_offsets[at] += whole as u64;
            found.extend(
                String::from_utf8_lossy(&bytes[..whole]).lines().filter_map(parse_failpoint),
            );
        }
        for (name, _) in &found {
            *self.reached.entry(name.clone()).or_default() += 1;
        }
        Ok(found)
    }
}

/// Reports leftover non-voting replicas.
fn learners(map: &ClusterMap) -> Option<String> {
    let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
    let count = replicas.filter(|replica| !replica.voter).count();
    (count > 0).then(|| format!("{count} non-voting replicas remain"))
}

/// Parses the failpoint name and shard from a log line.
fn parse_failpoint(line: &str) -> Option<(String, u64)> {
    let (_, fields) = line.split_once("held between two steps")?;
    let field = |name: &str| {
        let mut fields = fields.split_whitespace();
        fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    };
    let name = field("point")?.trim_matches('"').to_owned();
    Failpoint::CONTROLLER.iter().find(|point| point.name() == name)?;
    Some((name, field("shard")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failpoints_are_parsed_from_log_lines() {
        let line = "2026-01-01T00:00:00Z  WARN coracle_server::cluster::points: held between two \
                    steps point=\"move-begun\" shard=3 replica=17";
        assert_eq!(parse_failpoint(line), Some(("move-begun".to_owned(), 3)));
        assert_eq!(parse_failpoint("WARN held between two steps point=\"nothing\" shard=3"), None);
        assert_eq!(parse_failpoint("WARN something else point=\"move-begun\" shard=3"), None);
    }
}
