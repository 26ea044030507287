//! Balances TCP connections over the nodes that were ready some time ago, as a load balancer with
//! late health checks does.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::process::http_get;
use super::relay::Relay;

/// Interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The addresses of a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Backend {
    /// The address that gets connections.
    pub client: SocketAddr,
    /// The address that gets health checks.
    pub http: SocketAddr,
}

/// What the balancer knows of a node.
#[derive(Clone, Copy, Default)]
struct View {
    /// Its current addresses, which the health checks use.
    actual: Option<Backend>,
    /// The addresses at which it counts as ready.
    in_use: Option<Backend>,
}

type Views = Arc<Mutex<Vec<View>>>;

/// A round-robin balancer that never retries a connection. It stops on drop.
pub struct Balancer {
    views: Views,
    relay: Relay,
    _tasks: JoinSet<()>,
}

impl Balancer {
    /// Starts a balancer that acts on a health check only after `reaction_time`.
    pub async fn start(nodes: usize, reaction_time: Duration) -> Result<Balancer, String> {
        let views = Arc::new(Mutex::new(vec![View::default(); nodes]));
        let mut tasks = JoinSet::new();
        for at in 0..nodes {
            tasks.spawn(check_health(views.clone(), at, reaction_time));
        }
        let (known, mut turn) = (views.clone(), 0_usize);
        let next = move || {
            let in_use: Vec<Backend> = known.lock().iter().filter_map(|it| it.in_use).collect();
            turn += 1;
            in_use.get(turn % in_use.len().max(1)).map(|backend| backend.client)
        };
        let relay = Relay::start_choosing(next).await;
        let relay = relay.map_err(|error| format!("start the balancer: {error}"))?;
        Ok(Balancer { views, relay, _tasks: tasks })
    }

    /// Returns the balancer's listen address.
    pub fn address(&self) -> SocketAddr {
        self.relay.address()
    }

    /// Directs a node's health checks to its first or its new addresses.
    pub fn watch(&self, at: usize, backend: Backend) {
        self.views.lock()[at].actual = Some(backend);
    }

    /// Returns whether every node gets connections at its current address.
    pub fn is_complete(&self) -> bool {
        self.views.lock().iter().all(|it| it.in_use.is_some() && it.in_use == it.actual)
    }
}

async fn check_health(views: Views, at: usize, reaction_time: Duration) {
    let mut results = VecDeque::new();
    loop {
        let actual = views.lock()[at].actual;
        let mut ready = None;
        if let Some(backend) = actual {
            let reply = http_get(&backend.http.to_string(), "/readyz").await;
            ready = reply.is_ok().then_some(backend);
        }
        results.push_back((Instant::now() + reaction_time, ready));
        while let Some((_, ready)) = results.front().copied().filter(|it| it.0 <= Instant::now()) {
            views.lock()[at].in_use = ready;
            results.pop_front();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
