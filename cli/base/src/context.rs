//! Stores named clusters in `contexts.toml`, resolves a command's target cluster, and connects to
//! it. The `coracle context` command is in `cli/admin`.

mod credentials;
mod roles;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::{Builder, Client};
use coracle_server_diagnosis::ClaimAdvice;
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};

use crate::args::Global;
use crate::failure::{Exit, Failure, init_command};
use crate::files;
use crate::pinned::Pinned;
use crate::quote::printable;
use roles::Follow;

pub use credentials::{Auth, Secret, read_bundle, read_file};

/// Default client address of a server.
const ENDPOINT_DEFAULT: &str = "127.0.0.1:7400";

/// Origin of the default endpoint. Also appears in JSON output.
const ORIGIN_DEFAULT: &str = "default";

/// Origin of a target that no flag or variable selected. Also appears in JSON output.
const ORIGIN_CURRENT: &str = "current context";

const ENDPOINTS_FLAG: &str = "--endpoints";
const ENDPOINTS_VARIABLE: &str = "CORACLE_ENDPOINTS";

/// Default request timeout: the duration of about twenty failovers.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Wait for the first response without `--timeout`. If only one node is down, another responds
/// immediately, so a longer wait would mostly delay the error.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for asking each endpoint for its cluster. A running node answers at once, and a silent
/// one delays the command by this much.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Contents of the contexts file.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context that commands use by default.
    pub current: Option<String>,
    /// The previous context, for `coracle context use -`.
    pub previous: Option<String>,
    /// All contexts, by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, ContextEntry>,
}

/// One named cluster.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContextEntry {
    /// Seed nodes, as host:port.
    pub endpoints: Vec<String>,
    /// Default keyspace for commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// Absolute path of the credentials file or directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<PathBuf>,
    /// Absolute path of the file with the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The DNS name in the nodes' certificates, if it is not the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
}

impl ContextEntry {
    /// Returns the context's credentials.
    pub fn auth(&self) -> Auth {
        let ContextEntry { credentials, token_file, node_name, .. } = self.clone();
        Auth { credentials, token_file, node_name, ..Auth::default() }
    }
}

/// The cluster that a command connects to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Target {
    /// Seed nodes.
    pub endpoints: Vec<String>,
    /// The context's default keyspace, if any.
    pub keyspace: Option<String>,
    /// The context's name, if the target came from one.
    pub context: Option<String>,
    /// The flag, variable or default that selected the target, for display.
    pub origin: String,
    /// The credentials to connect with.
    pub auth: Auth,
}

/// The environment variables that select a cluster and credentials.
#[derive(Clone, Debug, Default)]
pub struct EnvVars {
    /// `CORACLE_ENDPOINTS`.
    pub endpoints: Option<String>,
    /// `CORACLE_CONTEXT`.
    pub context: Option<String>,
    /// `CORACLE_CREDENTIALS`, `CORACLE_TOKEN_FILE` and `CORACLE_TOKEN`.
    pub auth: Auth,
    /// `XDG_CONFIG_HOME`, or else `.config` in `HOME`.
    pub config_dir: Option<PathBuf>,
    /// A variable that would select the cluster, but is empty.
    pub empty_cluster: Option<&'static str>,
    /// A variable that would select the credentials, but is empty.
    pub empty_auth: Option<&'static str>,
}

impl EnvVars {
    /// Reads the process environment. Empty variables count as unset.
    pub fn read() -> EnvVars {
        let os = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        let text = |name: &str| os(name).and_then(|value| value.into_string().ok());
        let path = |name: &str| os(name).map(PathBuf::from);
        let is_empty = |name: &&str| std::env::var_os(name).is_some_and(|value| value.is_empty());
        let auth_names = ["CORACLE_CREDENTIALS", "CORACLE_TOKEN_FILE", "CORACLE_TOKEN"];
        EnvVars {
            empty_cluster: [ENDPOINTS_VARIABLE, "CORACLE_CONTEXT"].into_iter().find(is_empty),
            empty_auth: auth_names.into_iter().find(is_empty),
            endpoints: text("CORACLE_ENDPOINTS"),
            context: text("CORACLE_CONTEXT"),
            auth: Auth {
                credentials: path("CORACLE_CREDENTIALS"),
                token_file: path("CORACLE_TOKEN_FILE"),
                // A damaged token must be refused, not ignored in favour of a certificate.
                token: os("CORACLE_TOKEN").map(|token| Secret(token.to_string_lossy().into())),
                ..Auth::default()
            },
            config_dir: path("XDG_CONFIG_HOME").or_else(|| Some(path("HOME")?.join(".config"))),
        }
    }

    /// Returns the path of the contexts file.
    pub fn path(&self) -> Result<PathBuf, Failure> {
        let base = self.config_dir.as_ref().ok_or_else(|| {
            Failure::failed("cannot locate the contexts file: HOME is not set")
                .next("set HOME or XDG_CONFIG_HOME, or pass --endpoints")
        })?;
        Ok(base.join("coracle").join("contexts.toml"))
    }
}

impl Contexts {
    /// Reads the file. A missing file counts as empty.
    pub fn load(path: &Path) -> Result<Contexts, Failure> {
        Contexts::parse(fs::read_to_string(path), path)
    }

    /// Parses the file for a command that needs no context. Permission errors count as a missing
    /// file, because `sudo -u` and service managers may leave HOME pointing to another user.
    fn parse_optional(read: std::io::Result<String>, path: &Path) -> Result<Contexts, Failure> {
        match read {
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                Ok(Contexts::default())
            }
            read => Contexts::parse(read, path),
        }
    }

    fn parse(read: std::io::Result<String>, path: &Path) -> Result<Contexts, Failure> {
        let text = match read {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Contexts::default());
            }
            Err(error) => return Err(Failure::io("read", path, &error)),
        };
        toml::from_str(&text).map_err(|error| {
            Failure::failed(format!("cannot parse {}: {error}", path.display()))
                .next("correct the file, or remove it and add the clusters again")
        })
    }

    /// Changes the file, and loses no change of another command. Only the owner can read a new one.
    pub fn update(
        path: &Path,
        change: impl FnOnce(&mut Contexts) -> Result<(), Failure>,
    ) -> Result<Contexts, Failure> {
        let dir = path.parent().unwrap_or(Path::new("."));
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| Failure::io("write", path, &error))?;
        let mut contexts = Contexts::default();
        files::update(path, || {
            contexts = Contexts::load(path)?;
            change(&mut contexts)?;
            let text = toml::to_string(&contexts).map(String::into_bytes);
            text.map_err(|error| {
                Failure::failed(format!("cannot write {}: {error}", path.display()))
            })
        })?;
        Ok(contexts)
    }

    /// Replaces the file's content.
    #[cfg(test)]
    pub(crate) fn save(&self, path: &Path) -> Result<Contexts, Failure> {
        Contexts::update(path, |contexts| {
            contexts.clone_from(self);
            Ok(())
        })
    }

    /// Makes `name` the current context and remembers the previous one.
    pub fn set_current(&mut self, name: &str) {
        if self.current.as_deref() != Some(name) {
            self.previous = self.current.replace(name.to_owned());
        }
    }

    /// Removes a context. If it was current, switches back to the previous one.
    pub fn remove(&mut self, name: &str) -> Option<ContextEntry> {
        let entry = self.contexts.remove(name)?;
        if self.previous.as_deref() == Some(name) {
            self.previous = None;
        }
        if self.current.as_deref() == Some(name) {
            self.current = self.previous.take();
        }
        Some(entry)
    }
}

/// Resolves the target cluster and the credentials for it.
pub fn resolve(global: &Global, env: &EnvVars) -> Result<Target, Failure> {
    if let Some(pinned) = Pinned::current() {
        return Ok(pinned.target.clone());
    }
    let target = resolve_cluster(global, env)?;
    Ok(Target { auth: Auth::select(global, &env.auth, target.auth)?, ..target })
}

/// Returns an empty variable in whose place the current context selects the cluster, and that
/// context.
pub fn replaced_cluster(global: &Global, env: &EnvVars) -> Option<(&'static str, String)> {
    let variable = env.empty_cluster?;
    let target = resolve_cluster(global, env).ok()?;
    target.context.filter(|_| target.origin == ORIGIN_CURRENT).map(|name| (variable, name))
}

/// Returns an empty variable in whose place a context gives the credentials, and that context.
pub fn replaced_auth(global: &Global, env: &EnvVars) -> Option<(&'static str, String)> {
    let variable = env.empty_auth?;
    let target = resolve_cluster(global, env).ok()?;
    let is_given =
        global.credentials.is_some() || global.token_file.is_some() || env.auth != Auth::default();
    let is_replaced = !is_given && target.auth != Auth::default();
    target.context.filter(|_| is_replaced).map(|name| (variable, name))
}

/// Resolves the target cluster. Precedence: flags, environment, current context, localhost.
fn resolve_cluster(global: &Global, env: &EnvVars) -> Result<Target, Failure> {
    let direct = |endpoints: Vec<String>, origin: &str| Target {
        endpoints,
        keyspace: None,
        context: None,
        origin: origin.to_owned(),
        auth: Auth::default(),
    };
    if !global.endpoints.is_empty() {
        return Ok(direct(addresses(&global.endpoints, ENDPOINTS_FLAG)?, ENDPOINTS_FLAG));
    }
    if let Some(name) = &global.context {
        return context_target(name, "--context", &Contexts::load(&env.path()?)?);
    }
    if let Some(endpoints) = &env.endpoints {
        let endpoints = std::slice::from_ref(endpoints);
        return Ok(direct(addresses(endpoints, ENDPOINTS_VARIABLE)?, ENDPOINTS_VARIABLE));
    }
    if let Some(name) = &env.context {
        return context_target(name, "CORACLE_CONTEXT", &Contexts::load(&env.path()?)?);
    }
    // Without a home directory there are no contexts.
    if let Ok(path) = env.path() {
        let contexts = Contexts::parse_optional(fs::read_to_string(&path), &path)?;
        if let Some(name) = &contexts.current {
            return context_target(name, ORIGIN_CURRENT, &contexts);
        }
    }
    Ok(direct(vec![ENDPOINT_DEFAULT.to_owned()], ORIGIN_DEFAULT))
}

/// Splits lists of `host:port`. Accepts spaces after commas, and a trailing comma.
/// `origin` names their source in errors.
pub fn addresses(inputs: &[String], origin: &str) -> Result<Vec<String>, Failure> {
    let mut addresses = Vec::new();
    for text in inputs.iter().flat_map(|text| text.split(',')).map(str::trim) {
        if text.contains("://") {
            let what = format!("{text:?} ({origin}) is a URL");
            return Err(Failure::usage(what).next("use host:port, such as n1:7400"));
        }
        if !text.is_empty() {
            addresses.push(text.to_owned());
        }
    }
    match addresses.is_empty() {
        true => Err(Failure::usage(format!("there is no address in {origin}"))
            .next("use host:port, such as n1:7400; separate several with commas")),
        false => Ok(addresses),
    }
}

fn context_target(name: &str, origin: &str, contexts: &Contexts) -> Result<Target, Failure> {
    let entry = contexts.contexts.get(name).ok_or_else(|| {
        Failure::usage(format!("context {name:?} does not exist ({origin})"))
            .next("see coracle context ls, or add it with coracle context add NAME HOST:PORT")
    })?;
    Ok(Target {
        endpoints: addresses(&entry.endpoints, &format!("context {name}"))?,
        keyspace: entry.keyspace.clone(),
        context: Some(name.to_owned()),
        origin: origin.to_owned(),
        auth: entry.auth(),
    })
}

impl Target {
    /// Formats the endpoints and their origin for messages.
    pub fn describe(&self) -> String {
        let nodes = self.endpoints.join(", ");
        match &self.context {
            Some(context) => format!("{nodes} (context {context})"),
            None if self.origin == ORIGIN_DEFAULT => {
                format!("{nodes} (built-in default: no context is set)")
            }
            None => format!("{nodes} ({})", self.origin),
        }
    }

    fn builder(&self, global: &Global) -> Result<Builder, Failure> {
        let mut builder = crate::world::client_builder()
            .seeds(self.endpoints.iter().cloned())
            .any_role()
            .name(concat!("coracle-cli/", env!("CARGO_PKG_VERSION")));
        if let Some(region) = &global.region {
            builder = builder.region(region.as_str());
        }
        self.auth.apply(builder)
    }

    /// Creates a client that connects on first use, for a cluster that may not be bootstrapped yet.
    pub fn client_lazy(&self, global: &Global) -> Result<Client, Failure> {
        if let Some(pinned) = Pinned::current() {
            return Ok(pinned.client.clone());
        }
        let timeout = global.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let builder = self.builder(global)?.operation_timeout(timeout);
        builder.connect_lazy().map_err(|error| {
            let mut next = format!("use addresses like 127.0.0.1:7400; got: {}", self.describe());
            if let Some(auth) = self.auth.describe() {
                next = format!("check the credentials ({auth}), and {next}");
            }
            Failure::usage(error.to_string()).next(next)
        })
    }

    /// Connects to a bootstrapped cluster. Fails if no node responds, or if the endpoints belong to
    /// several primaries.
    pub fn client<'a>(&'a self, global: &'a Global) -> BoxFuture<'a, Result<Client, Failure>> {
        Box::pin(self.connect(global, Follow::AmongClusters))
    }

    /// Like [`Target::client`], for a long command whose work can go on after a promotion. It
    /// switches clusters as an application does.
    pub fn lasting_client<'a>(
        &'a self,
        global: &'a Global,
    ) -> BoxFuture<'a, Result<Client, Failure>> {
        Box::pin(self.connect(global, Follow::FromPrimary))
    }

    async fn connect(&self, global: &Global, follow: Follow) -> Result<Client, Failure> {
        if let Some(pinned) = Pinned::current() {
            return Ok(pinned.client.clone());
        }
        let client = self.client_lazy(global)?;
        // This client has the library's default timeout, which outlasts a failover between regions.
        let probe = self.builder(global)?.connect_lazy().map_err(|it| self.unreachable(&it))?;
        self.first_contact(&probe, global.timeout).await?;
        let needed = probe.operation_timeout();
        drop(probe);
        if global.timeout.is_none() && needed > TIMEOUT_DEFAULT {
            let global = Global { timeout: Some(needed), ..global.clone() };
            return self.choose_cluster(self.client_lazy(&global)?, &global, follow).await;
        }
        self.choose_cluster(client, global, follow).await
    }

    /// Waits for a shard map. Waits beyond [`CONNECT_TIMEOUT`] only if the user gave a timeout, or
    /// if a node asks for a retry, as it does while the controller fetches an issuer's keys.
    async fn first_contact(&self, client: &Client, given: Option<Duration>) -> Result<(), Failure> {
        let (began, timeout) = (tokio::time::Instant::now(), given.unwrap_or(TIMEOUT_DEFAULT));
        let Err(error) = client.ready(timeout.min(CONNECT_TIMEOUT)).await else { return Ok(()) };
        let is_deferred = error.retry_after().is_some();
        if !is_deferred && let Some(failure) = self.empty_nodes_failure(client).await {
            return Err(failure);
        }
        let (failure, left) = (self.unreachable(&error), timeout.saturating_sub(began.elapsed()));
        let waits = is_deferred || (given.is_some() && failure.exit == Exit::Unreachable);
        match waits && !left.is_zero() {
            true => client.ready(left).await.map_err(|error| self.unreachable(&error)),
            false => Err(failure),
        }
    }

    /// Builds an error if endpoints respond, but none of them belongs to a cluster.
    async fn empty_nodes_failure(&self, client: &Client) -> Option<Failure> {
        let probes = self.endpoints.iter().map(|endpoint| {
            let admin = client.admin().diagnosis();
            async move {
                let status = tokio::time::timeout(PROBE_TIMEOUT, admin.wire_status(endpoint)).await;
                Some((endpoint, status.ok()?.ok()?))
            }
        });
        let responses: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        let are_empty = responses.iter().all(|(_, status)| status.cluster_id.is_empty());
        let (endpoint, _) = responses.first().filter(|_| are_empty)?;
        let claim = responses.iter().find_map(|(_, status)| status.claim.as_ref());
        Some(match claim.map(ClaimAdvice::of) {
            Some(advice) => Failure::new(Exit::Unreachable, printable(&advice.evidence))
                .next(printable(&advice.next())),
            None => no_cluster(endpoint),
        })
    }

    fn unreachable(&self, error: &coracle_client::Error) -> Failure {
        let failure = Failure::call("reach the cluster", error);
        match failure.exit {
            Exit::Unreachable if error.retry_after().is_none() => {
                self.with_unreachable_hint(failure)
            }
            _ => failure,
        }
    }

    /// Adds the next step that fits the origin of the endpoints.
    pub fn with_unreachable_hint(&self, failure: Failure) -> Failure {
        let next = match (&self.context, self.origin.as_str()) {
            // A demo that was killed could not remove its context.
            (Some(name), _) if name.starts_with("demo") => {
                format!(
                    "has the demo ended? coracle context rm {name} restores the previous context"
                )
            }
            (Some(name), _) => format!(
                "is the cluster running? coracle context show explains why {name} is \
                 selected; --endpoints overrides it"
            ),
            (None, ENDPOINTS_FLAG | ENDPOINTS_VARIABLE) => format!(
                "check that {} is the --listen address of a running node, not its \
                 --peer-listen address",
                self.origin
            ),
            (None, _) => "start a cluster with coracle demo, or pass --endpoints".to_owned(),
        };
        failure.next(match self.auth.describe() {
            Some(auth) => format!("this command uses {auth}, never plain text; {next}"),
            None => next,
        })
    }
}

/// Builds the error for running nodes that have not been bootstrapped.
fn no_cluster(node: &str) -> Failure {
    let what = format!("{node} is running, but there is no cluster yet");
    Failure::new(Exit::Unreachable, what)
        .next(format!("when all nodes are up, run once: {}", init_command("N", node)))
}

/// Resolves the target cluster from the global options and connects to it.
pub async fn client(global: &Global) -> Result<(Target, Client), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client(global).await?;
    Ok((target, client))
}

/// Resolves the keyspace name. Precedence: flag, context, `default`.
pub fn keyspace_name(target: &Target, flag: Option<&str>) -> String {
    flag.or(target.keyspace.as_deref()).unwrap_or("default").to_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    use coracle_client::net::{Connecting, Net};
    use coracle_client::testing::FakeCluster;

    use super::*;

    /// Two clusters. The second has the address `n3:7400`.
    struct TwoClusters(FakeCluster, FakeCluster);

    impl Net for TwoClusters {
        fn connect(&self, address: &str) -> Connecting {
            if address == "n3:7400" { self.1.connect(address) } else { self.0.connect(address) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn endpoints_of_two_clusters_are_refused() {
        let start = |id: &str| FakeCluster::shape().cluster_id(id).start();
        let net = Arc::new(TwoClusters(start("one"), start("two")));
        let client = net.0.client_builder().net(net.clone()).any_role().connect().await.unwrap();
        let target = |endpoints: &str| {
            let global = Global { endpoints: vec![endpoints.to_owned()], ..Global::default() };
            resolve(&global, &EnvVars::default()).unwrap()
        };
        assert_eq!(target("n1:7400,n2:7400").check_one_cluster(&client).await, Ok(()));
        net.0.stop(coracle_client::NodeId(1));
        assert_eq!(target("n1:7400,n2:7400").check_one_cluster(&client).await, Ok(()));
        let all = target("n1:7400,n2:7400,n3:7400");
        for follow in [Follow::AmongClusters, Follow::FromPrimary] {
            assert!(all.choose_cluster(client.clone(), &Global::default(), follow).await.is_err());
        }
        let failure = all.check_one_cluster(&client).await.unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.what.ends_with("n2:7400 to one, n3:7400 to two"), "{failure:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_cluster_gets_the_whole_timeout_if_one_is_given() {
        let cluster = FakeCluster::start();
        let map = cluster.client().await.admin().map().await.unwrap();
        map.nodes.iter().for_each(|node| cluster.stop(node.id));
        let global = Global { endpoints: vec![map.nodes[0].address.clone()], ..Global::default() };
        let target = resolve(&global, &EnvVars::default()).unwrap();
        for (given, seconds) in [(None, 3), (Some(1), 1), (Some(40), 40)] {
            let client = cluster.client_builder().connect_lazy().unwrap();
            let began = tokio::time::Instant::now();
            let contact = target.first_contact(&client, given.map(Duration::from_secs)).await;
            assert_eq!(contact.unwrap_err().exit, Exit::Unreachable);
            assert_eq!(began.elapsed().as_secs(), seconds, "{given:?}");
        }
    }

    fn entry(endpoint: &str) -> ContextEntry {
        ContextEntry { endpoints: vec![endpoint.to_owned()], ..ContextEntry::default() }
    }

    fn environment(home: &Path) -> EnvVars {
        EnvVars { config_dir: Some(home.join(".config")), ..EnvVars::default() }
    }

    #[test]
    fn file_round_trips_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = environment(dir.path()).path().unwrap();
        assert_eq!(Contexts::load(&path).unwrap(), Contexts::default());
        let mut contexts = Contexts::default();
        contexts.contexts.insert("a".to_owned(), entry("a:1"));
        contexts.set_current("a");
        contexts.save(&path).unwrap();
        assert_eq!(Contexts::load(&path).unwrap(), contexts);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        fs::write(&path, "currant = \"a\"").unwrap();
        let failure = Contexts::load(&path).unwrap_err();
        assert!(failure.what.contains("currant"), "{failure:?}");
    }

    #[test]
    fn removing_the_current_context_restores_the_previous() {
        let mut contexts = Contexts::default();
        for name in ["a", "b"] {
            contexts.contexts.insert(name.to_owned(), entry("x:1"));
            contexts.set_current(name);
        }
        contexts.set_current("b");
        assert_eq!(contexts.previous.as_deref(), Some("a"));
        contexts.remove("b").unwrap();
        assert_eq!((contexts.current.as_deref(), contexts.previous.as_deref()), (Some("a"), None));
        assert!(contexts.remove("b").is_none());
    }

    #[test]
    fn flags_override_environment_and_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut env = environment(dir.path());
        let mut global = Global::default();
        let endpoint = |global: &Global, env: &EnvVars| resolve(global, env).unwrap().endpoints;
        assert_eq!(endpoint(&global, &env), [ENDPOINT_DEFAULT]);

        let mut contexts = Contexts::default();
        contexts.contexts.insert("file".to_owned(), entry("file:1"));
        contexts.contexts.insert("env".to_owned(), entry("env:1"));
        contexts.contexts.insert("flag".to_owned(), entry("flag:1"));
        contexts.set_current("file");
        contexts.save(&env.path().unwrap()).unwrap();
        assert_eq!(endpoint(&global, &env), ["file:1"]);
        env.context = Some("env".to_owned());
        assert_eq!(endpoint(&global, &env), ["env:1"]);
        env.endpoints = Some("e1:1, e2:1".to_owned());
        assert_eq!(endpoint(&global, &env), ["e1:1", "e2:1"]);
        global.context = Some("flag".to_owned());
        assert_eq!(endpoint(&global, &env), ["flag:1"]);
        global.endpoints = vec!["given:1".to_owned()];
        assert_eq!(endpoint(&global, &env), ["given:1"]);

        global.endpoints.clear();
        global.context = Some("gone".to_owned());
        assert_eq!(resolve(&global, &env).unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn addresses_are_normalized() {
        let read = |inputs: &[&str]| {
            let inputs: Vec<String> = inputs.iter().map(|text| (*text).to_owned()).collect();
            addresses(&inputs, "--endpoints")
        };
        // The parser has already split the first case at its comma.
        for inputs in [["n1:7400", " n2:7400"].as_slice(), &["n1:7400, n2:7400,"]] {
            assert_eq!(read(inputs).unwrap(), ["n1:7400", "n2:7400"], "{inputs:?}");
        }
        assert_eq!(read(&["[::1]:7400"]).unwrap(), ["[::1]:7400"]);
        for (inputs, named) in [("http://n1:7400", "is a URL"), (" ,", "no address")] {
            let failure = read(&[inputs]).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.what.contains(named) && failure.next.is_some(), "{failure:?}");
        }
    }

    #[test]
    fn unreadable_optional_file_counts_as_empty() {
        let (path, denied) = (Path::new("contexts.toml"), std::io::ErrorKind::PermissionDenied);
        assert_eq!(
            Contexts::parse_optional(Err(denied.into()), path).unwrap(),
            Contexts::default()
        );
        assert!(Contexts::parse(Err(denied.into()), path).is_err(), "a context is required");
        assert!(Contexts::parse_optional(Ok("current =".to_owned()), path).is_err());
    }

    #[test]
    fn hint_depends_on_the_target_origin() {
        let next = |origin: &str, context: Option<&str>| {
            let target = Target {
                endpoints: vec!["n1:7400".to_owned()],
                keyspace: None,
                context: context.map(str::to_owned),
                origin: origin.to_owned(),
                auth: Auth::default(),
            };
            target.with_unreachable_hint(Failure::new(Exit::Unreachable, "")).next.unwrap()
        };
        assert!(next("default", None).contains("coracle demo"));
        let named = next("--endpoints", None);
        assert!(named.contains("--peer-listen") && !named.contains("demo"), "{named}");
        assert!(next("current context", Some("prod")).contains("why prod is selected"));
        assert!(next("current context", Some("demo")).contains("coracle context rm demo"));
        let hint = no_cluster("n1:7400").next.unwrap();
        assert!(hint.ends_with("coracle init --nodes N --endpoints n1:7400"), "{hint}");
    }
}
