//! Builds a node's validated settings from flags, environment, file and defaults, and records the
//! origin of each. The caller reads the file and the environment. Cluster-wide state such as
//! keyspaces and shards is stored in Raft instead.

mod outside;
mod key_file;
mod problem;
mod value;
mod doubt;
mod key;
mod suggest;
mod source;
mod check;
mod show;
mod memory;
mod fd_usage;
mod cpu;
mod pace;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::BucketUrl;
use coracle_storage_env::Fs;

pub use cpu::{CpuTotals, CpuWaits, cpu_limit_millicores, cpu_time, cpu_totals, cpu_waits};
pub use fd_usage::{FdUsage, read_fd_usage};
pub use key_file::read_storage_key;
pub use memory::{machine_memory_bytes, memory_bytes, resident_bytes};
pub use outside::{check_outside, real_path};
pub use pace::Pace;
pub use problem::{Code, Excerpt, Origin, Problem};
pub use source::{Flag, SourceFile, Sources};
pub use value::Address;

use crate::release::Release;
use source::{Layers, Setting};
use value::Value;

/// A node's settings, validated individually and against each other.
#[derive(Clone, Debug)]
pub struct Config {
    /// `[node]`
    pub node: Node,
    /// `[listen]`
    pub listen: Listen,
    /// `[tls]`
    pub tls: Tls,
    /// `[cluster]`
    pub cluster: Cluster,
    /// `[raft]`
    pub raft: Raft,
    /// `[storage]`
    pub storage: Storage,
    /// `[backup]`
    pub backup: Backup,
    /// `[limits]`
    pub limits: Limits,
    /// `[observability]`
    pub observability: Observability,
    /// `[test]`
    pub test: Test,
    settings: BTreeMap<&'static str, Setting>,
    sources: Arc<Sources>,
}

/// This node.
#[derive(Clone, Debug)]
pub struct Node {
    /// Directory for the identity, log and shards.
    pub data_dir: PathBuf,
    /// The failure domain.
    pub zone: String,
    /// The region that contains the zone; empty if the node names none.
    pub region: String,
    /// How long the node keeps serving after a stop request.
    pub stop_delay: Duration,
    /// Thousandths of cores that are reserved for the node; 0 if none are.
    pub cpu_millicores: u64,
    /// The node's place in the order in which an autoscaler adds machines.
    pub slot: Option<u32>,
}

impl Node {
    /// Returns the thousandths of cores that the node can count on: the lower of its reservation
    /// and [`cpu_limit_millicores`], or 0 if both are unknown.
    pub fn available_millicores(&self, fs: &dyn Fs) -> u64 {
        let reserved = Some(self.cpu_millicores).filter(|reserved| *reserved > 0);
        reserved.into_iter().chain(cpu_limit_millicores(fs)).min().unwrap_or(0)
    }
}

/// Listener addresses. Port 0 selects a free port.
#[derive(Clone, Debug)]
pub struct Listen {
    /// gRPC for clients.
    pub client: SocketAddr,
    /// Other nodes.
    pub peer: SocketAddr,
    /// Metrics and health.
    pub http: SocketAddr,
    /// Address advertised to clients; for `None` see [`Listen::client_address`].
    pub advertise_client: Option<Address>,
    /// Address advertised to other nodes; for `None` see [`Listen::peer_address`].
    pub advertise_peer: Option<Address>,
    /// Whether it accepts plain text beyond loopback, or although it has credentials.
    pub insecure: bool,
}

impl Listen {
    /// Returns the address advertised to clients, by default `bound`.
    pub fn client_address(&self, bound: SocketAddr) -> Address {
        self.advertise_client.clone().unwrap_or_else(|| bound.into())
    }

    /// Returns the address advertised to other nodes, by default `bound`.
    pub fn peer_address(&self, bound: SocketAddr) -> Address {
        self.advertise_peer.clone().unwrap_or_else(|| bound.into())
    }
}

/// Encryption, and the certificates that the node trusts.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The node's certificate, key and CAs: a PEM file or a directory. `None` disables TLS.
    pub credentials: Option<PathBuf>,
    /// PEM file with further CAs, whose certificates are never nodes'.
    pub client_ca: Option<PathBuf>,
    /// The DNS name that marks a node's certificate, in lower case.
    pub node_name: String,
    /// File with the bearer token for fetching the keys of JWT issuers.
    pub issuer_token: Option<PathBuf>,
    /// The only host that gets that token.
    pub issuer_token_host: String,
}

/// How the node finds its cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// Peer addresses of the seed nodes. May include this node's.
    pub join: Vec<Address>,
    /// Number of nodes without data with which the first seed runs init by itself; 0 for never.
    pub bootstrap_expect: u32,
    /// Time after which it does not, in milliseconds since 1970.
    pub bootstrap_until_ms: Option<u64>,
}

/// Raft timing. The timeouts are the settings plus their allowance for `voter_round_trip`.
#[derive(Clone, Debug)]
pub struct Raft {
    /// Interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Minimum wait before a follower campaigns, after the lease ends.
    pub election_timeout_min: Duration,
    /// Maximum of that wait, and the lease duration: at least five heartbeats.
    pub election_timeout_max: Duration,
    /// The longest round trip between two nodes.
    pub round_trip: Duration,
    /// The longest round trip to a node with which this one votes; at most `round_trip`.
    pub voter_round_trip: Duration,
}

/// Memory and disk. Sizes are in bytes.
#[derive(Clone, Debug)]
pub struct Storage {
    /// Budget for all shards' caches and write buffers, the log cache and the log index.
    pub memory_budget: u64,
    /// Size of one log segment.
    pub log_segment_bytes: u64,
    /// Log size above which truncation is forced.
    pub log_bytes_target: u64,
    /// Free space below which writes are refused.
    pub disk_reserve_bytes: u64,
    /// Time after which a deleted or overwritten value is in no file.
    pub forget_after: Duration,
    /// Key files of the data directory. Any of them opens it, and the first then replaces that one.
    pub keys: Vec<PathBuf>,
    /// Whether a node with keys may start on an older, plain directory, and whether a plain node
    /// may join an encrypted cluster.
    pub allow_unencrypted: bool,
}

/// Base backups.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The URLs at or below which the node may use a bucket.
    pub allow: Vec<BucketUrl>,
    /// Further URLs, at or below which it may only read.
    pub read: Vec<BucketUrl>,
    /// Key files. The first encrypts, all decrypt.
    pub keys: Vec<PathBuf>,
    /// Bytes per second that all uploads together read from their checkpoints.
    pub rate: u64,
}

/// Limits on concurrent work.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Connections on the client listener.
    pub connections: usize,
    /// Maximum age of a client connection; `None` is unlimited.
    pub connection_age: Option<Duration>,
    /// Requests in flight.
    pub requests_in_flight: usize,
    /// Key and value bytes of the requests in flight.
    pub request_bytes_in_flight: u64,
}

/// Logs.
#[derive(Clone, Debug)]
pub struct Observability {
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Filter in `tracing-subscriber` syntax.
    pub log_filter: String,
    /// Threshold of the slow-request log; `None` disables it.
    pub slow_request: Option<Duration>,
    /// Destination of the audit log.
    pub audit: AuditTarget,
}

/// Destination of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditTarget {
    /// The node's log.
    Log,
    /// A file of its own.
    File(PathBuf),
    /// Nowhere.
    Off,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Text on a terminal, JSON otherwise.
    Auto,
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// For tests and demos.
#[derive(Clone, Debug)]
pub struct Test {
    /// Faults may be injected from outside.
    pub fault_injection: bool,
    /// Whether all data is kept in memory only.
    pub in_memory: bool,
    /// Delay at each control-plane failpoint; zero disables it.
    pub hold_steps: Duration,
    /// Whether the node stops immediately, without draining.
    pub skip_drain: bool,
    /// Whether the node starts change logs and serves watches.
    pub change_log: bool,
    /// Whether deltas, their parts and their files are tiny.
    pub small_deltas: bool,
    /// Keys in each step of a backfill; 0 for the usual sizes.
    pub index_step_keys: u32,
    /// Name of the injected defect.
    pub mutant: String,
    /// The version that the node claims instead of its own.
    pub version: Option<Release>,
}

impl Config {
    /// Merges and validates the sources. On failure returns every problem found, in source order;
    /// the list is never empty.
    pub fn load(sources: &Sources) -> Result<Config, Vec<Problem>> {
        let mut layers = Layers::read(sources);
        let conflicts = check::check(&layers, sources.memory_bytes);
        layers.problems.extend(conflicts);
        if !layers.problems.is_empty() {
            return Err(layers.problems);
        }
        let settings = layers.into_settings();
        let values = TypedValues(&settings);
        Ok(Config {
            node: Node {
                data_dir: values.text("node.data_dir").into(),
                zone: values.text("node.zone"),
                region: match &values.0["node.region"].value {
                    Value::Text(region) => region.clone(),
                    _ => String::new(),
                },
                stop_delay: values.duration("node.stop_delay"),
                cpu_millicores: values.number("node.cpu_millicores"),
                slot: match values.0["node.slot"].value {
                    Value::Count(slot) => u32::try_from(slot).ok(),
                    _ => None,
                },
            },
            listen: Listen {
                client: values.socket("listen.client"),
                peer: values.socket("listen.peer"),
                http: values.socket("listen.http"),
                advertise_client: values.address("listen.advertise_client"),
                advertise_peer: values.address("listen.advertise_peer"),
                insecure: values.bool("listen.insecure"),
            },
            tls: Tls {
                credentials: values.path("tls.credentials"),
                client_ca: values.path("tls.client_ca"),
                node_name: values.text("tls.node_name"),
                issuer_token: values.path("tls.issuer_token"),
                issuer_token_host: values.text("tls.issuer_token_host"),
            },
            cluster: values.cluster(),
            raft: values.raft(),
            storage: values.storage(),
            backup: values.backup(),
            limits: Limits {
                connections: values.number("limits.connections") as usize,
                connection_age: Some(values.duration("limits.connection_age"))
                    .filter(|duration| !duration.is_zero()),
                requests_in_flight: values.number("limits.requests_in_flight") as usize,
                request_bytes_in_flight: values.number("limits.request_bytes_in_flight"),
            },
            observability: values.observability(),
            test: Test {
                fault_injection: values.bool("test.fault_injection"),
                in_memory: values.bool("test.in_memory"),
                hold_steps: values.duration("test.hold_steps"),
                skip_drain: values.bool("test.skip_drain"),
                change_log: values.bool("test.change_log"),
                small_deltas: values.bool("test.small_deltas"),
                index_step_keys: values.number("test.index_step_keys") as u32,
                mutant: values.text("test.mutant"),
                version: Release::parse(&values.text("test.version")),
            },
            settings,
            sources: Arc::new(sources.own()),
        })
    }

    /// Returns the path of the file of settings, if there is one.
    pub fn file(&self) -> Option<&Path> {
        self.sources.file.as_ref().map(|file| Path::new(&file.path))
    }

    /// Loads the same sources again, with `text` as the content of the file.
    pub fn reload(&self, text: String) -> Result<Config, Vec<Problem>> {
        let mut sources = Sources::clone(&self.sources);
        sources.file = sources.file.map(|file| SourceFile { text, ..file });
        Config::load(&sources)
    }

    /// Lists the values that are hardly what their author meant, such as `~/data`. A node does not
    /// start with them.
    pub fn doubts(&self) -> impl Iterator<Item = &Problem> {
        self.settings.values().filter_map(|setting| setting.doubt.as_ref())
    }

    /// Returns the software version that the node reports, records and checks.
    pub fn release(&self) -> Release {
        self.test.version.unwrap_or(Release::CURRENT)
    }

    /// Returns the threads and rates of background work on a node that has `millicores`, as
    /// [`Node::available_millicores`] gives them.
    pub fn pace(&self, millicores: u64) -> Pace {
        let chosen = |name: &str| {
            let is_chosen = self.settings[name].origin != Origin::Default;
            is_chosen.then(|| TypedValues(&self.settings).number(name))
        };
        Pace::new(millicores, chosen)
    }

    /// Returns the name and value of each setting that must be the same on all nodes, unless it is
    /// unset.
    pub fn shared(&self) -> impl Iterator<Item = (&'static str, String)> {
        key::SHARED.iter().filter(|name| self.settings[*name].value != Value::Unset).map(|name| {
            let mut value = self.settings[name].value.clone();
            if let Value::Texts(texts) = &mut value {
                texts.sort();
                texts.dedup();
            }
            (*name, value.to_string().replace('"', ""))
        })
    }

    /// Returns a sample file with every key commented out: `docs/coracle.toml`.
    pub fn sample() -> String {
        show::sample()
    }

    /// Renders the settings as a loadable file. `origin` appends each value's source;
    /// `diff_default` omits default values.
    pub fn show(&self, origin: bool, diff_default: bool) -> String {
        show::show(|name| &self.settings[name], self.sources.memory_bytes, origin, diff_default)
    }

    /// Describes one key, or suggests a similar one.
    pub fn explain(key: &str) -> Result<String, Box<Problem>> {
        match key::find(key) {
            Some(key) => Ok(show::explain(key)),
            None => Err(Box::new(source::unknown_key(key, Origin::Argument, None))),
        }
    }

    /// Returns the key that the error about the unknown key `name` suggests.
    pub fn nearest_key(name: &str) -> Option<&'static str> {
        suggest::nearest_key(name, key::KEYS.iter().map(|key| key.name))
    }

    /// Returns the source of a key's value; `None` for an unknown key.
    pub fn origin(&self, key: &str) -> Option<&Origin> {
        self.settings.get(key).map(|setting| &setting.origin)
    }

    /// Returns all key names, for shell completion.
    pub fn keys() -> impl Iterator<Item = &'static str> {
        key::KEYS.iter().map(|key| key.name)
    }
}

/// Splits the `key=value` argument of `--set`.
pub fn split_set(text: &str) -> Result<(String, String), Box<Problem>> {
    match text.split_once('=') {
        Some((key, value)) => Ok((key.trim().to_owned(), value.trim().to_owned())),
        None => Err(Box::new(Problem {
            code: Code::Form,
            message: format!("{text:?} has no '='"),
            origin: Origin::Flag { flag: "--set".to_owned() },
            excerpt: None,
            allowed: "key=value".to_owned(),
            fix: "write for example --set raft.heartbeat_interval=80ms".to_owned(),
        })),
    }
}

/// Typed access to validated values. A type mismatch is a bug in the key table and panics on every
/// load.
struct TypedValues<'a>(&'a BTreeMap<&'static str, Setting>);

impl TypedValues<'_> {
    /// The allowances have the ratios of the defaults, so valid settings stay valid.
    fn raft(&self) -> Raft {
        let round_trip = self.duration("raft.round_trip");
        let voters = match self.0["raft.voter_round_trip"].value {
            Value::Unset => round_trip,
            _ => self.duration("raft.voter_round_trip"),
        };
        // openraft counts in whole milliseconds.
        let per_heartbeat = Duration::from_millis(voters.as_millis() as u64 * 6 / 5);
        Raft {
            heartbeat_interval: self.duration("raft.heartbeat_interval") + per_heartbeat,
            election_timeout_min: self.duration("raft.election_timeout_min") + voters * 3,
            election_timeout_max: self.duration("raft.election_timeout_max") + voters * 6,
            round_trip,
            voter_round_trip: voters,
        }
    }

    fn cluster(&self) -> Cluster {
        Cluster {
            join: self.addresses("cluster.join"),
            bootstrap_expect: self.number("cluster.bootstrap_expect") as u32,
            bootstrap_until_ms: Some(self.number("cluster.bootstrap_until") * 1_000)
                .filter(|ms| *ms > 0),
        }
    }

    fn storage(&self) -> Storage {
        Storage {
            memory_budget: self.number("storage.memory_budget"),
            log_segment_bytes: self.number("storage.log_segment_bytes"),
            log_bytes_target: self.number("storage.log_bytes_target"),
            // A full log resumes once two segments are free. With a smaller reserve, writes
            // and deletes would hang on a node that does not report a full disk.
            disk_reserve_bytes: self
                .number("storage.disk_reserve_bytes")
                .max(2 * self.number("storage.log_segment_bytes")),
            forget_after: self.duration("storage.forget_after"),
            keys: self.texts("storage.keys").iter().map(PathBuf::from).collect(),
            allow_unencrypted: self.bool("storage.allow_unencrypted"),
        }
    }

    fn backup(&self) -> Backup {
        let url = |text: &String| BucketUrl::parse(text).expect("a parsed URL parses again");
        Backup {
            allow: self.texts("backup.allow").iter().map(url).collect(),
            read: self.texts("backup.read").iter().map(url).collect(),
            keys: self.texts("backup.keys").iter().map(PathBuf::from).collect(),
            rate: self.number("backup.rate"),
        }
    }

    fn observability(&self) -> Observability {
        Observability {
            log_format: match self.text("observability.log_format").as_str() {
                "text" => LogFormat::Text,
                "json" => LogFormat::Json,
                _ => LogFormat::Auto,
            },
            log_filter: self.text("observability.log_filter"),
            slow_request: Some(self.duration("observability.slow_request"))
                .filter(|duration| !duration.is_zero()),
            audit: match self.text("observability.audit").as_str() {
                "log" => AuditTarget::Log,
                "off" => AuditTarget::Off,
                path => AuditTarget::File(path.into()),
            },
        }
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        (self.0[name].value != Value::Unset).then(|| self.text(name).into())
    }

    fn text(&self, name: &str) -> String {
        match &self.0[name].value {
            Value::Text(text) => text.clone(),
            other => panic!("{name}: expected text, found {other:?}"),
        }
    }

    fn texts(&self, name: &str) -> &[String] {
        match &self.0[name].value {
            Value::Texts(texts) => texts,
            other => panic!("{name}: expected a list, found {other:?}"),
        }
    }

    fn bool(&self, name: &str) -> bool {
        match &self.0[name].value {
            Value::Bool(bool) => *bool,
            other => panic!("{name}: expected a bool, found {other:?}"),
        }
    }

    fn number(&self, name: &str) -> u64 {
        match &self.0[name].value {
            Value::Count(number) | Value::Bytes(number) => *number,
            other => panic!("{name}: expected a number, found {other:?}"),
        }
    }

    fn duration(&self, name: &str) -> Duration {
        match &self.0[name].value {
            Value::Duration(duration) => *duration,
            other => panic!("{name}: expected a duration, found {other:?}"),
        }
    }

    fn socket(&self, name: &str) -> SocketAddr {
        match &self.0[name].value {
            Value::Listen(address) => *address,
            other => panic!("{name}: expected a listen address, found {other:?}"),
        }
    }

    fn address(&self, name: &str) -> Option<Address> {
        match &self.0[name].value {
            Value::Address(address) => Some(address.clone()),
            Value::Unset => None,
            other => panic!("{name}: expected an address, found {other:?}"),
        }
    }

    fn addresses(&self, name: &str) -> Vec<Address> {
        match &self.0[name].value {
            Value::Addresses(list) => list.clone(),
            other => panic!("{name}: expected a list of addresses, found {other:?}"),
        }
    }
}
