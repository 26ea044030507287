//! Keeps a client's credentials current: reads their files again, periodically and on request, and
//! publishes each usable change as a new generation.
//!
//! One task does all reading, so any number of refused calls share one read, and a file system that
//! hangs blocks one thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::metadata::AsciiMetadataValue;

use crate::credentials::{Credentials, Pem, Token, has_all_parts};
use crate::tls::Tls;

/// Time between reads that no refusal requested.
const READ_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum pause between reads, so that a client that is always refused does not spin.
const READ_PAUSE: Duration = Duration::from_millis(50);

/// How long changed files must stay the same before they count. Their writer may not have finished.
const SETTLE_TIME: Duration = Duration::from_millis(10);

/// Maximum repeated reads of files that keep changing. Beyond it, the old contents stay in use.
const SETTLE_READS_MAX: usize = 5;

/// Maximum wait of a call for a read. Beyond it, the call goes on as if nothing had changed.
const READ_WAIT_MAX: Duration = Duration::from_millis(500);

/// The credentials that new connections use.
#[derive(Clone)]
pub(crate) struct Secrets {
    /// Number of changes since the client was created.
    pub(crate) generation: u64,
    pub(crate) tls: Tls,
    /// The `authorization` header, if the client has a token.
    pub(crate) authorization: Option<AsciiMetadataValue>,
}

/// The current credentials, shared by the calls and the [`Reader`].
pub(crate) struct Renewal {
    current: watch::Sender<Secrets>,
    /// Whether any credential is in a file that can change.
    has_files: bool,
    read_wanted: Notify,
    reads_started: AtomicU64,
    reads_finished: watch::Sender<u64>,
}

/// The task that reads the files again.
pub(crate) struct Reader {
    renewal: Arc<Renewal>,
    files: Arc<Files>,
    /// The result of the last read, usable or not. So each change is parsed and logged once.
    seen: Contents,
}

/// The credentials that can change.
struct Files {
    credentials: Option<Credentials>,
    token: Option<Token>,
}

/// The result of reading [`Files`].
#[derive(PartialEq)]
struct Contents {
    pem: Option<Result<Pem, String>>,
    token: Option<Result<String, String>>,
}

impl Renewal {
    /// Reads the credentials for the first time. The error gives file, cause and remedy. Blocks.
    pub(crate) fn load(
        credentials: Credentials,
        token: Option<Token>,
    ) -> Result<(Arc<Renewal>, Reader), String> {
        let pem = credentials.read()?;
        let tls = configure(&credentials, &pem)?;
        let text = token.as_ref().map(Token::read).transpose()?;
        let authorization = text.as_deref().map(bearer);
        let files = Files {
            credentials: Some(credentials).filter(Credentials::is_renewable),
            token: token.filter(Token::is_renewable),
        };
        let seen = Contents {
            pem: files.credentials.is_some().then_some(Ok(pem)),
            token: text.filter(|_| files.token.is_some()).map(Ok),
        };
        let renewal = Arc::new(Renewal {
            current: watch::Sender::new(Secrets { generation: 0, tls, authorization }),
            has_files: files.credentials.is_some() || files.token.is_some(),
            read_wanted: Notify::new(),
            reads_started: AtomicU64::new(0),
            reads_finished: watch::Sender::new(0),
        });
        Ok((renewal.clone(), Reader { renewal, files: Arc::new(files), seen }))
    }

    pub(crate) fn secrets(&self) -> Secrets {
        self.current.borrow().clone()
    }

    pub(crate) fn generation(&self) -> u64 {
        self.current.borrow().generation
    }

    /// Completes when the credentials are newer than `generation`.
    pub(crate) async fn renewed(&self, generation: u64) {
        let mut current = self.current.subscribe();
        let renewed = current.wait_for(|secrets| secrets.generation > generation).await;
        drop(renewed.expect("the sender lives as long as the renewal"));
    }

    /// Requests a read without waiting for it.
    pub(crate) fn request_read(&self) {
        self.read_wanted.notify_one();
    }

    /// Returns whether the credentials are newer than `generation`, if necessary after a read.
    pub(crate) async fn renew(&self, generation: u64, until: Instant) -> bool {
        if self.has_files && self.generation() == generation {
            // A read in progress may have missed the change.
            let started = self.reads_started.load(Ordering::SeqCst);
            self.request_read();
            let mut finished = self.reads_finished.subscribe();
            let is_done = |finished: &u64| *finished > started || self.generation() > generation;
            let until = until.min(Instant::now() + READ_WAIT_MAX);
            drop(timeout_at(until, finished.wait_for(is_done)).await);
        }
        self.generation() > generation
    }
}

impl Reader {
    /// Follows the files forever. Returns at once if there are none.
    pub(crate) async fn run(mut self) {
        let renewal = self.renewal.clone();
        if !renewal.has_files {
            return;
        }
        loop {
            let _ = timeout(READ_INTERVAL, renewal.read_wanted.notified()).await;
            let read = renewal.reads_started.fetch_add(1, Ordering::SeqCst) + 1;
            if let Some(contents) = self.read_change().await {
                self.adopt(contents);
            }
            renewal.reads_finished.send_replace(read);
            sleep(READ_PAUSE).await;
        }
    }

    /// Returns the files' contents if they have changed and then stayed the same.
    async fn read_change(&self) -> Option<Contents> {
        let mut last = self.read().await.filter(|contents| *contents != self.seen)?;
        for _ in 0..SETTLE_READS_MAX {
            sleep(SETTLE_TIME).await;
            let next = self.read().await?;
            if next == last {
                return Some(next);
            }
            last = next;
        }
        None
    }

    /// Returns `None` if the runtime is shutting down.
    async fn read(&self) -> Option<Contents> {
        let files = self.files.clone();
        let reading = spawn_blocking(move || Contents {
            pem: files.credentials.as_ref().map(Credentials::read),
            token: files.token.as_ref().map(Token::read),
        });
        reading.await.ok()
    }

    /// Publishes what has changed and is usable. A bad certificate does not hold back a new token,
    /// nor the reverse.
    fn adopt(&mut self, contents: Contents) {
        let old = self.renewal.secrets();
        let tls = self.changed_tls(&contents, &old).and_then(warn_if_unusable);
        let authorization = self.changed_token(&contents, &old).and_then(warn_if_unusable);
        self.seen = contents;
        if tls.is_none() && authorization.is_none() {
            return;
        }
        tracing::info!(
            certificates = tls.is_some(),
            token = authorization.is_some(),
            "credentials changed; replacing connections"
        );
        self.renewal.current.send_replace(Secrets {
            generation: old.generation + 1,
            tls: tls.unwrap_or(old.tls),
            authorization: authorization.or(old.authorization),
        });
    }

    fn changed_tls(&self, contents: &Contents, old: &Secrets) -> Option<Result<Tls, String>> {
        let credentials = self.files.credentials.as_ref()?;
        let pem = contents.pem.clone().filter(|_| contents.pem != self.seen.pem)?;
        Some(pem.and_then(|pem| configure(credentials, &pem)).and_then(|tls| {
            // A file that ends before its key looks like a list of CAs.
            match old.tls.has_certificate && !tls.has_certificate {
                true => Err(credentials.unusable("the private key is missing; restore it")),
                false => Ok(tls),
            }
        }))
    }

    fn changed_token(
        &self,
        contents: &Contents,
        old: &Secrets,
    ) -> Option<Result<AsciiMetadataValue, String>> {
        let token = self.files.token.as_ref()?;
        let text = contents.token.clone().filter(|_| contents.token != self.seen.token)?;
        let header = text.and_then(|text| match has_all_parts(&text) {
            true => Ok(bearer(&text)),
            false => Err(token.unusable("it is incomplete; write the file again")),
        });
        // After a bad file, the old token may be back.
        let is_old = header.as_ref().is_ok_and(|new| old.authorization.as_ref() == Some(new));
        (!is_old).then_some(header)
    }
}

fn configure(credentials: &Credentials, pem: &Pem) -> Result<Tls, String> {
    let tls = Tls::new(credentials.parse(pem)?, &credentials.node_name);
    tls.map_err(|cause| credentials.unusable(cause))
}

fn bearer(token: &str) -> AsciiMetadataValue {
    let mut header: AsciiMetadataValue =
        format!("Bearer {token}").parse().expect("a token is visible ASCII");
    // Keeps the token out of `Debug` output and HTTP/2's header table.
    header.set_sensitive(true);
    header
}

fn warn_if_unusable<T>(changed: Result<T, String>) -> Option<T> {
    changed.inspect_err(|error| tracing::warn!(%error, "keeping the previous credentials")).ok()
}
