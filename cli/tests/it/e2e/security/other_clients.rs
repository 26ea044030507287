//! Connects with three independent implementations of TLS, before, during and after a rotation of
//! the CA: Python's grpcio, grpcurl and `openssl s_client`. They use the files as `coracle cert`
//! writes them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use coracle_proto::reason::Reason;
use tonic::Code;

use super::cluster::{Cluster, Login, NODE, Ran};
use super::wire::{self, DEADLINE, bytes, refused};
use crate::e2e::python::{clean, example_dir, python};
use crate::e2e::tools::grpcurl;
use crate::e2e::until;

/// grpcurl exits with this plus the gRPC status code.
const GRPCURL_STATUS_OFFSET: i32 = 64;

/// The ciphers of TLS 1.2 for the node's ECDSA key.
const AEAD_CIPHERS: [&str; 3] = [
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
];
/// All ciphers without AEAD, including those that OpenSSL disables by default.
const OTHER_CIPHERS: &str = "ALL:COMPLEMENTOFALL:!AESGCM:!CHACHA20:!ARIAGCM:!AESCCM:@SECLEVEL=0";

/// A caller: the file with the CAs that it trusts, its credential, and the status that it gets.
type Case<'a> = (&'a str, Login<'a>, Code);

struct Tools {
    python: PathBuf,
    grpcurl: PathBuf,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_clients_connect_throughout_a_rotation() {
    let tools = Tools { python: python(), grpcurl: grpcurl() };
    let mut cluster = Cluster::start(1, &["checkout", "nobody"]).await;
    let token = cluster.new_token("ci").await;
    for principal in ["cert:checkout", "token:ci"] {
        cluster.admin(&format!("access grant scan,write shop --to {principal}")).await;
    }
    let (token, checkout) = (Login::Token(&token), Login::Certificate("checkout"));
    let current = [("checkout.pem", checkout, Code::Ok), ("trust.pem", token, Code::Ok)];
    let refusals = [
        ("nobody.pem", Login::Certificate("nobody"), Code::PermissionDenied),
        ("trust.pem", Login::Token("coracle_1_wrong"), Code::Unauthenticated),
        ("trust.pem", Login::Anonymous, Code::Unauthenticated),
    ];
    tools.call(&cluster, &[&current[..], &refusals].concat()).await;
    let listed = Ran::of(tools.grpcurl(&cluster, "trust.pem", Login::Anonymous, &[], "list")).await;
    assert!(listed.says("coracle.v1.AccessService"), "reflection needs no credential: {listed:#?}");
    protocols(&cluster).await;

    fs::copy(cluster.path("trust.pem"), cluster.path("old-trust.pem")).unwrap();
    cluster.admin("cert rotate").await;
    cluster.admin("cert client checkout").await;
    // The node reads its file within ten seconds. Until then it has the old CA's certificate.
    let has_reloaded = async || cluster.read("node1.log").contains("using new credentials");
    until("the node uses the new node.pem", DEADLINE, has_reloaded).await;
    let (old_file, old) = ("checkout.previous.pem", Login::Certificate("checkout.previous"));
    let old_trust = ("old-trust.pem", token, Code::Ok);
    tools.call(&cluster, &[current[0], current[1], old_trust, (old_file, old, Code::Ok)]).await;
    protocols(&cluster).await;
    cluster.expect(NODE, "usage", 0, &["another CA than most nodes: ", "cert:checkout"]).await;

    cluster.admin("cert rotate --finish").await;
    cluster.kill(0).await;
    cluster.start_node(0);
    cluster.wire(0, NODE).scan(&wire::scan("")).await.unwrap();
    let ended = (old_file, old, Code::Unauthenticated);
    tools.call(&cluster, &[current[0], current[1], old_trust, ended]).await;
    refused(cluster.wire(0, old).get("a").await, Reason::Unauthenticated, "does not trust");
    cluster.stop().await;
}

impl Tools {
    async fn call(&self, cluster: &Cluster, cases: &[Case<'_>]) {
        self.call_from_python(cluster, cases).await;
        for case @ (trust, login, code) in cases {
            self.call_from_grpcurl(cluster, *case).await;
            if *code == Code::Ok {
                handshake(cluster, trust, *login, "-tls1_3").await.expect_version("TLSv1.3");
            }
        }
    }

    async fn call_from_python(&self, cluster: &Cluster, cases: &[Case<'_>]) {
        let mut command = clean(&self.python);
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/e2e/security/tls_calls.py"));
        command.arg(example_dir()).arg(cluster.ports[0].client.to_string());
        for (trust, login, _) in cases {
            command.arg(match login {
                Login::Certificate(name) => format!("{trust},{name}.pem,"),
                Login::Token(token) => format!("{trust},,{token}"),
                _ => format!("{trust},,"),
            });
        }
        command.current_dir(cluster.path(""));
        let ran = Ran::of(command).await;
        let codes: Vec<_> = ran.out.lines().map(|line| Code::from_bytes(line.as_bytes())).collect();
        let expected: Vec<_> = cases.iter().map(|(.., code)| *code).collect();
        assert_eq!((ran.code, codes), (Some(0), expected), "{cases:?}: {ran:#?}");
    }

    async fn call_from_grpcurl(&self, cluster: &Cluster, (trust, login, code): Case<'_>) {
        let node = cluster.wire(0, NODE);
        node.put("key", "old").await.unwrap();
        // "key" and "new", in base64.
        let request = ["-d", r#"{"keyspace": "shop", "key": "a2V5", "value": "bmV3"}"#];
        let command = self.grpcurl(cluster, trust, login, &request, "coracle.v1.KvService/Put");
        let ran = Ran::of(command).await;
        let (exit, value) = match code {
            Code::Ok => (0, "new"),
            code => (GRPCURL_STATUS_OFFSET + code as i32, "old"),
        };
        assert_eq!(ran.code, Some(exit), "{trust}, {login:?}: {ran:#?}");
        assert_eq!(node.get("key").await, Ok(Some(bytes(value))));
    }

    /// Builds a call without proto files, so grpcurl uses reflection.
    fn grpcurl(
        &self,
        cluster: &Cluster,
        trust: &str,
        login: Login<'_>,
        flags: &[&str],
        method: &str,
    ) -> Command {
        let mut command = Command::new(&self.grpcurl);
        command.current_dir(cluster.path("")).args(["-connect-timeout", "50", "-cacert", trust]);
        command.args(certificate_flags(login)).args(flags);
        if let Login::Token(token) = login {
            command.args(["-H", &format!("authorization: Bearer {token}")]);
        }
        command.args([&cluster.ports[0].client.to_string(), method]);
        command
    }
}

/// Returns the flags for a certificate, which grpcurl and OpenSSL share.
fn certificate_flags(login: Login<'_>) -> Vec<String> {
    let Login::Certificate(name) = login else { return Vec::new() };
    vec!["-cert".into(), format!("{name}.pem"), "-key".into(), format!("{name}.pem")]
}

/// The report of `openssl s_client`.
struct Handshake(Ran);

impl Handshake {
    #[track_caller]
    fn expect_version(&self, version: &str) {
        let parts = [&format!("New, {version}, "), "ALPN protocol: h2", "Verification: OK"];
        assert!(parts.iter().all(|part| self.0.says(part)), "{:#?}", self.0);
    }

    /// Requires the node's alert, since OpenSSL also fails if it cannot offer a protocol itself.
    #[track_caller]
    fn expect_alert(&self) {
        assert!(
            self.0.says("SSL alert number") && self.0.says("Cipher is (NONE)"),
            "{:#?}",
            self.0
        );
    }
}

async fn handshake(cluster: &Cluster, trust: &str, login: Login<'_>, flags: &str) -> Handshake {
    let mut command = Command::new("openssl");
    command.current_dir(cluster.path(""));
    command.args(["s_client", "-connect", &cluster.ports[0].client.to_string(), "-alpn", "h2"]);
    command.args(["-CAfile", trust, "-verify_ip", "127.0.0.1", "-verify_return_error"]);
    command.arg("-x509_strict").args(certificate_flags(login)).args(flags.split(' '));
    Handshake(Ran::of(command).await)
}

async fn protocols(cluster: &Cluster) {
    let offer = async |flags: &str| {
        handshake(cluster, "trust.pem", Login::Certificate("checkout"), flags).await
    };
    for cipher in AEAD_CIPHERS {
        offer(&format!("-tls1_2 -cipher {cipher}")).await.expect_version("TLSv1.2");
    }
    for version in ["-tls1_2", "-tls1_1", "-tls1"] {
        offer(&format!("{version} -cipher {OTHER_CIPHERS}")).await.expect_alert();
    }
}
