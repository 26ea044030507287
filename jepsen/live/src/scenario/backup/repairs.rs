//! Spoils a living keyspace and restores it in place, while a client writes to the spoilt keys.
//!
//! By default a restore only brings back absent keys, so every write of that client must stay. With
//! `--exact`, a write before the comparison may be taken back. The client knows that a key was
//! compared once it reads the restored value, and what it writes then must stay.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Keyspace;
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::sleep;

use super::extras::Run;
use super::load::{ORDERS, value};
use crate::cluster::operator::Running;
use crate::testbed::Testbed;
use crate::testbed::contents::{Allowed, Contents, disallowed, exactly, scan};

/// Keys that are deleted, and as many that are changed or added.
const SPOILT: usize = 60;
/// Bytes per second of a restore, so that the client gets many writes in.
const RATE: &str = "128KiB";
/// The client's pause between keys.
const PAUSE: Duration = Duration::from_millis(5);

/// Deletes, changes and adds keys. Returns the deleted ones and the others.
pub(super) async fn spoil(
    testbed: &mut Testbed<Run>,
    base: &Contents,
) -> Result<(Vec<String>, Vec<String>), String> {
    let (orders, rng) = (testbed.cluster.client().keyspace(ORDERS), &mut testbed.extras.rng);
    let mut keys: Vec<String> = base.keys().cloned().collect();
    let (mut deleted, mut others) = (Vec::new(), Vec::new());
    for _ in 0..SPOILT {
        deleted.push(keys.swap_remove(rng.below(keys.len() as u64) as usize));
        others.push(keys.swap_remove(rng.below(keys.len() as u64) as usize));
        others.push(format!("new/{:016x}", rng.next_u64()));
    }
    for key in &deleted {
        orders.delete(key.clone()).await.map_err(|error| format!("delete {key}: {error}"))?;
    }
    for key in &others {
        put(&orders, key, rng).await?;
    }
    Ok((deleted, others))
}

/// Restores `orders`, which held `base` at the backup's version, in place.
pub(super) async fn in_place(
    testbed: &mut Testbed<Run>,
    source: &str,
    base: &Contents,
    is_exact: bool,
) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    let (deleted, others) = spoil(testbed, base).await?;
    let mut allowed = exactly(base);
    if !is_exact {
        allowed.extend(exactly(&scan(&client, ORDERS).await?));
    }
    // The other half shows what the restore does when it is left alone.
    let contested = [&deleted[..deleted.len() / 2], &others[..others.len() / 2]].concat();
    let flags = if is_exact { "--in-place --exact" } else { "--in-place" };
    let arguments = format!("restore {source} -k {ORDERS} {flags} --rate {RATE} --yes");
    let mut command = testbed.operator.spawn(&arguments)?;
    let mut writer = Writer { orders: client.keyspace(ORDERS), base, is_exact, allowed };
    let (writes, kept) =
        writer.write_beside(&mut command, &contested, &mut testbed.extras.rng).await?;
    command.succeed().await?;
    let problems = disallowed(&writer.allowed, &scan(&client, ORDERS).await?);
    let claim = format!("{flags} is right beside {writes} writes, and kept those to {kept} keys");
    testbed.check(&claim, &problems);
    if kept == 0 {
        testbed.violation(format!("{flags}: no write is known to follow its comparison"));
    }
    Ok(())
}

/// The client beside a restore.
struct Writer<'a> {
    orders: Keyspace,
    base: &'a Contents,
    is_exact: bool,
    /// The values that the keyspace may have at the end.
    allowed: Allowed,
}

impl Writer<'_> {
    /// Writes to `keys` while the command runs. Returns the number of writes, and of keys whose
    /// last write must stay.
    async fn write_beside(
        &mut self,
        command: &mut Running,
        keys: &[String],
        rng: &mut SeededRng,
    ) -> Result<(usize, usize), String> {
        let (mut writes, mut kept) = (0, BTreeSet::new());
        while command.is_running() {
            sleep(PAUSE).await;
            let key = &keys[rng.below(keys.len() as u64) as usize];
            let original = self.base.get(key).map(|stored| stored.value.clone());
            let read = self.orders.get(key.clone()).await;
            let current = read.map_err(|error| format!("get {key}: {error}"))?;
            let was_restored = current.map(|entry| entry.value) == original;
            // Most keys are left alone until they are restored, or few would be.
            if !was_restored && !rng.one_in(8) {
                continue;
            }
            let written = Some(put(&self.orders, key, rng).await?);
            writes += 1;
            if was_restored || !self.is_exact {
                kept.insert(key);
            }
            let values = if kept.contains(key) { vec![written] } else { vec![written, original] };
            self.allowed.insert(key.clone(), values);
        }
        Ok((writes, kept.len()))
    }
}

/// Writes a new value and returns it.
async fn put(orders: &Keyspace, key: &str, rng: &mut SeededRng) -> Result<Bytes, String> {
    let value = value(rng, 32);
    let written = orders.put(key.to_owned(), value.clone()).await;
    written.map(|_| value).map_err(|error| format!("put {key}: {error}"))
}
