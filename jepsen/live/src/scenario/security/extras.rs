//! Adds the credentials, the issuer and the steps that several parts use to the testbed.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::admin::access::{CallerUsage, NodeUsage};
use coracle_client::{Builder, Client, Credentials, ErrorKind, Token};
use tokio::time::{Instant, sleep};

use super::issuer::{AUDIENCE, Issuer};
use crate::cluster::operator::{Operator, now_ms};
use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::checked_load::CheckedLoad;

/// Number of nodes. Each has a replica of every shard.
pub(super) const NODES: usize = 3;
const SHARDS: u32 = 3;

/// The nodes' `storage.forget_after`: its minimum.
pub(super) const FORGET_AFTER: Duration = Duration::from_secs(60);

/// The load's JWT principal.
pub(super) const JWT_PRINCIPAL: &str = "jwt:mock:sub=app";
/// All principals of the load.
pub(super) const PRINCIPALS: [&str; 3] = ["cert:app", "token:app", JWT_PRINCIPAL];

/// Time for which the load goes on after the last step of a phase, to meet that step's effects.
pub(super) const HOLD: Duration = Duration::from_secs(2);
/// Time without a request after which a caller counts as gone. The load's clients never pause so
/// long. `coracle usage` waits ten minutes.
const GONE_AFTER: Duration = Duration::from_secs(3);
/// Time after which a command is killed; longer than its own timeouts.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline for the usage to show a change: several of the intervals at which files are read.
const USAGE_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval for polling the usage.
const USAGE_POLL: Duration = Duration::from_millis(250);

/// How a node runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stage {
    /// Without credentials.
    Plain,
    /// With credentials and `--insecure`.
    Insecure,
    /// With credentials.
    Secure,
}

/// Clients of the load, each with its name in reports.
pub(super) type Clients = Vec<(&'static str, Client)>;

/// What the parts need besides the cluster and its operator.
pub(super) struct Extras {
    pub(super) issuer: Issuer,
    /// Number of probes so far. Each writes a key of its own.
    probes: u32,
}

/// Runs `steps` as a phase of the load, and prints its line.
pub(super) async fn phase<T>(
    load: &CheckedLoad,
    name: &str,
    steps: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    load.enter(name);
    let result = steps.await;
    sleep(HOLD).await;
    let phase = load.phase();
    println!("{}", phase.line());
    phase.problems().for_each(|line| println!("    {line}"));
    result.map_err(|why| format!("{name}: {why}"))
}

/// Returns whether a node has a recent request of a caller that `matches`.
pub(super) fn has_active(node: &NodeUsage, matches: impl Fn(&CallerUsage) -> bool) -> bool {
    node.callers.iter().any(|caller| caller.idle < GONE_AFTER && matches(caller))
}

/// Returns the path of a node's own copy of `node.pem`.
fn node_file(dir: &Path, at: usize) -> PathBuf {
    dir.join(format!("n{}.pem", at + 1))
}

fn flags(dir: &Path, at: usize, stage: Stage) -> Vec<String> {
    let audit = dir.join(format!("n{}.audit", at + 1));
    let mut flags = vec![
        format!("--set=observability.audit={}", audit.display()),
        format!("--set=storage.forget_after={}s", FORGET_AFTER.as_secs()),
    ];
    if matches!(stage, Stage::Insecure | Stage::Secure) {
        flags.push(format!("--credentials={}", node_file(dir, at).display()));
    }
    if stage == Stage::Insecure {
        flags.push("--insecure".to_owned());
    }
    flags
}

/// Creates the nodes' certificate, and a cluster at `stage`. A secure one gets the load's
/// credentials and grants.
pub(super) async fn start(mut operator: Operator, stage: Stage) -> Result<Testbed<Extras>, String> {
    let dir = operator.root.clone();
    operator.enter_folder("certs")?;
    operator.timeout = Some(COMMAND_TIMEOUT);
    operator.run("cert new 127.0.0.1").await?;
    let node_pem = read(&operator.file("node.pem"))?;
    (0..NODES).try_for_each(|at| replace(&node_file(&dir, at), &node_pem))?;
    operator.credentials = (stage == Stage::Secure).then(|| node_file(&dir, 0));
    let setup = Setup {
        nodes: NODES,
        shards: SHARDS,
        settings: vec!["observability.log_filter=info".to_owned()],
        flags: (0..NODES).map(|at| flags(&dir, at, stage)).collect(),
        ..Setup::default()
    };
    let extras = Extras { issuer: Issuer::start().await?, probes: 0 };
    let testbed = Testbed::start(operator, setup, extras).await?;
    if stage == Stage::Secure {
        testbed.create_load_credentials().await?;
        for principal in PRINCIPALS {
            testbed.grant(principal).await?;
        }
    }
    Ok(testbed)
}

impl Testbed<Extras> {
    /// Restarts nodes at `stage`, one at a time.
    pub(super) async fn roll(
        &mut self,
        nodes: impl IntoIterator<Item = usize>,
        stage: Stage,
    ) -> Result<(), String> {
        let program = self.operator.program.clone();
        for at in nodes {
            let flags = flags(&self.operator.root, at, stage);
            self.restart_as(at, &program, flags).await?;
        }
        Ok(())
    }

    /// Copies the operator's `node.pem` to nodes.
    pub(super) fn copy_node_file(&self, nodes: &[usize]) -> Result<(), String> {
        let content = read(&self.operator.file("node.pem"))?;
        nodes.iter().try_for_each(|at| replace(&node_file(&self.operator.root, *at), &content))
    }

    /// Makes the operator and the harness connect with the first node's credentials, or else in
    /// plain text.
    pub(super) fn administer_with_tls(&mut self, uses_tls: bool) -> Result<(), String> {
        self.operator.credentials = uses_tls.then(|| node_file(&self.operator.root, 0));
        self.cluster.set_credentials(self.operator.credentials.clone().map(Credentials::file))
    }

    /// Creates the load's certificate, token and JWT, unless they exist.
    pub(super) async fn create_load_credentials(&self) -> Result<(), String> {
        if self.operator.file("app.pem").exists() {
            return Ok(());
        }
        self.operator.run("cert client app").await?;
        self.operator.run("access token new app --out app.token").await?;
        replace(&self.operator.file("issuer.crt"), &self.extras.issuer.ca_pem)?;
        let settings = format!("--issuer {} --audience {AUDIENCE}", self.extras.issuer.url);
        self.operator.run(&format!("access issuer set mock {settings} --ca issuer.crt")).await?;
        self.write_jwt(Duration::from_secs(3_600)).map(drop)
    }

    /// Replaces the load's JWT, and returns the new one's end in milliseconds since 1970.
    pub(super) fn write_jwt(&self, life: Duration) -> Result<u64, String> {
        let end_ms = now_ms() + life.as_millis() as u64;
        replace(&self.operator.file("app.jwt"), self.extras.issuer.sign("app", end_ms))?;
        Ok(end_ms)
    }

    /// Lets a principal read, scan and write the default keyspace.
    pub(super) async fn grant(&self, principal: &str) -> Result<(), String> {
        self.operator.run(&format!("access grant scan,write default --to {principal}")).await
    }

    /// Creates a certificate with such a grant, and returns a builder of its clients.
    pub(super) async fn new_principal(&self, name: &str) -> Result<Builder, String> {
        self.operator.run(&format!("cert client {name}")).await?;
        self.grant(&format!("cert:{name}")).await?;
        Ok(self.with_certificate(&format!("{name}.pem")))
    }

    /// Returns a builder of plain-text clients.
    pub(super) fn plain(&self) -> Builder {
        Client::builder().seeds(self.cluster.addresses()).name("coracle-jepsen-security")
    }

    /// Returns a builder of clients that follow one of the operator's PEM files.
    pub(super) fn with_certificate(&self, file: &str) -> Builder {
        self.plain().credentials(Credentials::file(self.operator.file(file)))
    }

    /// Returns a builder of clients that follow one of the operator's token files.
    pub(super) fn with_token(&self, file: &str) -> Builder {
        self.with_certificate("trust.pem").token(Token::file(self.operator.file(file)))
    }

    /// Creates a plain-text client for the load.
    pub(super) fn plain_clients(&self) -> Result<Clients, String> {
        Ok(vec![("the plain-text client", connect(self.plain())?)])
    }

    /// Creates a client for each of the load's credentials.
    pub(super) fn secure_clients(&self) -> Result<Clients, String> {
        Ok(vec![
            ("the certificate's client", connect(self.with_certificate("app.pem"))?),
            ("the token's client", connect(self.with_token("app.token"))?),
            ("the JWT's client", connect(self.with_token("app.jwt"))?),
        ])
    }

    /// Checks that a write of a new client is served or, with `refusal`, fails and changes nothing.
    pub(super) async fn probe(
        &mut self,
        who: &str,
        client: Builder,
        refusal: Option<ErrorKind>,
    ) -> Result<(), String> {
        self.extras.probes += 1;
        let key = format!("probe/{}", self.extras.probes);
        let written = async { client.connect().await?.put(key.clone(), "x").await }.await;
        let error = written.err();
        let stored = self.cluster.client().get(key).await;
        let is_stored = stored.map_err(|error| format!("read a probe back: {error}"))?.is_some();
        if error.as_ref().map(|error| error.kind()) != refusal {
            let expected = refusal.map_or("success".to_owned(), |kind| format!("{kind:?}"));
            let got = error.map_or("success".to_owned(), |it| format!("{:?}: {it}", it.kind()));
            self.violation(format!("a write by {who}: expected {expected}, got {got}"));
        } else if is_stored != refusal.is_none() {
            let state = if is_stored { "refused, but stored" } else { "served, but not stored" };
            self.violation(format!("a write by {who} was {state}"));
        }
        Ok(())
    }

    /// Waits until all nodes report their usage and `holds`. Returns the reports.
    pub(super) async fn wait_for_usage(
        &self,
        what: &str,
        holds: impl Fn(&[NodeUsage]) -> bool,
    ) -> Result<Vec<NodeUsage>, String> {
        let deadline = Instant::now() + USAGE_TIMEOUT;
        loop {
            let usage = self.cluster.client().admin().access().usage().await;
            let nodes: Vec<_> = usage.iter().flat_map(|it| it.nodes.values().cloned()).collect();
            if nodes.len() == NODES && holds(&nodes) {
                return Ok(nodes);
            }
            if Instant::now() >= deadline {
                return Err(format!("timed out waiting until {what}; the usage is {usage:?}"));
            }
            sleep(USAGE_POLL).await;
        }
    }
}

/// Creates a client without waiting for a node.
pub(super) fn connect(builder: Builder) -> Result<Client, String> {
    builder.connect_lazy().map_err(|error| error.to_string())
}

/// Replaces a file by renaming, so that no reader sees a part of it.
pub(super) fn replace(path: &Path, content: impl AsRef<[u8]>) -> Result<(), String> {
    let partial = path.with_added_extension("partial");
    let replaced = fs::write(&partial, content).and_then(|()| fs::rename(&partial, path));
    replaced.map_err(|error| format!("{}: {error}", path.display()))
}

/// Reads a file.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("{}: {error}", path.display()))
}
