//! Tells who comes and who goes, from keys with a TTL.
//!
//! Expiry is no change, but each put carries its expiry time, and a version begins with its time.
//! Once the watch has resolved a version beyond that time, no renewal can have come before it. So
//! the event is exact, needs no local clock, and is late by at most the 10 s between two resolved
//! versions.
//!
//! ```sh
//! cargo run -p coracle-client --example presence                      # in memory
//! cargo run -p coracle-client --example presence -- 127.0.0.1:7401    # a cluster
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, Entry, Error, Event, Version, WatchStream};
use futures_util::TryStreamExt;

const KEYSPACE: &str = "example-presence";

/// Who is online, as of the last resolved version.
struct Presence {
    feed: WatchStream,
    /// Changes above that version. One that comes again replaces itself.
    pending: BTreeMap<(Version, String), Option<Entry>>,
    /// The users with their expiry times.
    online: BTreeMap<String, u64>,
}

impl Presence {
    /// Advances to the next resolved version, and returns what has happened until then.
    async fn advance(&mut self) -> Result<Vec<String>, Error> {
        let resolved = loop {
            match self.feed.try_next().await? {
                Some(Event::Resolved(version)) => break version,
                Some(Event::Change(change)) => {
                    let user = String::from_utf8_lossy(&change.key).into_owned();
                    self.pending.insert((change.version, user), change.entry);
                }
                None => unreachable!("a watch ends only after an error"),
            }
        };
        let later = self.pending.split_off(&(Version(resolved.0 + 1), String::new()));
        let mut events = Vec::new();
        for ((version, user), entry) in std::mem::replace(&mut self.pending, later) {
            self.expire(version, &mut events);
            let was_online = self.online.remove(&user).is_some();
            match (was_online, &entry) {
                (false, Some(_)) => events.push(format!("{user} came")),
                (true, None) => events.push(format!("{user} left")),
                _ => {}
            }
            self.online.extend(entry.map(|it| (user, it.expires_at_ms.unwrap_or(u64::MAX))));
        }
        self.expire(resolved, &mut events);
        Ok(events)
    }

    /// Removes the users who have expired by a version. For many users, index them by that time.
    fn expire(&mut self, version: Version, events: &mut Vec<String>) {
        let now_ms = version.0 >> 16;
        self.online.retain(|user, expires_at_ms| {
            let is_live = *expires_at_ms > now_ms;
            if !is_live {
                events.push(format!("{user} expired"));
            }
            is_live
        });
    }
}

/// Runs the example.
pub(crate) async fn run(kv: &Client) -> Result<(), Error> {
    kv.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await?;
    let users = kv.keyspace(KEYSPACE);
    let feed = users.watch(..).keys_only().with_snapshot().stream();
    let mut presence = Presence { feed, pending: BTreeMap::new(), online: BTreeMap::new() };
    presence.advance().await?;

    let ttl = Duration::from_secs(3);
    users.put("ada", "").ttl(ttl).await?;
    // Only Ada renews her key in time.
    users.put("ada", "").ttl(100 * ttl).await?;
    users.put("bob", "").ttl(ttl).await?;
    let mut events: Vec<String> = Vec::new();
    while !events.iter().any(|event| event == "bob expired") {
        events.extend(presence.advance().await?);
    }
    assert!(users.get("bob").await?.is_none(), "the event never comes early");
    users.delete("ada").await?;
    while !presence.online.is_empty() {
        events.extend(presence.advance().await?);
    }
    events.sort();
    assert_eq!(events, ["ada came", "ada left", "bob came", "bob expired"]);
    println!("presence: {}", events.join(", "));
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    run(&client().await?).await
}
