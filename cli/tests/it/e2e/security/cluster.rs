//! Runs nodes with credentials, and commands against them. One temporary directory holds the
//! certificates, data and logs, and is the working directory of every process.

use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use coracle_cli_commands::demo::ports::{self, Ports};
use coracle_cli_commands::demo::process::NodeSpec;
use coracle_proto::credentials::{Bundle, provider};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::process::Child;
use tokio::sync::MutexGuard;

use super::wire::{self, DEADLINE, Dialer, PAUSE, Wire};
use crate::e2e::{CLUSTER_LOCK, finish, port_range};
use crate::offline::{coracle, text};

/// Exit code of a change of the policy that has not reached every node.
pub(super) const UNREACHED: i32 = 4;
/// Exit code without a reachable or initialized cluster.
pub(super) const UNREACHABLE: i32 = 5;
/// Exit code of a refused credential or request.
pub(super) const DENIED: i32 = 7;

/// Small budgets, because the nodes share the machine.
const SETTINGS: &[&str] = &[
    "test.fault_injection=true",
    "storage.memory_budget=128MiB",
    "storage.log_segment_bytes=16MiB",
    "storage.log_bytes_target=128MiB",
    "storage.disk_reserve_bytes=64MiB",
    "limits.request_bytes_in_flight=64MiB",
    "observability.log_filter=info,openraft=error",
];

/// Lines of each node's log that a failed test prints.
const LOG_TAIL_LINES: usize = 30;

/// What a caller presents.
#[derive(Clone, Copy, Debug)]
pub(super) enum Login<'a> {
    /// No TLS.
    PlainText,
    /// TLS without a credential.
    Anonymous,
    /// The certificate in `NAME.pem`.
    Certificate(&'a str),
    /// A token or JWT.
    Token(&'a str),
}

/// The nodes' certificate, which has every role.
pub(super) const NODE: Login<'static> = Login::Certificate("node");

/// A finished command.
#[derive(Debug)]
pub(super) struct Ran {
    pub(super) code: Option<i32>,
    pub(super) out: String,
    pub(super) err: String,
}

impl Ran {
    pub(super) async fn of(command: Command) -> Ran {
        let output = finish(command, b"").await;
        Ran { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }

    /// Returns whether either stream contains `part`.
    pub(super) fn says(&self, part: &str) -> bool {
        self.out.contains(part) || self.err.contains(part)
    }
}

/// A test's cluster, with the lock that excludes other tests. Dropping it kills the nodes.
pub(super) struct Cluster {
    pub(super) ports: Vec<Ports>,
    processes: Vec<Option<Child>>,
    dir: tempfile::TempDir,
    _alone: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Chooses the directory and the ports, and creates nothing.
    pub(super) async fn prepare(nodes: usize) -> Cluster {
        let alone = CLUSTER_LOCK.lock().await;
        Cluster {
            ports: ports::free(nodes, port_range(), &mut rand::rng()).unwrap(),
            processes: (0..nodes).map(|_| None).collect(),
            dir: tempfile::tempdir().unwrap(),
            _alone: alone,
        }
    }

    /// Starts a cluster in enforced mode, with certificates for `clients` and no grants. Its
    /// keyspace `shop` has the entity rule `delimiter:/`.
    pub(super) async fn start(nodes: usize, clients: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(nodes).await;
        cluster.admin("cert new 127.0.0.1").await;
        for name in clients {
            cluster.admin(&format!("cert client {name}")).await;
        }
        (0..nodes).for_each(|node| cluster.start_node(node));
        cluster.admin(&format!("init --nodes {nodes} --shards 3")).await;
        cluster.settle().await;
        cluster.create_shop().await;
        cluster
    }

    /// Creates the keyspace `shop`, and waits until every node reads all its shards.
    pub(super) async fn create_shop(&self) {
        self.admin("keyspace create shop --entity delimiter:/").await;
        for wire in self.wires(NODE) {
            wire.scan(&wire::scan("")).await.unwrap();
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        text(&fs::read(self.path(name)).unwrap())
    }

    /// Describes a node. Its files are `nodeN/`, `nodeN.log` and `nodeN.audit`, from `node1` on.
    pub(super) fn spec(&self, node: usize) -> NodeSpec {
        let name = format!("node{}", node + 1);
        let audit = format!("observability.audit={name}.audit");
        NodeSpec {
            program: env!("CARGO_BIN_EXE_coracle").into(),
            data_dir: self.path(&name),
            ports: self.ports[node],
            zone: format!("zone{node}"),
            join: self.ports.iter().map(|ports| ports.peer.to_string()).collect(),
            settings: SETTINGS.iter().map(|text| (*text).to_owned()).chain([audit]).collect(),
        }
    }

    /// Builds `coracle server` for a node, with more `flags`.
    pub(super) fn server(&self, spec: &NodeSpec, flags: &str) -> Command {
        let mut command = coracle(self.dir.path(), &[]);
        command.args(spec.args()).args(flags.split_whitespace()).current_dir(self.dir.path());
        command
    }

    /// Starts a node with `node.pem`, without waiting for it.
    pub(super) fn start_node(&mut self, node: usize) {
        self.start_node_with(node, "--credentials node.pem");
    }

    pub(super) fn start_node_with(&mut self, node: usize, flags: &str) {
        let spec = self.spec(node);
        let log = OpenOptions::new().create(true).append(true).open(spec.log()).unwrap();
        let mut command = tokio::process::Command::from(self.server(&spec, flags));
        command.stdout(log.try_clone().unwrap()).stderr(log).kill_on_drop(true);
        assert!(self.processes[node].replace(command.spawn().unwrap()).is_none());
    }

    /// Sends SIGKILL to a node, and waits for its exit.
    pub(super) async fn kill(&mut self, node: usize) {
        self.processes[node].take().unwrap().kill().await.unwrap();
    }

    pub(super) async fn stop(mut self) {
        for mut process in self.processes.drain(..).flatten() {
            process.kill().await.unwrap();
        }
    }

    /// Runs `coracle` once, with the words of `line`. Endpoints and login are in the environment.
    pub(super) async fn run(&self, login: Login<'_>, line: &str) -> Ran {
        let mut command = coracle(self.dir.path(), &line.split_whitespace().collect::<Vec<_>>());
        let endpoints: Vec<_> = self.ports.iter().map(|ports| ports.client.to_string()).collect();
        command.current_dir(self.dir.path()).env("CORACLE_ENDPOINTS", endpoints.join(","));
        let credentials = "CORACLE_CREDENTIALS";
        match login {
            Login::PlainText => &mut command,
            Login::Anonymous => command.env(credentials, "trust.pem"),
            Login::Certificate(name) => command.env(credentials, format!("{name}.pem")),
            Login::Token(token) => {
                command.env(credentials, "trust.pem").env("CORACLE_TOKEN", token)
            }
        };
        Ran::of(command).await
    }

    /// Asserts that a command exits with `code`, and prints all `parts`. Repeats it only while it
    /// does not reach the cluster.
    pub(super) async fn expect(
        &self,
        login: Login<'_>,
        line: &str,
        code: i32,
        parts: &[&str],
    ) -> Ran {
        let is_expected =
            |ran: &Ran| ran.code == Some(code) && parts.iter().all(|part| ran.says(part));
        let ran = self.run_reached(login, line, is_expected).await;
        assert!(is_expected(&ran), "{login:?}, {line}: wanted {code} and {parts:?}, got {ran:#?}");
        ran
    }

    async fn run_reached(&self, login: Login<'_>, line: &str, done: impl Fn(&Ran) -> bool) -> Ran {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let ran = self.run(login, line).await;
            if done(&ran) || ran.code != Some(UNREACHABLE) || Instant::now() > deadline {
                return ran;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Runs a command with the nodes' certificate, and returns its standard output. If a slow node
    /// misses a change of the policy, waits until it has it.
    pub(super) async fn admin(&self, line: &str) -> String {
        let ran = self.run_reached(NODE, line, |_| false).await;
        match ran.code {
            Some(0) => {}
            Some(UNREACHED) if ran.says("the change is stored") => self.settle().await,
            _ => panic!("{line}: {ran:#?}"),
        }
        ran.out
    }

    /// Like [`Cluster::admin`], with JSON output.
    pub(super) async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.admin(&format!("{line} -o json")).await).unwrap()
    }

    /// Creates a token, and returns it.
    pub(super) async fn new_token(&self, name: &str) -> String {
        self.admin(&format!("access token new {name}")).await.trim().to_owned()
    }

    /// Waits until every node has stored the latest policy.
    pub(super) async fn settle(&self) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            // This changes nothing, and succeeds only if every node confirms the revision.
            let ran = self.run(NODE, "limit rm no-such-limit").await;
            if ran.code == Some(0) {
                return;
            }
            assert!(Instant::now() < deadline, "a node lacks the policy: {ran:#?}");
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Prepares connections to a port. Whichever certificate they present, they trust `trust.pem`.
    pub(super) fn dialer(&self, address: SocketAddr, login: Login<'_>) -> Dialer {
        let bundle = |name: &str| Bundle::parse(self.read(name).as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle("trust.pem").authorities);
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_root_certificates(roots);
        let tls = match login {
            Login::PlainText => None,
            Login::Anonymous | Login::Token(_) => Some(builder.with_no_client_auth()),
            Login::Certificate(name) => {
                let identity = bundle(&format!("{name}.pem")).identity.unwrap();
                Some(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
            }
        };
        Dialer { address, tls }
    }

    /// Returns a new connection to a node's client port.
    pub(super) fn wire(&self, node: usize, login: Login<'_>) -> Wire {
        let token = if let Login::Token(token) = login { Some(token) } else { None };
        Wire::new(self.dialer(self.ports[node].client, login), token)
    }

    /// Returns a new connection to each node. For any key, all but one of them forward.
    pub(super) fn wires(&self, login: Login<'_>) -> Vec<Wire> {
        (0..self.ports.len()).map(|node| self.wire(node, login)).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in (0..self.ports.len()).filter(|_| std::thread::panicking()) {
            let log = text(&fs::read(self.spec(node).log()).unwrap_or_default());
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            println!("the log of node {} ends with:\n{tail}", node + 1);
        }
    }
}
