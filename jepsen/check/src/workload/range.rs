//! Runs the range workload: one client deletes ranges in steps while others write into them.

use std::time::Duration;

use coracle_client::{Client, Error, Keyspace};
use futures_util::TryStreamExt;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::ranges::{self, RangeOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// Number of ranges; each has keys in every shard.
const RANGES: u64 = 4;
/// Keys per step; small, so that a delete takes several steps.
const STEP_KEYS: u32 = 3;

/// The delete-range workload.
pub struct Range;

impl Workload for Range {
    type Op = RangeOp;
    const NAME: &'static str = "range";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    /// The first client deletes and scans ranges. The others write each key once.
    async fn work(mut actor: Actor, calls: Calls<RangeOp>) {
        let (keyspace, mut sequence) = (actor.client.keyspace(Self::NAME), 0);
        while actor.proceed().await {
            let range = actor.rng.below(RANGES);
            if actor.number == 1 {
                match actor.rng.one_in(3) {
                    true => clear(&keyspace, &calls, range, actor.rng.one_in(3)).await,
                    // A failed read observes nothing, so it is not recorded.
                    false => drop(read(&keyspace, &calls, actor.number, range).await),
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
                continue;
            }
            sequence += 1;
            let (began, key) = (calls.now_us(), actor.unique(sequence));
            let put = keyspace.put(format!("{range}/{key:016}"), "").await;
            let end = put.map_or_else(|error| outcome_of(&error), |_| CallEnd::Ok);
            calls.push(actor.number, began, end, RangeOp::Write { range, key });
        }
    }

    async fn read_final(client: Client, calls: Calls<RangeOp>) -> Result<(), String> {
        let keyspace = client.keyspace(Self::NAME);
        for range in 0..RANGES {
            read(&keyspace, &calls, 0, range).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn check(calls: &[Call<RangeOp>]) -> Vec<Violation> {
        ranges::check(calls)
    }
}

/// Deletes a range, and records when the first response confirmed the fence: later writes survive.
/// If it `resumes`, each response's token begins a new call.
async fn clear(keyspace: &Keyspace, calls: &Calls<RangeOp>, range: u64, resumes: bool) {
    let (began, mut fixed_us) = (calls.now_us(), None);
    let delete = || keyspace.delete_range(..).prefix(format!("{range}/")).step_keys(STEP_KEYS);
    let mut steps = delete().stream();
    let end = loop {
        match steps.try_next().await {
            Ok(Some(progress)) => {
                fixed_us = fixed_us.or_else(|| Some(calls.now_us()));
                if resumes && !progress.done {
                    steps = delete().resume(progress.resume_token).stream();
                }
            }
            Ok(None) => break CallEnd::Ok,
            // The range may be partly deleted.
            Err(_) => break CallEnd::Unknown,
        }
    };
    let fixed_us = fixed_us.unwrap_or_else(|| calls.now_us());
    calls.push(1, began, end, RangeOp::Clear { range, fixed_us });
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<RangeOp>,
    client: u32,
    range: u64,
) -> Result<(), Error> {
    let (began, mut keys) = (calls.now_us(), Vec::new());
    let mut entries = keyspace.scan(..).prefix(format!("{range}/")).stream();
    while let Some(entry) = entries.try_next().await? {
        let key = std::str::from_utf8(&entry.key).ok().and_then(|key| key.split_once('/'));
        // Unparsable data maps to a number that no client writes, so the checker reports it.
        keys.push(key.and_then(|(_, key)| key.parse().ok()).unwrap_or(u64::MAX));
    }
    calls.push(client, began, CallEnd::Ok, RangeOp::Scan { range, keys });
    Ok(())
}
