//! Has the faults that lose no data: the cut of the long link, restarts, and kills.

use std::time::Duration;

use coracle_client::admin::SplitAt;
use coracle_jepsen_check::epilogue::middle;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::{Instant, sleep};

use super::Story;
use super::world::{FOUNDERS, Region, Ring};
use crate::cluster::net::Down;
use crate::disaster::{eventually, text};

/// Interval between the probes of a node, as a kubelet sends them.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Shortest time for which a region is observed: a few rounds of its users.
const OBSERVED_MIN: Duration = Duration::from_secs(6);

/// Longest time for which work runs before the cut: about that of a distant split.
const LEAD_MS_MAX: u64 = 2_000;

impl Story<'_> {
    /// Kills a node of each region, which the probes allow, and starts them again.
    pub(super) async fn kill_nodes(&self) -> Result<(), String> {
        self.count("node killed in each region");
        let draw = |it: Region| it.founders().start + self.below(FOUNDERS as u64) as usize;
        let victims = [Region::Fra, Region::Iad].map(draw);
        self.crash(victims);
        self.await_users(&Ring::ALL).await?;
        self.boot(victims).await?;
        self.settle().await
    }

    /// Cuts the link during some work, for the run's `--seconds` or a little longer.
    pub(super) async fn cut_link(&self) -> Result<(), String> {
        let split = self.begin_work().await?;
        sleep(Duration::from_millis(self.below(LEAD_MS_MAX))).await;
        self.count("link cut");
        let (net, length) = (&self.run.cluster.net, self.run.options.params.seconds);
        net.cut_off(Region::Iad as usize);
        self.is_cut.set(true);
        let [fra, iad] = [Region::Fra, Region::Iad]
            .map(|region| self.endure(region, Duration::from_secs(length), split == Some(region)));
        tokio::try_join!(biased; fra, iad)?;
        self.step("the link returns");
        net.heal();
        self.is_cut.set(false);
        self.settle().await
    }

    /// May begin a base or a split. Returns the home of the shard that splits.
    async fn begin_work(&self) -> Result<Option<Region>, String> {
        let (ring, name) = match self.below(6) {
            0 => return Ok(None),
            1 | 2 => {
                self.count("cut during a base");
                let line = format!("backup now us --no-wait --endpoints {}", self.endpoints());
                return self.operator.insist("a base can be made", &line).await.map(|_| None);
            }
            3 => (Ring::Us, "cut during a distant split"),
            4 if !self.world.is_mirrored(Ring::Shared) => {
                (Ring::Shared, "cut during a local split")
            }
            _ => (Ring::Default, "cut during a local split"),
        };
        self.count(name);
        let map = self.map()?;
        let shard = map.ring_named(ring.name()).and_then(|it| it.shards().first());
        let (id, arc) = shard.and_then(|it| Some((it.id, it.arc?))).ok_or("a ring has no shard")?;
        let (admin, at) = (self.admin.admin(), middle(arc.start().0, arc.end()));
        let split = async || admin.split_shard(id, SplitAt::Position(at), false).await;
        eventually("a split begins", async || split().await.map_err(text)).await?;
        Ok(Some(ring.home()))
    }

    /// Takes one region through the cut.
    async fn endure(&self, region: Region, length: Duration, splits: bool) -> Result<(), String> {
        let end = Instant::now() + length;
        // A split that has lost its controller may stop a shard until the link returns.
        let must_serve = !splits || region == Region::Fra;
        if splits && must_serve {
            self.await_operations().await?;
            self.await_region(region, "after a local split").await?;
        }
        let mut when = "while the link is cut";
        if self.world.restarted == Some(region) {
            self.observe(region, Instant::now() + length / 4, must_serve, when).await?;
            self.count(&format!("{} restarts in a cut", region.name()));
            self.crash(region.founders());
            sleep(Duration::from_millis(self.below(2_000))).await;
            self.boot(region.founders()).await?;
            when = "after a restart while the link is cut";
            if must_serve {
                self.await_region(region, when).await?;
            }
        }
        self.observe(region, end, must_serve, when).await
    }

    /// Waits until a region's nodes are ready, and serve its users and new clients.
    async fn await_region(&self, region: Region, when: &str) -> Result<(), String> {
        let served = async {
            let is_ready = async || self.probe(&self.running_in(region)).await;
            eventually("every node is ready", is_ready).await?;
            for ring in region.rings() {
                self.put_anew(*ring).await?;
            }
            self.await_users(region.rings()).await
        };
        served.await.map_err(|why| format!("a region works alone {when}: {why}"))
    }

    /// Waits until `end`. If the region `must_serve`, its probes and calls must pass meanwhile.
    pub(super) async fn observe(
        &self,
        region: Region,
        end: Instant,
        must_serve: bool,
        when: &str,
    ) -> Result<(), String> {
        let began = Instant::now();
        while Instant::now() < end.max(began + OBSERVED_MIN) {
            sleep(PROBE_INTERVAL).await;
            if must_serve {
                let probed = self.probe(&self.running_in(region)).await;
                probed.map_err(|why| format!("all nodes stay ready {when}: {why}"))?;
                region
                    .rings()
                    .iter()
                    .try_for_each(|it| self.log(*it).check_calm(*it, began, when))?;
            }
        }
        Ok(())
    }

    pub(super) fn crash(&self, machines: impl IntoIterator<Item = usize>) {
        let how = if self.below(2) == 0 { Down::Power } else { Down::Process };
        machines.into_iter().for_each(|at| self.run.cluster.crash(at, how, Loss::All));
    }
}
