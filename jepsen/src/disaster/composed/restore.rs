//! Ends a seed with `coracle restore`: a random moment of the primary's backup goes into a new
//! cluster, whose nodes and command are killed meanwhile. The result must equal a ledger.

use std::cell::Cell;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::{NewKeyspace, OperationState};
use coracle_jepsen_check::ledger::contents::{self, Source, version_ms};
use coracle_jepsen_check::ledger::{Change, Ledger};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::sleep;

use super::sites::Site;
use super::story::{BASE_TIME, BUCKET, Story};
use crate::disaster::backup::await_cursor;
use crate::disaster::{eventually, text};

const RULE: &str = "a restore gives exactly the keys of its moment";

/// The keyspace that is restored.
const KEYSPACE: &str = "orders";

/// Keys before the base. Later writes also go to a third as many new ones.
const KEYS: u64 = 24;

/// Writes after the base. They come in bursts, and every other one is to the same key.
const WRITES: u64 = 60;
const BURST: u64 = 20;

/// Size of most values: two fill a tiny change file.
const VALUE_BYTES: usize = 300;

/// TTLs that end before the restore, and after the run.
const TTL_MS: [u64; 2] = [300, 3_600_000];

/// Time of a call to the bucket during the restore, so that kills meet running loads.
const BUCKET_DELAY: Duration = Duration::from_millis(150);

/// About the time that a restore takes once it has begun. An interrupted one is killed within it.
const RESTORE_TIME: Duration = Duration::from_secs(4);

/// Kills of nodes, and the longest pause before each kill and each start.
const KILLS: usize = 3;
const KILL_PAUSE_MS_MAX: u64 = 700;

/// More than the clocks of a run differ.
const CLOCK_ERROR_MS: u64 = 5_000;

/// A part of the note that the nodes do not read the files.
const IN_COMMAND: &str = "loads the backup's files itself";

impl Story<'_> {
    /// Writes a keyspace, restores one of its moments into a new cluster, and compares that.
    pub(super) async fn restore(&mut self) -> Result<(), String> {
        // Only the primary is still needed, and the other sites would cost as much as it does.
        let others: Vec<usize> = (0..self.sites.cluster.len())
            .filter(|at| !self.primary.machines.contains(at))
            .collect();
        self.standbys.clear();
        self.writers.clear();
        self.sites.crash(&others);
        self.moments.repair();
        let ledger = Ledger::default();
        let moment = self.write_moments(&ledger).await?;

        let nodes_read = !self.rng.one_in(3);
        for at in others {
            self.sites.cluster.set(at, "backup.allow", "s3://elsewhere".to_owned());
            if nodes_read {
                self.sites.cluster.set(at, "backup.read", BUCKET.to_owned());
            }
        }
        let (nodes, shards) = (if self.rng.one_in(3) { 1 } else { 3 }, 1 + self.rng.below(3));
        let site = self.sites.start(nodes, &self.primary.url).await?;
        let (client, endpoints) = (self.sites.client(&site)?, self.sites.endpoints(&site));
        let init = format!("init --nodes {nodes} --shards {shards} --endpoints {endpoints}");
        self.operator.run(&init).await?;
        let mut line =
            format!("restore {} -k {KEYSPACE} --at {moment} --endpoints {endpoints}", site.url);
        if self.rng.one_in(3) {
            fill(&client, &Ledger::default(), 2 * KEYS, 8).await?;
            line.push_str(" --replace --yes");
            self.count("replacing restore", 1);
        }
        let said = self.restore_under_kills(&site, &client, &line).await?;
        self.count("restore that merges", u64::from(said.contains("merging the deltas")));
        if nodes_read {
            self.count("restore by nodes", u64::from(!said.contains(IN_COMMAND)));
        } else {
            self.count("restore by the command", u64::from(said.contains(IN_COMMAND)));
        }

        let scan = async || contents::scan(&client, KEYSPACE).await;
        let found = eventually("a restored keyspace can be read", scan).await?;
        let put = async || client.put("now", "").await.map_err(text);
        let now = eventually("a restored cluster serves", put).await?.version.0;
        let source = Source::Restored { read_by_ms: version_ms(now) + CLOCK_ERROR_MS };
        let differences = contents::differences(&ledger.record(), moment, source, &found);
        self.count("restore", 1);
        differences.first().map_or(Ok(()), |why| Err(format!("{RULE}: at {moment}, {why}")))
    }

    /// Writes around a base, and may kill a node that writes deltas. Returns a moment after the
    /// base, which the deltas have reached.
    async fn write_moments(&mut self, ledger: &Ledger) -> Result<u64, String> {
        let client = self.sites.client(&self.primary)?;
        // The deltas dwarf a base of small values, and then a restore merges them.
        let value_bytes = if self.rng.one_in(4) { 1 } else { 2 * VALUE_BYTES };
        let mut versions = vec![fill(&client, ledger, KEYS, value_bytes).await?];
        self.make_base().await?;
        sleep(BASE_TIME).await;
        let (keyspace, kill_at) = (client.keyspace(KEYSPACE), self.rng.below(2 * WRITES));
        for number in 0..WRITES {
            let key = if number % 2 == 0 { 0 } else { self.rng.below(KEYS + KEYS / 3) };
            let value = format!("{number:>VALUE_BYTES$}").into();
            let change = match self.rng.below(6) as usize {
                0 => Change::Delete,
                kind => Change::Put { value, ttl_ms: TTL_MS.get(kind - 1).copied() },
            };
            let written = ledger.write(&keyspace, &key.to_string(), change, None).await;
            versions.extend(written.map(|it| it.version.0));
            if number % BURST == 0 {
                sleep(self.draw_time(BASE_TIME)).await;
            }
            if number == kill_at {
                let at = self.draw_index(self.primary.machines.len());
                self.sites.crash(&self.primary.machines[at..=at]);
                self.sites.boot(&self.primary.machines).await?;
            }
        }
        let moment = versions[self.draw_index(versions.len())];
        await_cursor(&client, moment).await?;
        Ok(moment)
    }

    /// Runs a restore until it is done. Returns the messages of the run that has completed it.
    async fn restore_under_kills(
        &mut self,
        site: &Site,
        client: &Client,
        line: &str,
    ) -> Result<String, String> {
        let kill_after = self.rng.one_in(2).then(|| self.draw_time(RESTORE_TIME));
        let (mut rng, is_over) = (SeededRng::new(self.rng.next_u64()), Cell::new(false));
        self.sites.cluster.buckets.set_delay(BUCKET_DELAY);
        let state = async || {
            let (_, jobs) = client.admin().operations_and_jobs().await.ok()?;
            jobs.first().map(|job| job.state)
        };
        let begun = async || {
            while !is_over.get() && state().await.is_none() {
                sleep(BUCKET_DELAY).await;
            }
        };
        let restore = async {
            if let Some(time) = kill_after {
                tokio::select! {
                    biased;
                    _ = self.operator.run(line) => {}
                    () = async { begun().await; sleep(time).await } => {
                        self.trace.event(format_args!("the restore's command is killed"));
                        self.count("interrupted restore", 1);
                    }
                }
            }
            let done = eventually("a restore completes", async || match state().await {
                // An earlier run has only missed the last answer.
                Some(OperationState::Done) => Ok(String::new()),
                _ => self.operator.run(line).await.map(|printed| printed.messages),
            });
            let done = done.await;
            is_over.set(true);
            done
        };
        let kills = async {
            begun().await;
            for _ in 0..KILLS {
                sleep(Duration::from_millis(rng.below(KILL_PAUSE_MS_MAX))).await;
                if is_over.get() {
                    break;
                }
                self.sites.crash(&[site.machines[rng.below(site.machines.len() as u64) as usize]]);
                self.count("node killed in a restore", 1);
                sleep(Duration::from_millis(rng.below(KILL_PAUSE_MS_MAX))).await;
                self.sites.boot(&site.machines).await?;
            }
            Ok::<(), String>(())
        };
        let (done, killed) = tokio::join!(restore, kills);
        self.sites.cluster.buckets.set_delay(Duration::ZERO);
        killed.and(done)
    }
}

/// Creates the keyspace with keys that are numbers. Returns the last version.
async fn fill(client: &Client, ledger: &Ledger, keys: u64, bytes: usize) -> Result<u64, String> {
    let admin = client.admin();
    let create = async || admin.create_keyspace(NewKeyspace::new(KEYSPACE)).await.map_err(text);
    eventually("a keyspace can be created", create).await?;
    let (keyspace, mut version) = (client.keyspace(KEYSPACE), 0);
    for key in (0..keys).map(|number| number.to_string()) {
        let change = Change::put(format!("{key:x>bytes$}"));
        let put = async || ledger.write(&keyspace, &key, change.clone(), None).await.map_err(text);
        version = eventually("a cluster serves", put).await?.version.0;
    }
    Ok(version)
}
