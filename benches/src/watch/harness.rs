//! Starts the clusters of the watch benchmarks, and runs their write load.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect, connect_as, program};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::rounds::{self, KEYS, RoundsOptions};
use crate::suite::CALLERS;
use crate::tally::Tally;
use crate::workload::Mix;

use super::readers::Source;

/// Connections that the watches of a system share. A multiple of the three nodes.
pub(super) const CONNECTIONS: usize = 12;

/// What all parts share.
pub(super) struct Harness<'a> {
    program: PathBuf,
    pub(super) dir: &'a Path,
    /// Measurement time per turn.
    pub(super) window: Duration,
    pub(super) progress: &'a dyn Fn(&str),
}

/// A preloaded cluster.
pub(super) struct Target {
    pub(super) cluster: Cluster,
    /// The client of `writers`.
    pub(super) client: Client,
    pub(super) writers: System,
}

impl<'a> Harness<'a> {
    pub(super) fn new(
        opts: &'a RoundsOptions,
        window: Duration,
        progress: &'a dyn Fn(&str),
    ) -> Result<Harness<'a>, Failure> {
        Ok(Harness { program: program(opts.program.clone())?, dir: &opts.dir, window, progress })
    }

    /// Starts a cluster and preloads it.
    pub(super) async fn start(
        &self,
        nodes: usize,
        shards: u32,
        settings: Vec<String>,
    ) -> Result<Target, Failure> {
        let (program, dir) = (self.program.clone(), self.dir.to_owned());
        let opts = ClusterOptions { program, nodes, shards, dir, settings, credentials: None };
        let cluster = Cluster::start(&opts).await?;
        let client = connect_as(&cluster.addresses(), None)?;
        let checker = Arc::new(AnswerChecker::new(KEYS));
        let writers = System::from_clients(std::slice::from_ref(&client), "default", checker);
        load::fill(&writers, &rounds::workload(Mix::reads(0))?).await?;
        Ok(Target { cluster, client, writers })
    }

    /// Puts in a closed loop for one turn. There is no warm-up, so the tally has every put.
    pub(super) async fn write(&self, writers: &System) -> Result<Tally, Failure> {
        self.write_for(writers, self.window).await
    }

    /// Like [`Harness::write`], for a turn of another length.
    pub(super) async fn write_for(
        &self,
        writers: &System,
        window: Duration,
    ) -> Result<Tally, Failure> {
        let warmup = Duration::ZERO;
        let opts = LoadOptions { callers: CALLERS, rate: 0, warmup, window, batch: 1 };
        let tally = load::run(writers, &rounds::workload(Mix::reads(0))?, opts).await?.all();
        match tally.ok {
            0 => {
                Err(Failure::new(format!("{}: no put succeeded: {:?}", writers.name, tally.errors)))
            }
            _ => Ok(tally),
        }
    }
}

impl Target {
    /// Creates clients for watches, apart from the writers'.
    pub(super) fn source(&self) -> Result<Source, Failure> {
        connect(&self.cluster.addresses(), CONNECTIONS).map(Source::Coracle)
    }

    pub(super) async fn stop(self) {
        self.client.close().await;
        self.cluster.stop().await;
    }
}
