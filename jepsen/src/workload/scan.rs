//! Runs the scan workload: one client scans all keys while others write, overwrite and delete them.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::{Client, Error, Keyspace};
use futures_util::TryStreamExt;

use super::{Seat, Workload, end_of};
use crate::checker::Violation;
use crate::checker::scans::{self, Act, Shown};
use crate::history::calls::{Call, Calls, End};

/// Number of keys per writer.
const KEYS: u64 = 150;

/// The scan workload.
pub struct Scan;

impl Workload for Scan {
    type Act = Act;
    const NAME: &'static str = "scan";
    const CLIENTS: u32 = 4;
    const PAUSE: Duration = Duration::from_millis(60);

    /// The first client scans. The others write sequentially to their own keys, and abandon a key
    /// after an unknown outcome.
    async fn work(mut seat: Seat, calls: Calls<Act>) {
        let (keyspace, mut turn) = (seat.client.keyspace(Self::NAME), 0);
        // Whether each key exists.
        let mut there: BTreeMap<u64, bool> = (0..KEYS).map(|key| (seat.own(key), false)).collect();
        while seat.goes_on().await {
            if seat.number == 1 {
                let _ = read(&keyspace, &calls, seat.number).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            let drawn = seat.dice.below(KEYS);
            let key = seat.own(drawn);
            let Some(is_there) = there.get(&key).copied() else { continue };
            turn += 1;
            let (began, name) = (calls.now_us(), format!("{key:016}"));
            let left = (!is_there || !seat.dice.one_in(3)).then_some(turn);
            let written = match left {
                Some(turn) => keyspace.put(name, turn.to_string()).await,
                None => keyspace.delete(name).await,
            };
            let (version, end) = match written {
                Ok(written) => (written.version.0, End::Ok),
                Err(error) => (0, end_of(&error)),
            };
            match end {
                End::Ok => {
                    there.insert(key, left.is_some());
                }
                End::Unknown => {
                    there.remove(&key);
                }
                End::Fail => {}
            }
            calls.push(seat.number, began, end, Act::Write { key, left, version });
        }
    }

    async fn look(client: Client, calls: Calls<Act>) -> Result<(), String> {
        read(&client.keyspace(Self::NAME), &calls, 0).await.map_err(|error| error.to_string())
    }

    fn judge(calls: &[Call<Act>]) -> Vec<Violation> {
        scans::check(calls)
    }
}

async fn read(keyspace: &Keyspace, calls: &Calls<Act>, client: u32) -> Result<(), Error> {
    let (began, mut version, mut entries) = (calls.now_us(), 0, Vec::new());
    let mut pages = keyspace.scan(..).pages();
    while let Some(page) = pages.try_next().await? {
        version = page.version.0;
        entries.extend(page.entries.iter().map(|entry| {
            let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse().ok();
            // Unparsable data maps to a number that no client writes, so the checker reports it.
            let number = |text: &[u8]| number(text).unwrap_or(u64::MAX);
            Shown { key: number(&entry.key), version: entry.version.0, value: number(&entry.value) }
        }));
    }
    calls.push(client, began, End::Ok, Act::Scan { version, entries });
    Ok(())
}
