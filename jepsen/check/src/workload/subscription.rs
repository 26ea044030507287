//! Runs the subscription workload: each client writes, and runs one member after another. Members
//! leave or die. They fail some deliveries, and every delivery of a few changes.

use std::time::Duration;

use coracle_client::queue::Retries;
use coracle_client::subscription::{Member, Message, NewSubscription};
use coracle_client::{Client, Error};
use coracle_proto::v1::FailedChange;
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::TryStreamExt;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use super::queue::stored_tasks;
use super::{Actor, Workload, number_in, outcome_of, until_stopped};
use crate::checker::Violation;
use crate::checker::queues::ATTEMPTS_MAX;
use crate::checker::subscriptions::{self, SubscriptionOp};
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;

/// Number of keys, each an entity.
const KEYS: u64 = 24;
/// One in this many values fails every attempt.
const FAILING_ONE_IN: u64 = 60;
/// Timeout for the last member to deliver everything. Dead members keep their partitions for 10 s.
const FINAL_TIMEOUT: Duration = Duration::from_secs(35);
/// Interval at which the final read looks for dead letters and outstanding changes.
const FINAL_INTERVAL: Duration = Duration::from_secs(1);

/// The subscription workload.
pub struct Subscriptions;

impl Workload for Subscriptions {
    type Op = SubscriptionOp;
    const NAME: &'static str = "subscription";
    const CLIENTS: u32 = 2;
    const PAUSE: Duration = Duration::from_millis(80);

    async fn set_up(client: Client) -> Result<(), Error> {
        let mut keyspace = Self::keyspace();
        keyspace.history = Some(Duration::from_millis(subscriptions::HISTORY_MS));
        ring::create_keyspace(&client, keyspace).await?;
        // A short backoff, so that dead letters arise within a run.
        let (attempts, backoff_max) = (ATTEMPTS_MAX, Duration::from_secs(2));
        let retries = Retries { attempts, backoff_max, ..Retries::default() };
        let new = NewSubscription::new(Self::NAME).retries(retries);
        ring::subscribe(&client, Self::NAME).create(new).await.map(drop)
    }

    async fn work(mut actor: Actor, calls: Calls<SubscriptionOp>) {
        let rng = SeededRng::new(actor.rng.next_u64());
        let members = run_members(actor.client.clone(), calls.clone(), actor.number, rng);
        let members = until_stopped(actor.stop.clone(), members);
        tokio::join!(biased; write(actor, calls), members);
    }

    async fn read_final(client: Client, calls: Calls<SubscriptionOp>) -> Result<(), String> {
        let deadline = Instant::now() + FINAL_TIMEOUT;
        let (mut member, mut known_dead) = (join(&client, &calls, 0), 0);
        loop {
            let read = timeout(FINAL_INTERVAL, receive(&mut member, &calls, 0, None)).await;
            read.unwrap_or(Ok(())).map_err(|error| error.to_string())?;
            let dead = stored_tasks(&client, &format!("{}-failed", Self::NAME)).await?;
            if std::mem::replace(&mut known_dead, dead.len()) != dead.len() {
                for (key, task) in dead {
                    let failed = FailedChange::decode(task.body);
                    let failed = failed.map_err(|error| format!("dead letter {key:?}: {error}"))?;
                    let (key, version) = (number_in(&failed.key), failed.version);
                    record(&calls, 0, SubscriptionOp::Dead { key, version });
                }
            }
            if subscriptions::outstanding(&calls.all()).is_empty() || Instant::now() >= deadline {
                break;
            }
        }
        record(&calls, 0, SubscriptionOp::Final);
        member.leave().await.map_err(|error| error.to_string())
    }

    fn check(calls: &[Call<SubscriptionOp>]) -> Vec<Violation> {
        subscriptions::check(calls)
    }
}

async fn write(mut actor: Actor, calls: Calls<SubscriptionOp>) {
    let keyspace = actor.client.keyspace(Subscriptions::NAME);
    while actor.proceed().await {
        let (began, key) = (calls.now_us(), actor.rng.below(KEYS));
        let value = actor.rng.below(FAILING_ONE_IN);
        let (version, end) = match keyspace.put(key.to_string(), value.to_string()).await {
            Ok(written) => (written.version.0, CallEnd::Ok),
            Err(error) => (0, outcome_of(&error)),
        };
        calls.push(actor.number, began, end, SubscriptionOp::Write { key, version });
    }
}

async fn run_members(
    client: Client,
    calls: Calls<SubscriptionOp>,
    number: u32,
    mut rng: SeededRng,
) {
    loop {
        let mut member = join(&client, &calls, number);
        let lifetime = Duration::from_millis(2_000 + rng.below(12_000));
        // A member that fails is replaced like one whose time is up.
        let _ = timeout(lifetime, receive(&mut member, &calls, number, Some(&mut rng))).await;
        match rng.one_in(3) {
            true => drop(member),
            false => drop(member.leave().await),
        }
        sleep(Duration::from_millis(1 + rng.below(500))).await;
    }
}

fn join(client: &Client, calls: &Calls<SubscriptionOp>, number: u32) -> Member {
    record(calls, number, SubscriptionOp::Join);
    ring::subscribe(client, Subscriptions::NAME).stream()
}

/// Handles messages until the member fails. Without `rng` it acknowledges every change.
async fn receive(
    member: &mut Member,
    calls: &Calls<SubscriptionOp>,
    client: u32,
    mut rng: Option<&mut SeededRng>,
) -> Result<(), Error> {
    while let Some(message) = member.try_next().await? {
        match message {
            Message::Gap { after, oldest, .. } => {
                record(calls, client, SubscriptionOp::Gap { after: after.0, oldest: oldest.0 });
                member.acknowledge_gap();
            }
            Message::Change(delivery) => {
                let (change, attempt) = (delivery.change(), delivery.attempt());
                let (key, version) = (number_in(&change.key), change.version.0);
                let fails = change.entry.as_ref().is_some_and(|it| number_in(&it.value) == 0);
                let is_acknowledged = rng.as_mut().is_none_or(|rng| !fails && !rng.one_in(30));
                let op = SubscriptionOp::Deliver { key, version, attempt, is_acknowledged };
                record(calls, client, op);
                match is_acknowledged {
                    true => delivery.ack(),
                    false => delivery.fail(),
                }
            }
        }
    }
    Ok(())
}

fn record(calls: &Calls<SubscriptionOp>, client: u32, op: SubscriptionOp) {
    calls.push(client, calls.now_us(), CallEnd::Ok, op);
}
