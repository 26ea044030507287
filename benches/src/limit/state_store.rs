//! Measures the write limit of one replica's state store: batches of versions as `apply` writes
//! them, with a node's options and no write-ahead log. Uses one writer, as a replica does.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_storage::state::{Batch, Engines, OpenState, RocksEngines, StateOptions, key};

use crate::failure::Failure;
use crate::tally::Tally;
use crate::workload::Workload;

/// Result of a run.
#[derive(Clone, Debug)]
pub struct WriteStats {
    /// Count and latencies of the write batches.
    pub batches: Tally,
    /// Puts per second of time spent in the store.
    pub puts_per_second: f64,
    /// Duration of the final flush, which makes the remaining writes durable.
    pub flush: Duration,
}

/// Writes batches of `batch_puts` puts to a store in `dir` for `window`.
pub fn run(
    dir: &Path,
    workload: &Workload,
    batch_puts: usize,
    window: Duration,
) -> Result<WriteStats, Failure> {
    if batch_puts == 0 {
        return Err(Failure::new("a batch needs at least one put"));
    }
    let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir);
    let dir = dir.map_err(Failure::of("make a directory"))?;
    let on_fatal =
        Arc::new(|error: &coracle_storage::Error| eprintln!("the store failed: {error}"));
    let engines = RocksEngines::on_disk(&StateOptions::default(), on_fatal);
    let engines = engines.map_err(Failure::of("prepare RocksDB"))?;
    let store = engines.open(&dir.path().join("state"), OpenState { create: true });
    let store = store.map_err(Failure::of("open a store"))?;
    let (mut choices, mut batches) = (workload.generator(0), Tally::default());
    let began = Instant::now();
    let (mut version, mut busy) = (0, Duration::ZERO);
    loop {
        let mut batch = Batch::new();
        for _ in 0..batch_puts {
            version += 1_u64;
            let (number, head) = (choices.number(), version.to_be_bytes());
            batch.put(key::data(1, &workload.key(number), version), choices.value(&head));
        }
        // Time only the write, not building the batch.
        let write_start = Instant::now();
        if write_start.duration_since(began) >= window {
            break;
        }
        store.write(batch).map_err(Failure::of("write a batch"))?;
        let took = write_start.elapsed();
        batches.record(took, None);
        busy += took;
    }
    let puts_per_second = (batches.ok * batch_puts as u64) as f64 / busy.as_secs_f64().max(1e-9);
    let flushing = Instant::now();
    store.flush().map_err(Failure::of("flush"))?;
    Ok(WriteStats { batches, puts_per_second, flush: flushing.elapsed() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{Distribution, Mix};

    #[test]
    fn writes_batches_and_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        let workload = Workload::new(Mix::reads(0), Distribution::Uniform, 1_000, 100, 1).unwrap();
        let window = Duration::from_millis(50);
        let written = run(dir.path(), &workload, 10, window).unwrap();
        assert!(written.batches.ok > 1 && written.puts_per_second > 10.0, "{written:?}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(run(dir.path(), &workload, 0, window).is_err());
    }
}
