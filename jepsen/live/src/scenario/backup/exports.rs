//! Runs the test `restore` with `--size` or `--old`: each restore must equal `backup export`, whose
//! merge is independent of it. One node writes an encrypted backup with deltas, and is then lost.
//!
//! The comparison sorts on disk, so the size is limited only by the disk.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::delta::Series;
use coracle_client::Client;
use coracle_client::admin::{Job, JobKind};
use coracle_storage_env::fs::faulty::SeededRng;

use super::extras::{self, KEY_FILE, Run};
use super::load::value;
use super::reading;
use super::restore::{Target, await_deltas};
use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, Setup};
use crate::testbed::noise::noise;
use crate::testbed::servers::put_all;
use crate::testbed::{Testbed, binary, create_dir};

/// Size of the cluster that is restored.
const NODES: usize = 6;
const SHARDS: u32 = 12;

/// Size of a base without `--size`. Its deltas stay small enough to be replayed.
const MIB_DEFAULT: u64 = 32;
const VALUE_BYTES: usize = 4 << 10;
/// Size of the text from which values are cut, which is cheaper than drawing each.
const TEXT_BYTES: usize = 8 << 20;

/// Writes to one key at once, and their size. They fill more than one change file.
const HOT_WRITES: u64 = 48;
const HOT_BYTES: usize = 512 << 10;
/// Keys that are deleted after the base.
const DELETIONS: usize = 100;
/// TTLs that end before the restore, and after the test.
const TTLS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(86_400)];

/// Random moments that are restored in each way.
const MOMENTS: usize = 3;
/// Least seconds of the restore during which a node is killed.
const KILLED_SECONDS_MIN: u64 = 12;
/// A part of the note that the nodes do not read the files.
const IN_COMMAND: &str = "loads the backup's files itself";

/// What all clusters of a run share.
struct Site {
    target: Target,
    /// The size of a base.
    mib: u64,
    /// The nodes' settings.
    settings: Vec<String>,
    operator: Operator,
}

/// A backup whose cluster is lost.
struct Written {
    /// Its URL and its key file.
    location: String,
    /// The versions just after its base, and of its last write.
    first: u64,
    last: u64,
    /// The most parts of any delta.
    parts: usize,
}

/// Runs the test and returns whether it passed. `old` is the previous release's program.
pub(super) async fn run(
    mut operator: Operator,
    mut run: Run,
    target: Target,
    mib: Option<u64>,
    old: Option<&Path>,
) -> Result<bool, String> {
    let old = old.map(|old| binary(Some(old.to_owned()))).transpose()?;
    let mib = mib.unwrap_or(MIB_DEFAULT);
    operator.timeout = Some(extras::COMMAND_TIMEOUT + Duration::from_secs(mib));
    let settings = vec![
        format!("backup.keys={}", run.dir.join(KEY_FILE).display()),
        "backup.rate=1GiB".to_owned(),
        "storage.memory_budget=1GiB".to_owned(),
    ];
    let site = Site { target, mib, settings, operator: operator.clone() };
    let writer = old.as_deref().unwrap_or(&operator.program);
    let written = site.back_up("main", writer, false, &mut run.rng).await?;

    let mut testbed = extras::start(operator, site.setup(NODES), run).await?;
    testbed.operator.timeout = site.operator.timeout;
    // It would copy much of the data twice more. The plain test has it after a restore.
    testbed.has_epilogue = false;
    let steps = steps(&mut testbed, &site, &written, old.as_deref()).await;
    Ok(testbed.finish(steps).await)
}

async fn steps(
    testbed: &mut Testbed<Run>,
    site: &Site,
    written: &Written,
    old: Option<&Path>,
) -> Result<(), String> {
    if old.is_some() {
        restore_moments(testbed, written, false).await?;
    }
    let program = testbed.operator.program.clone();
    for at in 0..NODES {
        let read = format!("--set=backup.read={}", site.target.to);
        testbed.restart_as(at, &program, vec![read]).await?;
    }
    if let Some(old) = old {
        restore_moments(testbed, written, true).await?;
        restore_with_old(testbed, site, old).await?;
    }

    let (source, rate) = (written.at(written.last), (site.mib << 10) / KILLED_SECONDS_MIN);
    testbed.say(&format!("restoring {} MiB and their deltas", site.mib));
    let restore = format!("restore {source} -k default --rate {rate}KiB");
    let mut command = testbed.operator.spawn(&restore)?;
    let has_begun =
        |job: &Job| job.bytes_done > 0 && !job.has_ended() && job.keyspaces == ["default"];
    let began = async {
        // The jobs of the earlier restores have ended, which fails a wait.
        while testbed.wait_for_job(JobKind::Restore, "it writes", has_begun).await.is_err() {
            tokio::time::sleep(extras::POLL).await;
        }
    };
    tokio::select! {
        () = began => {}
        () = command.exited() => {}
    }
    let at = testbed.extras.rng.below(NODES as u64) as usize;
    testbed.cluster.kill(at)?;
    testbed.require(&format!("n{} is killed during the restore", at + 1), command.is_running());
    let finished = command.finish().await?;
    let is_done = finished.code == Some(0) && !finished.stderr.contains(IN_COMMAND);
    testbed.require(&format!("the other nodes complete it:\n{finished}"), is_done);
    let operator = testbed.operator.clone();
    compare(testbed, &operator, &source, "default").await
}

/// Restores random moments, each into a keyspace of its own.
async fn restore_moments(
    testbed: &mut Testbed<Run>,
    written: &Written,
    nodes_read: bool,
) -> Result<(), String> {
    let operator = testbed.operator.clone();
    for _ in 0..MOMENTS {
        let version = written.first + testbed.extras.rng.below(written.last - written.first);
        let (source, name) = (written.at(version), format!("at-{version}"));
        let finished =
            operator.attempt(&format!("restore {source} -k default --as {name}")).await?;
        if finished.code != Some(0) || finished.stderr.contains(IN_COMMAND) == nodes_read {
            let reader = if nodes_read { "the nodes" } else { "the command" };
            return Err(format!("{reader} must read the files of this restore:\n{finished}"));
        }
        compare(testbed, &operator, &source, &name).await?;
    }
    Ok(())
}

/// Lets the previous release export and restore a new backup whose deltas have several parts.
async fn restore_with_old(
    testbed: &mut Testbed<Run>,
    site: &Site,
    old: &Path,
) -> Result<(), String> {
    let (program, rng) = (&testbed.operator.program, &mut testbed.extras.rng);
    let written = site.back_up("new", program, true, rng).await?;
    testbed.require("a delta of the new backup has several parts", written.parts > 1);
    let (_cluster, operator) = site.start_node("old-target", old, false).await?;
    let source = written.at(written.last);
    operator.run(&format!("backup verify {}", written.location)).await?;
    operator.run(&format!("restore {source} -k default")).await?;
    compare(testbed, &operator, &source, "default").await?;
    let mut new = testbed.operator.clone();
    new.endpoints = operator.endpoints;
    compare(testbed, &new, &source, "default").await
}

/// Compares the keys and values of a keyspace with what the operator's program exports from a
/// backup.
async fn compare(
    testbed: &mut Testbed<Run>,
    operator: &Operator,
    source: &str,
    keyspace: &str,
) -> Result<(), String> {
    let line = format!(
        "coracle backup export {source} --format tsv | cut -f1,2 | LC_ALL=C sort -S 256M -T . \
         >expected.tsv && coracle export -k {keyspace} --format tsv | cut -f1,2 \
         | cmp - expected.tsv && wc -l <expected.tsv && rm expected.tsv"
    );
    let records = operator.run_line(&line).await?;
    let (records, program) = (records.trim(), operator.program.display());
    let claim = format!("{keyspace} equals the {records} records that {program} exports");
    testbed.require(&claim, records != "0");
    Ok(())
}

impl Written {
    /// Returns the arguments that select a moment.
    fn at(&self, version: u64) -> String {
        format!("{} --at {version}", self.location)
    }
}

impl Site {
    fn setup(&self, nodes: usize) -> Setup {
        let (settings, variables) = (self.settings.clone(), self.target.variables());
        Setup {
            nodes,
            shards: SHARDS,
            settings,
            variables,
            keeps_defaults: true,
            ..Setup::default()
        }
    }

    /// Starts a cluster of one node in a new folder, with an operator of the same program.
    async fn start_node(
        &self,
        name: &str,
        program: &Path,
        has_small_deltas: bool,
    ) -> Result<(Cluster, Operator), String> {
        let (dir, mut setup) = (create_dir(Some(&self.operator.file(name)), "")?, self.setup(1));
        setup.settings.push(format!("backup.allow={}", self.target.to));
        setup.settings.extend(has_small_deltas.then(|| "test.small_deltas=true".to_owned()));
        let mut operator = Operator::new(program, &dir);
        let setup = Setup { program: Some(program.to_owned()), dir: Some(dir), ..setup };
        let cluster = Cluster::start_with(setup).await?;
        (operator.endpoints, operator.variables) = (cluster.addresses(), self.target.variables());
        operator.timeout = self.operator.timeout;
        Ok((cluster, operator))
    }

    /// Fills a node, makes a base, changes keys until the deltas have them, and destroys the node.
    async fn back_up(
        &self,
        name: &str,
        program: &Path,
        has_small_deltas: bool,
        rng: &mut SeededRng,
    ) -> Result<Written, String> {
        let (mut cluster, operator) = self.start_node(name, program, has_small_deltas).await?;
        let (client, to) = (cluster.client().clone(), &self.target.to);
        // Small deltas take a file for each change.
        let (mib, hot_bytes) =
            if has_small_deltas { (4, VALUE_BYTES) } else { (self.mib, HOT_BYTES) };
        let (keys, text) = ((mib << 20) / VALUE_BYTES as u64, value(rng, TEXT_BYTES));
        println!("{} writes {keys} records, and the backup {name}", program.display());
        put_all((0..keys).map(|number| client.put(key(number), cut(&text, rng)))).await?;
        operator.run(&format!("backup create {name} --to {to} --continuous")).await?;
        let first = mark(&client).await?;
        change(&client, keys, &text, rng).await?;
        let seed = rng.next_u64();
        put_all((0..HOT_WRITES).map(|it| client.put(key(0), noise(seed ^ it, hot_bytes)))).await?;
        change(&client, keys, &text, rng).await?;
        let last = mark(&client).await?;
        await_deltas(&client, last).await?;
        cluster.destroy(0)?;

        let url = format!("{to}/{name}");
        let (files, parts) = self.largest_delta(&url, last).await?;
        println!("its deltas have up to {files} change files, and up to {parts} parts");
        let location = format!("{url} --key-file {}", self.operator.file(KEY_FILE).display());
        Ok(Written { location, first, last, parts })
    }

    /// Returns the most change files, and the most parts, of any delta up to a version.
    async fn largest_delta(&self, url: &str, version: u64) -> Result<(usize, usize), String> {
        let keys = &self.target.keys;
        let bases = reading::bases(url, self.target.variables(), keys).await?;
        let base = bases.first().ok_or("the bucket has no complete base")?;
        let failed = |error: coracle_backup::Error| format!("read the deltas: {error}");
        let (mut files, mut parts) = (0, 0);
        for series in Series::all(base.bucket(), keys).await.map_err(failed)? {
            for name in series.chain(base.manifest().version, version).await.map_err(failed)?.links
            {
                let own = series.open(name).await.map_err(failed)?.files;
                // Each part numbers its files from zero.
                let firsts = own.iter().filter(|it| it.object.name.ends_with("-000000.crb"));
                (files, parts) = (files.max(own.len()), parts.max(firsts.count()));
            }
        }
        Ok((files, parts))
    }
}

/// Overwrites and adds a twentieth of the keys, some with a TTL, and deletes a few.
async fn change(
    client: &Client,
    keys: u64,
    text: &Bytes,
    rng: &mut SeededRng,
) -> Result<(), String> {
    let put = |number: u64| {
        let put = client.put(key(rng.below(keys + keys / 4)), cut(text, rng));
        match TTLS.get(number as usize % 8) {
            Some(ttl) => put.ttl(*ttl),
            None => put,
        }
    };
    put_all((0..keys / 20).map(put)).await?;
    for _ in 0..DELETIONS {
        client.delete(key(rng.below(keys))).await.map_err(|error| format!("a delete: {error}"))?;
    }
    Ok(())
}

/// Returns a version that the deltas soon reach.
async fn mark(client: &Client) -> Result<u64, String> {
    Ok(client.put("mark", "now").await.map_err(|error| format!("a put: {error}"))?.version.0)
}

fn key(number: u64) -> String {
    format!("key/{number:012}")
}

/// Returns a value that compresses to half.
fn cut(text: &Bytes, rng: &mut SeededRng) -> Bytes {
    let start = rng.below((TEXT_BYTES - VALUE_BYTES) as u64) as usize;
    text.slice(start..start + VALUE_BYTES)
}
