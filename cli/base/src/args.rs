//! Defines the command line: commands, flags and help texts. `main.rs` dispatches the commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use coracle_client::EntityRule;
use coracle_proto::units::parse_duration;

mod values;
mod time;
mod data;
mod index;
mod lock;
mod feed;
mod files;
mod top;
mod server;
mod cluster;
mod access;
mod source;
mod backup;
mod restore;
mod standby;
mod doctor;
mod recover;
mod upgrade;
mod regions;
mod scale;
pub mod tips;

pub use self::time::parse_expiry;
pub use crate::options::{ColorMode, Format, Global};
pub use access::{
    Access, Amounts, Audited, Cert, Erase, Explain, GrantScope, Issuer, IssuerArgs, Limit, Token,
};
pub use backup::{Backup, CreateBackup, ExportBackup, PruneBackup, RemoveBackup};
pub use cluster::{
    Apply, BalancerArgs, Node, Operation, OperationArg, Rebalance, Replica, Shard, SplitBy, Switch,
    parse_operation,
};
pub use coracle_backup::location::At;
pub use data::{
    Addressing, Append, Batch, Delete, DeleteRange, Get, Increment, Put, ReadLevel, Scan,
    ScanOptions, SessionFile, Touch, parse_increment,
};
pub use doctor::DoctorArgs;
pub use feed::{CreateSubscription, Feed, ListTasks, Queue, RingOf, Subscription, Watch};
pub use files::{Accept, Column, Escapes, Export, ExportFormat, Import, RecordFormat, Table};
pub use index::{CreateIndex, Index, QueryIndex};
pub use lock::LockArgs;
pub use recover::RecoverArgs;
pub use regions::{LayoutArgs, Region, Ring};
pub use restore::RestoreArgs;
pub use scale::{Scale, ScaleOptions};
pub use server::{Config, Init, Server, Settings};
pub use source::{BackupChanges, LocationArgs, SourceArgs};
pub use standby::{AbortArgs, FollowArgs, PromoteArgs, Standby};
pub use top::{NodeLog, Top, TopView};
pub use upgrade::Upgrade;
pub use values::{Encoding, parse_entity, parse_node, parse_shard};

/// The command line.
#[derive(Debug, Parser)]
#[command(
    name = "coracle",
    version,
    about = "A strongly consistent, sharded key-value service",
    after_help = "Examples:\n  \
         coracle demo                        run five local nodes under load\n  \
         coracle put hello world             in a second terminal\n  \
         coracle get hello\n  \
         coracle status\n\nSee `coracle COMMAND --help` for details. Exit codes and output \
         formats: docs/cli.md"
)]
pub struct Cli {
    /// Options shared by all commands.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a value
    #[command(after_help = "Examples:\n  \
        coracle put hello world\n  \
        coracle put photo --value-file cat.jpg --ttl 1h\n  \
        date | coracle put now --value-file -\n  \
        coracle put --literal -- \"$key\" \"$value\"\n  \
        coracle put lock/a me --if-absent")]
    Put(Put),
    /// Read one or more values
    #[command(after_help = "Examples:\n  \
         coracle get hello\n  \
         coracle get user/1 user/2 user/3\n  \
         coracle get photo >cat.jpg\n  \
         coracle get hello -o json\n\nExits with code 3 if a key does not exist. The keys \
         that exist are still printed.")]
    Get(Get),
    /// Add to a counter and print its new value
    #[command(after_help = "Examples:\n  \
             coracle increment visits\n  \
             coracle increment stock/7 -5 --min 0\n  \
             coracle increment rate/ada --ttl 60s\n\nA missing key counts as 0. A value that \
             is not an integer is left unchanged (exit code 2).\nThe key keeps its time \
             to live, unless --no-ttl is given.")]
    Increment(Increment),
    /// Store a value under the next number of a counter, and print that number
    #[command(after_help = "Examples:\n  \
        coracle keyspace create channels --entity delimiter:/\n  \
        coracle append -k channels general/msg/ hello --counter general/last\n  \
        coracle scan -k channels --prefix general/msg/\n\nThe numbers begin at 1, have no gaps, \
        and rise in the order of the writes. Exits with code 8\nif the numbered key exists, \
        because the counter is behind its keys.")]
    Append(Append),
    /// Change a key's time to live
    #[command(after_help = "Examples:\n  \
         coracle touch session/7 --ttl 30m\n  \
         coracle touch session/7 --no-ttl\n\nThe key keeps its value and gets a new version. \
         Exits with code 3 if it does not exist.")]
    Touch(Touch),
    /// Delete a key
    #[command(after_help = "Examples:\n  \
        coracle delete hello\n  \
        coracle delete lock/a --if-value me")]
    Delete(Delete),
    /// Apply several operations atomically
    #[command(after_help = "Examples:\n  \
         coracle batch -k orders 'put 7/state paid --if-value open' 'increment 7/events'\n  \
         coracle batch 'delete cart/7' 'put 17 paid -k orders --if-absent' 'push mails 17'\n  \
         coracle batch -k orders - <changes.txt\n\nOperations:\n  \
         put KEY VALUE [--ttl TIME] [--keep-ttl]\n  \
         append PREFIX VALUE --counter KEY [--ttl TIME]\n  \
         touch KEY --ttl TIME\n  \
         delete KEY\n  \
         increment KEY [BY] [--ttl TIME] [--no-ttl] [--min N] [--max N]\n  \
         check KEY                   only checks a condition\n  \
         push QUEUE BODY [--delay TIME]\n\n--expires-at WHEN can replace --ttl. All but push \
         accept -k KEYSPACE.\nAll but push and append accept one condition:\n\
         --if-absent, --if-present, --if-version VERSION or --if-value VALUE.\nIf any condition \
         fails, nothing changes (exit code 8).\nUse '…' or \"…\" around arguments \
         that contain\nspaces or start with -- or a quote. A batch is fastest if its keys have the same \
         entity: see\ncoracle keyspace create --help")]
    Batch(Batch),
    /// Delete a range of keys
    #[command(after_help = "Examples:\n  \
         coracle delete-range --prefix user/7/ --atomic\n  \
         coracle delete-range --start a --end b --dry-run\n  \
         coracle delete-range --prefix tmp/ --resume tmp.state\n\nWithout --atomic, deletes \
         in steps across all shards. Keys written after it starts are kept.")]
    DeleteRange(DeleteRange),
    /// List keys in order, at a consistent version
    #[command(after_help = "Examples:\n  \
        coracle scan --prefix user/ --limit 20\n  \
        coracle scan --start a --end b --keys-only\n  \
        coracle scan --prefix user/ -o jsonl | jq .key")]
    Scan(Scan),
    /// Create, list, drop and query indexes
    #[command(subcommand)]
    Index(Index),
    /// Import records from a file
    #[command(after_help = "Examples:\n  \
        coracle import users.ndjson --resume users.state\n  \
        coracle import table.tsv --escapes on --replace\n  \
        coracle import people.csv --key-column id --value-column name\n  \
        etcdctl get '' --prefix -w json | coracle import - --format etcd\n\nTo move from \
        etcd, Consul, DynamoDB or Redis, see docs/migrating.md")]
    Import(Import),
    /// Export keys to a file, at a consistent version
    #[command(after_help = "Examples:\n  \
        coracle export all.ndjson --resume all.state\n  \
        coracle export --prefix user/ | gzip >users.ndjson.gz")]
    Export(Export),
    /// Run a command while holding a named lock
    Lock(LockArgs),
    /// The commands of the change feed.
    #[command(flatten)]
    Feed(Feed),
    /// Run a node
    #[command(after_help = "Examples:\n  \
         coracle server --data-dir /var/lib/coracle --join n1:7500,n2:7500,n3:7500\n  \
         coracle server --credentials node.pem --listen 10.0.0.1:7400 --join n1:7500\n  \
         coracle server --config /etc/coracle.toml --set \
         raft.heartbeat_interval=50ms\n\ncoracle config init lists all settings. After first \
         starting all nodes, run coracle init.")]
    Server(Server),
    /// Bootstrap a cluster from running nodes
    #[command(after_help = "Examples:\n  \
        coracle init --nodes 3\n  \
        coracle init --endpoints n1:7400 --nodes 5 --shards 64\n  \
        coracle init --nodes 3 --closed --continues ID       before coracle restore")]
    Init(Init),
    /// Show cluster health and fault tolerance
    Status {
        /// Refresh every 2 seconds until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Find what is wrong, the cause first, and how to fix it
    #[command(
        mut_arg("credentials", |arg| arg.help("Your credentials; with --here, the node's")),
        after_help = "Examples:\n  \
        coracle doctor\n  \
        coracle doctor --wait 5m                between the restarts of an upgrade\n  \
        coracle doctor --explain disk_slow\n  \
        coracle doctor --here --config /etc/coracle/coracle.toml\n\nChanges nothing. Exits with \
        code 4 if anything needs action. If no node answers, it checks this\nmachine and exits \
        with code 5."
    )]
    Doctor {
        /// What to examine.
        #[command(flatten)]
        args: DoctorArgs,
        /// Sources of server settings.
        #[command(flatten, next_help_heading = "Server settings, for checking this machine")]
        settings: Box<Settings>,
    },
    /// Collect the cluster's state for a bug report, without keys, values or secrets
    #[command(after_help = "Example:\n  coracle support >report.json\n\nWhat cannot be reached \
        or read is listed in the report under \"missing\". The nodes' settings,\nmetrics and logs \
        need the role operate.")]
    Support,
    /// Show live load by node, shard or key, and slow requests
    #[command(after_help = "Examples:\n  \
        coracle top\n  \
        coracle top keys\n  \
        coracle top slow --once -o json\n\nOn a terminal, refreshes every 2 seconds until \
        Ctrl-C. Needs no quorum. Only callers who may\nscan a key see it.")]
    Top(Top),
    /// Show the cluster in a browser
    #[command(after_help = "Examples:\n  \
        coracle console --context prod\n  \
        coracle console --port 7701 --no-open\n\nServes a page on this machine until Ctrl-C, with \
        your credentials. It changes nothing. Whoever\nhas the printed link sees what you may \
        see. See docs/console.md")]
    Console {
        /// Port on 127.0.0.1 (default 7700, or a free one if that is in use)
        #[arg(long, value_name = "PORT")]
        port: Option<u16>,
        /// Print the link, but open no browser
        #[arg(long)]
        no_open: bool,
    },
    /// List, add, drain and remove nodes
    #[command(subcommand)]
    Node(Node),
    /// Inspect, move, split and merge shards
    #[command(subcommand)]
    Shard(Shard),
    /// List replicas and configure read replicas
    #[command(subcommand)]
    Replica(Replica),
    /// Show and set the regions of replicas and leaders
    #[command(subcommand)]
    Ring(Ring),
    /// List the regions and their round trips
    #[command(subcommand)]
    Region(Region),
    /// Change the number of nodes or voters
    #[command(subcommand)]
    Scale(Scale),
    /// Balance replicas across nodes
    #[command(subcommand)]
    Rebalance(Rebalance),
    /// List, watch and cancel background operations
    #[command(subcommand)]
    Operation(Operation),
    /// Create, change, close and delete keyspaces
    #[command(subcommand)]
    Keyspace(Keyspace),
    /// Show and finalize an upgrade of the nodes
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Make shards serve again whose majority is permanently lost
    Recover(RecoverArgs),
    /// Create, verify, export and delete backups
    #[command(subcommand)]
    Backup(Backup),
    /// Restore keyspaces from a backup
    Restore(RestoreArgs),
    /// Follow a primary with a second cluster, and promote that
    #[command(subcommand)]
    Standby(Standby),
    /// Create, rotate and revoke certificates
    #[command(subcommand)]
    Cert(Cert),
    /// Manage grants, tokens, JWT issuers and auditing
    #[command(subcommand)]
    Access(Access),
    /// Manage rate limits and quotas
    #[command(subcommand)]
    Limit(Limit),
    /// Show requests by principal, and who still uses plain text or an old CA
    #[command(after_help = "Examples:\n  \
        coracle usage\n  \
        coracle usage -o json\n\nEach node counts since it started. \"Still\" means within the \
        last 10 minutes.\nExits with code 4 if a node did not report.")]
    Usage,
    /// Delete a prefix, record that, and show when its values have left the disks
    #[command(after_help = "Examples:\n  \
        coracle erase shop --prefix user/42/\n  \
        coracle erase shop --prefix user/42/ --yes       for scripts\n  \
        coracle erase --list\n\nThe record holds only the prefix's length and hash. Exits with \
        code 4 if the values may stay\nlonger on a node that was not reached.")]
    Erase(Erase),
    /// Check, show and explain server settings
    #[command(subcommand)]
    Config(Config),
    /// Manage named cluster connections
    #[command(subcommand)]
    Context(Context),
    /// Run a local cluster with a verified load and fault injection
    #[command(after_help = "Examples:\n  \
         coracle demo\n  \
         coracle demo --nodes 3 --data-dir ./demo-data\n  \
         coracle demo --script tour\n\nCommands in other terminals use the demo by default. \
         If another context is set, pass --context demo.")]
    Demo(Demo),
    /// Print the version of this program
    #[command(after_help = "For the versions of the nodes: coracle node ls -o wide")]
    Version,
    /// Print a shell completion script
    #[command(after_help = "Example:\n  \
        coracle completion bash >/etc/bash_completion.d/coracle")]
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print the manual page, or write all pages to a directory
    Man {
        /// Directory for coracle.1, coracle-put.1, …
        dir: Option<PathBuf>,
    },
}

/// See [`Command::Keyspace`].
#[derive(Debug, Subcommand)]
pub enum Keyspace {
    /// List the keyspaces
    Ls,
    /// Create a keyspace
    #[command(after_help = "Examples:\n  \
         coracle keyspace create orders --entity delimiter:/\n  \
         coracle keyspace create cache --history 0s\n\nKeys with the same entity are on one \
         shard, and a batch of such keys costs one write.\nThe entity rule cannot be \
         changed later. For advice and pitfalls, see docs/keys.md")]
    Create {
        /// Keyspace name: a to z, 0 to 9, _ and -
        name: String,
        /// Part of a key that determines its shard: whole, delimiter:/ or prefix:8
        #[arg(long, value_name = "RULE", default_value = "whole", value_parser = parse_entity)]
        entity: EntityRule,
        /// How long old versions stay readable (default 60s; 5s are always kept for in-flight
        /// requests)
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        history: Option<Duration>,
        /// Log changes for watches, subscriptions and cached reads; off makes writes cheaper
        #[arg(long, value_name = "on|off", default_value = "on")]
        change_log: Switch,
        /// Ring that holds its keys, which cannot be changed later; needed if there are several
        #[arg(long, value_name = "NAME")]
        ring: Option<String>,
        /// Validate without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Change a keyspace's settings
    #[command(after_help = "Example:\n  coracle keyspace set cache --history 5m")]
    Set {
        /// Keyspace name
        name: String,
        /// How long old versions stay readable; an increase is not retroactive
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        #[arg(required_unless_present = "change_log")]
        history: Option<Duration>,
        /// Log changes for watches, subscriptions and cached reads; off ends open watches
        #[arg(long, value_name = "on|off")]
        change_log: Option<Switch>,
        /// Validate without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Refuse all reads and writes of a keyspace until it is opened
    #[command(after_help = "Example:\n  coracle keyspace close orders\n\nIts keys are kept. \
        Requests fail with KEYSPACE_CLOSED (exit code 8).")]
    Close {
        /// Keyspace name
        name: String,
    },
    /// Serve a closed keyspace again
    #[command(after_help = "Example:\n  coracle keyspace open orders\n\nA restore opens its \
        keyspaces when it is done. Opening one earlier cancels the restore.")]
    Open {
        /// Keyspace name
        name: String,
        /// Do not ask before cancelling a restore
        #[arg(long)]
        yes: bool,
    },
    /// Delete a keyspace with all its keys
    #[command(
        visible_alias = "rm",
        after_help = "Examples:\n  \
         coracle keyspace delete orders\n  \
         coracle keyspace delete orders --yes       for scripts\n\nOnly a backup can bring the \
         keys back. The name can be reused immediately, even with another\nentity rule."
    )]
    Delete {
        /// Keyspace name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Validate without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// See [`Command::Context`].
#[derive(Debug, Subcommand)]
pub enum Context {
    /// List the contexts
    Ls,
    /// Switch the current context
    #[command(after_help = "Examples:\n  coracle context use prod\n  coracle context use -")]
    Use {
        /// Context name, or - for the previous context
        #[arg(allow_hyphen_values = true)]
        name: String,
    },
    /// Add or replace a context
    #[command(after_help = "Examples:\n  \
        coracle context add test n1:7400,n2:7400\n  \
        coracle context add prod n1:7400,n2:7400 --credentials alice.pem\n\nStores --node-name \
        and the paths in --credentials and --token-file, but no node's certificate.")]
    Add {
        /// Context name
        name: String,
        /// Nodes, as comma-separated host:port
        #[arg(required = true, value_delimiter = ',', value_name = "A,B")]
        nodes: Vec<String>,
        /// Default keyspace for commands
        #[arg(short, long, value_name = "NAME")]
        keyspace: Option<String>,
    },
    /// Remove a context
    Rm {
        /// Context name
        name: String,
    },
    /// Show which cluster is selected, and why
    Show,
}

/// See [`Command::Demo`].
#[derive(Debug, Args)]
pub struct Demo {
    /// Number of nodes, 1 to 9
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub nodes: u8,
    /// Zones, assigned to nodes round-robin
    #[arg(long, value_name = "A,B", value_delimiter = ',', default_value = "a,b,c")]
    pub zones: Vec<String>,
    /// Spread the nodes over this many regions, with delays between them; must be 3
    #[arg(long, value_name = "N", group = "distant", conflicts_with_all = ["zones", "script"], value_parser = clap::value_parser!(u8).range(3..=3))]
    pub regions: Option<u8>,
    /// Run three nodes on each of two continents, each with its own ring and keyspace
    #[arg(long, group = "distant", conflicts_with_all = ["nodes", "zones", "script"])]
    pub rings: bool,
    /// Round trip between two of those regions, up to 400ms
    #[arg(long, value_name = "TIME", default_value = "100ms", requires = "distant", value_parser = parse_duration)]
    pub round_trip: Duration,
    /// Keep the data in this directory
    #[arg(long, value_name = "DIR", conflicts_with = "in_memory")]
    pub data_dir: Option<PathBuf>,
    /// Allow backups into this directory (default ~/.local/share/coracle/demo-backups)
    #[arg(long, value_name = "DIR", conflicts_with = "script")]
    pub backup_dir: Option<PathBuf>,
    /// Store data only in memory
    #[arg(long)]
    pub in_memory: bool,
    /// Operations per second; 0 disables the load (default 1000; the tour takes less on a slow machine)
    #[arg(long, value_name = "N")]
    pub load: Option<u32>,
    /// Print plain text without styling
    #[arg(long)]
    pub plain: bool,
    /// Print the console's link, but open no browser
    #[arg(long)]
    pub no_open: bool,
    /// Run a script unattended and report pass or fail
    #[arg(long, value_name = "NAME", conflicts_with = "in_memory")]
    pub script: Option<Script>,
}

/// Scripts that the demo can run.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Script {
    /// Import, kill the busiest leader under load, restart it, check every acknowledged write.
    Tour,
}

/// Headings under which the help lists the commands.
pub const GROUPS: &[(&str, &[&str])] = &[
    ("Try it", &["demo"]),
    (
        "Key-value",
        &[
            "put",
            "get",
            "increment",
            "append",
            "touch",
            "delete",
            "batch",
            "delete-range",
            "scan",
            "index",
            "import",
            "export",
        ],
    ),
    ("Coordination", &["lock"]),
    ("Change feed", &["watch", "subscription", "queue"]),
    (
        "Cluster",
        &[
            "server",
            "init",
            "status",
            "doctor",
            "top",
            "console",
            "node",
            "shard",
            "replica",
            "ring",
            "region",
            "scale",
            "rebalance",
            "operation",
            "keyspace",
            "upgrade",
            "recover",
        ],
    ),
    ("Backup", &["backup", "restore", "standby"]),
    ("Security", &["cert", "access", "limit", "usage", "erase"]),
    ("Utility", &["config", "context", "support", "version", "completion", "man", "help"]),
];

/// Builds the parser with its grouped help.
pub fn command() -> clap::Command {
    let mut command = Cli::command();
    // Adds the `help` subcommand, which is listed below like any other.
    command.build();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max();
    let width = width.unwrap_or(0);
    let mut groups = String::new();
    for (heading, names) in GROUPS {
        groups.push_str(&format!("\n{heading}:\n"));
        for name in *names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            groups.push_str(&format!("  {name:width$}  {about}\n"));
        }
    }
    // Braces in a help template would be parsed as tags.
    assert!(!groups.contains('{'), "a command's short help has a brace: {groups}");
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{groups}\nOptions:\n{{options}}{{after-help}}\n"
    );
    Cli::command().help_template(template)
}

#[cfg(test)]
mod tests;
