//! Lists the published comparisons. Each fills the table of its own name.

use std::time::Duration;

use clap::ValueEnum;

use super::chat::{self, Action, Chat};
use super::comparison::Column::{Median, RatioOfMedians};
use super::comparison::Layout::{self, SideBySide, Stacked};
use super::comparison::{Comparison, P50, P99, PER_ENTRY, RATE, SERVERS, SHARDS_AT_END};
use super::messages::Act;
use super::queues::{WORKERS, Workers};
use super::variant::{CORACLE, Variant};
use super::votes::POLLS;
use super::work::{ACCOUNTS, BATCH, CALLERS_SCANNING, Calls, RECORDS, Work};
use crate::cluster::ClusterOptions;
use crate::rounds::{CALLERS, KEYS, MANY_KEYS, SHARDS};
use crate::workload::{Mix, ycsb};

/// Accounts of the contended transfers.
const FEW_ACCOUNTS: usize = 10;

/// Callers beside PostgreSQL, each of which needs a process there; its default limit.
const CALLERS_SQL: usize = 100;

/// Operations in flight of a bulk load: eight batches.
const CALLERS_WIDE: usize = 8 * BATCH;

/// Shards beside the default on equal machines, as in a cluster with much data.
const MANY_SHARDS: u32 = 24;

/// Warm-up and measurement time on equal machines, where PostgreSQL needs seconds to prepare the
/// statements of all its connections.
const MACHINES_TIME: Duration = Duration::from_secs(3);

/// Time from the start of gets or puts on equal machines to their measurement.
const SPLIT_TIME: Duration = Duration::from_secs(30);

/// A published comparison.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Preset {
    /// Processor time per operation, by load and number of shards
    Cpu,
    /// Rates by number of shards and size of values
    Shapes,
    /// Transfers on 3 and 16 shards, beside etcd
    Transfers,
    /// Gets, puts, YCSB and scans on a million keys, beside etcd and Valkey
    Peers,
    /// Gets, puts, transfers, votes, a queue and a chat, beside PostgreSQL
    Postgres,
    /// Peak rates beside PostgreSQL, with the same CPU quota for every server; requires root
    Machines,
    /// Data beyond the memory on disks with slow reads, beside PostgreSQL
    Cold,
    /// The example application's votes, in skewed polls and in one poll
    Poll,
    /// Puts, appends and queries with an index, beside puts and lists without one
    Indexes,
    /// A queue's pushes, its workers on a backlog, and idle workers
    Queue,
    /// A subscription's member on a backlog of changes
    Subscription,
    /// An import and a restore of a million small records
    Import,
}

/// The comparisons of a preset, and the layout of its table.
pub(super) type Plan = (Vec<Comparison>, Layout);

impl Preset {
    /// Plans the comparisons for the program and the disk of `nodes`, which have no number of
    /// shards. Only the comparisons with other systems leave it at that.
    pub(super) fn plan(self, nodes: &ClusterOptions, is_quick: bool) -> Plan {
        match self {
            Preset::Cpu => cpu(nodes),
            Preset::Shapes => shapes(nodes),
            Preset::Transfers => transfers(nodes),
            Preset::Peers => peers(nodes, MANY_KEYS),
            Preset::Postgres => postgres(nodes),
            Preset::Machines => machines(nodes, is_quick),
            Preset::Cold => cold(nodes),
            Preset::Poll => poll(nodes),
            Preset::Indexes => indexes(nodes),
            Preset::Queue => queue(nodes),
            Preset::Subscription => subscription(nodes),
            Preset::Import => import(nodes),
        }
    }
}

fn cpu(nodes: &ClusterOptions) -> Plan {
    let (gets, puts) = (Calls::reads(100), Calls::reads(0));
    let half = Calls { is_half_peak: true, ..puts };
    let loads = [
        ("gets", gets, SHARDS),
        ("puts", puts, SHARDS),
        ("puts", puts, 64),
        ("half load", half, SHARDS),
        ("half load", half, 64),
    ];
    let comparisons = loads.map(|(name, calls, count)| {
        Comparison::new(name, Work::Calls(calls), vec![shards(nodes, count)])
    });
    (comparisons.into(), Stacked(vec![Median(SERVERS), Median(PER_ENTRY)]))
}

fn shapes(nodes: &ClusterOptions) -> Plan {
    let mut comparisons = Vec::new();
    for (name, reads) in [("puts", 0), ("gets", 100)] {
        let variants = [1, 16, 64].map(|count| shards(nodes, count));
        comparisons.push(Comparison::new(name, Work::Calls(Calls::reads(reads)), variants.into()));
        for (size, value_bytes, callers) in
            [("4 KiB", 4 << 10, CALLERS), ("64 KiB", 64 << 10, 64), ("1 MiB", 1 << 20, 64)]
        {
            let work = Work::Calls(Calls { value_bytes, callers, ..Calls::reads(reads) });
            let variant = Variant { name: size.to_owned(), ..shards(nodes, SHARDS) };
            comparisons.push(Comparison::new(name, work, vec![variant]));
        }
    }
    (comparisons, Stacked(vec![Median(RATE)]))
}

fn transfers(nodes: &ClusterOptions) -> Plan {
    let loads = [
        ("spread", ACCOUNTS, CALLERS),
        ("contended", FEW_ACCOUNTS, CALLERS),
        ("lone", FEW_ACCOUNTS, 1),
    ];
    let comparisons = loads.map(|(name, accounts, callers)| {
        let variants = vec![Variant::etcd(nodes), shards(nodes, SHARDS), shards(nodes, 16)];
        Comparison::new(name, Work::Transfers { accounts, callers }, variants)
    });
    (comparisons.into(), SideBySide(vec![Median(RATE)]))
}

/// Plans [`Preset::Peers`] on `keys` keys.
pub(super) fn peers(nodes: &ClusterOptions, keys: u64) -> Plan {
    let all = [Variant::new(CORACLE, nodes.clone()), Variant::etcd(nodes), Variant::valkey(nodes)];
    let (alone, with_etcd, all) = (&all[..1], &all[..2], &all[..]);
    let mut comparisons = Vec::new();
    let mut add = |name: String, work: Work, variants: &[Variant]| {
        let comparison = Comparison::new(name, work, variants.to_vec());
        comparisons.push(Comparison { window: Duration::from_secs(4), ..comparison });
    };
    let gets = Calls { keys, is_aged: true, ..Calls::reads(100) };
    for (name, calls, variants) in [
        ("bulk", Calls { callers: CALLERS_WIDE, is_bulk: true, ..gets }, all),
        ("concurrent", gets, with_etcd),
        ("plain", Calls { is_unary: true, ..gets }, all),
        ("lone", Calls { callers: 1, ..gets }, all),
    ] {
        add(format!("{name} gets"), Work::Calls(calls), variants);
        add(format!("{name} puts"), Work::Calls(Calls { mix: Mix::reads(0), ..calls }), variants);
    }
    for (letter, callers) in [('A', CALLERS), ('B', CALLERS), ('E', CALLERS_SCANNING)] {
        let (mix, distribution) = ycsb(letter).expect("YCSB has these workloads");
        let calls = Calls { mix, distribution, callers, ..gets };
        add(format!("YCSB {letter}"), Work::Calls(calls), with_etcd);
    }
    add("scanned keys".to_owned(), Work::Scans(gets), alone);
    (comparisons, Layout::Peers)
}

fn postgres(nodes: &ClusterOptions) -> Plan {
    let mut comparisons = Vec::new();
    for (name, reads) in [("gets", 100), ("puts", 0)] {
        let calls = Calls { callers: CALLERS_SQL, is_separate: true, ..Calls::reads(reads) };
        let bulk = Calls { callers: CALLERS_WIDE, is_bulk: true, ..Calls::reads(reads) };
        for (name, calls, clients) in [
            (format!("lone {name}"), Calls { callers: 1, ..calls }, 1),
            (format!("1,000 {name} a second"), Calls { rate: 1_000, ..calls }, CALLERS_SQL),
            (name.to_owned(), calls, CALLERS_SQL),
            (format!("bulk {name}"), bulk, CALLERS_WIDE / BATCH),
        ] {
            comparisons.push(beside_postgres(&name, Work::Calls(calls), nodes, clients));
        }
    }
    let transfers = |callers| Work::Transfers { accounts: ACCOUNTS, callers };
    let messages = |act| Work::Messages { act, callers: chat::CALLERS };
    for (name, work, clients) in [
        ("lone transfers", transfers(1), 1),
        ("transfers", transfers(CALLERS_SQL), CALLERS_SQL),
        ("votes", Work::Votes { polls: POLLS, callers: CALLERS_SQL, rate: 0 }, CALLERS_SQL),
        ("pushes", Work::Pushes(WORKERS), WORKERS),
        ("tasks", Work::Tasks(Workers { count: WORKERS, take_max: 1 }), WORKERS),
        ("posts", messages(Act::Post), chat::CALLERS),
        ("reactions", messages(Act::React), chat::CALLERS),
        ("pages", messages(Act::Page), chat::CALLERS),
    ] {
        comparisons.push(beside_postgres(name, work, nodes, clients));
    }
    (comparisons, SideBySide(vec![Median(RATE), RatioOfMedians, Median(P99), Median(SERVERS)]))
}

/// Plans those loads of [`postgres`] that measure a peak. In a quick run, only the cluster that can
/// split waits for [`SPLIT_TIME`].
fn machines(nodes: &ClusterOptions, is_quick: bool) -> Plan {
    let (mut comparisons, _) = postgres(nodes);
    comparisons.retain(|it| match it.work {
        Work::Calls(Calls { callers, rate, .. }) => callers > 1 && rate == 0,
        Work::Transfers { callers, .. } => callers > 1,
        _ => true,
    });
    for comparison in &mut comparisons {
        let postgres = comparison.variants[0].clone();
        let clients = postgres.clients;
        let variants =
            [postgres, Variant::new("default", nodes.clone()), shards(nodes, MANY_SHARDS)];
        comparison.variants = variants.map(|it| Variant { clients, has_quota: true, ..it }).into();
        (comparison.warmup, comparison.window) = (MACHINES_TIME, MACHINES_TIME);
        if matches!(comparison.name.as_str(), "gets" | "puts") {
            comparison.split_time = SPLIT_TIME;
            comparison.warmup = if is_quick { MACHINES_TIME } else { SPLIT_TIME };
        }
    }
    (comparisons, SideBySide(vec![Median(RATE), RatioOfMedians, Median(SHARDS_AT_END)]))
}

fn cold(nodes: &ClusterOptions) -> Plan {
    // With more shards, Coracle's gets would have the caches of three nodes.
    let (nodes, mut comparisons) = (&ClusterOptions { shards: 1, ..nodes.clone() }, Vec::new());
    let gets =
        Calls { callers: CALLERS_SQL, keys: 100_000, value_bytes: 1_000, ..Calls::reads(100) };
    let writes = Calls { mix: Mix([0, 0, 0, 0, 0, 100]), ..gets };
    for (disk, us) in [("5 ms", 5_000), ("0.5 ms", 500)] {
        for (name, calls) in [("gets", gets), ("conditional puts", writes)] {
            let (name, delay) = (format!("{name}, {disk}"), Duration::from_micros(us));
            let mut comparison = beside_postgres(&name, Work::Calls(calls), nodes, CALLERS_SQL);
            comparison.variants.iter_mut().for_each(|it| it.read_delay = Some(delay));
            comparisons.push(comparison);
        }
    }
    (comparisons, SideBySide(vec![Median(RATE), RatioOfMedians, Median(P99)]))
}

/// Compares Coracle with PostgreSQL, to which the ratios are relative.
fn beside_postgres(name: &str, work: Work, nodes: &ClusterOptions, clients: usize) -> Comparison {
    let variants = [Variant::postgres(nodes), Variant::new(CORACLE, nodes.clone())];
    let variants = variants.map(|variant| Variant { clients, ..variant });
    Comparison { window: Duration::from_secs(2), ..Comparison::new(name, work, variants.into()) }
}

fn poll(nodes: &ClusterOptions) -> Plan {
    let loads = [("skewed", POLLS, CALLERS), ("one poll", 1, CALLERS), ("lone", 1, 1)];
    let comparisons = loads.map(|(name, polls, callers)| {
        let variants = vec![shards(nodes, 6), shards(nodes, 16)];
        Comparison::new(name, Work::Votes { polls, callers, rate: 0 }, variants)
    });
    (comparisons.into(), SideBySide([RATE, P99].map(Median).into()))
}

fn indexes(nodes: &ClusterOptions) -> Plan {
    let loads = [
        ("puts", Action::Put),
        ("puts with an index", Action::IndexedPut),
        ("appends with an index", Action::Append),
        ("lists of 20 keys", Action::List),
        ("queries of 20 keys", Action::Query),
    ];
    let comparisons = loads.map(|(name, action)| {
        let work = Work::Chat(Chat { action, keys: KEYS, callers: chat::CALLERS });
        Comparison::new(name, work, vec![shards(nodes, SHARDS)])
    });
    (comparisons.into(), Stacked([RATE, P50, P99, SERVERS].map(Median).into()))
}

fn queue(nodes: &ClusterOptions) -> Plan {
    let loads = [
        ("pushes", Work::Pushes(WORKERS)),
        ("tasks", Work::Tasks(Workers { count: WORKERS, take_max: 1 })),
        ("tasks, 16 a take", Work::Tasks(Workers { count: WORKERS, take_max: 16 })),
        ("1 idle worker", Work::Handovers(1)),
        ("200 idle workers", Work::Handovers(200)),
    ];
    let comparisons =
        loads.map(|(name, work)| Comparison::new(name, work, vec![shards(nodes, SHARDS)]));
    (comparisons.into(), Stacked([RATE, P50, P99, SERVERS].map(Median).into()))
}

fn subscription(nodes: &ClusterOptions) -> Plan {
    let variants = vec![shards(nodes, SHARDS), shards(nodes, 16)];
    let comparison = Comparison::new("changes", Work::Changes, variants);
    (vec![comparison], SideBySide(vec![Median(RATE)]))
}

fn import(nodes: &ClusterOptions) -> Plan {
    let comparisons = [("import", Work::Import(RECORDS)), ("restore", Work::Restore(RECORDS))]
        .map(|(name, work)| Comparison::new(name, work, vec![shards(nodes, SHARDS)]));
    (comparisons.into(), Stacked(vec![Median(RATE)]))
}

fn shards(nodes: &ClusterOptions, shards: u32) -> Variant {
    let name = if shards == 1 { "1 shard".to_owned() } else { format!("{shards} shards") };
    Variant::new(name, ClusterOptions { shards, ..nodes.clone() })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_the_comparisons_with_other_systems_have_the_default_shards() {
        for &preset in Preset::value_variants() {
            let expected = matches!(preset, Preset::Peers | Preset::Postgres | Preset::Machines);
            for comparison in preset.plan(&ClusterOptions::default(), false).0 {
                let found = comparison.variants.iter().any(Variant::is_default);
                assert_eq!(found, expected, "{comparison:?}");
            }
        }
    }

    #[test]
    fn no_two_rows_of_a_preset_share_their_figures() {
        for preset in Preset::value_variants() {
            let (comparisons, mut rows) =
                (preset.plan(&ClusterOptions::default(), false).0, BTreeSet::new());
            for comparison in &comparisons {
                for variant in &comparison.variants {
                    assert!(rows.insert((&comparison.name, &variant.name)), "{comparison:?}");
                }
            }
        }
    }
}
