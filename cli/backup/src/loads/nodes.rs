//! Decides which node runs the next load, and how long a node gets none or fewer after an error.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_backup::load::LOADS_MAX;
use coracle_client::ErrorKind;
use tokio::time::Instant;

/// Pause of a node that is busy, or has failed once. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// Longest pause for which loads wait. During a longer one, the node does not count as usable.
const PAUSE_AWAITED_MAX: Duration = Duration::from_secs(2);

/// Longest pause after failures, which a node that cannot load gets at once. It is then asked
/// again, because it may have been restarted with other settings.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Pause of a hung node. It is long, because each further try holds up loads for minutes.
const PAUSE_HUNG: Duration = Duration::from_secs(1_800);

/// An error of one node, which another node or the command may not have.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Setback {
    /// It has no room for the load.
    Busy,
    /// It has failed, stalled or gone away.
    Failed,
    /// It has stalled while the others went on.
    Hung,
    /// It cannot read the file, or does not load for this caller.
    Unable,
}

/// Where a load runs.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Place {
    /// On the node with this address.
    Node(String),
    /// On a node, once one has room.
    Later,
    Command,
}

/// The nodes that are or were active, by their addresses.
#[derive(Default)]
pub(super) struct Nodes(BTreeMap<String, Node>);

#[derive(Default)]
struct Node {
    is_active: bool,
    running: usize,
    /// How many loads fewer than [`LOADS_MAX`] it may run.
    withheld: usize,
    /// Its successes since `withheld` changed.
    successes: usize,
    /// The loads that it was given. Among equally busy nodes, the lowest number is next.
    given: u64,
    /// Its latest pause since a success: the length and the end.
    pause: Option<(Duration, Instant)>,
}

impl Setback {
    /// Sorts a node's error. Returns `None` if the load would get it anywhere.
    pub(super) fn of(kind: ErrorKind) -> Option<Setback> {
        match kind {
            ErrorKind::VersionGone
            | ErrorKind::DiskFull
            | ErrorKind::QuotaExceeded
            | ErrorKind::Corruption
            | ErrorKind::Closed => None,
            ErrorKind::Overloaded | ErrorKind::RateLimited => Some(Setback::Busy),
            ErrorKind::NotAllowed
            | ErrorKind::Unauthenticated
            | ErrorKind::Unsupported
            | ErrorKind::BucketUnusable
            | ErrorKind::InvalidArgument
            | ErrorKind::TooLarge => Some(Setback::Unable),
            _ => Some(Setback::Failed),
        }
    }
}

impl Node {
    /// Returns how many loads it may run at once; at least one.
    fn share(&self) -> usize {
        LOADS_MAX - self.withheld
    }

    /// Returns the length of its pause, if that still lasts.
    fn pause_at(&self, now: Instant) -> Option<Duration> {
        self.pause.filter(|(_, end)| *end > now).map(|(length, _)| length)
    }

    /// Returns whether it takes loads, now or soon.
    fn is_usable(&self, now: Instant) -> bool {
        self.is_active && self.pause_at(now).is_none_or(|length| length <= PAUSE_AWAITED_MAX)
    }
}

impl Nodes {
    /// Takes over the active nodes of a map.
    pub(super) fn set_active(&mut self, addresses: Vec<String>) {
        self.0.values_mut().for_each(|node| node.is_active = false);
        for address in addresses {
            self.0.entry(address).or_default().is_active = true;
        }
    }

    pub(super) fn is_active(&self, address: &str) -> bool {
        self.0.get(address).is_some_and(|node| node.is_active)
    }

    /// Counts the nodes that take loads, now or soon.
    pub(super) fn usable(&self, now: Instant) -> usize {
        self.0.values().filter(|node| node.is_usable(now)).count()
    }

    /// Chooses the place of a load. On a node, it counts until [`Nodes::release`].
    ///
    /// It returns to a node on which it has `failed` only if no other is usable. While the others
    /// are full, a dead node would otherwise get all its attempts.
    pub(super) fn take(&mut self, now: Instant, failed: &[String]) -> Place {
        if self.usable(now) == 0 {
            return Place::Command;
        }
        let has_other =
            self.0.iter().any(|(address, node)| node.is_usable(now) && !failed.contains(address));
        let free = self.0.iter_mut().filter(|(address, node)| {
            let is_avoided = has_other && failed.contains(*address);
            let has_room = node.running < node.share() && node.pause_at(now).is_none();
            node.is_active && has_room && !is_avoided
        });
        let next = free.min_by_key(|(_, node)| (node.pause.is_some(), node.running, node.given));
        let Some((address, node)) = next else { return Place::Later };
        (node.running, node.given) = (node.running + 1, node.given + 1);
        Place::Node(address.clone())
    }

    pub(super) fn release(&mut self, address: &str) {
        if let Some(node) = self.0.get_mut(address) {
            node.running -= 1;
        }
    }

    /// Ends a node's pause. It gets one more load at once when it has completed its whole share.
    pub(super) fn succeeded(&mut self, address: &str) {
        let Some(node) = self.0.get_mut(address) else { return };
        (node.pause, node.successes) = (None, node.successes + 1);
        if node.successes >= node.share() {
            (node.withheld, node.successes) = (node.withheld.saturating_sub(1), 0);
        }
    }

    /// Pauses a node, and halves the share of one that may be starved. Loads that fail together
    /// count once.
    pub(super) fn set_back(&mut self, address: &str, setback: Setback, now: Instant) {
        let Some(node) = self.0.get_mut(address) else { return };
        let length = match setback {
            Setback::Unable => PAUSE_MAX,
            Setback::Hung => PAUSE_HUNG,
            _ if node.pause_at(now).is_some() => return,
            Setback::Busy => PAUSE_MIN,
            Setback::Failed => node.pause.map_or(PAUSE_MIN, |(last, _)| PAUSE_MAX.min(last * 2)),
        };
        node.pause = Some((length, now + length));
        if setback != Setback::Unable {
            (node.withheld, node.successes) = (LOADS_MAX - node.share().div_ceil(2), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(addresses: &[&str]) -> Nodes {
        let mut nodes = Nodes::default();
        nodes.set_active(addresses.iter().map(|address| (*address).to_owned()).collect());
        nodes
    }

    fn on(address: &str) -> Place {
        Place::Node(address.to_owned())
    }

    #[test]
    fn each_active_node_gets_four_loads() {
        let (mut nodes, now) = (nodes(&["a", "b"]), Instant::now());
        for _ in 0..LOADS_MAX {
            assert_eq!([nodes.take(now, &[]), nodes.take(now, &[])], [on("a"), on("b")]);
        }
        assert_eq!(nodes.take(now, &[]), Place::Later);
        nodes.release("a");
        nodes.set_active(vec!["b".to_owned(), "c".to_owned()]);
        assert_eq!(nodes.take(now, &[]), on("c"));
        assert!(!nodes.is_active("a"));
    }

    #[test]
    fn loads_wait_for_a_short_pause_and_go_to_the_command_during_a_long_one() {
        let (mut nodes, mut now) = (nodes(&["a"]), Instant::now());
        for place in [Place::Later, Place::Later, Place::Later, Place::Later, Place::Command] {
            now += PAUSE_MAX;
            nodes.set_back("a", Setback::Failed, now);
            nodes.set_back("a", Setback::Failed, now);
            assert_eq!(nodes.take(now, &[]), place);
        }
        nodes.succeeded("a");
        nodes.set_back("a", Setback::Unable, now);
        assert_eq!(
            [nodes.take(now, &[]), nodes.take(now + PAUSE_MAX, &[])],
            [Place::Command, on("a")]
        );
    }

    #[test]
    fn a_starved_node_gets_half_its_loads_until_it_completes_some() {
        let (mut nodes, mut now) = (nodes(&["a"]), Instant::now());
        let room = |nodes: &mut Nodes, now| {
            let taken = (0..LOADS_MAX).filter(|_| nodes.take(now, &[]) == on("a")).count();
            (0..taken).for_each(|_| nodes.release("a"));
            taken
        };
        for (setback, share) in [(Setback::Busy, 2), (Setback::Failed, 1), (Setback::Busy, 1)] {
            nodes.set_back("a", setback, now);
            nodes.set_back("a", setback, now);
            now += PAUSE_MAX;
            assert_eq!(room(&mut nodes, now), share);
        }
        for share in [2, 2, 3, 3, 3, 4, 4, 4, 4, 4] {
            nodes.succeeded("a");
            assert_eq!(room(&mut nodes, now), share);
        }
    }
}
