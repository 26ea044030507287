//! Notifies a service manager using systemd's protocol: one datagram to `$NOTIFY_SOCKET` per event.
//! Does nothing if the variable is unset.

use std::ffi::{OsStr, OsString};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Longest wait of a stopping node for a service manager that does not read.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(1);

/// Sender of notifications to the service manager, if there is one.
pub struct Notifier {
    socket: Option<OsString>,
}

impl Notifier {
    /// Reads the socket name from the environment.
    pub fn from_env() -> Notifier {
        Notifier { socket: std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) }
    }

    /// Reports that the node is listening and has replayed its log.
    pub async fn ready(&self, status: &str) {
        self.notify(&format!("READY=1\nSTATUS={status}")).await;
    }

    /// Sends a watchdog keep-alive. Without one for `WatchdogSec`, systemd restarts the process.
    pub async fn keep_alive(&self) {
        self.notify("WATCHDOG=1").await;
    }

    /// Reports that the node will stop within the given time.
    pub async fn stopping(&self, status: &str, within: Duration) {
        let within = within.as_micros();
        let what = format!("STOPPING=1\nSTATUS={status}\nEXTEND_TIMEOUT_USEC={within}");
        if tokio::time::timeout(STOPPING_TIMEOUT, self.notify(&what)).await.is_err() {
            tracing::warn!("the service manager takes no notifications");
        }
    }

    async fn notify(&self, what: &str) {
        let Some(name) = &self.socket else { return };
        // A failed notification must not stop a serving node.
        if let Err(error) = send(name, what).await {
            tracing::warn!(%error, socket = %name.display(), "cannot notify the service manager");
        }
    }
}

/// Sends a datagram. A name that starts with `@` is in the abstract namespace; any other is a path.
async fn send(name: &OsStr, what: &str) -> std::io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    // The receiver's queue may be full, and this thread also handles the signals.
    socket.set_nonblocking(true)?;
    tokio::net::UnixDatagram::from_std(socket)?.send(what.as_bytes()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 256];
        let bytes = socket.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..bytes].to_vec()).unwrap()
    }

    #[tokio::test]
    async fn notifies_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier { socket: Some(path.into()) };
        notifier.ready("serving").await;
        assert_eq!(receive(&socket), "READY=1\nSTATUS=serving");
        let name = format!("coracle-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        let notifier = Notifier { socket: Some(format!("@{name}").into()) };
        notifier.keep_alive().await;
        assert_eq!(receive(&socket), "WATCHDOG=1");
        notifier.stopping("handing over", Duration::from_secs(20)).await;
        let stopping = "STOPPING=1\nSTATUS=handing over\nEXTEND_TIMEOUT_USEC=20000000";
        assert_eq!(receive(&socket), stopping);
    }

    #[tokio::test(start_paused = true)]
    async fn a_manager_that_does_not_read_delays_no_stop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let _unread = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier { socket: Some(path.into()) };
        // More than the kernel queues.
        for _ in 0..600 {
            notifier.stopping("handing over", Duration::ZERO).await;
        }
    }

    #[tokio::test]
    async fn missing_socket_is_ignored() {
        Notifier { socket: None }.ready("serving").await;
        Notifier { socket: Some("/nowhere/at-all".into()) }.ready("serving").await;
    }
}
