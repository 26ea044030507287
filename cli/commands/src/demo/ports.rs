//! Chooses ports for the demo's nodes, preferring fixed defaults. Ports are not reserved, so a
//! server may still report one as in use when it starts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use coracle_server_base::net::{QUIET_PORTS, free_addresses, is_free};
use rand::Rng;

/// The ports of one node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Ports {
    /// Address for clients (gRPC).
    pub client: SocketAddr,
    /// Address for other nodes.
    pub peer: SocketAddr,
    /// Address for metrics and health checks.
    pub http: SocketAddr,
}

/// First client, peer and HTTP port. Easy to remember, and next to a standalone server's defaults.
const PREFERRED: [u16; 3] = [7401, 7501, 7601];

/// Returns the preferred ports and `true`, or other free ports and `false` if any is in use.
pub fn preferred_or_free(nodes: usize, rng: &mut impl Rng) -> io::Result<(Vec<Ports>, bool)> {
    let preferred: Vec<Ports> = (0..nodes as u16)
        .map(|node| {
            let [client, peer, http] = PREFERRED.map(|first| local(first + node));
            Ports { client, peer, http }
        })
        .collect();
    let mut all = preferred.iter().flat_map(|ports| [ports.client, ports.peer, ports.http]);
    match all.all(is_free) {
        true => Ok((preferred, true)),
        false => free(nodes, QUIET_PORTS, rng).map(|ports| (ports, false)),
    }
}

/// Returns free ports in `range` for each node, in ascending order.
pub fn free(nodes: usize, range: Range<u16>, rng: &mut impl Rng) -> io::Result<Vec<Ports>> {
    let ports = free_addresses(Ipv4Addr::LOCALHOST.into(), range, nodes * 3, rng)?;
    let (client, rest) = ports.split_at(nodes);
    let (peer, http) = rest.split_at(nodes);
    let each = client.iter().zip(peer).zip(http);
    Ok(each
        .map(|((client, peer), http)| Ports { client: *client, peer: *peer, http: *http })
        .collect())
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn ports_are_distinct_and_free() {
        let ports = free(5, QUIET_PORTS, &mut rand::rng()).unwrap();
        let all = ports.iter().flat_map(|ports| [ports.client, ports.peer, ports.http]);
        let all: BTreeSet<SocketAddr> = all.collect();
        assert_eq!(all.len(), 15);
        assert!(ports.is_sorted_by_key(|ports| ports.peer));
    }

    #[test]
    fn one_busy_port_changes_all_ports() {
        // If the bind fails, another process holds the port. Either way it is in use.
        let _held = TcpListener::bind(local(PREFERRED[0]));
        let (ports, is_preferred) = preferred_or_free(1, &mut rand::rng()).unwrap();
        assert!(!is_preferred);
        assert_ne!(ports[0].client.port(), PREFERRED[0]);
    }
}
