//! Balances TCP connections over the nodes that were ready two seconds ago.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::process::http_get;

/// Delay before the balancer acts on a health check.
const REACTION_TIME: Duration = Duration::from_secs(2);
/// Interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Default)]
struct Backend {
    /// The node's current address, which the health checks use.
    actual: Option<Ipv4Addr>,
    /// The address that gets connections.
    in_use: Option<Ipv4Addr>,
}

type Backends = Arc<Mutex<Vec<Backend>>>;

/// A round-robin balancer that never retries a connection. It stops on drop.
pub(super) struct Balancer {
    address: String,
    backends: Backends,
    _tasks: JoinSet<()>,
}

impl Balancer {
    pub(super) async fn start(nodes: usize) -> Result<Balancer, String> {
        let failed = |error: std::io::Error| format!("start the balancer: {error}");
        let listener = TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?.to_string();
        let backends = Arc::new(Mutex::new(vec![Backend::default(); nodes]));
        let mut tasks = JoinSet::new();
        for at in 0..nodes {
            tasks.spawn(check_health(backends.clone(), at));
        }
        tasks.spawn(relay(listener, backends.clone()));
        Ok(Balancer { address, backends, _tasks: tasks })
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Directs a node's health checks to its new address.
    pub(super) fn watch(&self, at: usize, address: Ipv4Addr) {
        self.backends.lock()[at].actual = Some(address);
    }

    /// Returns whether every node gets connections at its current address.
    pub(super) fn is_complete(&self) -> bool {
        self.backends.lock().iter().all(|it| it.in_use.is_some() && it.in_use == it.actual)
    }
}

async fn check_health(backends: Backends, at: usize) {
    let mut results = VecDeque::new();
    loop {
        let actual = backends.lock()[at].actual;
        let mut ready = None;
        if let Some(ip) = actual {
            let reply = http_get(&format!("{ip}:7600"), "/readyz").await;
            ready = reply.is_ok().then_some(ip);
        }
        results.push_back((Instant::now() + REACTION_TIME, ready));
        while let Some((_, ready)) = results.front().copied().filter(|it| it.0 <= Instant::now()) {
            backends.lock()[at].in_use = ready;
            results.pop_front();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn relay(listener: TcpListener, backends: Backends) {
    let mut turn = 0;
    while let Ok((mut client, _)) = listener.accept().await {
        let in_use: Vec<Ipv4Addr> = backends.lock().iter().filter_map(|it| it.in_use).collect();
        turn += 1;
        let Some(ip) = in_use.get(turn % in_use.len().max(1)).copied() else { continue };
        tokio::spawn(async move {
            // The caller sees any failure as a closed connection.
            if let Ok(mut node) = TcpStream::connect((ip, 7400)).await {
                let _ = (client.set_nodelay(true), node.set_nodelay(true));
                let _ = copy_bidirectional(&mut client, &mut node).await;
            }
        });
    }
}
