//! Remembers the addresses of names, so that a slow or silent name server delays no connection.
//!
//! Each use of a name asks the name server, or joins the lookup that is under way. A lookup outlasts
//! its callers, and the next one takes its result. An answer replaces the known addresses, even if
//! it says that the name is unknown: another process may have them by now. `client/src/net/names.rs`
//! has the same rule.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::Net;

/// Age of a lookup from which the known addresses serve. A working name server answers sooner.
const FRESH_WAIT: Duration = Duration::from_millis(50);
/// Age at which a lookup is given up, and another begins. Resolvers give up sooner.
const LOOKUP_MAX: Duration = Duration::from_secs(120);
/// Names that are remembered, four times the nodes of the largest cluster. One more clears them.
const NAMES_MAX: usize = 4096;

/// The names in use, by `host:port`.
#[derive(Default)]
pub struct Names(Mutex<BTreeMap<String, Name>>);

#[derive(Clone)]
struct Name {
    /// The last answer before `lookup`.
    known: Vec<String>,
    lookup: Shared<BoxFuture<'static, Result<Vec<String>, Arc<io::Error>>>>,
    began: Instant,
}

/// The addresses of a name.
#[derive(Debug)]
pub struct Resolved {
    /// Each as `ip:port`.
    pub addresses: Vec<String>,
    /// Whether they come from an earlier lookup, because the latest is late or has failed.
    pub is_stale: bool,
}

impl Names {
    /// Creates an empty table.
    pub const fn new() -> Names {
        Names(Mutex::new(BTreeMap::new()))
    }

    /// Resolves `host:port`. Waits for the name server only if no address is known, and the caller
    /// must then apply a timeout. Cancel safe.
    pub async fn resolve(&self, net: &dyn Net, address: &str) -> io::Result<Resolved> {
        if address.parse::<SocketAddr>().is_ok() {
            return Ok(Resolved { addresses: vec![address.to_owned()], is_stale: false });
        }
        let Name { known, lookup, began } = self.look_up(net, address);
        let answer = match known.is_empty() {
            true => Some(lookup.await),
            false => timeout_at(began + FRESH_WAIT, lookup).await.ok(),
        };
        match answer {
            Some(Ok(addresses)) => Ok(Resolved { addresses, is_stale: false }),
            Some(Err(error)) if known.is_empty() || error.kind() == io::ErrorKind::NotFound => {
                Err(io::Error::new(error.kind(), error))
            }
            _ => Ok(Resolved { addresses: known, is_stale: true }),
        }
    }

    /// Begins a lookup, unless one is under way.
    fn look_up(&self, net: &dyn Net, address: &str) -> Name {
        let mut names = self.0.lock();
        let known = match names.get(address).map(|name| (name, name.lookup.clone().now_or_never()))
        {
            None => Vec::new(),
            Some((name, None)) if name.began.elapsed() < LOOKUP_MAX => return name.clone(),
            Some((_, Some(Ok(addresses)))) => addresses,
            Some((_, Some(Err(error)))) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Some((name, _)) => name.known.clone(),
        };
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let lookup = net.resolve(address).map_err(Arc::new).boxed().shared();
        let name = Name { known, lookup, began: Instant::now() };
        names.insert(address.to_owned(), name.clone());
        name
    }
}

/// Gives the resolver's error the kind `NotFound` if a name server has answered that the name has
/// no address. The standard library keeps only its text, which differs between C libraries.
pub(super) fn classify(error: io::Error) -> io::Error {
    let text = error.to_string();
    match ["not known", "does not resolve", "o address"].iter().any(|words| text.contains(words)) {
        true => io::Error::new(io::ErrorKind::NotFound, text),
        false => error,
    }
}
