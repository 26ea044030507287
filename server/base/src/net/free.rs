//! Picks free local addresses for starting servers. They are not reserved, so a later bind can
//! still fail.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use rand::{Rng, RngExt};
use socket2::{Domain, Socket, Type};

/// Ports below the ephemeral range. An outgoing connection could otherwise take a port before its
/// server binds it, or while the server is down.
pub const QUIET_PORTS: Range<u16> = 10_000..32_000;

/// Maximum attempts; normally most ports are free.
const ATTEMPTS_MAX: usize = 1_000;

/// Returns whether `address` has no listener.
///
/// Binds without listening. A child process spawned concurrently briefly inherits every socket, and
/// a listening one would block the server that the address is meant for.
pub fn is_free(address: SocketAddr) -> bool {
    let probe = || -> io::Result<()> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())
    };
    probe().is_ok()
}

/// Returns `count` free addresses of `host`, in ascending order.
pub fn free_addresses(
    host: IpAddr,
    ports: Range<u16>,
    count: usize,
    random: &mut impl Rng,
) -> io::Result<Vec<SocketAddr>> {
    let mut free: Vec<SocketAddr> = Vec::with_capacity(count);
    for _ in 0..ATTEMPTS_MAX {
        if free.len() == count {
            break;
        }
        let address = SocketAddr::new(host, random.random_range(ports.clone()));
        if !free.contains(&address) && is_free(address) {
            free.push(address);
        }
    }
    free.sort();
    match free.len() == count {
        true => Ok(free),
        false => {
            Err(io::Error::other(format!("cannot find {count} free ports in {ports:?} on {host}")))
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests bind real sockets")]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[test]
    fn addresses_are_distinct_in_order_and_free() {
        let free = free_addresses(HOST, QUIET_PORTS, 30, &mut rand::rng()).unwrap();
        assert!(free.is_sorted_by(|a, b| a < b));
        assert!(free.iter().all(|address| QUIET_PORTS.contains(&address.port())));
        let error = free_addresses(HOST, 30_000..30_002, 3, &mut rand::rng()).unwrap_err();
        assert!(error.to_string().contains("30000..30002"), "{error}");
    }

    #[test]
    fn address_with_a_listener_is_not_free() {
        let listener = TcpListener::bind((HOST, 0)).unwrap();
        assert!(!is_free(listener.local_addr().unwrap()));
    }

    /// Spawns processes continuously; each briefly inherits the open sockets.
    #[test]
    fn probe_never_blocks_a_later_bind() {
        let spawner = std::thread::spawn(|| {
            for _ in 0..300 {
                std::process::Command::new("true").status().unwrap();
            }
        });
        while !spawner.is_finished() {
            let address = free_addresses(HOST, QUIET_PORTS, 1, &mut rand::rng()).unwrap()[0];
            TcpListener::bind(address).unwrap();
        }
        spawner.join().unwrap();
    }
}
