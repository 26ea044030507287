//! Measures whether a standby keeps up: the primary writes at its peak, and then the standby
//! imports that. They take turns, because an equal standby has processors of its own.

use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use coracle_client::Client;

use super::commands::Site;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::page;
use crate::rounds::{self, RoundsOptions};
use crate::systems::SHARDS;
use crate::workload::Mix;

/// Nodes of each cluster.
const NODES: usize = 3;

/// Name of the backup.
const NAME: &str = "main";

/// Enough callers to saturate the nodes.
const CALLERS: usize = 512;

/// Interval between looks for a delta.
const POLL: Duration = Duration::from_millis(100);

/// Longest time in which a standby may import nothing; a busy primary writes a delta every 2 s.
const STANDSTILL_MAX: Duration = Duration::from_secs(120);

/// Options of `standby`.
#[derive(Debug, Args)]
pub struct StandbyOptions {
    /// Share of gets in the load; the rest are puts
    #[arg(long, default_value_t = 0, value_name = "PERCENT")]
    #[arg(value_parser = value_parser!(u32).range(..100))]
    reads: u32,
    /// Seconds of peak load [default: 60, quick: 15]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    peak: Option<u64>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// Runs the benchmark. Fails if an operation does.
pub async fn run(opts: StandbyOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let site = Site::create(&opts.run.dir, progress)?;
    let nodes = site.allow(&opts.run.cluster(NODES, SHARDS)?);
    progress("starting a primary and its standby");
    let primary = Cluster::start(&nodes).await?;
    let system = rounds::preloaded(primary.client()).await?;
    site.back_up(&primary, NAME, &["--continuous"]).await?;
    site.settle(&primary).await;
    let standby = Cluster::start_empty(&nodes).await?;
    let (count, shards) = (format!("--nodes={NODES}"), format!("--shards={SHARDS}"));
    site.run(&standby, &["init", &count, &shards, "--standby-of", &site.path(NAME)]).await?;
    catch_up(&site, &primary, &standby).await?;

    let seconds = opts.peak.unwrap_or(if opts.run.quick { 15 } else { 60 });
    let window = Duration::from_secs(seconds);
    let peak = LoadOptions { callers: CALLERS, rate: 0, warmup: Duration::ZERO, window, batch: 1 };
    let done = load::run(&system, &rounds::workload(Mix::reads(opts.reads))?, peak).await?.all();
    if !done.errors.is_empty() {
        return Err(Failure::new(format!("operations have failed: {:?}", done.errors)));
    }
    let took = catch_up(&site, &primary, &standby).await?.as_secs_f64();
    standby.stop().await;
    primary.stop().await;
    let row = vec![(done.ok / seconds).to_string(), seconds.to_string(), format!("{took:.1}")];
    let heading = ["operations/s", "seconds to write", "seconds to import"];
    opts.run.page.publish("standby", &page::table(&heading, 0, &[row]))
}

/// Runs followers until the standby has all the primary's changes. Returns the time, which includes
/// any wait for the primary's deltas.
async fn catch_up(
    site: &Site<'_>,
    primary: &Cluster,
    standby: &Cluster,
) -> Result<Duration, Failure> {
    // The next delta reaches this version.
    let marked = primary.client().put("mark", "").await;
    let version = marked.map_err(Failure::of("write a mark"))?.version.0;
    let builder = Client::builder().seeds(standby.addresses()).any_role();
    let client = builder.connect_lazy().map_err(Failure::of("make a client"))?;
    let (began, url) = (Instant::now(), site.path(NAME));
    let (mut applied, mut advanced) = (0, began);
    while applied < version {
        if advanced.elapsed() > STANDSTILL_MAX {
            return Err(Failure::new(format!("the standby stays at {applied} of {version}")));
        }
        tokio::time::sleep(POLL).await;
        let usage = site.run(standby, &["standby", "follow", &url, "--once"]).await?;
        let state = client.admin().standby().await.map_err(Failure::of("ask the standby"))?;
        let reached = state.record.map_or(0, |record| record.applied);
        if reached > applied {
            (site.progress)(&format!("imported in {usage}"));
            (applied, advanced) = (reached, Instant::now());
        }
    }
    let took = began.elapsed();
    client.close().await;
    Ok(took)
}
