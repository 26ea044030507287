//! Remembers the addresses of names, so that a slow or silent name server delays no connection.
//!
//! Each use of a name asks the name server, or joins the lookup that is under way. A lookup outlasts
//! its callers, and the next one takes its result. An answer replaces the known addresses, even if
//! it says that the name is unknown: another process may have them by now. Nodes and the Go client
//! have the same rule.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Age of a lookup from which the known addresses serve: a fifth of the shortest connect timeout.
const FRESH_WAIT: Duration = Duration::from_millis(50);
/// Age at which a lookup is given up, and another begins. Resolvers give up sooner.
const LOOKUP_MAX: Duration = Duration::from_secs(120);
/// Names that are remembered, four times the nodes of the largest cluster. One more clears them.
const NAMES_MAX: usize = 4096;

/// The names in use, by `host:port`.
#[derive(Default)]
pub(super) struct Names {
    /// The process whose threads run the lookups.
    process: u32,
    by_address: Mutex<BTreeMap<String, Name>>,
}

#[derive(Clone)]
struct Name {
    /// The last answer before `lookup`.
    known: Vec<SocketAddr>,
    lookup: Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>,
    began: Instant,
}

impl Names {
    /// Returns the names that all clients of this process share.
    pub(super) fn of_process() -> Arc<Names> {
        static NAMES: ArcSwapOption<Names> = ArcSwapOption::const_empty();
        let process = std::process::id();
        if let Some(names) = NAMES.load_full().filter(|names| names.process == process) {
            return names;
        }
        let names = Arc::new(Names { process, ..Names::default() });
        // The child of a fork lacks the threads that may hold the locks of its parent's names.
        std::mem::forget(NAMES.swap(Some(names.clone())));
        names
    }

    /// Resolves `host:port`, with `lookup` unless another is under way. Waits for the name server
    /// only if no address is known. Cancel safe.
    pub(super) async fn resolve(
        &self,
        address: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let Name { known, lookup, began } = self.look_up(address, lookup.boxed());
        let answer = match known.is_empty() {
            true => Some(lookup.await),
            false => timeout_at(began + FRESH_WAIT, lookup).await.ok(),
        };
        match answer {
            Some(Ok(addresses)) => Ok(addresses),
            Some(Err(error)) if known.is_empty() || is_unknown_name(&error) => {
                Err(io::Error::new(error.kind(), error))
            }
            _ => Ok(known),
        }
    }

    /// Returns whether a lookup of `address` is under way, and no address of it is known.
    pub(super) fn is_awaited(&self, address: &str) -> bool {
        let name = self.by_address.lock().get(address).cloned();
        name.is_some_and(|name| name.known.is_empty() && name.lookup.now_or_never().is_none())
    }

    fn look_up(
        &self,
        address: &str,
        lookup: BoxFuture<'static, io::Result<Vec<SocketAddr>>>,
    ) -> Name {
        let mut names = self.by_address.lock();
        let known = match names.get(address).map(|name| (name, name.lookup.clone().now_or_never()))
        {
            None => Vec::new(),
            Some((name, None)) if name.began.elapsed() < LOOKUP_MAX => return name.clone(),
            Some((_, Some(Ok(addresses)))) => addresses,
            Some((_, Some(Err(error)))) if is_unknown_name(&error) => Vec::new(),
            Some((name, _)) => name.known.clone(),
        };
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let lookup = lookup.map_err(Arc::new).boxed().shared();
        let name = Name { known, lookup, began: Instant::now() };
        names.insert(address.to_owned(), name.clone());
        name
    }
}

/// Returns whether a name server has answered that the name has no address. The standard library
/// keeps only the resolver's text, which differs between C libraries.
fn is_unknown_name(error: &io::Error) -> bool {
    let text = error.to_string();
    ["not known", "does not resolve", "o address"].iter().any(|words| text.contains(words))
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Dials once, while the name server gives `answer` after `seconds`. Returns the port found.
    async fn dial(names: &Names, seconds: u64, answer: Result<u16, &'static str>) -> Option<u16> {
        let lookup = async move {
            sleep(Duration::from_secs(seconds)).await;
            answer.map(|port| vec![([127, 0, 0, 1], port).into()]).map_err(io::Error::other)
        };
        let resolved = timeout(Duration::from_millis(250), names.resolve("n1:1", lookup)).await;
        Some(resolved.ok()?.ok()?[0].port())
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_serves_the_next_connections() {
        let names = Names::default();
        assert_eq!(dial(&names, 5, Ok(1)).await, None);
        assert_eq!(dial(&names, 0, Ok(9)).await, None, "it joins the first lookup");
        assert!(names.is_awaited("n1:1"));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(dial(&names, 5, Ok(2)).await, Some(1));
        assert!(!names.is_awaited("n1:1"));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(dial(&names, 5, Ok(2)).await, Some(2), "the node has moved");
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_answer_replaces_the_known_addresses() {
        let (names, failure) = (Names::default(), Err("Temporary failure in name resolution"));
        assert_eq!(
            [dial(&names, 0, Ok(1)).await, dial(&names, 0, Ok(2)).await],
            [Some(1), Some(2)]
        );
        assert_eq!([dial(&names, 0, failure).await, dial(&names, 0, failure).await], [Some(2); 2]);
        assert_eq!(dial(&names, 0, Err("Name or service not known")).await, None);
        assert_eq!(dial(&names, 0, failure).await, None);
    }
}
