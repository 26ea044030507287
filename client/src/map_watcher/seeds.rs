//! Chooses a new client's cluster. It asks all seeds at once, and refuses to guess between two
//! unrelated clusters, which would divide an application's writes among them.
//!
//! Only primaries count, because an empty node, a standby and a retired cluster give no map. A
//! cluster that another one continues does not count either. Once a seed has given a map, the
//! others get only a short time, so a cluster whose seeds are all down or slow goes unnoticed.

use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1::ShardMap;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{MapWatcher, Rejection};
use crate::node_health::Event;

/// Wait for the other seeds after the first map, if it names them all. They are probably down.
const MEMBER_WAIT: Duration = Duration::from_millis(50);

/// The same while a seed is silent that the first map does not name. It suffices for a handshake
/// across a continent.
const STRANGER_WAIT: Duration = Duration::from_millis(250);

/// The state of the choice.
#[derive(Default)]
pub(super) struct SeedCheck {
    /// Held while the seeds are asked, so that concurrent callers share a choice.
    asking: tokio::sync::Mutex<()>,
    /// The last refusal, if the seeds have ever led to two clusters.
    conflict: Mutex<Option<Fault>>,
}

impl SeedCheck {
    pub(super) fn conflict(&self) -> Option<Fault> {
        self.conflict.lock().clone()
    }
}

impl MapWatcher {
    /// Installs the first map, if there are several seeds and one has it. Fails if they lead to
    /// unrelated clusters. Whatever would use a seed without a map calls this first.
    pub(crate) fn check_seeds(&self, until: Instant) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            if !self.must_choose() {
                return Ok(());
            }
            timeout_at(until, self.choose_cluster()).await.unwrap_or_else(|_| {
                let message = format!("no answer in time from the seeds {}", self.seeds.join(", "));
                Err(Fault::new(Reason::Unreachable, message).with_outcome(Outcome::NotApplied))
            })
        })
    }

    /// A command, which may want a standby, compares its endpoints itself.
    fn must_choose(&self) -> bool {
        let is_bound = self.routes.table().is_ready() || self.earlier.is_some();
        !is_bound && self.seeds.len() > 1 && !self.pool.dialer().any_role
    }

    async fn choose_cluster(&self) -> Result<(), Fault> {
        let _asking = self.seed_check.asking.lock().await;
        if !self.must_choose() {
            return Ok(());
        }
        let generation = self.pool.dialer().generation();
        let chosen = choose(self.ask_seeds().await).inspect_err(|fault| {
            *self.seed_check.conflict.lock() = Some(fault.clone());
            self.rejection.send_replace(Some(Rejection { generation, fault: fault.clone() }));
        })?;
        self.seed_check.conflict.lock().take_if(|_| !chosen.is_empty());
        for (seed, map) in chosen {
            if let Some(pipeline) = self.pool.get(seed) {
                pipeline.connection().report(Event::Answered);
            }
            // The watch reports a map that is unusable.
            drop(self.install(map));
        }
        Ok(())
    }

    /// Returns the maps that arrive in time, each with its seed.
    async fn ask_seeds(&self) -> Vec<(&str, ShardMap)> {
        let mut silent: Vec<&str> = self.seeds.iter().map(String::as_str).collect();
        let mut asked = FuturesUnordered::new();
        for &seed in &silent {
            asked.push(async move { (seed, self.foreign_map(seed).await) });
        }
        let (mut maps, mut first_at) = (Vec::<(&str, ShardMap)>::new(), None::<Instant>);
        // After a conflict, one late answer must not decide it.
        let is_patient = self.seed_check.conflict().is_some();
        loop {
            let answer = match maps.first().zip(first_at).filter(|_| !is_patient) {
                Some(((_, first), at)) => {
                    let is_member = |seed: &&str| first.nodes.iter().any(|it| it.address == *seed);
                    let wait =
                        if silent.iter().all(is_member) { MEMBER_WAIT } else { STRANGER_WAIT };
                    timeout_at(at + wait, asked.next()).await.unwrap_or(None)
                }
                None => asked.next().await,
            };
            let Some((seed, map)) = answer else { return maps };
            silent.retain(|other| *other != seed);
            if let Some(map) = map.filter(|map| !map.cluster_id.is_empty()) {
                first_at.get_or_insert_with(Instant::now);
                maps.push((seed, map));
            }
        }
    }
}

/// Returns the maps of the one cluster that no other continues.
fn choose(mut maps: Vec<(&str, ShardMap)>) -> Result<Vec<(&str, ShardMap)>, Fault> {
    let continued: Vec<String> = maps.iter().map(|(_, map)| map.continues.clone()).collect();
    if maps.iter().any(|(_, map)| !continued.contains(&map.cluster_id)) {
        maps.retain(|(_, map)| !continued.contains(&map.cluster_id));
    }
    let Some((one, first)) = maps.first() else { return Ok(maps) };
    let Some((other, second)) = maps.iter().find(|(_, map)| map.cluster_id != first.cluster_id)
    else {
        return Ok(maps);
    };
    let message = format!(
        "the seeds belong to different clusters: {one} to {}, {other} to {}; name only the nodes \
         of the one that you mean",
        first.cluster_id, second.cluster_id
    );
    Err(Fault::new(Reason::InvalidArgument, message))
}
