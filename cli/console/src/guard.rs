//! Keeps other websites and other users of this machine out.
//!
//! Each call carries the secret in a header. There are no cookies and no CORS, so another website
//! has nothing to use. The check of `Host` stops one whose name was made to resolve to loopback.
//! Every user can read the launch code in the browser's command line, so only a socket of the
//! console's own user may redeem it.

use std::net::SocketAddrV4;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, header};
use coracle_cli_base::encoding::hex;
use tokio::time::Instant;

/// Time for a browser to start and redeem its code. After that, only the printed link works.
const CODE_LASTS: Duration = Duration::from_secs(60);

/// The secrets of one console.
pub(crate) struct Guard {
    secret: String,
    /// The unused launch code, and when it expires.
    code: Mutex<Option<(String, Instant)>>,
}

impl Guard {
    pub(crate) fn new() -> Guard {
        Guard { secret: random(), code: Mutex::default() }
    }

    pub(crate) fn secret(&self) -> &str {
        &self.secret
    }

    /// Makes a code that [`Guard::redeem`] accepts once.
    pub(crate) fn new_code(&self) -> String {
        let code = random();
        let entry = Some((code.clone(), Instant::now() + CODE_LASTS));
        *self.code.lock().unwrap_or_else(PoisonError::into_inner) = entry;
        code
    }

    /// Returns whether a request has the launch code, which is then used up.
    pub(crate) fn redeem(&self, headers: &HeaderMap) -> bool {
        let mut code = self.code.lock().unwrap_or_else(PoisonError::into_inner);
        code.take_if(|(code, expiry)| Instant::now() < *expiry && bears(headers, code)).is_some()
    }

    /// Returns whether a request has the secret.
    pub(crate) fn admits(&self, headers: &HeaderMap) -> bool {
        bears(headers, &self.secret)
    }
}

/// Returns whether a request names a loopback host, and comes from no page of another origin. Any
/// port will do, because a tunnel may have another.
pub(crate) fn is_local(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else {
        return false;
    };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    let own = format!("http://{host}");
    ["127.0.0.1", "localhost", "[::1]"].contains(&name)
        && headers.get(header::ORIGIN).is_none_or(|origin| origin.as_bytes() == own.as_bytes())
}

/// Returns whether one user has both ends of a connection. `sockets` is the text of
/// `/proc/net/tcp`.
pub(crate) fn has_one_user(sockets: &str, ends: [SocketAddrV4; 2]) -> bool {
    const ESTABLISHED: &str = "01";
    let [ours, theirs] =
        ends.map(|end| format!("{:08X}:{:04X}", u32::from_ne_bytes(end.ip().octets()), end.port()));
    let user = |from: &str, to: &str| {
        sockets.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            // A closed socket is listed as root's.
            [_, local, remote, ESTABLISHED, _, _, _, user, ..] if (local, remote) == (from, to) => {
                Some(user)
            }
            _ => None,
        })
    };
    user(&ours, &theirs).is_some_and(|own| user(&theirs, &ours) == Some(own))
}

/// Compares all bytes, so that the time taken reveals nothing of `token`.
fn bears(headers: &HeaderMap, token: &str) -> bool {
    let given = headers.get(header::AUTHORIZATION);
    let given = given.and_then(|it| it.as_bytes().strip_prefix(b"Bearer ")).unwrap_or_default();
    let pairs = given.iter().zip(token.as_bytes());
    let difference = pairs.fold(0_u8, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    given.len() == token.len() && difference == 0
}

/// Returns 256 bits from a cryptographic generator, as hex.
fn random() -> String {
    hex(&rand::random::<[u8; 32]>())
}
