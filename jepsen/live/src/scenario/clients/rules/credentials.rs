//! Checks the rules on credentials. The relay ends TLS, and refuses tokens as a node would.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{ErrorKind, Outcome};
use coracle_proto::credentials::{ID_SECRET, provider};
use coracle_proto::reason::Reason;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustix::fs::{CWD, Mode, mkfifoat};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::time::sleep;

use super::case::{Case, Checked, Client, ensure, fails, fault, get, put};
use super::relay::{Call, after, refuse};

const NODE_NAME: &str = "node.coracle.internal";
const OLD: &str = "coracle_old_secret";
const NEW: &str = "coracle_new_secret";

/// The files of a client.
struct Files {
    /// A certificate, its key and the CA.
    pem: PathBuf,
    /// At first [`OLD`].
    token: PathBuf,
    /// The CA alone.
    ca: String,
}

pub(super) async fn token_needs_tls(case: &Case) -> Checked {
    let token = case.dir.path().join("token");
    fs::write(&token, OLD)?;
    let opened = case.open_with(json!({ "token_file": token })).await;
    fails(opened, ErrorKind::InvalidArgument, Outcome::NotApplied)
}

pub(super) async fn node_name(case: &Case) -> Checked {
    let files = Files::create(case, "app.coracle.internal")?;
    let opened = case.open_within(2_000, files.settings()).await;
    ensure!(opened.is_err(), "the client accepts a certificate for another name");
    let client = case.open_with(Files::create(case, NODE_NAME)?.settings()).await?;
    client.ask(get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn follow_files(case: &Case) -> Checked {
    let (files, client) = open(case).await?;
    // A call is in flight at almost any moment.
    case.relay.script(|call| after(Duration::from_millis(500), call.pass()));
    let mut sent = 0;
    while !case.relay.calls().iter().any(|call| has(call, NEW)) {
        client.ask(get(&case.key("a"))).await?;
        sent += 1;
        if sent == 1 {
            fs::write(&files.token, NEW)?;
        }
    }
    let calls = case.relay.calls();
    ensure!(calls.len() == sent, "{sent} calls took {} attempts", calls.len());
    let (old, new): (Vec<_>, Vec<_>) = calls.iter().partition(|call| has(call, OLD));
    let is_reused = old.iter().any(|call| call.head.connection == new[0].head.connection);
    ensure!(!is_reused, "the new token came over an old connection");
    Ok(())
}

pub(super) async fn renew_on_refusal(case: &Case) -> Checked {
    let (files, client) = open(case).await?;
    // The retries give the client a stream with the old token to every node.
    case.relay.refuse_next([Reason::NoQuorum; 6].map(fault));
    client.ask(put(&case.key("a"), "")).await?;
    revoke(case, &files)?;
    client.ask(put(&case.key("a"), "")).await?;
    Ok(())
}

pub(super) async fn keep_usable(case: &Case) -> Checked {
    let (files, client) = open(case).await?;
    let whole = fs::read_to_string(&files.pem)?;
    let damages = [
        (None, Some(files.ca.as_str())),
        (Some(""), Some(&whole[..whole.len() / 2])),
        (Some("coracle_ne"), None),
    ];
    for (token, pem) in damages {
        for (path, content) in [(&files.token, token), (&files.pem, pem)] {
            content.map_or_else(|| fs::remove_file(path), |content| fs::write(path, content))?;
        }
        provoke_read(case, &client).await?;
        case.relay.script(Call::pass);
        case.relay.disconnect();
        client.ask(get(&case.key("a"))).await?;
        let is_kept =
            case.relay.calls().iter().all(|call| call.head.has_certificate && has(call, OLD));
        ensure!(is_kept, "the client has given up its credentials when the token was {token:?}");
    }
    Ok(())
}

pub(super) async fn pipe_once(case: &Case) -> Checked {
    let files = Files::create(case, NODE_NAME)?;
    fs::remove_file(&files.token)?;
    mkfifoat(CWD, &files.token, Mode::RWXU)?;
    // This fails unless the pipe has a reader.
    let open_writer = || pipe::OpenOptions::new().open_sender(&files.token);
    let write = async {
        loop {
            match open_writer() {
                Ok(mut writer) => return writer.write_all(OLD.as_bytes()).await,
                Err(_) => sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let (client, written) = tokio::join!(case.open_with(files.settings()), write);
    written?;
    provoke_read(case, &client?).await?;
    ensure!(open_writer().is_err(), "the client reads the pipe again");
    ensure!(case.relay.calls().iter().all(|call| has(call, OLD)), "a call lacks the token");
    Ok(())
}

pub(super) async fn three_refusals(case: &Case) -> Checked {
    provoke_read(case, &open(case).await?.1).await?;
    let nodes: Vec<usize> = case.relay.calls().iter().map(|call| call.node).collect();
    let has_moved = nodes.iter().any(|node| *node != nodes[0]);
    ensure!(nodes.len() <= 3 && has_moved, "the attempts went to the nodes {nodes:?}");
    Ok(())
}

pub(super) async fn id_secret(case: &Case) -> Checked {
    let (files, client) = open(case).await?;
    client.ask(put(&case.key("a"), "")).await?;
    let mut calls = revoke(case, &files)?;
    client.ask(put(&case.key("a"), "")).await?;
    calls.extend(case.relay.script(Call::pass));
    let secrets: BTreeSet<&str> = calls.iter().map(|call| call.header(ID_SECRET)).collect();
    ensure!(secrets.len() == 1 && !secrets.contains(""), "the client's secrets are {secrets:?}");
    case.open_with(files.settings()).await?.ask(put(&case.key("a"), "")).await?;
    let is_shared = case.relay.calls().iter().any(|call| secrets.contains(call.header(ID_SECRET)));
    ensure!(!is_shared, "two clients have the same secret");
    Ok(())
}

impl Files {
    /// Creates a CA and the files, and gives the relay a certificate for `name`.
    fn create(case: &Case, name: &str) -> Checked<Files> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "relay CA");
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let issue = |name: &str| {
            let key = KeyPair::generate()?;
            let certificate = CertificateParams::new([name.to_owned()])?.signed_by(&key, &ca)?;
            Ok::<_, rcgen::Error>((certificate, key))
        };
        let mut roots = RootCertStore::empty();
        roots.add(ca.der().clone())?;
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
        let (certificate, key) = issue(name)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.allow_unauthenticated().build()?)
            .with_single_cert(vec![certificate.der().clone()], key.into())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        case.relay.use_tls(Arc::new(config).into());

        let (certificate, key) = issue("app")?;
        let (pem, token) = (case.dir.path().join("app.pem"), case.dir.path().join("token"));
        fs::write(&pem, [certificate.pem(), key.serialize_pem(), ca.pem()].concat())?;
        fs::write(&token, OLD)?;
        Ok(Files { pem, token, ca: ca.pem() })
    }

    fn settings(&self) -> Value {
        json!({ "credentials": self.pem, "token_file": self.token })
    }
}

async fn open(case: &Case) -> Checked<(Files, Client)> {
    let files = Files::create(case, NODE_NAME)?;
    let client = case.open_with(files.settings()).await?;
    Ok((files, client))
}

fn has(call: &Call, token: &str) -> bool {
    call.header("authorization").strip_prefix("Bearer ") == Some(token)
}

/// Replaces the token, and refuses each operation with the old one while its stream stays open.
/// Returns the calls so far.
fn revoke(case: &Case, files: &Files) -> Checked<Vec<Call>> {
    fs::write(&files.token, NEW)?;
    Ok(case.relay.script(|call| match has(call, NEW) {
        true => call.pass(),
        false => refuse(&fault(Reason::Unauthenticated)),
    }))
}

/// Refuses a call for good. A client reads its files before it gives up.
async fn provoke_read(case: &Case, client: &Client) -> Checked {
    case.relay.script(|_| refuse(&fault(Reason::Unauthenticated)));
    fails(client.ask(get(&case.key("a"))).await, ErrorKind::Unauthenticated, Outcome::NotApplied)
}
