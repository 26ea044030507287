//! Checks the scans, pushes and validation of the Rust client's transactions.

use super::harness::{KEYSPACE, ok, run_id};
use crate::client::Client;
use crate::error::Error;
use crate::transaction::{Ending, Finished, Transaction};

pub(super) async fn scans_exclude_phantoms_and_push_once(kv: &Client) {
    let (rows, name) = (kv.keyspace(KEYSPACE), format!("count{}", run_id()));
    let queue = kv.queue(name.clone());
    ok(queue.create().await);
    ok(rows.put(format!("{name}/a"), "").await);
    let mut transact = rows.transaction();
    assert_eq!(ok(publish_count(ok(transact.begin()), name.clone()).await), 1);
    ok(rows.put(format!("{name}/b"), "").await);
    assert_eq!(ok(transact.finish(Ending::Commit).await), Finished::Again);
    assert_eq!(ok(transact.run(|tx| publish_count(tx, name.clone())).await), 2);
    assert_eq!(ok(kv.get(name.clone()).await).expect("just committed").value, "2");
    let bodies: Vec<_> = ok(queue.peek(10).await).into_iter().map(|task| task.body).collect();
    assert_eq!(bodies, ["2"]);
}

/// Counts the keys of the entity `name`, and writes that to the key and the queue of that name.
async fn publish_count(tx: Transaction, name: String) -> Result<usize, Error> {
    let count = tx.scan(..).prefix(format!("{name}/")).await?.len();
    tx.keyspace("default").put(name.clone(), count.to_string())?;
    tx.push(name, count.to_string())?;
    Ok(count)
}

pub(super) async fn reads_are_validated(kv: &Client) {
    let (rows, name) = (kv.keyspace(KEYSPACE), format!("valid{}", run_id()));
    for changed in [format!("{name}-scanned/a"), format!("{name}-read/a")] {
        let mut transact = rows.transaction();
        assert!(ok(finds_nothing(ok(transact.begin()), name.clone()).await));
        ok(rows.put(changed.clone(), "").await);
        ok(rows.delete(changed.clone()).await);
        assert_eq!(ok(transact.finish(Ending::Commit).await), Finished::Again, "{changed}");
        assert!(ok(transact.run(|tx| finds_nothing(tx, name.clone())).await));
    }
}

async fn finds_nothing(tx: Transaction, name: String) -> Result<bool, Error> {
    let entry = tx.get(format!("{name}-read/a")).await?;
    let scanned = tx.scan(..).prefix(format!("{name}-scanned/")).await?;
    Ok(entry.is_none() && scanned.is_empty())
}
