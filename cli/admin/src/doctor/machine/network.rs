//! Checks that a node's ports are free or held by a node, and that its seeds can be reached.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use coracle_client::{Client, Credentials, ErrorKind};
use coracle_server_base::config::{Address, Config};
use futures_util::{StreamExt, stream};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::timeout;

use super::check::{Check, Verdict};

/// Timeout of a name lookup, a connect or a status request. Allows for one lost packet.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Seeds that are checked concurrently. Each lookup occupies a thread.
const SEEDS_AT_A_TIME: usize = 16;

/// The node that answers at the client port.
struct Holder {
    name: String,
    /// Ports of its peer and HTTP listeners; `None` if it does not reveal them.
    peer_port: Option<u16>,
    http_port: Option<u16>,
}

/// Checks the three listen addresses.
pub(super) async fn ports(config: &Config) -> Vec<Check> {
    let listen = &config.listen;
    let holder = match try_bind(listen.client) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => find_holder(config).await,
        _ => None,
    };
    let check = |name, key, address: SocketAddr, port_of: fn(&Holder) -> Option<u16>| {
        let holds = |holder: &&Holder| port_of(holder).is_none_or(|port| port == address.port());
        let holder = holder.as_ref().filter(holds).map(|holder| holder.name.as_str());
        judge_port(name, key, address, try_bind(address), holder)
    };
    vec![
        check("client_port", "listen.client", listen.client, |_| None),
        check("peer_port", "listen.peer", listen.peer, |holder| holder.peer_port),
        check("http_port", "listen.http", listen.http, |holder| holder.http_port),
    ]
}

/// Binds without listening, which does not keep a node that starts meanwhile from its port.
fn try_bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

fn judge_port(
    name: &'static str,
    key: &str,
    address: SocketAddr,
    bound: io::Result<()>,
    holder: Option<&str>,
) -> Check {
    let Err(error) = bound else {
        return Check::new(name, Verdict::Ok, format!("{address} is free: no node listens there"));
    };
    match (error.kind(), holder) {
        (io::ErrorKind::AddrInUse, Some(holder)) => {
            Check::new(name, Verdict::Ok, format!("{address} is held by {holder}"))
        }
        (io::ErrorKind::AddrInUse, None) => {
            let evidence = format!("{address} is held by a process that does not answer as a node");
            let port = address.port();
            Check::new(name, Verdict::Critical, evidence)
                .advice(format!("find it with ss -ltnp 'sport = :{port}', or change {key}"))
        }
        _ => Check::new(name, Verdict::Critical, format!("cannot listen at {address}: {error}"))
            .advice(format!("set {key} to an address of this machine, with a port above 1023")),
    }
}

/// Asks the process at the client port for its status, with the node's credentials.
async fn find_holder(config: &Config) -> Option<Holder> {
    let mut address = config.listen.client;
    match address {
        _ if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    let address = address.to_string();
    let builder = || Client::builder().seeds([address.as_str()]).operation_timeout(STEP_TIMEOUT);
    let encrypted = config.tls.credentials.as_ref().and_then(|path| {
        let credentials = Credentials::file(path).node_name(config.tls.node_name.as_str());
        builder().credentials(credentials).connect_lazy().ok()
    });
    // If this user cannot read the credentials, a node's refusal of plain text identifies it too.
    let client = encrypted.or_else(|| builder().connect_lazy().ok())?;
    let port = |address: &str| Address::parse(address).ok().map(|address| address.port());
    match client.admin().node_status(&address).await {
        Ok(status) => Some(Holder {
            name: match status.cluster_id.is_empty() {
                true => "a node without a cluster".to_owned(),
                false => format!("node n{}", status.node.id),
            },
            // An advertised port may differ from the listener's.
            peer_port: port(&status.node.peer_address)
                .filter(|_| config.listen.advertise_peer.is_none()),
            http_port: port(&status.node.http_address),
        }),
        Err(error) => matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::NotAllowed)
            .then(|| Holder { name: "a node".to_owned(), peer_port: None, http_port: None }),
    }
}

/// Checks each address of `cluster.join`.
pub(super) async fn seeds(config: &Config) -> Vec<Check> {
    if config.cluster.join.is_empty() {
        return vec![Check::new("seed", Verdict::Ok, "none: cluster.join is empty")];
    }
    let checks = stream::iter(&config.cluster.join).map(|seed| check_seed(seed, config));
    checks.buffered(SEEDS_AT_A_TIME).collect().await
}

async fn check_seed(seed: &Address, config: &Config) -> Check {
    let lookup = within_timeout(lookup_host((seed.host(), seed.port()))).await;
    let addresses: Vec<SocketAddr> = match lookup {
        Ok(addresses) => addresses.collect(),
        Err(error) => {
            return Check::new("seed", Verdict::Warning, format!("cannot resolve {seed}: {error}"))
                .advice(
                    "correct cluster.join or the name's DNS record, or repair the name server",
                );
        }
    };
    let own = config.listen.peer;
    let is_own = |address: &SocketAddr| {
        // Only an address of this machine can be bound.
        let is_local = || try_bind(SocketAddr::new(address.ip(), 0)).is_ok();
        *address == own || (own.ip().is_unspecified() && own.port() == address.port() && is_local())
    };
    if config.listen.advertise_peer.as_ref() == Some(seed) || addresses.iter().any(is_own) {
        return Check::new("seed", Verdict::Ok, format!("{seed} is this node"));
    }
    match within_timeout(TcpStream::connect(addresses.as_slice())).await {
        Ok(_) => Check::new("seed", Verdict::Ok, format!("{seed} accepts connections")),
        Err(error) => Check::new("seed", Verdict::Warning, format!("cannot reach {seed}: {error}"))
            .advice("start that node, or open its peer port in the firewall"),
    }
}

async fn within_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_is_a_problem_unless_a_node_holds_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let judge = |bound, holder| judge_port("port", "listen.peer", address, bound, holder);
        assert_eq!(judge(try_bind(address), None).verdict, Verdict::Critical);
        let held = judge(try_bind(address), Some("node n1"));
        assert!(!held.is_problem() && held.evidence.ends_with("held by node n1"), "{held:?}");
        let foreign = Err(io::ErrorKind::AddrNotAvailable.into());
        assert!(judge(foreign, Some("node n1")).is_problem());
        assert!(!judge(Ok(()), None).is_problem());
    }
}
