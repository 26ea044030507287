//! Starts and ends the work that runs beside a turn's load.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::greedy::{Greedy, GreedyOptions};
use super::secured::{self, GREEDY, NEVER_REACHED, QUIET};
use super::variant::{Beside, Running};
use crate::backup::base::Base;
use crate::backup::commands::Site;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::watch::readers::{Readers, Source};

/// The figure of a watch: the time from the last put's answer to the last change.
pub(super) const BEHIND: &str = "ms behind";
/// The figure of the greedy principal: its successful operations per second.
pub(super) const GREEDY_RATE: &str = "greedy, per s";
/// The figure of a base: the keys and values that a node uploads.
pub(super) const UPLOADED: &str = "MiB/s per node";

/// Time by which the greedy load outlasts the measured one, which starts slightly later.
const OVERLAP: Duration = Duration::from_millis(500);

/// Work that has started.
pub(super) enum Started {
    Nothing,
    /// The watch, and the clients that it needs.
    Watch(Box<Readers>, Source),
    Greedy {
        process: Box<Greedy>,
        is_limited: bool,
    },
    Base(Box<Base>),
}

impl Started {
    /// Starts the work, which then lasts through a warm-up and a window.
    pub(super) async fn new(
        beside: Beside,
        site: &Site<'_>,
        running: &Running,
        [warmup, window]: [Duration; 2],
    ) -> Result<Started, Failure> {
        Ok(match beside {
            Beside::Nothing => Started::Nothing,
            Beside::Watch => {
                let source = Source::of_cluster(running.cluster()?)?;
                let readers = source.open(vec![Bytes::new()]).await?;
                Started::Watch(Box::new(readers), source)
            }
            Beside::Greedy(limit) => {
                let cluster = running.cluster()?;
                if limit.is_some() {
                    set_limits(cluster, [Some(NEVER_REACHED), limit]).await?;
                }
                let certificates = running.certificates.as_ref().expect("tenants use TLS");
                let opts = GreedyOptions {
                    endpoints: cluster.addresses(),
                    credentials: certificates.client(GREEDY),
                    warmup_ms: warmup.as_millis() as u64,
                    window_ms: (window + OVERLAP).as_millis() as u64,
                };
                let process = Box::new(Greedy::start(&opts).await?);
                Started::Greedy { process, is_limited: limit.is_some() }
            }
            Beside::Base => Started::Base(Box::new(Base::start(site, running.cluster()?).await?)),
        })
    }

    /// Ends the work after a load of so many `puts`, and returns its figure with a name.
    pub(super) async fn finish(
        self,
        site: &Site<'_>,
        running: &Running,
        puts: u64,
    ) -> Result<Option<(&'static str, f64)>, Failure> {
        Ok(match self {
            Started::Nothing => None,
            Started::Watch(mut readers, _source) => {
                let ended = Instant::now();
                let changes = readers.wait_for(puts).await?;
                let behind_ms = ended.elapsed().as_secs_f64() * 1e3;
                readers.close().await;
                if changes != puts {
                    return Err(Failure::new(format!("{changes} changes arrived for {puts} puts")));
                }
                Some((BEHIND, behind_ms))
            }
            Started::Greedy { process, is_limited } => {
                let (per_second, failed) = process.finish().await?;
                if failed > 0 {
                    (site.progress)(&format!("{failed} calls of the greedy principal failed"));
                }
                if is_limited {
                    set_limits(running.cluster()?, [None; 2]).await?;
                }
                Some((GREEDY_RATE, per_second))
            }
            Started::Base(base) => Some((UPLOADED, base.finish(site, running.cluster()?).await?)),
        })
    }
}

/// Sets or removes the limits of the quiet and the greedy principal.
async fn set_limits(cluster: &Cluster, limits: [Option<u64>; 2]) -> Result<(), Failure> {
    for (name, limit) in [QUIET, GREEDY].into_iter().zip(limits) {
        secured::set_limit(cluster.client(), name, &format!("cert:{name}"), limit).await?;
    }
    Ok(())
}
