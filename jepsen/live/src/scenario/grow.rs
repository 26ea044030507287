//! Fills three nodes' disks to three quarters, grows the cluster to six, replaces a killed node,
//! and shrinks to four. A checked load and one slow scan run throughout.
//!
//! No request may fail, no disk may enter its reserve, and no node may exceed its memory budget.
//! The nodes may copy at most a fifth more than the least that these changes need. The client's
//! memory must stay bounded during the scan.

mod bulk;
mod readings;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::topology::NodeState;

use crate::cluster::process::Setup;
use crate::machines::{Hardware, Machines, tools};
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::{Testbed, in_directory, moves, until};
use bulk::Bulk;
use readings::Readings;

const MIB: u64 = 1 << 20;
/// Memory budget of each node.
const BUDGET_MIB: u64 = 512;
/// Room on a disk for the Raft log and the checked load.
const OTHER_MIB: u64 = 192;
/// The values' size, as a multiple of a disk's reserve.
const RESERVES: u64 = 8;
/// Deadline for each change of the cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(1_200);
/// Interval between questions whether a change has ended, each of which starts a command.
const CHANGE_POLL: Duration = Duration::from_secs(2);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Values on each of the first three nodes, in MiB; the test needs seven times that on disk
    #[arg(long, value_name = "N", default_value_t = 4_096,
        value_parser = clap::value_parser!(u64).range(512..=1 << 30))]
    pub mib: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Set when the program runs again in its private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

struct Extras {
    data_bytes: u64,
    readings: Readings,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    tools::enter(options.inside, &[tools::NAMESPACES, tools::DISKS])?;
    in_directory("grow", options.program.clone(), None, async |operator| {
        let (data_bytes, readings) = (options.mib * MIB, Readings::start());
        let mut machines = Machines::new(&operator);
        for at in 0..3 {
            machines.add(hardware(data_bytes))?;
            unlink_image(&operator.root, at)?;
        }
        let settings = vec![
            format!("storage.memory_budget={BUDGET_MIB}MiB"),
            format!("storage.disk_reserve_bytes={}B", data_bytes / RESERVES),
        ];
        let setup = Setup { settings, stays_empty: true, ..Setup::default() };
        let extras = Extras { data_bytes, readings };
        let mut testbed = Testbed::start_on(machines, operator, setup, extras).await?;
        (0..3).for_each(|at| testbed.observe(at));
        testbed.operator.run("init --nodes 3").await?;
        moves::split_into_thirds(testbed.cluster.client()).await?;
        let shape = LoadShape { rate: 50, deadline: Duration::from_secs(10), ..LoadShape::LIGHT };
        let load = CheckedLoad::start(testbed.cluster.client(), shape).await?;
        let steps = testbed.steps(&load).await;
        testbed.stop_load(load).await;
        Ok(testbed.finish(steps).await)
    })
}

fn hardware(data_bytes: u64) -> Hardware {
    // The file system takes some percent for itself.
    Hardware { disk_bytes: Some((data_bytes + OTHER_MIB * MIB) * 100 / 68), ..Hardware::default() }
}

/// Removes the name of a disk's image, which then frees its space with the mount, even if the test
/// is killed.
fn unlink_image(root: &Path, at: usize) -> Result<(), String> {
    fs::remove_file(root.join(format!("n{}.img", at + 1))).map_err(|error| error.to_string())
}

impl Testbed<Extras> {
    async fn steps(&mut self, load: &CheckedLoad) -> Result<(), String> {
        let data_bytes = self.extras.data_bytes;
        let bulk = Bulk::new(self.new_client()?, data_bytes);
        // Each of the three shards passes this size shortly before the last value arrives.
        self.operator.run(&format!("rebalance set --split-size {}", data_bytes * 5 / 16)).await?;
        load.run_phase("fill three nodes", bulk.write()).await?;
        let scan = bulk.start_slow_scan().await?;
        for disk in &self.machines.disks {
            disk.leave_free(disk.bytes()? / 4)?;
        }
        load.run_phase("split", self.wait_for_shards(6)).await?;
        load.run_phase("grow to six", self.grow()).await?;
        load.run_phase("replace a killed node", self.replace(0)).await?;
        load.run_phase("shrink to four", self.shrink([1, 2])).await?;
        let scanned = load.run_phase("finish the scan", scan.finish()).await?;
        self.say(&format!("ok: the scan showed all values of its version, and took {scanned:.0?}"));
        self.judge();
        Ok(())
    }

    async fn grow(&mut self) -> Result<(), String> {
        for _ in 0..3 {
            self.add().await?;
        }
        self.wait_for_balance(6).await?;
        self.wait_for_shards(12).await
    }

    /// Kills a node, and starts another one in its zone.
    async fn replace(&mut self, at: usize) -> Result<(), String> {
        let status = self.cluster.status(at).await?;
        self.discard(at)?;
        self.add().await?;
        let gone = format!("node gone n{} --yes-i-mean {}", status.node.id, status.cluster_id);
        until("the node is gone", CHANGE_TIMEOUT, async || self.operator.run(&gone).await).await?;
        self.wait_for_balance(6).await?;
        self.wait_for_shards(12).await
    }

    async fn shrink(&mut self, leaving: [usize; 2]) -> Result<(), String> {
        for at in leaving {
            let node = self.cluster.status(at).await?.node.id;
            self.operator.run(&format!("node decommission n{node}")).await?;
        }
        self.wait_for_balance(4).await?;
        leaving.into_iter().try_for_each(|at| self.discard(at))
    }

    async fn add(&mut self) -> Result<(), String> {
        let at = self.add_machine(hardware(self.extras.data_bytes))?;
        unlink_image(&self.operator.root, at)?;
        self.cluster.restart(at)?;
        self.observe(at);
        self.cluster.wait_listening(at).await
    }

    fn observe(&self, at: usize) {
        self.extras.readings.add(
            at,
            self.cluster.pid(at),
            self.cluster.dir(at),
            self.cluster.http(at),
        );
    }

    /// Kills a node, and destroys its disk.
    fn discard(&mut self, at: usize) -> Result<(), String> {
        self.extras.readings.end(at);
        self.cluster.kill(at)?;
        // A disk that is still busy goes with the testbed.
        let _ = self.machines.disks[at].unmount();
        Ok(())
    }

    /// Waits until there are at least `wanted` shards, and fails if there are more.
    async fn wait_for_shards(&self, wanted: usize) -> Result<(), String> {
        let client = self.cluster.client();
        let shards = until("the shards have split", CHANGE_TIMEOUT, async || {
            let shards = moves::arcs(client).await?.len();
            if shards < wanted { Err(format!("there are {shards}")) } else { Ok(shards) }
        });
        match shards.await? {
            shards if shards > wanted => Err(format!("{shards} shards instead of {wanted}")),
            _ => Ok(()),
        }
    }

    /// Waits until exactly `nodes` nodes hold replicas, and nothing is left to move.
    async fn wait_for_balance(&self, nodes: usize) -> Result<(), String> {
        let admin = self.cluster.client().admin();
        until("the cluster is balanced", CHANGE_TIMEOUT, async || {
            tokio::time::sleep(CHANGE_POLL).await;
            let operations = admin.operations().await.map_err(|error| error.to_string())?;
            if let Some(running) = operations.operations.iter().find(|it| !it.has_ended()) {
                return Err(moves::line(running));
            }
            let map = admin.map().await.map_err(|error| error.to_string())?;
            let placement = moves::placement(&map);
            let holders =
                map.nodes.iter().filter(|it| placement.values().any(|on| on.contains(&it.id)));
            let states: Vec<NodeState> = holders.map(|node| node.state).collect();
            if states != vec![NodeState::Active; nodes] {
                return Err(format!("the nodes with replicas are {states:?}"));
            }
            self.operator.shows("rebalance status", "ready").await
        })
        .await
    }

    fn judge(&mut self) {
        let (peaks, reserve) =
            (self.extras.readings.peaks(), self.extras.data_bytes / RESERVES / MIB);
        let (free, memory) = (peaks.free_min_bytes / MIB, peaks.memory_bytes / MIB);
        self.require(
            &format!(
                "no disk entered its reserve of {reserve} MiB; the fullest had {free} MiB free"
            ),
            free >= reserve,
        );
        self.require(
            &format!("no node exceeded its budget of {BUDGET_MIB} MiB; the peak was {memory} MiB"),
            memory <= BUDGET_MIB,
        );
        // Each of three zones holds all data, and each of six nodes half. Three such nodes are
        // filled, one is replaced, and two are emptied.
        let (copied, least) = (peaks.copied_bytes / MIB, 6 * (self.extras.data_bytes / 2) / MIB);
        self.require(
            &format!("the nodes copied {copied} MiB, within a fifth of the {least} MiB needed"),
            (least * 4 / 5..=least * 6 / 5).contains(&copied),
        );
    }
}
