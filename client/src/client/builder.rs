//! Defines the `Builder` of a client: its settings, their defaults and checks, and the assembly of
//! the client's parts.
//!
//! An attempt gets a second, and not the call's whole deadline. Otherwise a stalled shard would
//! hold its node's slots five times as long, and puts could not share batches.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::{StdRng, SysRng};
use rand::{Rng, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use coracle_proto::limits::PIPELINE_IN_FLIGHT_MAX;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use coracle_proto::trace_context::TraceContext;

use super::{Client, Keyspace};
use crate::cache_store::CacheSettings;
use crate::connection::Dialer;
use crate::credentials::{Credentials, Token};
use crate::distance::Distance;
use crate::driver::{CallSettings, Driver, TIMEOUT_MAX};
use crate::error::{Error, ErrorKind};
use crate::map_watcher::{KnownCluster, MapWatcher};
use crate::net::{AddressMap, MappedNet, Net, RealNet};
use crate::pipeline::{Pool, Tasks, WhenFull};
use crate::renewal::Renewal;
use crate::request::CallContext;
use crate::session::{Consistency, Session};
use crate::span::ContextSource;

/// Default timeout of a call, retries included: the length of five failovers.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Default wait for one node before trying another replica: the length of one failover.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Default connect timeout: several round trips across a continent. A slower node counts as down,
/// and the client tries another.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// Default connect timeout with TLS, whose handshake adds round trips and signatures.
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Limit up to which a default connect timeout doubles. The map, which names the distance, comes
/// only over a connection.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Prefixes that a seed may have. None of them decides whether the client uses TLS.
const SEED_SCHEMES: [&str; 3] = ["coracle://", "grpc://", "http://"];

/// Builder of a [`Client`].
#[derive(Clone)]
#[must_use = "call connect or connect_lazy"]
pub struct Builder {
    seeds: Vec<String>,
    name: String,
    settings: CallSettings,
    distance: Distance,
    /// `None` for the default, which depends on `credentials`.
    connect_timeout: Option<Duration>,
    credentials: Option<Credentials>,
    token: Option<Token>,
    in_flight_max: usize,
    net: Arc<dyn Net>,
    address_map: Option<Arc<dyn AddressMap>>,
    seed: Option<u64>,
    earlier: Option<KnownCluster>,
    any_role: bool,
}

impl Builder {
    pub(super) fn new() -> Builder {
        Builder {
            seeds: Vec::new(),
            name: concat!("coracle-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            settings: CallSettings {
                operation_timeout: OPERATION_TIMEOUT,
                attempt_timeout: ATTEMPT_TIMEOUT,
                when_full: WhenFull::Wait,
                fresh_request_ids: false,
                zone: None,
                hedge_reads: true,
                trace: None,
                cache: CacheSettings::default(),
            },
            distance: Distance::from_environment(),
            connect_timeout: None,
            credentials: None,
            token: None,
            in_flight_max: PIPELINE_IN_FLIGHT_MAX,
            net: Arc::new(RealNet),
            address_map: None,
            seed: None,
            earlier: None,
            any_role: false,
        }
    }

    /// Sets the first nodes to contact, at least one `host:port`. The client discovers the others.
    /// A seed may begin with `coracle://`, `grpc://` or `http://`.
    ///
    /// A seed may be a tunnel or a load balancer. Calls go through it while the addresses that the
    /// nodes advertise are unreachable. All seeds must lead to one cluster, or to a primary and its
    /// standby: the client uses the primary, and follows a promotion. While seeds answer for two
    /// unrelated clusters, a new client fails with [`ErrorKind::InvalidArgument`].
    pub fn seeds<S: Into<String>>(mut self, seeds: impl IntoIterator<Item = S>) -> Builder {
        self.seeds = seeds.into_iter().map(|seed| without_scheme(seed.into())).collect();
        self
    }

    /// Takes the place of an earlier client: refuses the clusters that it would refuse, and tries
    /// the nodes that it knew if no seed answers.
    pub fn rejoin(mut self, cluster: KnownCluster) -> Builder {
        self.earlier = Some(cluster);
        self
    }

    /// Undoes `any_role`. Not a stable API.
    #[doc(hidden)]
    pub fn primary_only(mut self) -> Builder {
        self.any_role = false;
        self
    }

    /// Sets the application name that servers display.
    pub fn name(mut self, name: impl Into<String>) -> Builder {
        self.name = name.into();
        self
    }

    /// Enables TLS on every connection. The client never falls back to plain text.
    ///
    /// A node's certificate must come from one of the CAs, allow server use, and name either the
    /// dialled host (before [`Builder::address_map`]) or the [node name](Credentials::node_name).
    /// Otherwise the node counts as unreachable, and the error says why.
    ///
    /// The client reads its files again every 10 s, and at once if a node refuses it or has an
    /// unacceptable certificate. An unusable file leaves the previous content in use and logs a
    /// warning; so does a file that has lost its key, or a token that lacks a part. Replace files
    /// by renaming: one that stays truncated for over 10 ms can look complete. A pipe is read once.
    pub fn credentials(mut self, credentials: Credentials) -> Builder {
        self.credentials = Some(credentials);
        self
    }

    /// Sends a bearer token with every call. Nodes then ignore the client's certificate. Needs
    /// [`Builder::credentials`], with at least the nodes' CA.
    pub fn token(mut self, token: Token) -> Builder {
        self.token = Some(token);
        self
    }

    /// Sets the timeout of a call, retries included. Default 5 s, plus 60 times the nodes'
    /// `--round-trip`.
    pub fn operation_timeout(mut self, timeout: Duration) -> Builder {
        self.distance.operation_round_trips = 0;
        self.settings.operation_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets how long a node may work on an attempt, or be silent, before the client tries another.
    /// The transfer of request and response does not count. Default 1 s, plus six times the nodes'
    /// `--round-trip`. If a node is slow but responds, the call's later attempts last up to eight
    /// times as long.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Builder {
        self.distance.attempt_round_trips = 0;
        self.settings.attempt_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets the timeout for establishing a connection. Default 250 ms, or 1 s with TLS; the
    /// default doubles each time that it passes, up to 2 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Builder {
        self.connect_timeout = Some(timeout);
        self
    }

    /// Limits the operations in flight to one node: 1 to 1,024. Default 1,024.
    pub fn max_in_flight_per_node(mut self, operations: usize) -> Builder {
        self.in_flight_max = operations;
        self
    }

    /// Sets what calls do at the in-flight limit. By default they wait until too little time is
    /// left for a response, then fail with [`ErrorKind::TimedOut`] without reaching the node.
    pub fn when_full(mut self, when_full: WhenFull) -> Builder {
        self.settings.when_full = when_full;
        self
    }

    /// Sets the client's zone, named as on the nodes. Reads that any replica may serve prefer this
    /// zone, then the lowest latency. Default: no zone preference.
    pub fn zone(mut self, zone: impl Into<String>) -> Builder {
        self.settings.zone = Some(zone.into());
        self
    }

    /// Sets the client's region, named as on the nodes. Reads that any replica may serve, scans and
    /// watches prefer its nodes. Default: the environment variable `CORACLE_REGION`.
    pub fn region(mut self, region: impl Into<String>) -> Builder {
        self.distance.region = Some(region.into());
        self
    }

    /// Enables hedging of reads that any replica may serve. If the first replica has not responded
    /// within the p95 of recent reads (at least 1 ms), the client asks a second one and uses the
    /// first response. At most 2% of reads are hedged. Writes and reads routed to the leader never
    /// are. Default: enabled.
    pub fn hedge_reads(mut self, hedge: bool) -> Builder {
        self.settings.hedge_reads = hedge;
        self
    }

    /// Turns on distributed traces. Each read and write then opens a `tracing` span at the level
    /// `INFO`, and calls `current` inside it. The nodes record their spans below the ids that it
    /// returns. Default: no spans.
    pub fn trace_context(
        mut self,
        current: impl Fn() -> Option<TraceContext> + Send + Sync + 'static,
    ) -> Builder {
        self.settings.trace = Some(ContextSource(Arc::new(current)));
        self
    }

    /// Gives the client a near cache of this size, shared by all keyspaces. Only
    /// [`Get::cached`](crate::request::Get::cached) reads use it. A key costs its own size, its
    /// value's, and 384 bytes. Default: none.
    pub fn near_cache(mut self, bytes: usize) -> Builder {
        self.settings.cache.bytes_max = Some(bytes);
        self
    }

    /// Sets the network implementation. Default: TCP.
    pub fn net(mut self, net: Arc<dyn Net>) -> Builder {
        self.net = net;
        self
    }

    /// Translates advertised node addresses for use behind NAT, port forwarding or a tunnel. The
    /// table or function applies to every connection, including those to seeds. Unmapped addresses
    /// are dialled unchanged. Errors and shard maps keep the advertised addresses.
    pub fn address_map(mut self, map: impl AddressMap) -> Builder {
        self.address_map = Some(Arc::new(map));
        self
    }

    /// Breaks the client on purpose: each attempt of a write gets a new request id, so a retry may
    /// be applied twice. Test harnesses use it to prove that they detect duplicates.
    #[doc(hidden)]
    pub fn unsafe_fresh_request_ids_for_tests(mut self) -> Builder {
        self.settings.fresh_request_ids = true;
        self
    }

    /// Breaks the client on purpose: the near cache keeps an answer although its key changed during
    /// the read. Test harnesses use it to prove that they detect stale reads.
    #[doc(hidden)]
    pub fn unsafe_keep_changed_for_tests(mut self) -> Builder {
        self.settings.cache.keeps_changed = true;
        self
    }

    /// Lets a command connect to a standby or a retired cluster. Such a client stays with the first
    /// cluster that answers, so its seeds must be of one cluster. Not a stable API.
    #[doc(hidden)]
    pub fn any_role(mut self) -> Builder {
        self.any_role = true;
        self
    }

    /// Seeds all random choices, for simulations. These include the client id, so two clients of
    /// one cluster must never share a seed: the cluster would treat one's writes as retries of the
    /// other's. The near cache and the locks of a seeded client ignore the wall clock.
    pub fn seed(mut self, seed: u64) -> Builder {
        self.seed = Some(seed);
        self.settings.cache.ignores_wall_clock = true;
        self
    }

    /// Creates the client without waiting for a node. Calls wait for one within their timeouts, so
    /// services may start in any order. Fails if the credentials or the token are unusable. Must be
    /// called within a tokio runtime.
    pub fn connect_lazy(self) -> Result<Client, Error> {
        self.check()?;
        let mut rng = match self.seed {
            Some(seed) => StdRng::seed_from_u64(seed),
            None => system_rng()?,
        };
        // Not from `rng`, whose seed a caller may fix.
        let id_secret = system_rng()?.next_u64();
        // On the wire, 0 means no client.
        let session = Arc::new(Session::new(rng.next_u64().max(1)));
        let tasks = Tasks { tracker: TaskTracker::new(), stop: CancellationToken::new() };
        let renewal = self.load_credentials(&tasks)?;
        let connect_timeout = self.effective_connect_timeout();
        let net = match self.address_map {
            Some(map) => Arc::new(MappedNet { net: self.net, map }),
            None => self.net,
        };
        let mut dialer = Dialer::new(net, &self.name, connect_timeout, renewal, id_secret);
        dialer.any_role = self.any_role;
        dialer.connect_timeout_max = self.connect_timeout.unwrap_or(CONNECT_TIMEOUT_MAX);
        let pool = Pool::new(dialer, self.in_flight_max, tasks.clone());
        let attempt_timeout = self.settings.attempt_timeout;
        let mut watcher =
            MapWatcher::new(pool, session, self.seeds, attempt_timeout, rng.next_u64());
        (watcher.distance, watcher.is_seeded) = (self.distance, self.seed.is_some());
        if let Some(cluster) = self.earlier {
            watcher.rejoin(cluster);
        }
        let driver = Arc::new(Driver::new(watcher, self.settings, tasks));
        let keyspace = Arc::from(DEFAULT_KEYSPACE_NAME);
        let consistency = Consistency::default();
        let (timeout, any_replica) = (None, false);
        let context = CallContext { driver, keyspace, timeout, consistency, any_replica };
        Ok(Client { default: Keyspace { context } })
    }

    /// Creates the client and waits up to the operation timeout for the first shard map. Fails
    /// without waiting if no seed gives one and a seed refuses this client, speaks no TLS, or has
    /// an unacceptable certificate.
    pub async fn connect(self) -> Result<Client, Error> {
        let deadline = Instant::now() + self.settings.operation_timeout;
        let client = self.connect_lazy()?;
        client.ready_by(deadline).await?;
        Ok(client)
    }

    /// Reads the credentials, if there are any, and starts the task that follows their files.
    fn load_credentials(&self, tasks: &Tasks) -> Result<Option<Arc<Renewal>>, Error> {
        let Some(credentials) = self.credentials.clone() else { return Ok(None) };
        let (renewal, reader) =
            Renewal::load(credentials, self.token.clone()).map_err(Error::invalid)?;
        tasks.tracker.spawn(tasks.stop.clone().run_until_cancelled_owned(reader.run()));
        Ok(Some(renewal))
    }

    fn effective_connect_timeout(&self) -> Duration {
        self.connect_timeout.unwrap_or(match self.credentials {
            Some(_) => TLS_CONNECT_TIMEOUT,
            None => CONNECT_TIMEOUT,
        })
    }

    fn check(&self) -> Result<(), Error> {
        if self.token.is_some() && self.credentials.is_none() {
            return Err(Error::invalid(
                "a token is never sent in plain text: also give credentials, at least a file \
                 with the certificate of the nodes' CA",
            ));
        }
        if self.seeds.is_empty() {
            return Err(Error::invalid("no seeds: name at least one node as host:port"));
        }
        if let Some(seed) = self.seeds.iter().find(|seed| !Dialer::is_address(seed)) {
            return Err(Error::invalid(format!("seed {seed:?} is not host:port")));
        }
        if !(1..=PIPELINE_IN_FLIGHT_MAX).contains(&self.in_flight_max) {
            return Err(Error::invalid(format!(
                "max_in_flight_per_node is {}, must be 1 to {PIPELINE_IN_FLIGHT_MAX}",
                self.in_flight_max
            )));
        }
        let settings = &self.settings;
        if settings.cache.bytes_max == Some(0) {
            return Err(Error::invalid("near_cache is 0 bytes: omit it for no cache"));
        }
        let timeouts = [
            ("operation_timeout", settings.operation_timeout),
            ("attempt_timeout", settings.attempt_timeout),
            ("connect_timeout", self.effective_connect_timeout()),
        ];
        if let Some((name, _)) = timeouts.iter().find(|(_, timeout)| timeout.is_zero()) {
            return Err(Error::invalid(format!("{name} is zero")));
        }
        let is_visible = |byte: u8| (0x20..0x7f).contains(&byte);
        if self.name.is_empty() || !self.name.bytes().all(is_visible) {
            return Err(Error::invalid("name must be visible ASCII"));
        }
        Ok(())
    }
}

fn without_scheme(seed: String) -> String {
    match SEED_SCHEMES.iter().find_map(|scheme| seed.strip_prefix(*scheme)) {
        Some(address) => address.trim_end_matches('/').to_owned(),
        None => seed,
    }
}

/// Seeds a generator from the operating system. A fork copies the state of the thread's generator,
/// and the cluster would take the writes of two processes with one id for each other's retries.
fn system_rng() -> Result<StdRng, Error> {
    StdRng::try_from_rng(&mut SysRng).map_err(|error| {
        let message = format!("the operating system gave no random bytes for a client id: {error}");
        Error::unsent(ErrorKind::Internal, message)
    })
}
