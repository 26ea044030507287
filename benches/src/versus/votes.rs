//! Runs the votes of the example application in `docs/poll`. A vote reads a session, counts towards
//! a rate limit, and sends one batch with a ballot, an increment and a push. No worker runs.

mod postgres_poll;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, Operation, Outcome};
use coracle_proto::feed_keys::QUEUES;
use futures_util::future::{FutureExt, try_join_all};
use futures_util::stream::TryStreamExt;

use super::callers::{self, label};
use super::variant::{Link, NOT_ON_ETCD};
use crate::failure::Failure;
use crate::rounds::KEYSPACE;
use crate::tally::Tally;
use crate::workload::Zipfian;

/// Polls of the skewed load. The busiest gets about a fifth of the votes.
pub(super) const POLLS: u64 = 100;
/// Options of each poll, which are equally popular.
const OPTIONS: u32 = 3;

/// Sessions, which the votes use in turn. Each vote still has a ballot of its own.
const SESSIONS: u64 = 2_000;
/// Sessions that are written at once: few enough for an unoptimized server.
const OPENED_TOGETHER: u64 = 100;
/// The window of the rate limit, which refuses nothing here.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// The keyspace of the counters, in which each poll is one entity.
const COUNTERS: &str = "poll-counters";
const QUEUE: &str = "poll-receipts";

/// The votes on one cluster, including those of its warm-up.
pub(super) struct Votes {
    polls: Zipfian,
    begun: AtomicU64,
    acknowledged: AtomicU64,
    /// Votes that failed, but may have been applied.
    unknown: AtomicU64,
    /// Votes that missed their session, or found their new ballot present.
    wrong: AtomicU64,
}

/// The voter, and the keys of one vote.
struct Vote {
    user: u64,
    ballot: String,
    counter: String,
}

/// Numbers of votes, by the key of their counter.
type Counts = BTreeMap<String, u64>;

impl Votes {
    fn new(polls: u64) -> Votes {
        let [begun, acknowledged, unknown, wrong] = [0; 4].map(AtomicU64::new);
        Votes { polls: Zipfian::new(polls), begun, acknowledged, unknown, wrong }
    }

    /// Creates the places of the votes, and the sessions.
    pub(super) async fn open(link: &Link, polls: u64) -> Result<Arc<Votes>, Failure> {
        match link {
            Link::Coracle(client) => open(client).await.map_err(Failure::of("open the polls"))?,
            Link::Etcd(_) => return Err(Failure::new(NOT_ON_ETCD)),
            Link::Postgres(connection) => postgres_poll::open(connection).await?,
        }
        Ok(Arc::new(Votes::new(polls)))
    }

    /// Casts votes with [`callers::run_at`].
    pub(super) async fn run(
        self: &Arc<Self>,
        links: &[Link],
        callers: usize,
        rate: u64,
        window: Duration,
        tally: &mut Tally,
    ) -> Result<u64, Failure> {
        let each = links.iter().cycle().take(callers).cloned().map(|link| {
            let votes = self.clone();
            move || votes.clone().cast(link.clone()).boxed()
        });
        callers::run_at(rate, each.collect(), window, tally).await
    }

    async fn cast(self: Arc<Self>, link: Link) -> Result<(), String> {
        let number = self.begun.fetch_add(1, Relaxed);
        let (user, poll) = (number % SESSIONS, self.polls.rank(rand::random()));
        let counter = format!("{poll}/{}", rand::random_range(0..OPTIONS));
        let vote = Vote { user, ballot: format!("ballot/{poll}/{number}"), counter };
        let is_right = match &link {
            Link::Coracle(client) => self.send(client, vote).await.map_err(label)?,
            Link::Etcd(_) => return Err(NOT_ON_ETCD.to_owned()),
            Link::Postgres(connection) => {
                let sent = postgres_poll::send(connection, vote).await;
                self.unknown.fetch_add(u64::from(sent.is_err()), Relaxed);
                sent?
            }
        };
        let count = if is_right { &self.acknowledged } else { &self.wrong };
        count.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Sends a vote, and returns whether it found its session and no ballot.
    async fn send(&self, client: &Client, vote: Vote) -> Result<bool, Error> {
        let Vote { user, ballot, counter } = vote;
        let found = client.get(session(user)).await?;
        client.increment(format!("tries/{user}"), 1).ttl(RATE_WINDOW).await?;
        let batch = client.batch([
            Operation::put(ballot.clone(), counter.clone()).if_absent(),
            Operation::increment(counter, 1).keyspace(COUNTERS),
            Operation::push(QUEUE, ballot),
        ]);
        let outcome = batch.await.inspect_err(|error| {
            self.unknown.fetch_add(u64::from(error.outcome() != Outcome::NotApplied), Relaxed);
        })?;
        Ok(found.is_some() && outcome.applied.is_some())
    }

    /// Fails unless ballots, counters and tasks agree with each other, and with the responses.
    pub(super) async fn check_sums(&self, link: &Link) -> Result<(), Failure> {
        let found = match link {
            Link::Coracle(client) => read(client).await.map_err(|error| error.to_string()),
            Link::Etcd(_) => Err(NOT_ON_ETCD.to_owned()),
            Link::Postgres(connection) => postgres_poll::read(connection).await,
        };
        let (ballots, counters, tasks) = found.map_err(Failure::of("read votes"))?;
        self.compare(&ballots, &counters, tasks).map_err(Failure::new)
    }

    fn compare(&self, ballots: &Counts, counters: &Counts, tasks: u64) -> Result<(), String> {
        let [acknowledged, unknown, wrong] =
            [&self.acknowledged, &self.unknown, &self.wrong].map(|count| count.load(Relaxed));
        let stored: u64 = ballots.values().sum();
        if wrong > 0 {
            Err(format!("{wrong} votes missed their session, or found their ballot present"))
        } else if ballots != counters {
            Err(format!("the ballots add up to {ballots:?}, but the counters are {counters:?}"))
        } else if tasks != stored {
            Err(format!("{stored} ballots have {tasks} tasks"))
        } else if !(acknowledged..=acknowledged + unknown).contains(&stored) {
            Err(format!(
                "{stored} ballots for {acknowledged} acknowledged votes, {unknown} unknown"
            ))
        } else {
            Ok(())
        }
    }
}

/// Creates the keyspace, the queue and the sessions.
async fn open(client: &Client) -> Result<(), Error> {
    let entity_rule = EntityRule::Delimiter(b'/');
    let counters = NewKeyspace { entity_rule, ..NewKeyspace::new(COUNTERS) };
    client.admin().create_keyspace(counters).await?;
    client.queue(QUEUE).create().await?;
    for first in (0..SESSIONS).step_by(OPENED_TOGETHER as usize) {
        let open = |user: u64| client.put(session(user), user.to_string()).into_future();
        try_join_all((first..first + OPENED_TOGETHER).map(open)).await?;
    }
    Ok(())
}

/// Counts ballots, counters and tasks. It reads one snapshot, because a vote that has timed out may
/// still commit.
async fn read(client: &Client) -> Result<(Counts, Counts, u64), Error> {
    let version = client.snapshot().await?.version();
    let scan = |keyspace: &str| client.keyspace(keyspace).scan(..).at(version).stream();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (mut ballots, mut counters, mut tasks) = (Counts::new(), Counts::new(), 0);
    let mut entries = scan(KEYSPACE);
    while let Some(entry) = entries.try_next().await? {
        if entry.key.starts_with(b"ballot/") {
            *ballots.entry(text(&entry.value)).or_default() += 1;
        }
    }
    let mut entries = scan(COUNTERS);
    while let Some(entry) = entries.try_next().await? {
        // No count of ballots is 0, so other data than a number fail the comparison.
        counters.insert(text(&entry.key), text(&entry.value).parse().unwrap_or(0));
    }
    let (mut entries, due) = (scan(QUEUES), format!("{QUEUE}/due/"));
    while let Some(entry) = entries.try_next().await? {
        tasks += u64::from(entry.key.starts_with(due.as_bytes()));
    }
    Ok((ballots, counters, tasks))
}

fn session(user: u64) -> String {
    format!("session/{user}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_outcome_leaves_room_in_the_sums() {
        let votes = Votes { acknowledged: 5.into(), unknown: 1.into(), ..Votes::new(1) };
        let counts = |count| Counts::from([("0/0".to_owned(), count)]);
        let agree = |ballots, counted, tasks| {
            votes.compare(&counts(ballots), &counts(counted), tasks).is_ok()
        };
        assert_eq!([4, 5, 6, 7].map(|all| agree(all, all, all)), [false, true, true, false]);
        assert_eq!([agree(5, 6, 5), agree(5, 5, 6)], [false, false]);
        votes.wrong.store(1, Relaxed);
        assert!(!agree(5, 5, 5));
    }
}
