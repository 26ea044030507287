//! Models an autoscaler that obeys the wanted number late, and checks that neither the number nor
//! the late removal excludes a node with a replica. Every shard must take a write after a removal.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{FEW, INTERVAL, Story};

/// Part of the pause that a removal leaves for clock drift and for stopping the nodes.
const MARGIN: Duration = Duration::from_secs(8);
/// The longest delay of new nodes. A longer one would only cost time.
const GROWTH_DELAY_MS_MAX: u64 = 5_000;

/// The autoscaler of one run.
pub(super) struct Autoscaler<'a> {
    story: &'a Story<'a>,
    /// The latest wanted number.
    seen: Cell<usize>,
    /// The numbers still to obey, in order, each with its time.
    pending: RefCell<VecDeque<(Instant, usize)>>,
}

impl<'a> Autoscaler<'a> {
    pub(super) fn new(story: &'a Story<'a>) -> Autoscaler<'a> {
        Autoscaler { story, seen: Cell::new(story.pods.get()), pending: RefCell::default() }
    }

    /// Fails unless the latest wanted number is `size`.
    pub(super) fn has_seen(&self, size: usize) -> Result<(), String> {
        let seen = self.seen.get();
        if seen == size { Ok(()) } else { Err(format!("{seen} nodes are wanted")) }
    }

    /// Returns whether the number of pods is the latest wanted one.
    pub(super) fn has_obeyed(&self) -> bool {
        self.pending.borrow().is_empty()
    }

    /// Polls the wanted number until it excludes a node with a replica.
    pub(super) async fn poll(&self) -> String {
        let story = self.story;
        // A change is no older than this, so a delay from here is at most as long as it was drawn.
        let mut unchanged_at = Instant::now();
        loop {
            sleep(INTERVAL).await;
            let (asked_at, before) = (Instant::now(), story.holders());
            let Some(wanted) = self.ask().await else { continue };
            // The answer held at some moment between the two looks.
            let after = story.holders();
            if let Some(slot) = before.intersection(&after).find(|slot| **slot >= wanted) {
                let rule = "the wanted number excludes no node with a replica";
                return format!("{rule}: {wanted} are wanted, but slot {slot} has one");
            }
            let earlier = self.seen.replace(wanted);
            if wanted != earlier {
                let due = unchanged_at + self.delay(wanted < earlier);
                self.pending.borrow_mut().push_back((due, wanted));
            }
            unchanged_at = asked_at;
        }
    }

    /// Asks any running node for the wanted number, as the chart's Service does.
    async fn ask(&self) -> Option<usize> {
        let cluster = &self.story.run.cluster;
        let at = self.story.below(cluster.len() as u64) as usize;
        let at = (at..cluster.len()).chain(0..at).find(|at| cluster.node(*at).is_some())?;
        let body = cluster.http_get(at, &format!("/scale?default={FEW}")).await.ok()?;
        let sizes: serde_json::Value = serde_json::from_str(&body).ok()?;
        Some(sizes["wanted"].as_u64()? as usize)
    }

    /// Sets the number of pods when it is due, until that removes a node with a replica, or stops a
    /// shard.
    pub(super) async fn obey(&self) -> String {
        let story = self.story;
        loop {
            sleep(INTERVAL).await;
            let next = self.pending.borrow().front().copied();
            let Some((_, size)) = next.filter(|(due, _)| *due <= Instant::now()) else { continue };
            if let Some(slot) = story.holders().into_iter().find(|slot| *slot >= size) {
                return format!("a late removal meets only empty nodes: slot {slot} has a replica");
            }
            story.run.trace.event(format_args!("the autoscaler runs {size} pods"));
            let removed = size..story.pods.replace(size);
            story.count(if removed.is_empty() { "scale out" } else { "scale in" });
            while removed.clone().any(|at| story.run.cluster.node(at).is_some()) {
                sleep(INTERVAL).await;
            }
            if !removed.is_empty()
                && let Err(why) = story.write_to_all_shards().await
            {
                return why;
            }
            self.pending.borrow_mut().pop_front();
        }
    }

    /// Draws a delay. Half of the removals come as late as they may.
    fn delay(&self, is_removal: bool) -> Duration {
        let (story, longest) = (self.story, self.story.pause.saturating_sub(MARGIN));
        if !is_removal {
            return Duration::from_millis(story.below(GROWTH_DELAY_MS_MAX));
        }
        Duration::from_millis(story.below(2 * longest.as_millis() as u64)).min(longest)
    }
}
