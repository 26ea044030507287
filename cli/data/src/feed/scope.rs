//! Selects the ring whose queues and subscriptions a command means.

use coracle_cli_base::args::{Global, RingOf};
use coracle_cli_base::context::{client, keyspace_name};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::rings;
use coracle_client::admin::RingInfo;
use coracle_client::{Client, Keyspace, Queue, Subscription};
use coracle_proto::layout::DEFAULT_RING;

/// The queues and subscriptions of one ring.
pub(super) struct Scope {
    pub(super) client: Client,
    /// The keyspace that the flag or the context names.
    pub(super) keyspace: String,
    /// Whether they name one.
    is_named: bool,
    /// The name of its ring, if there are several.
    ring: Option<String>,
}

impl Scope {
    /// Connects to the cluster, and finds the ring.
    pub(super) async fn open(args: &RingOf, global: &Global) -> Result<Scope, Failure> {
        let (target, client) = client(global).await?;
        let keyspace = keyspace_name(&target, args.keyspace.as_deref());
        let ring = ring_of(&rings::list(&client).await?, &keyspace)?;
        let is_named = args.keyspace.is_some() || target.keyspace.is_some();
        Ok(Scope { client, keyspace, is_named, ring })
    }

    /// Returns a handle that leads to the ring's queues and subscriptions.
    pub(super) fn handle(&self) -> Keyspace {
        self.client.keyspace(if self.ring.is_some() { self.keyspace.as_str() } else { "default" })
    }

    /// Returns a subscription to any keyspace of the ring.
    pub(super) fn subscription(&self, name: &str) -> Subscription {
        self.handle().subscribe(name).of_any_keyspace()
    }

    /// Returns a queue to create, which the client refuses if none of several rings is named.
    pub(super) fn new_queue(&self, name: &str) -> Queue {
        if self.is_named { self.handle().queue(name) } else { self.client.queue(name) }
    }

    /// Likewise returns a subscription to create.
    pub(super) fn new_subscription(&self, name: &str) -> Subscription {
        if self.is_named { self.handle().subscribe(name) } else { self.client.subscribe(name) }
    }

    /// Returns what a suggested command needs in order to mean the same ring.
    pub(super) fn flag(&self) -> String {
        self.ring.as_ref().map(|_| format!(" -k {}", self.keyspace)).unwrap_or_default()
    }

    /// Says in which of several rings a command has failed, since its user may have meant another.
    pub(super) fn note_failure(&self, output: &Output) {
        if let Some(ring) = &self.ring {
            output.note(&format!(
                "this command concerns ring {ring}; -k KEYSPACE selects that keyspace's ring"
            ));
        }
    }

    /// Says that a list covers only one of several rings.
    pub(super) fn note_ring(&self, noun: &str, output: &Output) {
        if let Some(ring) = &self.ring {
            output.note(&format!(
                "these are the {noun} of ring {ring}; -k KEYSPACE selects that keyspace's ring"
            ));
        }
    }
}

/// Returns the name of a keyspace's ring, if there are several. A misspelt keyspace must not select
/// `default`, which would take the tasks abroad.
fn ring_of(all: &[RingInfo], keyspace: &str) -> Result<Option<String>, Failure> {
    match rings::of_keyspace(all, keyspace) {
        _ if all.len() == 1 => Ok(None),
        Some(ring) => Ok(Some(ring.name.clone())),
        None if keyspace == "default" => Ok(Some(DEFAULT_RING.to_owned())),
        None => Err(Failure::failed(format!("there is no keyspace {keyspace:?} to select a ring"))
            .next("coracle keyspace ls shows the keyspaces and their rings")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_existing_keyspace_selects_one_of_several_rings() {
        let cluster = coracle_client::testing::FakeCluster::shape()
            .nodes(6)
            .ring("us", [4, 5, 6].map(coracle_client::NodeId))
            .start();
        let mut all = rings::list(&cluster.client().await).await.unwrap();
        all[1].keyspaces.push("users-us".to_owned());
        assert_eq!(ring_of(&all, "users-us").unwrap().as_deref(), Some("us"));
        assert_eq!(ring_of(&all, "default").unwrap().as_deref(), Some("default"));
        assert!(ring_of(&all, "users-su").is_err());
        assert_eq!(ring_of(&all[..1], "users-su"), Ok(None));
    }
}
