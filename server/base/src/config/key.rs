//! Declares every setting with its name, type, default and documentation. The sample file,
//! `explain`, the defaults and the rejection of unknown keys all derive from this table.

use std::time::Duration;

use coracle_proto::credentials::NODE_NAME;
use coracle_proto::units::DAY_MS;

use super::value::{Kind, OWN_RELEASE, RawValue, Value};

/// One setting.
#[derive(Debug)]
pub(super) struct Key {
    /// `section.name`.
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) default_value: DefaultValue,
    /// Full sentences: what it does, and why one would change it.
    pub(super) doc: &'static str,
}

/// Default of a setting.
#[derive(Debug)]
pub(super) enum DefaultValue {
    /// Written as on a command line.
    Fixed(&'static str),
    /// A clamped share of the process's memory limit, or `unknown` if the limit is unavailable.
    MemoryShare { percent: u64, min: u64, max: u64, unknown: u64 },
    /// As many as fit into a share of the process's memory limit, clamped; `max` if the limit is
    /// unavailable.
    MemoryCount { percent: u64, each_bytes: u64, min: u64, max: u64 },
    /// Derived at run time; the text describes how.
    Unset(&'static str),
}

impl Key {
    pub(super) fn section(&self) -> &'static str {
        self.name.split_once('.').expect("every name of the table has a section").0
    }

    pub(super) fn short_name(&self) -> &'static str {
        self.name.split_once('.').expect("every name of the table has a section").1
    }

    /// Returns the environment variable for this setting.
    pub(super) fn env_name(&self) -> String {
        format!("CORACLE__{}", self.name.replace('.', "__").to_ascii_uppercase())
    }

    /// Returns the default for a machine with `memory_bytes` of memory.
    pub(super) fn default(&self, memory_bytes: Option<u64>) -> Value {
        match &self.default_value {
            DefaultValue::Fixed(text) => self
                .kind
                .parse(&RawValue::Untyped(text))
                .expect("a test reads every default of the table"),
            DefaultValue::MemoryShare { percent, min, max, unknown } => {
                let share = memory_bytes.map_or(*unknown, |memory| percent_of(memory, *percent));
                // Round to whole MiB, because the value is printed.
                Value::Bytes(share.clamp(*min, *max) >> 20 << 20)
            }
            DefaultValue::MemoryCount { percent, each_bytes, min, max } => {
                let count = memory_bytes.map(|memory| percent_of(memory, *percent) / each_bytes);
                Value::Count(count.unwrap_or(*max).clamp(*min, *max))
            }
            DefaultValue::Unset(_) => Value::Unset,
        }
    }

    /// Describes the default independently of the machine.
    pub(super) fn describe_default(&self) -> String {
        match &self.default_value {
            DefaultValue::Fixed(_) => self.default(None).to_string(),
            DefaultValue::MemoryShare { percent, .. } => {
                format!("{percent} % of the machine's memory")
            }
            DefaultValue::MemoryCount { percent, each_bytes, min, max } => format!(
                "as many as fit into {percent} % of the machine's memory at {} KiB each, from \
                 {min} to {max}",
                each_bytes / KIB
            ),
            DefaultValue::Unset(words) => (*words).to_owned(),
        }
    }
}

/// Computes a percentage, rounded down. Multiplies in 128 bits to avoid overflow.
pub(super) fn percent_of(amount: u64, percent: u64) -> u64 {
    let share = u128::from(amount) * u128::from(percent) / 100;
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Looks up a key by name.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// Section names and descriptions, in file order.
pub(super) const SECTIONS: &[(&str, &str)] = &[
    ("node", "This node."),
    ("listen", "Listen addresses and advertised addresses."),
    ("tls", "Encryption and certificates."),
    ("cluster", "Cluster discovery."),
    (
        "raft",
        "Raft timing. Use the same values on all nodes. You can change them one node at a time.",
    ),
    ("storage", "Memory and disk."),
    ("backup", "Base backups. Use the same URLs and keys on all nodes of a cluster."),
    ("limits", "Limits on concurrent work. Requests over a limit are rejected with OVERLOADED."),
    ("observability", "Logs."),
    (TEST_SECTION, "For tests and demos only."),
];

/// The section that the sample file omits.
pub(super) const TEST_SECTION: &str = "test";

/// The settings that `coracle doctor` compares between nodes. `cluster.join` and `backup.keys` name
/// seeds and files, which can differ without harm.
pub(super) const SHARED: &[&str] = &[
    "tls.node_name",
    "raft.heartbeat_interval",
    "raft.election_timeout_min",
    "raft.election_timeout_max",
    "raft.round_trip",
    "raft.voter_round_trip",
    "backup.allow",
];

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Every setting, in the order of the sample file.
pub(super) const KEYS: &[Key] = &[
    Key {
        name: "node.data_dir",
        kind: Kind::Directory,
        default_value: DefaultValue::Fixed("coracle-data"),
        doc: "Directory for this node's identity, log and shards. It belongs to this node \
             permanently. To move the node, stop it, copy the directory, and start only the copy.",
    },
    Key {
        name: "node.zone",
        kind: Kind::Name,
        default_value: DefaultValue::Fixed("default"),
        doc: "The node's failure domain, such as a rack or an availability zone. Replicas of \
             a shard are spread over zones first. An empty environment variable is ignored.",
    },
    Key {
        name: "node.region",
        kind: Kind::Name,
        default_value: DefaultValue::Unset("none"),
        doc: "The region that contains the node's zone, for coracle ring set. A node that drops \
             the setting keeps its last region. An empty environment variable is ignored.",
    },
    Key {
        name: "node.stop_delay",
        kind: Kind::Duration(ms(0), ms(600_000)),
        default_value: DefaultValue::Fixed("0ms"),
        doc: "How long the node keeps serving after SIGTERM. It immediately reports not ready \
             and transfers its leaderships. Set this to the time that load balancers need to \
             notice. The node then closes its listener and exits when no request is in \
             flight, at most 10 s later.",
    },
    Key {
        name: "node.cpu_millicores",
        kind: Kind::Count(0, 10_000_000),
        default_value: DefaultValue::Fixed("0"),
        doc: "Thousandths of cores that are reserved for this node on a shared machine, such as a \
             pod's CPU request. Reports measure the node's processor use against it. Above four \
             cores, the defaults of background work grow with it. It limits nothing else. With 0, \
             all cores count that the process may run on.",
    },
    Key {
        name: "node.slot",
        kind: Kind::Count(0, coracle_proto::limits::NODES_MAX as u64 - 1),
        default_value: DefaultValue::Unset("none"),
        doc: "The node's place, from 0, in the order in which an autoscaler adds the machines of \
             its region, such as a pod's ordinal. coracle scale needs it on every node, and empties \
             the highest slots first.",
    },
    Key {
        name: "listen.client",
        kind: Kind::Listen,
        default_value: DefaultValue::Fixed("127.0.0.1:7400"),
        doc: "gRPC for clients and for the command line.",
    },
    Key {
        name: "listen.peer",
        kind: Kind::Listen,
        default_value: DefaultValue::Fixed("127.0.0.1:7500"),
        doc: "Traffic between nodes. Make it reachable for nodes only, never for clients.",
    },
    Key {
        name: "listen.http",
        kind: Kind::Listen,
        default_value: DefaultValue::Fixed("127.0.0.1:7600"),
        doc: "/metrics, /livez and /readyz.",
    },
    Key {
        name: "listen.advertise_client",
        kind: Kind::Address,
        default_value: DefaultValue::Unset("the address of listen.client"),
        doc: "Address advertised to clients. Required behind port forwarding and when \
             listening on all interfaces.",
    },
    Key {
        name: "listen.advertise_peer",
        kind: Kind::Address,
        default_value: DefaultValue::Unset("the address of listen.peer"),
        doc: "Address advertised to other nodes. A host name is resolved again for every \
             connection.",
    },
    Key {
        name: "listen.insecure",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("false"),
        doc: "Without tls.credentials: allows listening on non-loopback addresses, although \
             there is no encryption or authentication. With them: accepts plain text beside \
             TLS, while a cluster migrates. Either way nothing is protected, so use it only on \
             fully trusted networks.",
    },
    Key {
        name: "tls.credentials",
        kind: Kind::Path,
        default_value: DefaultValue::Unset("no TLS"),
        doc: "The node's certificate, key and CAs: one PEM file from `coracle cert new`, or a \
             directory with tls.crt, tls.key and ca.crt. Clients and nodes must then use TLS, \
             unless listen.insecure is set. The files are read again every 10 s; a new \
             certificate counts if the CAs in use trust it.",
    },
    Key {
        name: "tls.client_ca",
        kind: Kind::Path,
        default_value: DefaultValue::Unset("none"),
        doc: "PEM file with further CAs, such as the company's. Their certificates identify \
             clients, never nodes. It is read again every 10 s.",
    },
    Key {
        name: "tls.node_name",
        kind: Kind::DnsName,
        default_value: DefaultValue::Fixed(NODE_NAME),
        doc: "The DNS name that marks a node's certificate. Every holder of a certificate with \
             this name from a CA in tls.credentials has full access. Use the same name on all \
             nodes.",
    },
    Key {
        name: "tls.issuer_token",
        kind: Kind::Path,
        default_value: DefaultValue::Unset("none"),
        doc: "File with a bearer token for fetching the keys of a JWT issuer that refuses \
             anonymous callers, such as a Kubernetes service account's. It is read at every \
             fetch, and sent only to tls.issuer_token_host.",
    },
    Key {
        name: "tls.issuer_token_host",
        kind: Kind::DnsName,
        default_value: DefaultValue::Fixed("kubernetes.default.svc"),
        doc: "The only host that gets tls.issuer_token, on any port.",
    },
    Key {
        name: "cluster.join",
        kind: Kind::Addresses,
        default_value: DefaultValue::Fixed(""),
        doc: "Peer addresses of some nodes of the cluster. Use the same list on every node; \
             it may include the node itself. They are tried until one answers. After a \
             restart, all previously known nodes are tried as well.",
    },
    Key {
        name: "cluster.bootstrap_expect",
        kind: Kind::Count(0, 1_000),
        default_value: DefaultValue::Fixed("0"),
        doc: "The first seed in cluster.join runs init by itself once this many empty nodes \
             are reachable, and every seed answers that it has none. 0 disables this. Set it back \
             to 0 afterwards, or set cluster.bootstrap_until: if all seeds lose their disks, they \
             would form a new, empty cluster.",
    },
    Key {
        name: "cluster.bootstrap_until",
        kind: Kind::Count(0, u32::MAX as u64),
        default_value: DefaultValue::Fixed("0"),
        doc: "Time after which cluster.bootstrap_expect forms no cluster, in seconds since 1970. 0 \
             sets no end.",
    },
    Key {
        name: "raft.heartbeat_interval",
        kind: Kind::Duration(ms(10), ms(10_000)),
        default_value: DefaultValue::Fixed("100ms"),
        doc: "Interval between a leader's heartbeats. For distant nodes, set raft.round_trip \
             instead.",
    },
    Key {
        name: "raft.election_timeout_min",
        kind: Kind::Duration(ms(20), ms(60_000)),
        default_value: DefaultValue::Fixed("250ms"),
        doc: "Minimum time that a follower waits before it campaigns, after the leader's \
             lease has ended. At least twice the heartbeat interval.",
    },
    Key {
        name: "raft.election_timeout_max",
        kind: Kind::Duration(ms(50), ms(120_000)),
        default_value: DefaultValue::Fixed("500ms"),
        doc: "Maximum time that a follower waits before it campaigns, and the duration of the \
             leader's lease. At least five times the heartbeat interval. If nodes differ, \
             a leader reads under the shortest lease. A restarted node grants no votes for this \
             long, or for its earlier lease if that was longer.",
    },
    Key {
        name: "raft.round_trip",
        kind: Kind::Duration(ms(0), ms(400)),
        default_value: DefaultValue::Fixed("0ms"),
        doc: "The longest round trip between two nodes. Set it if they are in several regions. It \
             adds 1.2 times itself to the heartbeat interval, three and six times itself to the \
             election timeouts, and lengthens every other wait for a node, and the default \
             timeouts of clients. Failover takes longer accordingly.",
    },
    Key {
        name: "raft.voter_round_trip",
        kind: Kind::Duration(ms(0), ms(400)),
        default_value: DefaultValue::Unset("the value of raft.round_trip"),
        doc: "The longest round trip to a node with which this one votes, at most \
             raft.round_trip. Set it if only read replicas are far away. It replaces \
             raft.round_trip in the heartbeat interval and the election timeouts, so that \
             distant read replicas do not slow a failover.",
    },
    Key {
        name: "storage.memory_budget",
        kind: Kind::Bytes(64 * MIB, 16 * TIB),
        default_value: DefaultValue::MemoryShare {
            percent: 40,
            min: 64 * MIB,
            max: 16 * TIB,
            unknown: 512 * MIB,
        },
        doc: "Memory for the caches and write buffers of all shards, the newest Raft log \
             entries, the log index and the process itself. Does not include requests in flight \
             (limits.request_bytes_in_flight) or connections (limits.connections). A budget below \
             256MiB can be exceeded by about 100 MiB.",
    },
    Key {
        name: "storage.log_segment_bytes",
        kind: Kind::Bytes(MIB, GIB),
        default_value: DefaultValue::Fixed("64MiB"),
        doc: "Size of one Raft log segment. Segments are preallocated.",
    },
    Key {
        name: "storage.log_bytes_target",
        kind: Kind::Bytes(4 * MIB, TIB),
        default_value: DefaultValue::Fixed("1GiB"),
        doc: "Raft log size above which shards are flushed and old segments rewritten to \
             shrink the log. At least four segments.",
    },
    Key {
        name: "storage.disk_reserve_bytes",
        kind: Kind::Bytes(64 * MIB, 16 * TIB),
        default_value: DefaultValue::Fixed("1GiB"),
        doc: "Free disk space below which the node refuses writes (DISK_FULL). Reads and \
             deletes continue, and writes resume once space is free. Never less than two log \
             segments.",
    },
    Key {
        name: "storage.compaction_threads",
        kind: Kind::Count(2, 256),
        default_value: DefaultValue::Unset("one for each core, from 4 to 32"),
        doc: "Threads for the flushes and compactions of all shards. A quarter of them flush, and \
             at least one.",
    },
    Key {
        name: "storage.compaction_rate",
        kind: Kind::Bytes(MIB, TIB),
        default_value: DefaultValue::Unset("64MiB for each core, from 256MiB to 2GiB"),
        doc: "Bytes per second that the flushes and compactions of all shards write. Keep it below \
             what the disk can write, or they delay the syncs of the Raft log. If it is too low, \
             writes slow down.",
    },
    Key {
        name: "storage.snapshot_rate",
        kind: Kind::Bytes(MIB, TIB),
        default_value: DefaultValue::Unset("16MiB for each core, from 64MiB to 512MiB"),
        doc: "Bytes per second at which the node sends a snapshot, for a move or a repair. It \
             sends up to two at once, and ignores the rate while their receivers keep its Raft log \
             far above storage.log_bytes_target.",
    },
    Key {
        name: "storage.compare_rate",
        kind: Kind::Bytes(64 * KIB, TIB),
        default_value: DefaultValue::Unset(
            "backup.rate if that is set, or else 16MiB for each core, from 64MiB to 512MiB",
        ),
        doc: "Bytes per second that the node reads to compare a replica with the others.",
    },
    Key {
        name: "storage.forget_after",
        kind: Kind::Duration(ms(60_000), ms(3_650 * DAY_MS)),
        default_value: DefaultValue::Fixed("30d"),
        doc: "Time after which a deleted or overwritten value is in no file of a running node. A \
             shorter time makes the node rewrite its files more often.",
    },
    Key {
        name: "storage.keys",
        kind: Kind::KeyFiles,
        default_value: DefaultValue::Fixed(""),
        doc: "Files with keys from `openssl rand -hex 32`, read at startup. With a key, a new data \
             directory is encrypted. Any of them opens the directory, which from then on needs the \
             first. Keep a copy elsewhere: a lost key is a lost disk.",
    },
    Key {
        name: "storage.allow_unencrypted",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("false"),
        doc: "Lets a node with storage.keys start on a directory that was created without a key, \
             which stays unencrypted. Also lets a plain node join a cluster whose nodes are all \
             encrypted. Set it only while you replace the nodes.",
    },
    Key {
        name: "backup.allow",
        kind: Kind::BucketUrls,
        default_value: DefaultValue::Fixed(""),
        doc: "URLs at or below which the node may write backups, such as \"s3://bucket/prod\" or \
             a folder that all nodes share. It refuses all others, so that no request can send \
             data elsewhere. Credentials come from the environment.",
    },
    Key {
        name: "backup.read",
        kind: Kind::BucketUrls,
        default_value: DefaultValue::Fixed(""),
        doc: "Further URLs, at or below which the node may only read backups, for a restore or for \
             a standby's base. Where neither this nor backup.allow covers a backup, the command \
             reads all its files itself, which is slower.",
    },
    Key {
        name: "backup.keys",
        kind: Kind::KeyFiles,
        default_value: DefaultValue::Fixed(""),
        doc: "Files with the keys of backups, read at startup. The first encrypts, all decrypt. \
             Without a key, backups are not encrypted. Keep a copy elsewhere: an encrypted backup \
             cannot be restored without its key.",
    },
    Key {
        name: "backup.rate",
        kind: Kind::Bytes(64 * KIB, TIB),
        default_value: DefaultValue::Fixed("64MiB"),
        doc: "Bytes per second that the node reads for base backups, before compression. Lower it \
             if backups slow down requests.",
    },
    Key {
        name: "limits.connections",
        kind: Kind::Count(16, 1_000_000),
        default_value: DefaultValue::MemoryCount {
            percent: 10,
            each_bytes: 32 * KIB,
            min: 1_000,
            max: 20_000,
        },
        doc: "Maximum number of client connections. Further connections are closed \
             immediately, as are new ones while three quarters of the process's file \
             descriptors are in use. Where TLS is required, unauthenticated connections get a \
             quarter, and a new one replaces the oldest.",
    },
    Key {
        name: "limits.connection_age",
        kind: Kind::Duration(ms(0), ms(86_400_000)),
        default_value: DefaultValue::Fixed("0ms"),
        doc: "Age at which a client connection is closed gracefully (GOAWAY), with up to 10 % \
             jitter. Clients reconnect, which lets connection-level load balancers \
             redistribute them. \"0ms\" disables this. Encrypted connections last about 30 \
             minutes at most.",
    },
    Key {
        name: "limits.requests_in_flight",
        kind: Kind::Count(16, 10_000_000),
        default_value: DefaultValue::Fixed("16384"),
        doc: "Maximum number of requests in flight. A node that lacks processor time admits \
             fewer by itself.",
    },
    Key {
        name: "limits.request_bytes_in_flight",
        kind: Kind::Bytes(16 * MIB, TIB),
        default_value: DefaultValue::MemoryShare {
            percent: 10,
            min: 16 * MIB,
            max: 4 * GIB,
            unknown: 128 * MIB,
        },
        doc: "Maximum total size of the requests that are arriving or in flight, and of their \
             unsent responses. Messages of more than 16 KiB leave an eighth of it to smaller ones.",
    },
    Key {
        name: "observability.log_format",
        kind: Kind::Choice(&["auto", "text", "json"]),
        default_value: DefaultValue::Fixed("auto"),
        doc: "\"auto\" is text on a terminal and JSON otherwise.",
    },
    Key {
        name: "observability.log_filter",
        kind: Kind::LogFilter,
        default_value: DefaultValue::Fixed("info,openraft=warn"),
        doc: "Log levels by target, for example \"info,coracle_raft=debug\".",
    },
    Key {
        name: "observability.slow_request",
        kind: Kind::Duration(ms(0), ms(3_600_000)),
        default_value: DefaultValue::Fixed("250ms"),
        doc: "Requests that take longer are logged with the duration of each stage, at most \
             ten per second. \"0ms\" disables this.",
    },
    Key {
        name: "observability.audit",
        kind: Kind::ChoiceOrFile(&["log", "off"]),
        default_value: DefaultValue::Fixed("log"),
        doc: "Destination of the audit log, which records administrative acts and refused \
             requests. \"log\" is the node's own log.",
    },
    Key {
        name: "test.fault_injection",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("false"),
        doc: "Lets any caller of the client listener inject faults into this node: cut links, \
             stall the disk, jump the clock.",
    },
    Key {
        name: "test.in_memory",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("false"),
        doc: "Keeps all data in memory. It is lost when the process exits, and the node can \
             only rejoin as a new node.",
    },
    Key {
        name: "test.hold_steps",
        kind: Kind::Duration(ms(0), ms(60_000)),
        default_value: DefaultValue::Fixed("0ms"),
        doc: "Pauses control-plane work for this long at each failpoint and logs its name, so \
             that a test can kill a process there. Unreachable nodes are also given up \
             sooner.",
    },
    Key {
        name: "test.skip_drain",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("false"),
        doc: "Stops without transferring leaderships or finishing requests, to show the \
             effect of restarts without draining.",
    },
    Key {
        name: "test.change_log",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("true"),
        doc: "If false, the node starts no change log and refuses watches, to measure what the \
             log costs. A log that has started goes on.",
    },
    Key {
        name: "test.small_deltas",
        kind: Kind::Bool,
        default_value: DefaultValue::Fixed("false"),
        doc: "Makes the deltas of continuous backups tiny, so that a few writes give several parts \
             and files.",
    },
    Key {
        name: "test.index_step_keys",
        kind: Kind::Count(0, 1_000),
        default_value: DefaultValue::Fixed("0"),
        doc: "Fills indexes slowly, in steps of this many keys, so that a few keys take several \
             steps. 0 disables this.",
    },
    Key {
        name: "test.mutant",
        kind: Kind::Name,
        default_value: DefaultValue::Fixed("none"),
        doc: "Injects the named defect for the fault harness to find. Not available in \
             release builds.",
    },
    Key {
        name: "test.version",
        kind: Kind::Release,
        default_value: DefaultValue::Fixed(OWN_RELEASE),
        doc: "Makes the node claim this software version, to other nodes and in its data \
             directory.",
    },
];
