//! Runs the calls by name that leave nothing open.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::near_cache::CachedGet;
use coracle_client::queue::{DeadTask, TaskId};
use coracle_client::request::{Delete, Increment, Put};
use coracle_client::subscription::{DeadLetter, NewSubscription};
use coracle_client::{Admin, Client, ErrorKind, Keyspace, Outcome};
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;

use crate::answer::Answer;
use crate::call::check_expiry;
use crate::deadline::Deadline;
use crate::failure::Failure;
use crate::named::{Named, Value};
use crate::pending::Caller;
use crate::settings::set;
use crate::{feed, options};

/// Runs [`Kind::Named`](crate::Kind::Named). Without a timeout, each request has the client's.
pub(crate) async fn run(
    client: &Client,
    caller: Caller<'_>,
    keyspace: Keyspace,
    named: Named,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let is_write = named.is_write();
    let running = async move {
        let value = match named.call.as_str() {
            "watch" | "subscribe" | "consume" => feed::open(caller, &keyspace, &named),
            "createIndex" => feed::open_fill(caller, &keyspace, &named, deadline.explicit()),
            "indexes" => {
                Ok(Value::List(keyspace.indexes().await?.into_iter().map(Value::index).collect()))
            }
            "dropIndex" => Ok(Value::Flag(keyspace.drop_index(named.text("name")).await?)),
            "next" | "done" | "fail" | "extend" | "release" | "held" | "lost" => {
                feed::ask(caller, named).await
            }
            "left" => Ok(feed::await_leave(caller, &named).await),
            "cachedGet" | "getAndPut" | "getAndDelete" | "incrementWithin" | "tryIncrement" => {
                on_keys(&keyspace, &named, deadline.explicit()).await
            }
            "snapshot" if ["", DEFAULT_KEYSPACE_NAME].contains(&keyspace.name()) => {
                Ok(Value::Version(client.snapshot().await?.version()))
            }
            "snapshot" => Ok(Value::Version(keyspace.snapshot().await?.version())),
            "createKeyspace" => create_keyspace(client, &named).await,
            "createSubscription" | "removeSubscription" | "deadLetters" | "redeliver" => {
                on_subscription(caller, &keyspace, &named).await
            }
            "createQueue" if !caller.names_keyspace => {
                Ok(client.queue(named.text("name")).create().await.map(|()| Value::Null)?)
            }
            _ => on_queue(&keyspace, &named).await,
        };
        value.map(Answer::Value)
    };
    if deadline.is_explicit { deadline.enforce(is_write, running).await } else { running.await }
}

async fn on_keys(
    keyspace: &Keyspace,
    named: &Named,
    timeout: Option<Duration>,
) -> Result<Value, Failure> {
    let (key, ttl) = (named.bytes("key"), named.duration("ttl"));
    let expires_at_ms = named.count("expires_at");
    check_expiry(ttl, expires_at_ms)?;
    Ok(match named.call.as_str() {
        "cachedGet" => {
            let get = keyspace.get(key).cached(named.duration("cached").unwrap_or_default());
            Value::entry(set(get, timeout, CachedGet::timeout).await?)
        }
        "getAndPut" => {
            let put = set(keyspace.put(key, named.bytes("value")), ttl, Put::ttl);
            let put = set(put, expires_at_ms, Put::expires_at_ms);
            Value::entry(set(put, timeout, Put::timeout).replaced().await?.previous)
        }
        "getAndDelete" => {
            let delete: Delete = set(keyspace.delete(key), timeout, Delete::timeout);
            Value::entry(delete.replaced().await?.previous)
        }
        call => {
            let min = named.counter("min").unwrap_or(i64::MIN);
            let max = named.counter("max").unwrap_or(i64::MAX);
            let increment = keyspace.increment(key, named.counter("by").unwrap_or(1));
            let increment = set(set(increment, ttl, Increment::ttl), timeout, Increment::timeout);
            let increment = set(increment, expires_at_ms, Increment::expires_at_ms);
            if call == "incrementWithin" {
                let counter = increment.within(min..=max).await?;
                return Ok(counter.map_or(Value::Null, |it| Value::Counter(it.value)));
            }
            let counted = increment.try_within(min..=max).await?;
            Value::Record(vec![
                ("applied", Value::Flag(counted.counter.is_some())),
                ("value", counted.counter.map_or(Value::Null, |it| Value::Counter(it.value))),
                ("expiresAtMs", counted.expires_at_ms.map_or(Value::Null, Value::Count)),
            ])
        }
    })
}

/// Answers whether the keyspace was missing. Looking first spares a running service the role
/// `operate`.
async fn create_keyspace(client: &Client, named: &Named) -> Result<Value, Failure> {
    let (admin, name, ring) = (client.admin(), named.text("name"), named.text("ring"));
    let entity_rule = options::entity_rule(named.text("entity"))?;
    let existing = admin.map().await?.keyspaces.into_iter().find(|it| it.name == name);
    match existing {
        Some(info) if info.entity_rule == entity_rule => {
            if !ring.is_empty() {
                check_ring(&admin, name, ring).await?;
            }
            let history_ms = named.duration("history").unwrap_or_default().as_millis();
            if history_ms > info.history.as_millis() {
                let message = format!(
                    "keyspace {name:?} exists with a shorter history, {:?}: raise it with \
                     `coracle keyspace set {name} --history {}s`",
                    info.history,
                    history_ms.div_ceil(1_000)
                );
                return Err(Failure::new(ErrorKind::Conflict, Outcome::NotApplied, message));
            }
            Ok(Value::Flag(false))
        }
        Some(_) => {
            let message = format!(
                "keyspace {name:?} exists with another entity rule, which cannot change: see \
                 `coracle keyspace ls`, or use another name"
            );
            Err(Failure::new(ErrorKind::Conflict, Outcome::NotApplied, message))
        }
        None => {
            let history = named.duration("history");
            let new = NewKeyspace { entity_rule, history, ..NewKeyspace::new(name) };
            admin.create_keyspace_in(ring, new, true).await?;
            Ok(Value::Flag(true))
        }
    }
}

/// Fails if an existing keyspace is in another ring than `wanted`.
async fn check_ring(admin: &Admin, keyspace: &str, wanted: &str) -> Result<(), Failure> {
    let mut rings = admin.rings().await?.into_iter();
    let own = rings.find(|ring| ring.keyspaces.iter().any(|it| it == keyspace));
    let Some(other) = own.filter(|ring| ring.name != wanted) else { return Ok(()) };
    let message = format!(
        "keyspace {keyspace:?} exists in the ring {:?}, which cannot change: use another name for \
         the one in {wanted:?}",
        other.name
    );
    Err(Failure::new(ErrorKind::Conflict, Outcome::NotApplied, message))
}

async fn on_subscription(
    caller: Caller<'_>,
    keyspace: &Keyspace,
    named: &Named,
) -> Result<Value, Failure> {
    let subscription = feed::subscription(caller, keyspace, named);
    Ok(match named.call.as_str() {
        "createSubscription" => {
            let mut new = NewSubscription::new(keyspace.name()).prefix(named.bytes("prefix"));
            new = set(new, named.duration("keep"), NewSubscription::keep);
            new = set(new, named.duration("ack_timeout"), NewSubscription::ack_timeout);
            new = set(new, named.version("after"), NewSubscription::after);
            new = if named.flag("with_snapshot") { new.with_snapshot() } else { new };
            new = if named.flag("with_before") { new.with_before() } else { new };
            Value::Flag(subscription.create(new.retries(feed::retries(named))).await?)
        }
        "removeSubscription" => Value::Flag(subscription.remove().await?),
        "deadLetters" => {
            let letters = subscription.dead_letters(named.limit()).await?;
            Value::List(letters.into_iter().map(dead_letter).collect())
        }
        _ => subscription.redeliver().await.map(|()| Value::Null)?,
    })
}

async fn on_queue(keyspace: &Keyspace, named: &Named) -> Result<Value, Failure> {
    let queue = keyspace.queue(named.text("name"));
    Ok(match named.call.as_str() {
        "createQueue" => queue.create().await.map(|()| Value::Null)?,
        "removeQueue" => Value::Flag(queue.remove().await?),
        "enqueue" => {
            let delay = named.duration("delay").unwrap_or_default();
            Value::Text(queue.push_after(named.bytes("body"), delay).await?.to_string())
        }
        "queueInfo" => {
            let info = queue.info().await?;
            let counts = [("due", info.due), ("later", info.later), ("dead", info.dead)];
            Value::Record(counts.map(|(name, count)| (name, Value::Count(count))).into())
        }
        "deadTasks" => {
            Value::List(queue.dead(named.limit()).await?.into_iter().map(dead_task).collect())
        }
        "retryDead" | "discardDead" => {
            let id: TaskId = named.text("id").parse()?;
            Value::Flag(match named.call == "retryDead" {
                true => queue.retry_dead(id).await?,
                false => queue.discard_dead(id).await?,
            })
        }
        other => return Err(Failure::invalid(format!("no call {other:?}: reinstall coracle-kv"))),
    })
}

fn dead_task(task: DeadTask) -> Value {
    Value::Record(vec![
        ("id", Value::Text(task.id.to_string())),
        ("body", Value::Bytes(task.body)),
        ("attempts", Value::Count(task.attempts.into())),
        ("createdMs", Value::Count(task.created_ms)),
        ("reason", Value::Text(task.reason)),
    ])
}

fn dead_letter(letter: DeadLetter) -> Value {
    Value::Record(vec![
        ("id", Value::Text(letter.id.to_string())),
        ("keyBytes", Value::Bytes(letter.key)),
        ("version", Value::Version(letter.version)),
        ("createdMs", Value::Count(letter.created_ms)),
        ("change", letter.change.map_or(Value::Null, Value::change)),
    ])
}
