//! Tests the HTTP listener's responses and shutdown over real sockets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_server::rpc::http::{Check, Probe, serve};
use coracle_server_base::net::{Net, RealNet};
use coracle_server_security::tls::Channel;
use coracle_storage_env::RealExec;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const SOON: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Node {
    dead: AtomicBool,
    full: AtomicBool,
}

impl Probe for Node {
    fn live(&self) -> Result<(), String> {
        match self.dead.load(Ordering::SeqCst) {
            true => Err("the log has not synced for 31 s".to_owned()),
            false => Ok(()),
        }
    }

    fn ready(&self) -> Vec<Check> {
        let full = self.full.load(Ordering::SeqCst);
        let disk = if full { "below its reserve" } else { "12 GiB free" };
        vec![
            Check { name: "joined", ok: true, detail: "as n1".to_owned() },
            Check { name: "disk", ok: !full, detail: disk.to_owned() },
        ]
    }

    fn strict(&self) -> Check {
        Check { name: "strict", ok: false, detail: "2 replicas are behind".to_owned() }
    }

    fn primary(&self) -> Check {
        Check { name: "primary", ok: false, detail: "a standby".to_owned() }
    }

    fn scale(&self, default_nodes: u32) -> BoxFuture<'_, Result<(u32, u32), String>> {
        let is_dead = self.dead.load(Ordering::SeqCst);
        Box::pin(async move {
            if is_dead { Err("no answer".to_owned()) } else { Ok((default_nodes.max(6), 3)) }
        })
    }

    fn metrics(&self) -> String {
        "# EOF\n".to_owned()
    }

    fn shows_names(&self, _: Channel, _: Option<&[u8]>) -> bool {
        true
    }
}

struct Server {
    address: String,
    node: Arc<Node>,
    stop: CancellationToken,
    exec: Arc<RealExec>,
    done: tokio::task::JoinHandle<()>,
}

async fn server() -> Server {
    let listener = RealNet.listen("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_address();
    let (node, stop) = (Arc::new(Node::default()), CancellationToken::new());
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let done = tokio::spawn(serve(listener, node.clone(), None, exec.clone(), stop.clone()));
    Server { address, node, stop, exec, done }
}

impl Server {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.address).await.expect("the server listens")
    }

    /// Sends a request on a new connection and returns the whole response.
    async fn ask(&self, method: &str, path: &str) -> String {
        let mut stream = self.connect().await;
        let request = format!("{method} {path} HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("the server reads");
        let mut answer = String::new();
        timeout(SOON, stream.read_to_string(&mut answer)).await.expect("in time").expect("text");
        answer
    }

    async fn end(self) {
        self.stop.cancel();
        timeout(SOON, self.done).await.expect("in time").expect("no panic");
        timeout(SOON, self.exec.shutdown()).await.expect("in time");
    }
}

fn parts(answer: &str) -> (&str, &str) {
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    (head.split_once("\r\n").expect("a status line").0, body)
}

#[tokio::test]
async fn health_and_metrics_are_answered() {
    let server = server().await;
    let metrics = server.ask("GET", "/metrics").await;
    assert!(
        metrics.to_ascii_lowercase().contains(
            "content-type: application/openmetrics-text; version=1.0.0; charset=utf-8\r\n"
        )
    );
    assert_eq!(parts(&metrics), ("HTTP/1.1 200 OK", "# EOF\n"));
    for (path, status, body) in [
        ("/livez", "HTTP/1.1 200 OK", "live\n"),
        ("/readyz", "HTTP/1.1 200 OK", "ready\n"),
        ("/readyz?verbose", "HTTP/1.1 200 OK", "[+] joined: as n1\n[+] disk: 12 GiB free\nready\n"),
        (
            "/readyz?strict",
            "HTTP/1.1 503 Service Unavailable",
            "[-] strict: 2 replicas are behind\nnot ready\n",
        ),
        (
            "/readyz?primary",
            "HTTP/1.1 503 Service Unavailable",
            "[-] primary: a standby\nnot ready\n",
        ),
        (
            "/",
            "HTTP/1.1 404 Not Found",
            "available paths: /metrics, /scale, /livez and /readyz?verbose\n",
        ),
    ] {
        for method in ["GET", "OPTIONS"] {
            assert_eq!(parts(&server.ask(method, path).await), (status, body), "{method} {path}");
        }
    }
    assert_eq!(parts(&server.ask("HEAD", "/livez").await), ("HTTP/1.1 200 OK", ""));
    let post = server.ask("POST", "/livez").await;
    assert_eq!(parts(&post).0, "HTTP/1.1 405 Method Not Allowed");
    server.end().await;
}

#[tokio::test]
async fn scale_gives_a_size_only_with_an_answer() {
    let server = server().await;
    let size = ("HTTP/1.1 200 OK", "{\"wanted\":6,\"target\":3}\n");
    assert_eq!(parts(&server.ask("GET", "/scale").await), size);
    let larger = ("HTTP/1.1 200 OK", "{\"wanted\":9,\"target\":3}\n");
    assert_eq!(parts(&server.ask("GET", "/scale?default=9").await), larger);
    assert_eq!(parts(&server.ask("GET", "/scale?default=x").await).0, "HTTP/1.1 400 Bad Request");
    server.node.dead.store(true, Ordering::SeqCst);
    let none = ("HTTP/1.1 503 Service Unavailable", "no answer\n");
    assert_eq!(parts(&server.ask("GET", "/scale").await), none);
    server.end().await;
}

#[tokio::test]
async fn failing_checks_are_reported() {
    let server = server().await;
    server.node.dead.store(true, Ordering::SeqCst);
    server.node.full.store(true, Ordering::SeqCst);
    let unavailable = "HTTP/1.1 503 Service Unavailable";
    for (path, body) in [
        ("/livez", "not live: the log has not synced for 31 s\n"),
        ("/readyz", "[-] disk: below its reserve\nnot ready\n"),
        ("/readyz?verbose=1", "[+] joined: as n1\n[-] disk: below its reserve\nnot ready\n"),
    ] {
        assert_eq!(parts(&server.ask("GET", path).await), (unavailable, body), "{path}");
    }
    server.end().await;
}

/// Idle, garbage and half-sent requests block no other client, and close with the node.
#[tokio::test]
async fn bad_connections_block_no_client() {
    let server = server().await;
    let mut idle = server.connect().await;
    let mut half = server.connect().await;
    half.write_all(b"GET /livez HT").await.expect("the server reads");
    let mut garbage = server.connect().await;
    garbage.write_all(&[0xff; 64]).await.expect("the server reads");
    let mut rest = Vec::new();
    timeout(SOON, garbage.read_to_end(&mut rest)).await.expect("closed").expect("EOF");
    assert_eq!(parts(&server.ask("GET", "/livez").await).1, "live\n");
    let address = server.address.clone();
    server.end().await;
    for stream in [&mut idle, &mut half] {
        let mut rest = Vec::new();
        // Both EOF and a reset count as closed.
        let _ = timeout(SOON, stream.read_to_end(&mut rest)).await.expect("closed with the node");
    }
    assert!(TcpStream::connect(address).await.is_err(), "the listener is closed");
}

#[tokio::test]
async fn idle_connections_block_no_probe() {
    let server = server().await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(server.connect().await);
    }
    assert!(server.ask("GET", "/livez").await.starts_with("HTTP/1.1 200"));
    server.end().await;
}
