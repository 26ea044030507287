//! Describes one side of a comparison, and starts its servers.

use std::time::Duration;

use coracle_client::Client;
use coracle_jepsen_cluster::quota::Quota;
use coracle_jepsen_cluster::slow_io::SlowIo;
use futures_util::future::join_all;

use crate::backup::commands::Site;
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::metrics::family;
use crate::peer::etcd::Etcd;
use crate::peer::etcd_api::Kv;
use crate::peer::postgres::Postgres;
use crate::peer::postgres_api::Connection;
use crate::peer::redis::Redis;
use crate::rounds::CONNECTIONS;

/// The names of the variants that stand for a system.
pub(super) const CORACLE: &str = "Coracle";
pub(super) const ETCD: &str = "etcd";
pub(super) const VALKEY: &str = "Valkey";

/// Clients of a variant, by default. Votes, transfers and queues use them all.
pub(super) const CLIENTS: usize = 3;

/// Why a load with votes, messages or tasks fails on etcd.
pub(super) const NOT_ON_ETCD: &str = "etcd cannot run this load";

/// The memory of a node with cold data.
const COLD_BUDGET: &str = "storage.memory_budget=64MiB";

/// Cores of each server on equal machines. Three servers leave the load enough of two cores.
pub(super) const MACHINE_CORES: f64 = 0.3;

/// One side of a comparison.
#[derive(Clone, Debug)]
pub(super) struct Variant {
    /// Name in tables, unique within a comparison.
    pub(super) name: String,
    /// The program, its settings and the cluster's size.
    pub(super) nodes: ClusterOptions,
    pub(super) store: Store,
    /// Number of clients. PostgreSQL needs one, which is a connection, for each caller.
    pub(super) clients: usize,
    /// For cold data, the time that a read from disk takes. The servers then have little memory.
    pub(super) read_delay: Option<Duration>,
    /// Whether each server may use only [`MACHINE_CORES`] after the preload, as on equal machines.
    pub(super) has_quota: bool,
}

/// The system that a variant runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Store {
    Coracle,
    /// Three nodes of etcd.
    Etcd,
    /// A primary of PostgreSQL with two standbys.
    Postgres,
    /// One node of Valkey, which runs only gets and puts.
    Valkey,
}

/// A variant's servers. Dropping it kills them and removes their data.
pub(super) struct Running {
    pub(super) servers: Servers,
}

/// The processes of a system, and the load's connections to them.
pub(super) enum Servers {
    Coracle(Box<Cluster>, Vec<Client>),
    Etcd(Etcd, Vec<Kv>),
    Postgres(Box<Postgres>, Vec<Connection>),
    Valkey(Box<Redis>),
}

/// One caller's connection.
#[derive(Clone)]
pub(super) enum Link {
    Coracle(Client),
    Etcd(Kv),
    Postgres(Connection),
}

impl Variant {
    pub(super) fn new(name: impl Into<String>, nodes: ClusterOptions) -> Variant {
        Variant {
            name: name.into(),
            nodes,
            store: Store::Coracle,
            clients: CLIENTS,
            read_delay: None,
            has_quota: false,
        }
    }

    /// Returns whether this is Coracle without a number of shards, which then follow the load.
    pub(super) fn is_default(&self) -> bool {
        self.store == Store::Coracle && self.nodes.shards == 0
    }

    /// Returns etcd, on the disk of `nodes`.
    pub(super) fn etcd(nodes: &ClusterOptions) -> Variant {
        Variant { store: Store::Etcd, ..Variant::new(ETCD, nodes.clone()) }
    }

    /// Returns PostgreSQL, on the disk of `nodes`.
    pub(super) fn postgres(nodes: &ClusterOptions) -> Variant {
        Variant { store: Store::Postgres, ..Variant::new("PostgreSQL", nodes.clone()) }
    }

    /// Returns Valkey, on the disk of `nodes`.
    pub(super) fn valkey(nodes: &ClusterOptions) -> Variant {
        Variant { store: Store::Valkey, ..Variant::new(VALKEY, nodes.clone()) }
    }

    /// Starts the servers, and connects to them.
    pub(super) async fn start(&self, site: &Site<'_>) -> Result<Running, Failure> {
        let mut nodes = site.allow(&self.nodes);
        let servers = match self.store {
            Store::Coracle => {
                if self.read_delay.is_some() {
                    nodes = ClusterOptions { has_slow_io: true, ..nodes.with_setting(COLD_BUDGET) };
                }
                let cluster = Cluster::start(&nodes).await?;
                let clients = connect(&cluster.addresses(), self.clients)?;
                Servers::Coracle(Box::new(cluster), clients)
            }
            Store::Etcd => {
                let etcd = Etcd::start(&nodes.dir).await?;
                let connections = etcd.connect(CONNECTIONS)?;
                Servers::Etcd(etcd, connections)
            }
            Store::Postgres => {
                let postgres = Postgres::start(&nodes.dir, self.read_delay.is_some()).await?;
                let connections = postgres.connect(self.clients).await?;
                Servers::Postgres(Box::new(postgres), connections)
            }
            Store::Valkey => Servers::Valkey(Box::new(Redis::start(&nodes.dir).await?)),
        };
        Ok(Running { servers })
    }
}

impl Running {
    /// Returns the cluster. Fails for another system.
    pub(super) fn cluster(&self) -> Result<&Cluster, Failure> {
        match &self.servers {
            Servers::Coracle(cluster, _) => Ok(cluster.as_ref()),
            _ => Err(Failure::new("only Coracle can run this load")),
        }
    }

    /// Counts the shards; `None` for another system, or if no node answers.
    pub(super) async fn shards(&self) -> Option<usize> {
        let map = self.cluster().ok()?.client().admin().map().await.ok()?;
        // Shard 0 is the meta group.
        Some(map.shards.iter().filter(|shard| shard.id.0 != 0).count())
    }

    /// Limits each server, together with its children, to [`MACHINE_CORES`].
    pub(super) fn limit(&self) -> Result<Vec<Quota>, Failure> {
        let servers = match &self.servers {
            Servers::Postgres(postgres, _) => postgres.pids(),
            _ => self.cluster()?.pids(),
        };
        let quotas = servers.iter().map(|&pid| Quota::together(&family(&[pid]), MACHINE_CORES));
        quotas.collect::<Result<_, String>>().map_err(Failure::of("limit the servers' CPU time"))
    }

    /// Returns the load's clients; none for another system.
    pub(super) fn clients(&self) -> &[Client] {
        if let Servers::Coracle(_, clients) = &self.servers { clients } else { &[] }
    }

    /// Returns the load's connections, which its callers use round-robin; none for Valkey.
    pub(super) fn links(&self) -> Vec<Link> {
        match &self.servers {
            Servers::Coracle(_, all) => all.iter().cloned().map(Link::Coracle).collect(),
            Servers::Etcd(_, all) => all[..CLIENTS].iter().cloned().map(Link::Etcd).collect(),
            Servers::Postgres(_, all) => all.iter().cloned().map(Link::Postgres).collect(),
            Servers::Valkey(_) => Vec::new(),
        }
    }

    /// Ends the preload: lets PostgreSQL tidy its tables, and makes the disk slow for cold data.
    pub(super) async fn end_preload(&self, read_delay: Option<Duration>) -> Result<(), Failure> {
        if let Servers::Postgres(postgres, _) = &self.servers {
            postgres.execute("VACUUM ANALYZE").await?;
        }
        let slow = self.slow_io().zip(read_delay);
        slow.map_or(Ok(()), |(io, delay)| io.delay_reads(delay).map_err(Failure::new))
    }

    /// Returns the reads from a slow disk so far; `None` without one.
    fn delayed_reads(&self) -> Result<Option<u64>, Failure> {
        self.slow_io().map(SlowIo::delayed_reads).transpose().map_err(Failure::new)
    }

    fn slow_io(&self) -> Option<&SlowIo> {
        match &self.servers {
            Servers::Coracle(cluster, _) => cluster.slow_io(),
            Servers::Etcd(..) | Servers::Valkey(_) => None,
            Servers::Postgres(postgres, _) => postgres.slow_io(),
        }
    }

    /// Returns the total CPU time of the servers.
    pub(super) fn cpu_time(&self) -> Duration {
        match &self.servers {
            Servers::Coracle(cluster, _) => cluster.cpu_time(),
            Servers::Etcd(etcd, _) => etcd.cpu_time(),
            Servers::Postgres(postgres, _) => postgres.cpu_time(),
            Servers::Valkey(valkey) => valkey.cpu_time(),
        }
    }

    /// Stops the servers. Fails if one has ended by itself, or if a slow disk delayed no read.
    pub(super) async fn stop(self) -> Result<(), Failure> {
        if self.delayed_reads()? == Some(0) {
            return Err(Failure::new("no read was delayed: pass a dynamically linked --program"));
        }
        let (mut cluster, clients) = match self.servers {
            Servers::Coracle(cluster, clients) => (cluster, clients),
            Servers::Etcd(..) | Servers::Valkey(_) => return Ok(()),
            Servers::Postgres(postgres, _) => return postgres.check_running().await,
        };
        // Two nodes would still answer, and at a lower cost.
        cluster.check_running()?;
        join_all(clients.into_iter().map(Client::close)).await;
        cluster.stop().await;
        Ok(())
    }
}
