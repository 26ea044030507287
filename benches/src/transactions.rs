//! Measures batches over two shards against puts, and transfers against etcd's read and `Txn`.

mod etcd_bank;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use coracle_client::{Client, Error, Operation, Transaction};
use futures_util::future::try_join_all;

use crate::cluster::{Cluster, ClusterOptions, connect, program};
use crate::failure::Failure;
use crate::peer::etcd::Etcd;
use crate::peer::{find, version};
use crate::report::{self, Row};
use crate::suite::CALLERS;
use crate::tally::Tally;
use crate::testbed::SHARDS;

/// Accounts of the contended loads.
const FEW_ACCOUNTS: usize = 10;
/// Accounts that one call opens; below the limits of a batch and of etcd's `Txn`.
const OPENED_TOGETHER: usize = 100;
/// Connections of the callers to either system.
const CONNECTIONS: usize = 3;
/// Time before each measurement.
const WARMUP: Duration = Duration::from_secs(1);

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct TransactionsOptions {
    /// Measurement time per load
    #[arg(long, default_value_t = 10, value_name = "S")]
    pub seconds: u64,
    /// Accounts of the load without contention; the aim is set for the default
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u32).range(100..))]
    pub accounts: u32,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    pub dir: PathBuf,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Binary of etcd; the aim is set against 3.5 [default: the installed one]
    #[arg(long, value_name = "FILE")]
    pub etcd: Option<PathBuf>,
}

/// Measures both systems in turn, and prints the figures. Fails if an aim is missed.
pub async fn run(opts: TransactionsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let (window, accounts) = (Duration::from_secs(opts.seconds), opts.accounts as usize);
    let etcd = opts.etcd.clone().map_or_else(|| find("etcd"), Ok)?;
    let cluster = Cluster::start(&ClusterOptions {
        program: program(opts.program.clone())?,
        nodes: 3,
        shards: SHARDS,
        dir: opts.dir.clone(),
        settings: Vec::new(),
        credentials: None,
    })
    .await?;
    let clients = connect(&cluster.addresses(), CONNECTIONS)?;
    progress("coracle: puts and batches");
    let [put, batch] = latencies(&clients[0], accounts, window).await?;
    progress("coracle: transfers");
    let ours = transfers(&clients, accounts, window).await?;
    cluster.stop().await;
    progress("etcd: transfers");
    let peer = Etcd::start_program(&etcd, &opts.dir).await?;
    let theirs = etcd_bank::transfers(&peer, accounts, window).await?;

    let puts = batch.latencies[0].as_secs_f64() / put.latencies[0].as_secs_f64();
    let against_etcd = ours[0].per_second / theirs[0].per_second;
    let contended = ours[1].per_second / ours[2].per_second;
    let aims = [
        ("median of a batch over two shards, in puts", puts, "at most 2.5", puts <= 2.5),
        ("transfers against etcd's", against_etcd, "at least 2", against_etcd >= 2.0),
        ("contended transfers against one caller's", contended, "at least 1", contended >= 1.0),
    ];
    let rows = [vec![put, batch], ours, theirs].concat();
    println!("{}", report::text(&format!("transactions, beside {}", version(&etcd)), &rows));
    for (name, ratio, aim, is_met) in aims {
        println!("{name}: {ratio:.2} (aim: {aim}): {}", if is_met { "met" } else { "MISSED" });
    }
    println!("`coracle-bench versus` compares puts and gets with those of an earlier build.");
    if aims.iter().all(|aim| aim.3) { Ok(()) } else { Err(Failure::new("an aim is missed")) }
}

/// Runs callers in a closed loop, each in a task of its own. Counts the calls that end in `window`.
async fn measure<F>(
    name: String,
    callers: usize,
    window: Duration,
    call: impl Fn(usize) -> F + Clone + Send + 'static,
) -> Result<Row, Failure>
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let start = Instant::now() + WARMUP;
    let mut tasks = Vec::new();
    for caller in 0..callers {
        let call = call.clone();
        tasks.push(tokio::spawn(async move {
            let mut tally = Tally::default();
            while Instant::now() < start + window {
                let (began, pending) = (Instant::now(), call(caller));
                let result = pending.await;
                if (start..start + window).contains(&Instant::now()) {
                    tally.record(began.elapsed(), result.err());
                }
            }
            tally
        }));
    }
    let mut all = Tally::default();
    try_join_all(tasks).await.map_err(Failure::of("a caller"))?.iter().for_each(|it| all.add(it));
    match all.ok {
        0 => Err(Failure::new(format!("{name}: no call succeeded: {:?}", all.errors))),
        _ => Ok(Row::new(name, &all, window)),
    }
}

/// Measures one caller's puts of two keys in turn, and its batches of both.
async fn latencies(
    client: &Client,
    accounts: usize,
    window: Duration,
) -> Result<[Row; 2], Failure> {
    let (mut keys, mut shards) = (Vec::new(), Vec::new());
    for key in (0..accounts).map(account) {
        let shard = client.put(key.clone(), "0").await.map_err(Failure::of("put"))?.served.shard;
        if !shards.contains(&shard) {
            shards.push(shard);
            keys.push(key);
        }
        if keys.len() == 2 {
            break;
        }
    }
    let (for_puts, for_batches) = ((client.clone(), keys.clone()), (client.clone(), keys));
    let put = move |_| {
        let (client, keys) = &for_puts;
        let put = client.put(keys[rand::random_range(0..keys.len())].clone(), "0").into_future();
        async move { put.await.map(drop).map_err(label) }
    };
    let batch = move |_| {
        let (client, keys) = &for_batches;
        let batch = client.batch(keys.iter().map(|key| Operation::put(key.clone(), "0")));
        let batch = batch.into_future();
        async move { batch.await.map(drop).map_err(label) }
    };
    let put = measure("put, 1 caller".to_owned(), 1, window, put).await?;
    Ok([put, measure("batch over two shards, 1 caller".to_owned(), 1, window, batch).await?])
}

/// Returns the transfers' accounts and callers: without contention, with it, and one caller alone.
fn loads(accounts: usize) -> [(usize, usize); 3] {
    [(accounts, CALLERS), (FEW_ACCOUNTS, CALLERS), (FEW_ACCOUNTS, 1)]
}

/// Opens the accounts, measures [`loads`], and checks that no money was made or lost.
async fn transfers(
    clients: &[Client],
    accounts: usize,
    window: Duration,
) -> Result<Vec<Row>, Failure> {
    for first in (0..accounts).step_by(OPENED_TOGETHER) {
        let open = |number| clients[0].put(account(number), "0").into_future();
        let opened = try_join_all((first..accounts.min(first + OPENED_TOGETHER)).map(open)).await;
        opened.map_err(Failure::of("open the accounts"))?;
    }
    let mut rows = Vec::new();
    for (accounts, callers) in loads(accounts) {
        let clients = clients.to_vec();
        let call = move |caller: usize| transfer(clients[caller % clients.len()].clone(), accounts);
        rows.push(measure(load_name("coracle", accounts, callers), callers, window, call).await?);
    }
    let (mut entries, mut sum) = (clients[0].scan(..).stream(), 0);
    while let Some(entry) = futures_util::StreamExt::next(&mut entries).await {
        sum += balance(&entry.map_err(Failure::of("scan the accounts"))?.value);
    }
    if sum == 0 { Ok(rows) } else { Err(Failure::new(format!("the balances sum to {sum}, not 0"))) }
}

async fn transfer(client: Client, accounts: usize) -> Result<(), String> {
    let changes = draw_changes(accounts);
    let body = move |tx: Transaction| async move {
        let keys = [account(changes[0].0), account(changes[1].0)];
        let entries = tx.multi_get(keys).await?;
        for ((number, by), entry) in changes.into_iter().zip(entries) {
            let old = entry.map_or(0, |entry| balance(&entry.value));
            tx.put(account(number), (old + by).to_string())?;
        }
        Ok::<(), Error>(())
    };
    client.transact(body).await.map_err(label)
}

/// Draws two different accounts, each with the change of its balance.
fn draw_changes(accounts: usize) -> [(usize, i64); 2] {
    let from = rand::random_range(0..accounts);
    [(from, -1), ((from + rand::random_range(1..accounts)) % accounts, 1)]
}

fn account(number: usize) -> String {
    format!("account{number}")
}

/// Other data than a number break the sum.
fn balance(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().unwrap_or(i64::from(i32::MAX))
}

fn load_name(system: &str, accounts: usize, callers: usize) -> String {
    format!("{system}: transfers, {accounts} accounts, callers: {callers}")
}

fn label(error: Error) -> String {
    format!("{:?}", error.kind())
}
