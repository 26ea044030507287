//! Writes the large values that fill the disks, and reads them back in one slow scan.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::Client;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use crate::testbed::memory;
use crate::testbed::noise::noise;

const PREFIX: &str = "bulk/";
const VALUE_BYTES: usize = 64 << 10;
/// Bytes from which all values are cut; far more than a compression's window.
const POOL_BYTES: usize = 16 << 20;
/// Concurrency and deadline of the writes.
const WRITERS: usize = 32;
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Least time for all writes. A node shrinks its log only every few seconds, and the disks have no
/// room for much more than a fifth of the values in it.
const WRITING_MIN: Duration = Duration::from_secs(45);
/// Time that the slow scan spends on each value.
const SCAN_PAUSE: Duration = Duration::from_millis(200);
/// Number of last keys that are deleted once the scan has begun. It must still show them.
const DELETED: usize = 50;
/// Divisor of the values' total size, for the memory that this process may gain during the scan. That
/// leaves room for the checked load's ledger, but not for a client with unlimited read-ahead.
const GROWTH_DIVISOR: usize = 4;

/// The values, each of which follows from its number.
#[derive(Clone)]
pub(super) struct Bulk {
    client: Client,
    count: usize,
    pool: Bytes,
}

/// A running scan of all values.
pub(super) struct SlowScan {
    hurry: oneshot::Sender<()>,
    task: JoinHandle<Result<Duration, String>>,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:012}")
}

fn own_memory() -> Result<u64, String> {
    memory::resident(std::process::id()).ok_or_else(|| "/proc shows no memory".to_owned())
}

impl Bulk {
    pub(super) fn new(client: Client, bytes: u64) -> Bulk {
        Bulk { client, count: bytes as usize / VALUE_BYTES, pool: noise(1, POOL_BYTES) }
    }

    fn value(&self, number: usize) -> Bytes {
        let start = number * (VALUE_BYTES + 1) % (POOL_BYTES - VALUE_BYTES);
        self.pool.slice(start..start + VALUE_BYTES)
    }

    pub(super) async fn write(&self) -> Result<(), String> {
        let began = Instant::now();
        let puts = (0..self.count).map(|number| async move {
            sleep_until(began + WRITING_MIN.mul_f64(number as f64 / self.count as f64)).await;
            let put = self.client.put(key(number), self.value(number)).timeout(WRITE_TIMEOUT);
            put.await.map(drop).map_err(|error| format!("put {}: {error}", key(number)))
        });
        stream::iter(puts).buffer_unordered(WRITERS).try_collect().await
    }

    /// Starts the scan, and then deletes the last keys.
    pub(super) async fn start_slow_scan(&self) -> Result<SlowScan, String> {
        let ((hurry, mut hurried), bulk, began) =
            (oneshot::channel(), self.clone(), Instant::now());
        let memory_max = own_memory()? + (self.count * VALUE_BYTES / GROWTH_DIVISOR) as u64;
        let mut scan = self.client.scan(..).prefix(PREFIX).stream();
        let mut entry = scan.next().await;
        let task = tokio::spawn(async move {
            let mut is_slow = true;
            for number in 0..bulk.count {
                let found =
                    entry.ok_or_else(|| format!("the scan ended before {}", key(number)))?;
                let found = found.map_err(|error| format!("scan {}: {error}", key(number)))?;
                if found.key != key(number) || found.value != bulk.value(number) {
                    return Err(format!("the scan lacks {}, or has another value", key(number)));
                }
                let memory = own_memory()?;
                if memory > memory_max {
                    return Err(format!(
                        "the scan's client uses {memory} bytes, over {memory_max}"
                    ));
                }
                is_slow = is_slow && timeout(SCAN_PAUSE, &mut hurried).await.is_err();
                entry = scan.next().await;
            }
            match entry {
                None => Ok(began.elapsed()),
                Some(more) => Err(format!("the scan goes on: {:?}", more.map(|it| it.key))),
            }
        });
        for number in self.count - DELETED..self.count {
            let delete = self.client.delete(key(number)).timeout(WRITE_TIMEOUT);
            delete.await.map_err(|error| format!("delete {}: {error}", key(number)))?;
        }
        Ok(SlowScan { hurry, task })
    }
}

impl SlowScan {
    /// Reads the rest at full speed, and returns the duration of the whole scan.
    pub(super) async fn finish(self) -> Result<Duration, String> {
        drop(self.hurry);
        self.task.await.map_err(|error| error.to_string())?
    }
}
