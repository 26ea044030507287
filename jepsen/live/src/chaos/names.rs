//! Runs two name servers on the test network, which know each node as `nN.coracle.test`, and which
//! can fall silent.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::machines::net::{self, TestNet};
use crate::machines::shell::{run, sh};

const SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 99, 0, 251), Ipv4Addr::new(10, 99, 0, 252)];
const HEADER_BYTES: usize = 12;
/// The type of a question for an IPv4 address.
const TYPE_A: [u8; 2] = [0, 1];

/// The name servers. They end with the process.
pub(super) struct NameServers {
    /// How many of them, from the first, ignore all questions.
    silent: Arc<AtomicUsize>,
}

impl NameServers {
    /// Starts them, and makes them those of the harness's private mount namespace.
    pub(super) fn start(_: TestNet, dir: &Path) -> Result<NameServers, String> {
        let silent = Arc::new(AtomicUsize::new(0));
        for (at, server) in SERVERS.into_iter().enumerate() {
            sh(&format!("ip address add {server}/24 dev eth0"))?;
            let socket = UdpSocket::bind((server, 53)).map_err(|why| format!("{server}: {why}"))?;
            let silent = silent.clone();
            std::thread::spawn(move || serve(&socket, || at < silent.load(Ordering::Relaxed)));
        }
        let (file, lines) =
            (dir.join("resolv.conf"), SERVERS.map(|it| format!("nameserver {it}\n")));
        std::fs::write(&file, lines.concat())
            .map_err(|why| format!("{}: {why}", file.display()))?;
        run(&["mount", "--bind", &file.to_string_lossy(), "/etc/resolv.conf"])?;
        Ok(NameServers { silent })
    }

    /// Silences the first `servers`, and lets the others answer. Each silent one delays a lookup by
    /// the resolver's 5 s.
    pub(super) fn silence(&self, servers: usize) {
        self.silent.store(servers, Ordering::Relaxed);
    }
}

/// Returns a node's name.
pub(super) fn name(at: usize) -> String {
    format!("n{}.coracle.test", at + 1)
}

fn serve(socket: &UdpSocket, is_silent: impl Fn() -> bool) {
    let mut query = [0; 512];
    while let Ok((bytes, from)) = socket.recv_from(&mut query) {
        if let Some(response) = respond(&query[..bytes]).filter(|_| !is_silent()) {
            // The resolver asks again.
            let _ = socket.send_to(&response, from);
        }
    }
}

/// Builds the response to a query (RFC 1035), by the first label of its name.
fn respond(query: &[u8]) -> Option<Vec<u8>> {
    let rest = query.get(HEADER_BYTES..)?;
    let name_end = rest.iter().position(|byte| *byte == 0)?;
    let question = rest.get(..name_end + 5)?;
    let label = std::str::from_utf8(rest.get(1..=usize::from(rest[0]))?).ok()?;
    let at = label.strip_prefix('n').and_then(|id| id.parse::<u8>().ok()?.checked_sub(1));
    let address = at.filter(|_| question[name_end + 1..][..2] == TYPE_A);
    let (code, answers) = (if at.is_some() { 0x80 } else { 0x83 }, u8::from(address.is_some()));
    let mut response = vec![query[0], query[1], 0x85, code, 0, 1, 0, answers, 0, 0, 0, 0];
    response.extend(question);
    if let Some(at) = address {
        // The question's name, its type and class, a lifetime of 30 s, and the length.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4]);
        response.extend(net::address(at.into()).octets());
    }
    Some(response)
}
