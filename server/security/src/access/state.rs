//! Holds a node's copy of the policy, stores it, and turns credentials into rights.
//!
//! Without a policy, a node that requires TLS serves only nodes; so does any node whose stored
//! policy is damaged. Other nodes are open, as they were before a policy existed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::{self, AccessMode};
use coracle_server_base::clock::{PeerClocks, RealClock};
use coracle_server_base::metrics::{Build, Metrics};
use coracle_server_base::shard_map::MapCache;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::file;
use super::grant::{Grants, Need};
use super::prepared::{PreparedPolicy, Protection, Rejection};
use super::principal::{ANYONE, Patterns};
use super::refusals::{Refusals, Subject};
use super::rights::{Credential, Rights};
use super::usage::{CallerKey, Usage};
use crate::audit::{Audit, Destination};
use crate::jwt::Login;
use crate::limit::Limits;
use crate::tls::{Channel, Tls};

/// Maximum weight of the cached rights: 8,192 credentials with few grants, or 131,072 grants.
/// Beyond it, random ones are dropped, and their credentials are verified again at their next call.
const CACHE_WEIGHT_MAX: usize = 8_192;
/// How long a JWT with an unknown key gets a retryable error after the node first saw it: the time
/// in which the controller learns of it, and fetches and distributes the issuer's keys. It is below
/// a client's default timeout, so that a foreign JWT ends with its cause.
const KEY_FETCH_TIME: Duration = Duration::from_secs(8);
/// Time after which such a JWT counts as new again, and causes further fetches.
const UNKNOWN_JWT_TIME: Duration = Duration::from_secs(60);
/// Maximum such JWTs that the node remembers. Further ones count as new at every request.
const UNKNOWN_JWTS_MAX: usize = 1_024;

/// Dependencies of [`Access`].
pub struct AccessParts {
    /// The node's settings.
    pub protection: Protection,
    /// Its credentials.
    pub tls: Option<Arc<Tls>>,
    /// Its `storage.forget_after`.
    pub forget_after: Duration,
    /// Its data directory.
    pub dir: PathBuf,
    /// Files.
    pub fs: Arc<dyn Fs>,
    /// Blocking work.
    pub exec: Arc<dyn Exec>,
    /// Cluster time, so that one wrong clock lets no credential expire.
    pub clocks: Arc<PeerClocks>,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// The shard map, which says whose keys the audit log may hold.
    pub map: Arc<MapCache>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

impl AccessParts {
    /// Returns the parts of a node without credentials and audit log. For test harnesses.
    pub fn plain(fs: Arc<dyn Fs>, exec: Arc<dyn Exec>, dir: PathBuf) -> AccessParts {
        let audit = Audit::new(Destination::Off, fs.clone(), exec.clone(), Arc::new(RealClock));
        AccessParts {
            protection: Protection::default(),
            tls: None,
            forget_after: Duration::MAX,
            dir,
            fs,
            exec,
            clocks: Arc::new(PeerClocks::new(Arc::new(RealClock))),
            audit: audit.expect("no file is opened"),
            map: MapCache::new(),
            metrics: Metrics::new(&Build::default()),
        }
    }
}

/// The policy in force, with the rights made from it.
struct Current {
    generation: u64,
    prepared: Arc<PreparedPolicy>,
    /// False while `prepared` only stands in for a policy.
    is_received: bool,
    serves_only_nodes: bool,
    /// Number of nodes that share the limits.
    nodes: usize,
    /// By the hash of credential and source.
    cache: Mutex<RightsCache>,
}

#[derive(Default)]
struct RightsCache {
    entries: BTreeMap<Sha256, Arc<Rights>>,
    weight: usize,
}

impl RightsCache {
    fn insert(&mut self, key: Sha256, rights: Arc<Rights>) {
        let weight = |rights: &Rights| 1 + rights.grants.count() / 16;
        self.weight += weight(&rights);
        while self.weight > CACHE_WEIGHT_MAX {
            // The keys are hashes, so the next one is a random one.
            let next = self.entries.range(key..).chain(&self.entries).next().map(|(key, _)| *key);
            let Some(dropped) = next.and_then(|next| self.entries.remove(&next)) else { break };
            self.weight -= weight(&dropped);
        }
        self.weight -= self.entries.insert(key, rights).map_or(0, |replaced| weight(&replaced));
    }
}

/// Access control of one node.
pub struct Access {
    pub(super) parts: AccessParts,
    pub(super) usage: Usage,
    limits: Arc<Limits>,
    current: ArcSwap<Current>,
    /// That of `current`, cheaper to read.
    generation: AtomicU64,
    /// Serializes changes of `current`.
    installing: Mutex<()>,
    /// The revision on disk plus one, or 0.
    stored: Arc<AtomicU64>,
    is_storing: Arc<tokio::sync::Mutex<()>>,
    is_member: AtomicBool,
    /// When the node first saw each JWT with an unknown key, by its hash. Neither issuer nor `kid`
    /// would do: a stray JWT can share both with one whose key is published later.
    unknown_since: Mutex<BTreeMap<Sha256, Instant>>,
    /// Issuers with unknown keys that the controller has not collected yet.
    unknown_keys: Mutex<BTreeSet<String>>,
}

impl Access {
    /// Reads the stored policy. Blocks on disk I/O.
    pub fn open(parts: AccessParts) -> Arc<Access> {
        let path = parts.dir.join(file::NAME);
        let read = file::read(&*parts.fs, &path);
        if let Err(why) = &read {
            let file = path.display();
            tracing::error!(%file, why, "serving only nodes until the controller sends the policy");
        }
        let serves_only_nodes = read.is_err() || parts.protection.requires_tls();
        let current = Current {
            generation: 0,
            prepared: Arc::new(PreparedPolicy::new(v1::Policy::default())),
            is_received: false,
            serves_only_nodes,
            nodes: 1,
            cache: Mutex::default(),
        };
        let policy = read.ok().flatten();
        let stored = policy.as_ref().map_or(0, |policy| policy.revision + 1);
        let access = Arc::new(Access {
            parts,
            usage: Usage::default(),
            limits: Limits::new(),
            current: ArcSwap::from_pointee(current),
            generation: AtomicU64::new(0),
            installing: Mutex::default(),
            stored: Arc::new(AtomicU64::new(stored)),
            is_storing: Arc::default(),
            is_member: AtomicBool::new(false),
            unknown_since: Mutex::default(),
            unknown_keys: Mutex::default(),
        });
        access.install(policy, 1);
        access
    }

    /// Notes that the node is in a cluster.
    pub fn set_node(&self, node: u64) {
        self.parts.audit.set_node(node);
        self.is_member.store(true, Ordering::Relaxed);
    }

    /// Returns how the node protects its ports.
    pub fn protection(&self) -> Protection {
        self.parts.protection
    }

    /// Returns the token with which this node fetches issuers' keys.
    pub fn issuer_login(&self) -> Option<&Login> {
        self.parts.tls.as_ref()?.issuer_login.as_ref()
    }

    /// Returns the rate limits and quotas.
    pub fn limits(&self) -> &Arc<Limits> {
        &self.limits
    }

    /// Returns the policy in force.
    pub fn policy(&self) -> Arc<v1::Policy> {
        self.current.load().prepared.policy.clone()
    }

    /// Returns whether the policy in force is the cluster's latest as far as this node knows.
    pub(super) fn has_policy(&self) -> bool {
        self.current.load().is_received
    }

    /// Returns the mode in force.
    pub fn mode(&self) -> AccessMode {
        self.current.load().prepared.mode()
    }

    /// Puts `policy` in force unless a newer one is, and divides the limits among `nodes`.
    pub fn install(&self, policy: Option<v1::Policy>, nodes: usize) {
        let _only_one = self.installing.lock();
        let old = self.current.load_full();
        let is_newer =
            |new: &v1::Policy| !old.is_received || new.revision > old.prepared.policy.revision;
        let (prepared, is_new) = match policy.filter(is_newer) {
            Some(policy) => (Arc::new(PreparedPolicy::new(policy)), true),
            None if nodes != old.nodes => (old.prepared.clone(), false),
            None => return,
        };
        self.limits.configure(&prepared.policy.limits, nodes);
        if let Some(tls) = &self.parts.tls {
            tls.set_revoked(prepared.revoked.clone());
        }
        let generation = old.generation + 1;
        self.current.store(Arc::new(Current {
            generation,
            prepared,
            is_received: old.is_received || is_new,
            serves_only_nodes: old.serves_only_nodes && !is_new,
            nodes,
            cache: Mutex::default(),
        }));
        self.generation.store(generation, Ordering::Release);
    }

    /// Returns the revision that the node would start with; `None` if it has stored none.
    pub fn stored_revision(&self) -> Option<u64> {
        self.stored.load(Ordering::Acquire).checked_sub(1)
    }

    /// Stores the policy in force, if it is not stored yet. A failure is logged.
    pub async fn store(&self) {
        // The write holds this, so a hung disk blocks one thread however often this is called.
        let writing = self.is_storing.clone().lock_owned().await;
        let current = self.current.load_full();
        let policy = current.prepared.policy.clone();
        if !current.is_received || self.stored_revision() >= Some(policy.revision) {
            return;
        }
        let (fs, path) = (self.parts.fs.clone(), self.parts.dir.join(file::NAME));
        let (stored, (done, written)) = (self.stored.clone(), tokio::sync::oneshot::channel());
        // A cluster that never had a policy needs no file, unless its lack would refuse clients.
        let is_needed = policy.revision > 0 || self.parts.protection.has_credentials;
        self.parts.exec.blocking(Box::new(move || {
            let is_needed = is_needed || fs.exists(&path);
            match is_needed.then(|| file::write(&*fs, &path, &policy)) {
                Some(Err(error)) => tracing::warn!(%error, "failed to store the access policy"),
                _ => stored.store(policy.revision + 1, Ordering::Release),
            }
            drop(writing);
            let _ = done.send(());
        }));
        let _ = written.await;
    }

    /// Returns the issuers whose JWTs have named unknown keys since the last call.
    pub fn take_unknown_keys(&self) -> Vec<String> {
        std::mem::take(&mut *self.unknown_keys.lock()).into_iter().collect()
    }

    /// Describes the node's settings, and its callers if requested.
    pub fn report(&self, with_callers: bool) -> v1::NodeUsage {
        let tls = self.parts.tls.as_ref().map(|tls| tls.status());
        let bytes = |hash: Sha256| Bytes::copy_from_slice(&hash.0);
        let previous_key = tls.as_ref().and_then(|tls| tls.previous_key);
        let trusted = tls.iter().flat_map(|tls| &tls.trusted);
        let callers = if with_callers { self.usage.report() } else { Vec::new() };
        v1::NodeUsage {
            revision: self.stored_revision(),
            insecure: self.parts.protection.insecure,
            key_hash: tls.as_ref().map(|tls| bytes(tls.certificate.key_hash)).unwrap_or_default(),
            previous_key_hash: previous_key.map(bytes).unwrap_or_default(),
            authority: tls.as_ref().map(|tls| bytes(tls.authority)).unwrap_or_default(),
            trusted: trusted.map(|authority| bytes(authority.key_hash)).collect(),
            forget_after_ms: self.parts.forget_after.as_millis() as u64,
            callers: callers.into_iter().map(|(caller, _)| caller).collect(),
            ..Default::default()
        }
    }
}

/// Authentication.
impl Access {
    /// Returns whether the rights of this connection may still be used.
    pub(super) fn is_current(&self, rights: &Rights, channel: &Channel) -> bool {
        let credential = &rights.credential;
        let is_trusted = || matches!(channel.certificate(), Some(Ok(it)) if it.is_trusted());
        rights.generation == self.generation.load(Ordering::Acquire)
            && credential.expires_at_ms.is_none_or(|end| self.parts.clocks.cluster_ms() < end)
            && (credential.authority.is_none() || is_trusted())
    }

    /// Returns the rights of a connection and its `authorization` header. A refusal is counted and
    /// audited under `action`.
    pub(super) fn authenticate(
        &self,
        action: &'static str,
        channel: &Channel,
        header: Option<&[u8]>,
    ) -> Result<Arc<Rights>, Fault> {
        let current = self.current.load();
        let key = cache_key(channel, header);
        let cached = current.cache.lock().entries.get(&key).cloned();
        if let Some(rights) = cached.filter(|it| self.is_current(it, channel)) {
            return Ok(rights);
        }
        let credential = self.identify(&current, channel, header).map_err(|fault| {
            let subject =
                Subject { action, principal: ANYONE, source: channel.source(), keyspace: None };
            self.refusals().report(subject, fault)
        })?;
        let rights = Arc::new(self.new_rights(&current, credential, channel));
        current.cache.lock().insert(key, rights.clone());
        Ok(rights)
    }

    /// Returns whether a credential would meet `need` if `policy` were in force.
    pub(super) fn passes_under(
        &self,
        policy: v1::Policy,
        (channel, header): (&Channel, Option<&[u8]>),
        need: &Need<'_>,
    ) -> bool {
        let other = Current {
            generation: 0,
            prepared: Arc::new(PreparedPolicy::new(policy)),
            is_received: true,
            serves_only_nodes: false,
            nodes: 1,
            cache: Mutex::default(),
        };
        match self.identify(&other, channel, header) {
            Ok(credential) => self.new_rights(&other, credential, channel).passes(need),
            // An issuer's key may only not have been fetched yet.
            Err(fault) => fault.reason != Reason::Unauthenticated,
        }
    }

    fn identify(
        &self,
        current: &Current,
        channel: &Channel,
        header: Option<&[u8]>,
    ) -> Result<Credential, Fault> {
        let (prepared, protection) = (&current.prepared, self.parts.protection);
        if protection.requires_tls() && !channel.is_encrypted() {
            let message = "this node wants TLS: give the client credentials, made by coracle \
                           cert client NAME";
            return Err(Fault::new(Reason::Unauthenticated, message));
        }
        // In a cluster without tokens that needs no credentials, the header is meant for a proxy.
        let is_for_proxy = !protection.requires_tls() && !prepared.knows_tokens();
        let header = header.filter(|_| !is_for_proxy);
        let now_ms = self.parts.clocks.cluster_ms();
        let verified = match (header, channel.certificate()) {
            (Some(_), _) if current.serves_only_nodes => Ok(Credential::default()),
            (Some(header), _) => prepared.verify_bearer(header, now_ms),
            (None, Some(Ok(certificate))) => prepared.verify_certificate(certificate, now_ms),
            (None, Some(Err(why))) => Err(Rejection::Invalid(why.clone())),
            (None, None) => Ok(Credential::default()),
        };
        match verified {
            Ok(credential) if current.serves_only_nodes && !credential.is_node => {
                Err(self.no_policy())
            }
            Ok(credential) => Ok(credential),
            Err(Rejection::Invalid(why)) => Err(Fault::new(Reason::Unauthenticated, why)),
            Err(Rejection::UnknownKey(issuer)) => {
                Err(self.unknown_key(prepared, issuer, header.unwrap_or_default()))
            }
        }
    }

    fn no_policy(&self) -> Fault {
        match self.is_member.load(Ordering::Relaxed) {
            // Like a starting node's error, this sends clients to another node.
            true => Fault::new(
                Reason::NotLeader,
                "this node waits for the cluster's access policy: try another node",
            ),
            false => Fault::new(
                Reason::NotInitialized,
                "this node has no cluster yet and serves only a node's certificate: coracle \
                 status --credentials node.pem names the next step",
            ),
        }
    }

    /// Asks the controller for an issuer's keys, and builds the error until they arrive.
    fn unknown_key(&self, prepared: &PreparedPolicy, issuer: String, header: &[u8]) -> Fault {
        let cause = format!("the JWT is signed by a key that is not known for issuer {issuer}");
        if prepared.policy.issuers.iter().any(|known| known.name == issuer && known.fixed_keys) {
            let next = format!("coracle access issuer set {issuer} --jwks FILE");
            return Fault::new(Reason::Unauthenticated, format!("{cause}; if it is new: {next}"));
        }
        if self.unknown_for(Sha256::of(header)) >= KEY_FETCH_TIME {
            let message = format!(
                "{cause}: it comes from another issuer with the same \"iss\", unless coracle \
                 doctor shows that keys cannot be fetched"
            );
            return Fault::new(Reason::Unauthenticated, message);
        }
        self.unknown_keys.lock().insert(issuer);
        Fault::new(Reason::NoQuorum, format!("{cause}; its keys are being fetched"))
            .with_retry_after(Duration::from_millis(250))
    }

    /// Returns how long ago the node first saw this JWT.
    fn unknown_for(&self, jwt: Sha256) -> Duration {
        let (mut unknown_since, now) = (self.unknown_since.lock(), Instant::now());
        unknown_since.retain(|_, since| now - *since < UNKNOWN_JWT_TIME);
        if unknown_since.len() < UNKNOWN_JWTS_MAX {
            unknown_since.entry(jwt).or_insert(now);
        }
        unknown_since.get(&jwt).map_or(Duration::ZERO, |since| now - *since)
    }

    fn new_rights(&self, current: &Current, credential: Credential, channel: &Channel) -> Rights {
        let (prepared, protection) = (&current.prepared, self.parts.protection);
        let principals = &credential.principals;
        let is_stranger = principals.is_empty() && protection.requires_tls();
        let patterns = Patterns::of(principals);
        let grants = Grants::of(prepared.grants_of(&patterns));
        let account = self.limits.account(|pattern| patterns.contains(pattern));
        let counters = self.usage.of(CallerKey {
            principal: credential.name().to_owned(),
            plain_text: !channel.is_encrypted(),
            authority: credential.authority,
        });
        Rights {
            generation: current.generation,
            source: channel.source().map(str::to_owned),
            is_encrypted: channel.is_encrypted(),
            mode: if is_stranger { AccessMode::Enforced } else { prepared.mode() },
            guards_policy: protection.has_credentials,
            grants,
            audited: prepared.audited.clone(),
            account,
            counters,
            refusals: self.refusals(),
            map: self.parts.map.clone(),
            credential,
        }
    }

    fn refusals(&self) -> Refusals {
        Refusals { audit: self.parts.audit.clone(), metrics: self.parts.metrics.clone() }
    }
}

/// Hashes everything that rights depend on besides the policy.
fn cache_key(channel: &Channel, header: Option<&[u8]>) -> Sha256 {
    let mut input = Vec::with_capacity(256);
    let mut add = |part: &[u8]| {
        input.extend(part.len().to_be_bytes());
        input.extend(part);
    };
    let has_certificate = channel.certificate().map_or(0, |it| 1 + u8::from(it.is_ok()));
    add(&[channel.is_encrypted().into(), header.is_some().into(), has_certificate]);
    add(channel.source().unwrap_or_default().as_bytes());
    add(header.unwrap_or_default());
    if let Some(Ok(certificate)) = channel.certificate() {
        add(&[certificate.is_node.into()]);
        add(&certificate.info.key_hash.0);
        add(&certificate.authority.0);
        add(&certificate.expires_at_ms.unwrap_or(0).to_be_bytes());
        certificate.info.names.iter().for_each(|name| add(name.as_bytes()));
    }
    Sha256::of(&input)
}
