//! Holds the credentials in use and the revoked keys, and replaces the credentials when their files
//! change.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use coracle_proto::credentials::{CertificateInfo, Sha256};
use coracle_server_base::clock::Clock;
use coracle_server_base::config::Config;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::channel::Verified;
use super::files::{Credentials, Files};
use super::trust::{CHAIN_MAX, Trust, ValidChain};
use crate::jwt::Login;

/// Interval between reads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Time after a renewal within which nodes replace their connections; see `transport::renewal`. A
/// fixed time, because the thief of a key could keep a connection open to delay its revocation.
const REPLACEMENT_TIME: Duration = Duration::from_secs(5);
/// Client handshakes that the node works on at a time. Further ones wait, so that a wave of
/// reconnects leaves CPU time for requests.
const HANDSHAKES_MAX: usize = 128;

/// A node's credentials and the CAs that it trusts.
pub struct Tls {
    files: Files,
    is_required: bool,
    pub(crate) issuer_login: Option<Login>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) credentials: ArcSwap<Credentials>,
    revoked: ArcSwap<BTreeSet<Sha256>>,
    /// Notified after the credentials or the revoked keys have changed.
    pub(super) changes: watch::Sender<()>,
    pub(super) handshakes: Semaphore,
    rejected: Mutex<Option<String>>,
    /// Hash of the key that the last renewal replaced, and the time of that.
    replaced: Mutex<Option<(Sha256, Instant)>>,
    /// The certificates of open client connections; `limits.connections` bounds them.
    clients: Mutex<Vec<OpenClient>>,
}

/// The credentials that a node uses.
#[derive(Clone, Debug)]
pub struct TlsStatus {
    /// The node's certificate.
    pub certificate: CertificateInfo,
    /// Key hash of the CA that signed it.
    pub authority: Sha256,
    /// The CAs that may sign nodes' certificates.
    pub trusted: Vec<CertificateInfo>,
    /// The CAs that the node's chain needs, and the trusted ones that callers depend on.
    pub cas_in_use: Vec<CertificateInfo>,
    /// Subject of a CA that is in `tls.client_ca` and in `tls.credentials`, and so can make nodes.
    pub shared_ca: Option<String>,
    /// Why the files are not in use, if they have changed.
    pub rejected: Option<String>,
    /// Hash of the previous key, while connections to other nodes may still use it.
    pub previous_key: Option<Sha256>,
}

impl TlsStatus {
    /// Returns the node's certificate, or a CA in use if that ends earlier.
    pub fn first_to_end(&self) -> &CertificateInfo {
        let all = [&self.certificate].into_iter().chain(&self.cas_in_use);
        all.min_by_key(|info| info.expires_at_ms.unwrap_or(u64::MAX)).unwrap_or(&self.certificate)
    }
}

#[derive(Clone)]
struct OpenClient {
    verified: Weak<Verified>,
    chain: Arc<[CertificateDer<'static>]>,
    verified_at_ms: u64,
}

impl OpenClient {
    /// Repeats the verification as of its original time, so that expiry stays a cause of its own.
    fn verify_again(&self, trust: &Trust) {
        if let Some(verified) = self.verified.upgrade() {
            let valid = trust.verify_client(&self.chain, self.verified_at_ms);
            verified.set_trusted(valid.is_ok_and(|valid| valid.is_node || !verified.is_node));
        }
    }
}

impl Tls {
    /// Loads `tls.credentials`; `None` if it is not set. Blocks. The error names the file, the
    /// cause and the remedy.
    pub fn load(
        config: &Config,
        fs: Arc<dyn Fs>,
        clock: Arc<dyn Clock>,
    ) -> Result<Option<Arc<Tls>>, String> {
        let Some(credentials) = config.tls.credentials.clone() else { return Ok(None) };
        let node_name = ServerName::try_from(config.tls.node_name.clone())
            .map_err(|error| format!("tls.node_name: {error}"))?;
        let login =
            |file| Login { host: config.tls.issuer_token_host.clone(), file, fs: fs.clone() };
        let issuer_login = config.tls.issuer_token.clone().map(login);
        let files = Files { credentials, client_ca: config.tls.client_ca.clone(), node_name, fs };
        let credentials = files.validate(&files.read()?, &clock)?;
        Ok(Some(Arc::new(Tls {
            files,
            is_required: !config.listen.insecure,
            issuer_login,
            clock,
            credentials: ArcSwap::from_pointee(credentials),
            revoked: ArcSwap::default(),
            changes: watch::Sender::new(()),
            handshakes: Semaphore::new(HANDSHAKES_MAX),
            rejected: Mutex::default(),
            replaced: Mutex::default(),
            clients: Mutex::default(),
        })))
    }

    /// Returns whether the node refuses plain text, which it does unless `listen.insecure` is set.
    pub fn is_required(&self) -> bool {
        self.is_required
    }

    /// Describes the credentials in use.
    pub fn status(&self) -> TlsStatus {
        let credentials = self.credentials.load();
        let replaced = self.replaced.lock().filter(|(_, at)| at.elapsed() < REPLACEMENT_TIME);
        let mut cas_in_use = credentials.own.cas.clone();
        let others = credentials.trust.cas_in_use().filter(|ca| !credentials.own.cas.contains(ca));
        cas_in_use.extend(others.cloned());
        TlsStatus {
            cas_in_use,
            shared_ca: credentials.trust.shared_ca().map(|ca| ca.subject.clone()),
            previous_key: replaced.map(|(key, _)| key),
            certificate: credentials.own.info.clone(),
            authority: credentials.own.authority,
            trusted: credentials.trust.node_cas.iter().map(|ca| ca.info.clone()).collect(),
            rejected: self.rejected.lock().clone(),
        }
    }

    /// Replaces the hashes of the revoked keys. Connections to nodes with such a key close.
    pub fn set_revoked(&self, keys: BTreeSet<Sha256>) {
        if **self.revoked.load() != keys {
            self.revoked.store(Arc::new(keys));
            self.changes.send_replace(());
        }
    }

    pub(super) fn is_revoked(&self, certificate: &CertificateInfo) -> bool {
        self.revoked.load().contains(&certificate.key_hash)
    }

    /// Calls [`Tls::reload`] every ten seconds, off the async threads, until `stop`.
    pub async fn keep_reloading(self: Arc<Self>, exec: Arc<dyn Exec>, stop: CancellationToken) {
        let reloading = async {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                let (tls, (running, finished)) = (self.clone(), oneshot::channel::<()>());
                exec.blocking(Box::new(move || {
                    tls.reload();
                    drop(running);
                }));
                // A file system that hangs must not collect a thread every interval.
                let _ = finished.await;
            }
        };
        let _: Option<()> = stop.run_until_cancelled(reloading).await;
    }

    /// Reads the files, and uses them if they have changed and the CAs in use trust their
    /// certificate. Otherwise warns once, and keeps the credentials in use. Blocks; calls must not
    /// overlap.
    pub fn reload(&self) {
        let rejected = self.try_reload().err();
        let before = std::mem::replace(&mut *self.rejected.lock(), rejected.clone());
        if let Some(why) = rejected.filter(|why| before.as_ref() != Some(why)) {
            tracing::warn!(why, "keeping the credentials in use: their files have become unusable");
        }
    }

    fn try_reload(&self) -> Result<(), String> {
        let (content, old) = (self.files.read()?, self.credentials.load_full());
        if content.hash() == old.content {
            return Ok(());
        }
        let new = Arc::new(self.files.validate(&content, &self.clock)?);
        let name = self.files.name();
        old.trust.verify_node(&new.configs.identity.cert, self.clock.now_ms()).map_err(|defect| {
            format!(
                "{name}: {defect}. Copy this cluster's node.pem; change the CA with `coracle cert \
                 rotate`, or restart the node to use the files as they are"
            )
        })?;
        if self.is_revoked(&new.own.info) {
            return Err(format!("{name}: its key is revoked. Run `coracle cert node HOST…`"));
        }
        *self.replaced.lock() = Some((old.own.info.key_hash, Instant::now()));
        self.credentials.store(new.clone());
        self.changes.send_replace(());
        tracing::info!(
            key = %new.own.info.key_hash, authority = %new.own.authority, "using new credentials"
        );
        // Copy the list, so that handshakes do not wait for the signature checks.
        let clients = self.clients.lock().clone();
        clients.iter().for_each(|client| client.verify_again(&new.trust));
        Ok(())
    }

    /// Verifies a client's chain, and keeps [`Verified::is_trusted`] current while the result
    /// lives. The caller must have checked that the client has the key.
    pub fn verify_client(
        &self,
        chain: &[CertificateDer<'static>],
    ) -> Result<Arc<Verified>, String> {
        let chain: Arc<[_]> = chain.iter().take(CHAIN_MAX).cloned().collect();
        loop {
            let (credentials, verified_at_ms) = (self.credentials.load_full(), self.clock.now_ms());
            let valid = credentials.trust.verify_client(&chain, verified_at_ms);
            let ValidChain { info, is_node, authority, expires_at_ms, .. } =
                valid.map_err(|defect| defect.cause)?;
            let verified = Arc::new(Verified::new(info, is_node, authority, expires_at_ms));
            let mut clients = self.clients.lock();
            // A reload in the meantime may have copied the list already.
            if !Arc::ptr_eq(&credentials, &self.credentials.load_full()) {
                continue;
            }
            if clients.len() == clients.capacity() {
                clients.retain(|client| client.verified.strong_count() > 0);
                let open = clients.len();
                clients.reserve(open);
            }
            clients.push(OpenClient { verified: Arc::downgrade(&verified), chain, verified_at_ms });
            return Ok(verified);
        }
    }
}
