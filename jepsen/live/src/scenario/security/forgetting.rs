//! Checks that deleted, overwritten, expired and erased values leave all files of all nodes within
//! `storage.forget_after` plus their keyspace's history, while the cluster is idle. An index has the
//! start of each value in an entry, which must go too.
//!
//! Two controls show that the search works: it finds every value on every node before the removal,
//! and the kept values afterwards.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Error;
use coracle_client::admin::NewKeyspace;
use futures_util::future::try_join_all;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until};

use super::extras::{Extras, FORGET_AFTER, NODES};
use crate::testbed::Testbed;
use crate::testbed::search::{Found, MarkedValues};

const KEYSPACE: &str = "forgetting";
/// The index of the values.
const INDEX: &str = "by-secret";
/// History retention of the keyspace.
const HISTORY: Duration = Duration::from_secs(5);
/// Life of the expiring values: enough for the first search.
const TTL: Duration = Duration::from_secs(5);
/// Number of values of each [`Group`].
const GROUP_VALUES: usize = 40;
/// Interval between searches, which read some tens of megabytes per node.
const POLL: Duration = Duration::from_secs(2);
/// Deadline for every node to have the written values in a file.
const WRITTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Searches of a directory that may meet a removed file. After them the test fails.
const SEARCHES_MAX: u32 = 20;

/// What happens to a value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Group {
    Kept,
    Deleted,
    Overwritten,
    Expired,
    Erased,
}

const GROUPS: [Group; 5] =
    [Group::Kept, Group::Deleted, Group::Overwritten, Group::Expired, Group::Erased];
const VALUES: usize = GROUPS.len() * GROUP_VALUES;
/// The value that overwrites another.
const REPLACEMENT: Bytes = Bytes::from_static(b"replacement");

fn group(number: usize) -> Group {
    GROUPS[number / GROUP_VALUES]
}

fn numbers(of: Group) -> impl Iterator<Item = usize> {
    (0..VALUES).filter(move |number| group(*number) == of)
}

fn key(number: usize) -> String {
    format!("{:?}/{number}", group(number))
}

fn document(values: &MarkedValues, number: usize) -> Bytes {
    [&b"{\"secret\":\""[..], &values.get(number)[..], &b"\"}"[..]].concat().into()
}

/// Values that were written and, except for the kept ones, removed.
pub(super) struct Removed {
    values: MarkedValues,
    /// Time of the removal.
    at: Instant,
}

impl Removed {
    /// Writes the values, finds them on every node, and removes them.
    pub(super) async fn create(testbed: &Testbed<Extras>, seed: u64) -> Result<Removed, String> {
        let (client, values) = (testbed.cluster.client(), MarkedValues::new(VALUES, !seed));
        let failed = |error: Error| format!("keyspace {KEYSPACE}: {error}");
        let new = NewKeyspace { history: Some(HISTORY), ..NewKeyspace::new(KEYSPACE) };
        client.admin().create_keyspace(new).await.map_err(failed)?;
        let kv = client.keyspace(KEYSPACE);
        kv.create_index(INDEX, ["$.secret"]).timeout(WRITTEN_TIMEOUT).await.map_err(failed)?;
        let write = |number| {
            let put = kv.put(key(number), document(&values, number));
            if group(number) == Group::Expired { put.ttl(TTL) } else { put }.into_future()
        };
        try_join_all((0..VALUES).map(write)).await.map_err(failed)?;
        let written = Instant::now();
        loop {
            let counts: Vec<usize> = search(testbed, &values)?.iter().map(Found::len).collect();
            if counts.iter().all(|count| *count == VALUES) {
                break;
            }
            if written.elapsed() >= WRITTEN_TIMEOUT {
                return Err(format!("the nodes' files have {counts:?} of {VALUES} new values"));
            }
            sleep(POLL).await;
        }
        // Remove the other values when these expire, so that all have the same deadline.
        sleep_until(written + TTL).await;
        let deletes = numbers(Group::Deleted).map(|number| kv.delete(key(number)).into_future());
        try_join_all(deletes).await.map_err(failed)?;
        let overwrite = |number| kv.put(key(number), REPLACEMENT).into_future();
        try_join_all(numbers(Group::Overwritten).map(overwrite)).await.map_err(failed)?;
        let erase = format!("erase {KEYSPACE} --prefix {:?}/ --yes", Group::Erased);
        testbed.operator.run(&erase).await?;
        Ok(Removed { values, at: Instant::now() })
    }

    /// Waits until no file has a removed value, and prints the time. Fails after the deadline, or
    /// if a kept value is missing.
    pub(super) async fn wait_forgotten(&self, testbed: &Testbed<Extras>) -> Result<(), String> {
        let limit = FORGET_AFTER + HISTORY;
        let nodes = loop {
            let is_last = self.at.elapsed() >= limit;
            let nodes = search(testbed, &self.values)?;
            let left: Vec<_> =
                nodes.iter().flatten().filter(|(at, _)| group(**at) != Group::Kept).collect();
            let Some((number, file)) = left.first() else { break nodes };
            if is_last {
                return Err(format!(
                    "{} copies of removed values remain after {limit:?}, such as that of {} in {}",
                    left.len(),
                    key(**number),
                    file.display()
                ));
            }
            sleep_until((Instant::now() + POLL).min(self.at + limit)).await;
        };
        println!(
            "{:<22} {:>5.0} s until {} removed values were in no file; limit {limit:?}",
            "forgetting",
            self.at.elapsed().as_secs_f64(),
            VALUES - GROUP_VALUES
        );
        let counts: Vec<usize> = nodes.iter().map(Found::len).collect();
        if counts.iter().any(|count| *count != GROUP_VALUES) {
            return Err(format!("the nodes' files have {counts:?} of {GROUP_VALUES} kept values"));
        }
        self.read_back(testbed).await
    }

    async fn read_back(&self, testbed: &Testbed<Extras>) -> Result<(), String> {
        let kv = testbed.cluster.client().keyspace(KEYSPACE);
        let listed = kv.index(INDEX).list((), VALUES, None).await;
        let indexed = listed.map_err(|error| format!("query {INDEX}: {error}"))?.entries.len();
        if indexed != GROUP_VALUES {
            return Err(format!(
                "{INDEX} has {indexed} keys, expected the {GROUP_VALUES} kept ones"
            ));
        }
        let read = kv.multi_get((0..VALUES).map(key));
        let entries = read.await.map_err(|error| format!("read the kept values: {error}"))?;
        for (number, entry) in entries.into_iter().enumerate() {
            let expected = match group(number) {
                Group::Kept => Some(document(&self.values, number)),
                Group::Overwritten => Some(REPLACEMENT),
                Group::Deleted | Group::Expired | Group::Erased => None,
            };
            let value = entry.map(|entry| entry.value);
            if value != expected {
                return Err(format!("{} is {value:?}, expected {expected:?}", key(number)));
            }
        }
        Ok(())
    }
}

/// Searches each node's data directory.
fn search(testbed: &Testbed<Extras>, values: &MarkedValues) -> Result<Vec<Found>, String> {
    let of_node = |at| {
        let dir = testbed.cluster.dir(at);
        for _ in 0..SEARCHES_MAX {
            match block_in_place(|| values.search(dir)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                found => return found.map_err(|error| format!("{}: {error}", dir.display())),
            }
        }
        Err(format!("{}: files disappeared during {SEARCHES_MAX} searches", dir.display()))
    };
    (0..NODES).map(of_node).collect()
}
