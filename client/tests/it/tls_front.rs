//! Puts real TLS and a check of bearer tokens in front of a fake cluster's nodes, and creates
//! certificates for it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_client::net::{Connecting, Net, Stream};
use coracle_client::testing::{FakeCluster, address};
use coracle_client::{Builder, NodeId};
use coracle_proto::credentials::{Bundle, CertificateInfo, NODE_NAME, provider};
use coracle_proto::reason::{Fault, Reason};
use futures_util::TryFutureExt;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncBufReadExt, BufReader, DuplexStream, copy_bidirectional, duplex};
use tokio_rustls::TlsAcceptor;
use tonic::codegen::http::Uri;
use tonic::codegen::{BoxFuture, Service};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Status};

use crate::harness::N1;

/// Buffer size per direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// A CA.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(crate) fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        Authority(CertifiedIssuer::self_signed(params, key).expect("a CA"))
    }

    /// Returns the CA's certificate.
    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    /// Returns a certificate that is valid until the start of `year`, its key, and the CA's.
    pub(crate) fn issue(
        &self,
        name: &str,
        usage: ExtendedKeyUsagePurpose,
        year: i32,
    ) -> [String; 3] {
        let mut params = CertificateParams::new([name.to_owned()]).expect("a name");
        params.extended_key_usages = vec![usage];
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.0).expect("a certificate");
        [certificate.pem(), key.serialize_pem(), self.pem()]
    }

    pub(crate) fn node(&self, name: &str) -> String {
        self.issue(name, ServerAuth, 9999).concat()
    }

    pub(crate) fn client(&self, name: &str) -> String {
        self.issue(name, ClientAuth, 9999).concat()
    }
}

/// A fake cluster of three nodes that forward requests, led by node 1, behind TLS.
#[derive(Clone)]
pub(crate) struct Front {
    pub(crate) cluster: FakeCluster,
    pub(crate) authority: Arc<Authority>,
    state: Arc<Mutex<FrontState>>,
}

#[derive(Default)]
struct FrontState {
    acceptors: BTreeMap<String, TlsAcceptor>,
    revoked: BTreeSet<String>,
    /// The caller of each gRPC call so far: its token, or else the name in its certificate.
    callers: Vec<String>,
    /// The values of `coracle-id-secret` so far; `None` for a call without it.
    id_secrets: BTreeSet<Option<Vec<u8>>>,
}

impl Front {
    pub(crate) fn start() -> Front {
        let cluster = FakeCluster::shape().nodes(3).shards(1).led_by(N1).page_entries(2).start();
        let authority = Arc::new(Authority::new("first CA"));
        let front = Front { cluster, authority, state: Arc::default() };
        front.present_everywhere(&front.authority.node(NODE_NAME));
        front
    }

    /// Returns a builder without credentials.
    pub(crate) fn builder(&self) -> Builder {
        self.cluster.client_builder().net(Arc::new(self.clone()))
    }

    /// Sets a node's credentials for new connections.
    pub(crate) fn present(&self, node: NodeId, pem: &str) {
        let bundle = Bundle::parse(pem.as_bytes()).expect("credentials");
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle.authorities);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        let identity = SingleCertAndKey::from(bundle.identity.expect("a key"));
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(verifier.allow_unauthenticated().build().expect("a CA"))
            .with_cert_resolver(Arc::new(identity));
        config.alpn_protocols = vec![b"h2".to_vec()];
        self.state.lock().acceptors.insert(address(node), TlsAcceptor::from(Arc::new(config)));
    }

    pub(crate) fn present_everywhere(&self, pem: &str) {
        self.cluster.nodes().into_iter().for_each(|node| self.present(node, pem));
    }

    /// Refuses new calls by this token or certificate name. Open streams go on.
    pub(crate) fn revoke(&self, caller: &str) {
        self.state.lock().revoked.insert(caller.to_owned());
    }

    /// Returns and clears the callers of the gRPC calls so far. A stream is one call.
    pub(crate) fn take_callers(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().callers)
    }

    /// Returns the distinct secrets that calls have sent for their request ids.
    pub(crate) fn id_secrets(&self) -> Vec<Option<Vec<u8>>> {
        self.state.lock().id_secrets.iter().cloned().collect()
    }

    /// Serves one connection. Like a node, refuses every call in plain text.
    async fn serve(self, address: String, stream: DuplexStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let is_tls = stream.fill_buf().await?.first() == Some(&TLS_HANDSHAKE);
        let (mut stream, holder): (Box<dyn Stream>, _) = if is_tls {
            let acceptor = self.state.lock().acceptors[&address].clone();
            let stream = acceptor.accept(stream).await?;
            let session = stream.get_ref().1;
            if session.alpn_protocol() != Some(b"h2".as_slice()) {
                return Err(io::Error::other("gRPC needs ALPN"));
            }
            let holder = match session.peer_certificates() {
                Some([der, ..]) => CertificateInfo::parse(der).expect("verified").names.concat(),
                _ => "anonymous".to_owned(),
            };
            (Box::new(stream), Some(holder))
        } else {
            (Box::new(stream), None)
        };
        let node = NodeConnector(self.cluster.clone(), address);
        let channel = Endpoint::from_static("http://node").connect_with_connector_lazy(node);
        let proxy = InterceptedService::new(channel, move |request: Request<()>| {
            self.check(holder.as_deref(), request)
        });
        let (mut near, far) = duplex(BUFFER_BYTES);
        let incoming = tokio_stream::once(Ok::<_, io::Error>(far));
        tokio::spawn(Server::builder().serve_with_incoming(proxy, incoming));
        copy_bidirectional(&mut stream, &mut near).await.map(drop)
    }

    /// Checks a call. `holder` is `None` in plain text.
    fn check(&self, holder: Option<&str>, request: Request<()>) -> Result<Request<()>, Status> {
        let refusal = |message: &str| Fault::new(Reason::Unauthenticated, message).to_status();
        let header = request.metadata().get("authorization");
        let token = header.and_then(|header| header.to_str().ok()?.strip_prefix("Bearer "));
        let caller = token.or(holder).unwrap_or("plain text").to_owned();
        let mut state = self.state.lock();
        state.callers.push(caller.clone());
        let secret = request.metadata().get("coracle-id-secret");
        state.id_secrets.insert(secret.map(|secret| secret.as_bytes().to_vec()));
        match holder {
            None => Err(refusal("this node wants TLS")),
            Some(_) if state.revoked.contains(&caller) => Err(refusal("the credential is revoked")),
            Some(_) => Ok(request),
        }
    }
}

impl Net for Front {
    fn connect(&self, address: &str) -> Connecting {
        let (client, server) = duplex(BUFFER_BYTES);
        tokio::spawn(self.clone().serve(address.to_owned(), server));
        Box::pin(std::future::ready(Ok(Box::new(client) as Box<dyn Stream>)))
    }
}

/// The connector from the front to the fake node at an address.
struct NodeConnector(FakeCluster, String);

impl Service<Uri> for NodeConnector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.0.connect(&self.1).map_ok(TokioIo::new))
    }
}
