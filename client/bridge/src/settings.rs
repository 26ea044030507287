//! Defines a client's settings as plain data, checks them, and creates Rust clients from them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::{
    Builder, Client, Consistency, Credentials, ErrorKind, KnownCluster, Outcome, Token, WhenFull,
};

use crate::failure::Failure;

/// Default time without a call after which a client closes its connections, each of which sends a
/// ping every 10 s. The next call opens them again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Cap on timeouts, because the longest duration overflows an `Instant`.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Maximum bytes read from a pipe, as for a file. A device may never end; the rest is ignored.
const PIPE_BYTES_MAX: u64 = 1 << 20;

/// The settings of a client. `None` selects the default of the Rust client's `Builder`.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The first nodes to contact, such as `n1:7400,n2:7400`, optionally after `coracle://`.
    pub seeds: String,
    /// The application name that servers display.
    pub name: Option<String>,
    /// A PEM file, a directory, or PEM text. Enables TLS.
    pub credentials: Option<Secret>,
    /// The DNS name that marks a node's certificate. Needs `credentials`.
    pub node_name: Option<String>,
    /// A bearer token. Needs `credentials`.
    pub token: Option<Secret>,
    /// Timeout of a call, retries included.
    pub operation_timeout: Option<Duration>,
    /// Wait for one node before trying another.
    pub attempt_timeout: Option<Duration>,
    /// Timeout for establishing a connection.
    pub connect_timeout: Option<Duration>,
    /// Maximum operations in flight to one node.
    pub max_in_flight_per_node: Option<usize>,
    /// What calls do at that limit. See [`options::when_full`](crate::options::when_full).
    pub when_full: Option<WhenFull>,
    /// The client's zone.
    pub zone: Option<String>,
    /// The client's region. Default: the environment variable `CORACLE_REGION`.
    pub region: Option<String>,
    /// Whether slow reads from any replica are hedged.
    pub hedge_reads: Option<bool>,
    /// Consistency of reads that name none.
    pub consistency: Option<Consistency>,
    /// The addresses to dial instead of advertised ones.
    pub address_map: BTreeMap<String, String>,
    /// Time without a call after which the connections close until the next. Default 5 minutes.
    pub idle_timeout: Option<Duration>,
}

/// Limit of a client's near cache, which stays empty until the first cached read.
const NEAR_CACHE_BYTES: usize = 32 << 20;

/// Credentials or a token.
#[derive(Clone)]
pub enum Secret {
    /// The path of a file or directory, whose changes the client follows.
    Path(PathBuf),
    /// The content itself.
    Text(String),
}

/// Checked settings and the cluster they apply to.
pub(crate) struct Target {
    settings: Settings,
    /// `None` for a cluster on the network.
    memory: Option<FakeCluster>,
}

impl Target {
    /// Checks the settings and reads the credentials. Starts no thread and opens no connection.
    pub(crate) fn new(
        mut settings: Settings,
        memory: Option<FakeCluster>,
    ) -> Result<Target, Failure> {
        if settings.idle_timeout == Some(Duration::ZERO) {
            return Err(Failure::invalid("the idle timeout is zero: omit it for 5 minutes"));
        }
        if settings.node_name.is_some() && settings.credentials.is_none() {
            return Err(Failure::invalid("a node name applies only to TLS: also give credentials"));
        }
        for secret in [&mut settings.credentials, &mut settings.token].into_iter().flatten() {
            secret.make_repeatable()?;
        }
        let target = Target { settings, memory };
        // The Rust client checks its settings as it is created. This runtime never runs its tasks.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.map_err(|error| {
            let message = format!("cannot check the client's settings: {error}");
            Failure::new(ErrorKind::Internal, Outcome::NotApplied, message)
        })?;
        let entered = runtime.enter();
        let checked = target.open(None).map(drop);
        drop(entered);
        runtime.shutdown_background();
        checked.map(|()| target)
    }

    pub(crate) fn idle_timeout(&self) -> Duration {
        self.settings.idle_timeout.unwrap_or(IDLE_TIMEOUT).min(TIMEOUT_MAX)
    }

    /// Creates a client with a new client id, bound to the cluster of the `earlier` one. Must be
    /// called within a runtime.
    pub(crate) fn open(&self, earlier: Option<KnownCluster>) -> Result<Client, Failure> {
        let settings = self.settings.clone();
        let mut builder = match &self.memory {
            Some(cluster) => cluster.client_builder(),
            None => settings.network_builder(),
        };
        builder = set(builder, settings.operation_timeout, Builder::operation_timeout);
        builder = builder.near_cache(NEAR_CACHE_BYTES);
        builder = set(builder, earlier, Builder::rejoin);
        builder = builder.trace_context(crate::trace::current);
        builder = set(builder, settings.name, Builder::name);
        builder = set(builder, settings.attempt_timeout, Builder::attempt_timeout);
        let connect_timeout = settings.connect_timeout.map(|timeout| timeout.min(TIMEOUT_MAX));
        builder = set(builder, connect_timeout, Builder::connect_timeout);
        builder = set(builder, settings.max_in_flight_per_node, Builder::max_in_flight_per_node);
        builder = set(builder, settings.when_full, Builder::when_full);
        builder = set(builder, settings.zone, Builder::zone);
        builder = set(builder, settings.region, Builder::region);
        builder = set(builder, settings.hedge_reads, Builder::hedge_reads);
        Ok(builder.connect_lazy()?.with_consistency(settings.consistency.unwrap_or_default()))
    }
}

impl Settings {
    /// Returns a builder with the settings that only a cluster on the network needs.
    fn network_builder(&self) -> Builder {
        let seeds = self.seeds.trim();
        let seeds = seeds.strip_prefix("coracle://").unwrap_or(seeds).trim_end_matches('/');
        let seeds = seeds.split(',').map(str::trim).filter(|seed| !seed.is_empty());
        let credentials = self.credentials.clone().map(|secret| match secret {
            Secret::Path(path) => Credentials::file(path),
            Secret::Text(pem) => Credentials::pem(pem),
        });
        let credentials =
            credentials.map(|files| set(files, self.node_name.clone(), Credentials::node_name));
        let token = self.token.clone().map(|secret| match secret {
            Secret::Path(path) => Token::file(path),
            Secret::Text(text) => Token::text(text),
        });
        let builder = Client::builder().seeds(seeds).address_map(self.address_map.clone());
        set(set(builder, credentials, Builder::credentials), token, Builder::token)
    }
}

impl Secret {
    /// Prepares for the reads after an idle time or a fork. By then the working directory may have
    /// changed, and a pipe is empty. The Rust client reports a missing file.
    fn make_repeatable(&mut self) -> Result<(), Failure> {
        let Secret::Path(path) = self else { return Ok(()) };
        let Ok(metadata) = path.metadata() else { return Ok(()) };
        let repeatable = if metadata.is_file() || metadata.is_dir() {
            std::path::absolute(&path).map(Secret::Path)
        } else {
            let mut text = String::new();
            let read = |pipe: File| pipe.take(PIPE_BYTES_MAX).read_to_string(&mut text);
            File::open(&path).and_then(read).map(|_| Secret::Text(text))
        };
        *self = repeatable.map_err(|error| {
            Failure::invalid(format!("cannot read {}: {error}", path.display()))
        })?;
        Ok(())
    }
}

/// Omits the content, and the path too: it may be the content, given by mistake.
impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Secret::Path(_) => "Path(..)",
            Secret::Text(_) => "Text(..)",
        })
    }
}

/// Applies a builder's setter if there is a value for it.
pub(crate) fn set<B, T>(builder: B, value: Option<T>, setter: impl FnOnce(B, T) -> B) -> B {
    match value {
        Some(value) => setter(builder, value),
        None => builder,
    }
}
