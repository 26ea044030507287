//! Runs the test `restore`: an encrypted backup under load and faults, the loss of all disks, a
//! restore under kills, and restores into the living cluster. Each result is compared with the
//! clients' ledger at the base's version, V, or at a later moment that the deltas give.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::Keys;
use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Consistency};
use coracle_jepsen_check::ledger::Request;
use coracle_jepsen_check::ledger::contents::{self, Source};
use coracle_proto::reason::Reason;
use tokio::time::{Instant, sleep};

use super::extras::{self, KEY_FILE, POLL, Run};
use super::load::{DEFAULT, KEYSPACES, Ledgers, Load, ORDERS, SENSORS, fill, value};
use super::retry::RawPut;
use super::s3::{BUCKET, S3};
use super::{faults, reading, recovery, repairs};
use crate::cluster::operator::{Operator, now_ms};
use crate::cluster::process::Setup;
use crate::testbed::contents::{Contents, scan};
use crate::testbed::{Quantiles, Testbed};

/// Size of the original cluster. With more nodes than replicas, merges also move replicas.
const NODES: usize = 4;
const SHARDS: u32 = 8;

/// Size of the values that make the backup and the restore last.
const BALLAST_VALUE_BYTES: usize = 16 << 10;
/// Entities that hold them. Fewer than shards, so that some arcs can be complete before the faults.
const BALLAST_ENTITIES: usize = 6;
/// Latency from which a request counts as having waited for the bucket. An outage lasts longer.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The name under which `orders` is restored beside itself.
const COPY: &str = "orders-then";
/// Deadline for the deltas to work off the backlog of the faults.
const DELTAS_TIMEOUT: Duration = Duration::from_secs(90);

/// The place of the backup.
pub(super) struct Target {
    /// `None` for a folder.
    s3: Option<S3>,
    /// The argument of `--to`.
    pub(super) to: String,
    pub(super) keys: Keys,
}

/// What the clients know about the backup.
struct Known {
    ledgers: Arc<Ledgers>,
    version: u64,
}

impl Target {
    /// Creates the bucket and the key. Without `weed`, the bucket is a folder.
    pub(super) async fn create(run: &Run, weed: Option<&Path>) -> Result<Target, String> {
        let (s3, to) = match weed {
            Some(weed) => (Some(S3::start(weed, &run.dir).await?), format!("s3://{BUCKET}/jepsen")),
            None => (None, run.create_folder()?),
        };
        Ok(Target { s3, to, keys: run.create_key(KEY_FILE)? })
    }

    pub(super) fn variables(&self) -> Vec<(String, String)> {
        self.s3.as_ref().map(S3::variables).unwrap_or_default()
    }
}

/// Runs the test and returns whether it passed.
pub(super) async fn run(operator: Operator, run: Run, target: Target) -> Result<bool, String> {
    let setup = Setup {
        nodes: NODES,
        shards: SHARDS,
        settings: vec![
            format!("backup.allow={}", target.to),
            format!("backup.keys={}", run.dir.join(KEY_FILE).display()),
        ],
        flags: vec![vec![faults::SLOW.to_owned()]; NODES],
        variables: target.variables(),
        ..Setup::default()
    };
    let mut testbed = extras::start(operator, setup, run).await?;
    let steps = steps(&mut testbed, &target).await;
    Ok(testbed.finish(steps).await)
}

async fn steps(testbed: &mut Testbed<Run>, target: &Target) -> Result<(), String> {
    let client = testbed.new_client()?;
    let ledgers = prepare(testbed, &client).await?;
    let raw_put = RawPut::new(1);
    raw_put.apply(testbed.cluster.address(0), ledgers.of(DEFAULT)).await?;
    let load = Load::start(&client, ledgers, testbed.extras.seed);
    // Gives the base some writes of unknown outcome, and replicas that have recovered.
    load.set_impatient(true);
    sleep(Duration::from_secs(if testbed.extras.quick { 2 } else { 8 })).await;
    let at = testbed.extras.rng.below(NODES as u64) as usize;
    testbed.crash(at).await?;

    let (job, outage) = faults::back_up(testbed, &load, &target.to, target.s3.as_ref()).await?;
    let ledgers = load.stop().await;
    if let Some(outage) = outage {
        check_outage(testbed, &ledgers.requests(), outage);
    }
    let gaps = await_deltas(testbed.cluster.client(), ledgers.highest_version()).await?;
    testbed.check("the deltas reach the last write without a gap", &gaps);
    let (known, url) = (Known { ledgers, version: job.version }, format!("{}/main", target.to));
    let bases = reading::bases(&url, target.variables(), &target.keys).await?;
    let base = bases.last().ok_or("the bucket has no complete base")?;
    let is_as_reported =
        (base.manifest().version, base.key_id()) == (job.version, target.keys.first_id());
    testbed.require("the base has the job's version and is encrypted", is_as_reported);
    let mut records = reading::records(base).await?;
    check_base(testbed, &known, &records);

    let location = format!("{url} --key-file {KEY_FILE}");
    let source = format!("{location} --base {}", known.version);
    recovery::recover(testbed, (&location, &source), &base.manifest().cluster_id, &client).await?;
    for (name, _) in KEYSPACES {
        check_restored(testbed, &known, name, name).await?;
    }
    check_clients(testbed, &client, &raw_put, known.version).await?;
    let orders = records.remove(ORDERS).ok_or("the base has no orders")?;
    repairs::in_place(testbed, &source, &orders, false).await?;
    repairs::in_place(testbed, &source, &orders, true).await?;
    restore_beside(testbed, &known, &source, &orders).await?;
    restore_moments(testbed, known, &location).await
}

/// Waits until the deltas reach a version, and returns their gaps.
pub(super) async fn await_deltas(client: &Client, version: u64) -> Result<Vec<String>, String> {
    let deadline = Instant::now() + DELTAS_TIMEOUT;
    loop {
        let listed = client.admin().backups().list().await;
        let deltas = listed.as_ref().ok().and_then(|all| all.first()?.deltas.as_ref());
        if let Some(deltas) = deltas.filter(|it| it.cursor >= Some(version)) {
            return Ok(deltas.gaps.clone());
        }
        if Instant::now() >= deadline {
            return Err(format!("the deltas do not reach version {version}: {listed:?}"));
        }
        sleep(POLL).await;
    }
}

/// Restores `orders` as it was amid the faults, and after the last write.
async fn restore_moments(
    testbed: &mut Testbed<Run>,
    mut known: Known,
    location: &str,
) -> Result<(), String> {
    let last = known.ledgers.highest_version();
    for (name, version) in [("orders-amid", known.version.midpoint(last)), ("orders-last", last)] {
        let restore = format!("restore {location} --at {version} -k {ORDERS} --as {name}");
        testbed.operator.run(&restore).await?;
        known.version = version;
        check_restored(testbed, &known, ORDERS, name).await?;
    }
    Ok(())
}

/// Creates the keyspaces, and writes keys that never change.
async fn prepare(testbed: &mut Testbed<Run>, client: &Client) -> Result<Ledgers, String> {
    for (name, entity_rule) in KEYSPACES.into_iter().filter(|(name, _)| *name != DEFAULT) {
        let new = NewKeyspace { entity_rule, ..NewKeyspace::new(name) };
        let created = client.admin().create_keyspace(new).await;
        created.map_err(|error| format!("create {name}: {error}"))?;
    }
    let (mib, ledgers) = (if testbed.extras.quick { 16 } else { 40 }, Ledgers::default());
    let ballast =
        (SENSORS, (mib << 20) / BALLAST_VALUE_BYTES, BALLAST_VALUE_BYTES, BALLAST_ENTITIES);
    for (name, count, bytes, entities) in [ballast, (ORDERS, 400, 1 << 10, 100)] {
        let key = |number: usize| format!("fixed{:03}/{number}", number % entities);
        let entry = |number| (key(number), value(&mut testbed.extras.rng, bytes));
        fill(client, name, (0..count).map(entry).collect(), &ledgers).await?;
    }
    testbed.say(&format!("wrote {mib} MiB to {NODES} nodes and {SHARDS} shards"));
    Ok(ledgers)
}

/// Checks the requests that began while only the bucket was away.
fn check_outage(testbed: &mut Testbed<Run>, requests: &[Request], outage: Range<Instant>) {
    let during: Vec<&Request> = requests.iter().filter(|it| outage.contains(&it.began)).collect();
    let took = |request: &&Request| request.ended - request.began;
    let problem = |request: &&Request| {
        let slow = (took(request) > WAIT_MAX).then(|| format!("took {:?}", took(request)));
        request.error().map(str::to_owned).or(slow)
    };
    let mut problems: Vec<String> = during.iter().filter_map(problem).collect();
    problems.extend(during.is_empty().then(|| "no request began".to_owned()));
    let took: Vec<Duration> = during.iter().map(took).collect();
    let (count, latency) = (took.len(), Quantiles::of(&took));
    let claim = format!("without the bucket, none of {count} requests failed or waited: {latency}");
    testbed.check(&claim, &problems);
}

fn check_base(testbed: &mut Testbed<Run>, known: &Known, records: &BTreeMap<String, Contents>) {
    let Known { ledgers, version } = known;
    let differences = |version: u64| -> Vec<String> {
        let of_keyspace = |name: &str| {
            let found = records.get(name).cloned().unwrap_or_default();
            let record = ledgers.of(name).record();
            let lines = contents::differences(&record, version, Source::Backup, &found);
            lines.iter().map(|line| format!("{name}: {line}")).collect::<Vec<_>>()
        };
        KEYSPACES.iter().flat_map(|(name, _)| of_keyspace(name)).collect()
    };
    let versions: Vec<u64> = ledgers.versions().into_iter().collect();
    let (before, all) = (versions.partition_point(|own| own <= version), versions.len());
    let (after, unknown) =
        (all - before, ledgers.requests().into_iter().filter(Request::is_unknown).count());
    testbed.say(&format!("writes: {before} up to V, {after} later, {unknown} of unknown outcome"));
    let count: usize = records.values().map(Contents::len).sum();
    let claim = format!("the base's {count} records equal the ledger at V");
    testbed.check(&claim, &differences(*version));

    // Not the adjacent writes, which may delete an absent key and so change nothing.
    let neighbours = [before.checked_sub(20), Some(before + 20)];
    let differs = |index: Option<usize>| {
        index.and_then(|index| versions.get(index)).is_some_and(|it| !differences(*it).is_empty())
    };
    let claim = "negative control: they differ from the ledger 20 writes earlier or later";
    testbed.require(claim, neighbours.into_iter().all(differs));
}

/// Describes how the keyspace `name` differs from what `original` held at V.
async fn restored_differences(
    testbed: &Testbed<Run>,
    known: &Known,
    original: &str,
    name: &str,
) -> Result<(Contents, Vec<String>), String> {
    let found = scan(testbed.cluster.client(), name).await?;
    // The scan's version, which decides what has expired, may lie ahead by a clock bound.
    let read_by_ms = now_ms() + coracle_proto::limits::CLOCK_BOUND.as_millis() as u64;
    let source = Source::Restored { read_by_ms };
    let differences =
        contents::differences(&known.ledgers.of(original).record(), known.version, source, &found);
    Ok((found, differences))
}

async fn check_restored(
    testbed: &mut Testbed<Run>,
    known: &Known,
    original: &str,
    name: &str,
) -> Result<(), String> {
    let (found, mut problems) = restored_differences(testbed, known, original, name).await?;
    let listed = testbed.cluster.client().admin().keyspaces().await;
    let listed = listed.map_err(|error| format!("list the keyspaces: {error}"))?;
    let rule = listed.iter().find(|it| it.name == name).map(|it| it.entity_rule);
    if rule != KEYSPACES.iter().find(|it| it.0 == original).map(|it| it.1) {
        problems.push(format!("its entity rule is {rule:?}"));
    }
    let (count, ttls) = (found.len(), found.values().filter_map(|it| it.expires_at_ms).count());
    let claim = format!("{name} equals the ledger: {count} keys, {ttls} of them with a TTL");
    testbed.check(&claim, &problems);
    Ok(())
}

/// Checks that a retry from before V is refused, and that the load's client carries on.
async fn check_clients(
    testbed: &mut Testbed<Run>,
    old: &Client,
    raw_put: &RawPut,
    version: u64,
) -> Result<(), String> {
    let retried = raw_put.send(testbed.cluster.address(0)).await?;
    let claim = format!("a retry from before V is refused: {retried:?}");
    testbed.require(&claim, retried == Err(Reason::RetryWindowPassed));
    let fresh = RawPut::new(2).send(testbed.cluster.address(0)).await?;
    let claim = format!("with a new id it gets a version above V: {fresh:?}");
    testbed.require(&claim, fresh.is_ok_and(|own| own > version));

    // Enough keys to reach every shard, with whatever the session remembers of it.
    let (session, mut problems) = (old.with_consistency(Consistency::Session), Vec::new());
    for key in (0..50).map(|number| format!("after{number}")) {
        let failed = |error| format!("the old client, with {key}: {error}");
        let before = session.get(key.clone()).await.map_err(failed)?;
        let written = session.put(key.clone(), "x").await.map_err(failed)?.version;
        let read = session.get(key.clone()).await.map_err(failed)?.map(|entry| entry.version);
        if before.is_some() || written.0 <= version || read != Some(written) {
            problems.push(format!("{key}: read {before:?}, wrote {written}, read {read:?}"));
        }
    }
    testbed.check("a client of the lost cluster carries on", &problems);
    Ok(())
}

/// Restores `orders` under another name, which must leave the living keyspace alone.
async fn restore_beside(
    testbed: &mut Testbed<Run>,
    known: &Known,
    source: &str,
    base: &Contents,
) -> Result<(), String> {
    repairs::spoil(testbed, base).await?;
    let (living, differences) = restored_differences(testbed, known, ORDERS, ORDERS).await?;
    testbed
        .require("negative control: spoilt keys differ from the ledger", !differences.is_empty());
    testbed.operator.run(&format!("restore {source} -k {ORDERS} --as {COPY}")).await?;
    check_restored(testbed, known, ORDERS, COPY).await?;
    let is_unchanged = scan(testbed.cluster.client(), ORDERS).await? == living;
    testbed.require("--as leaves the living keyspace unchanged", is_unchanged);
    Ok(())
}
