//! Tests JWTs of an issuer whose keys are given by `--jwks`, and of one whose keys never arrive.

use std::time::UNIX_EPOCH;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_proto::reason::Reason;
use rcgen::{KeyPair, PKCS_ED25519, SigningKey};
use serde_json::{Value, json};

use super::cluster::{Cluster, DENIED, Login};
use super::wire::refused;

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn sign(key: &KeyPair, algorithm: &str, claims: &Value) -> String {
    let header = json!({"alg": algorithm, "kid": "one"});
    let signed = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
    format!("{signed}.{}", encode(key.sign(signed.as_bytes()).unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jwt_has_the_grants_of_its_claims() {
    let cluster = Cluster::start(1, &[]).await;
    let [key, other_key] = [(); 2].map(|()| KeyPair::generate_for(&PKCS_ED25519).unwrap());
    let jwk =
        json!({"kid": "one", "kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key_raw())});
    std::fs::write(cluster.path("keys.json"), json!({"keys": [jwk]}).to_string()).unwrap();
    // Fixed keys are never fetched. Even so, the URL names only the test's own node.
    let url = format!("https://{}", cluster.ports[0].http);
    let flags = "--audience coracle --claim groups --jwks keys.json";
    cluster.admin(&format!("access issuer set sso --issuer {url} {flags}")).await;
    // The claim `groups` and the keys stay.
    cluster.admin("access issuer set sso --audience coracle").await;
    cluster.admin("access grant write shop --to jwt:sso:sub=team:*").await;
    cluster.admin("access grant read shop --to jwt:sso:groups=staff").await;

    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let claims = json!({
        "iss": url, "aud": "coracle", "sub": "team:ann", "groups": ["staff"], "exp": now + 3_600,
    });
    let with = |name: &str, value: Value| {
        let mut claims = claims.clone();
        claims[name] = value;
        sign(&key, "EdDSA", &claims)
    };
    let valid = sign(&key, "EdDSA", &claims);
    cluster.expect(Login::Token(&valid), "put -k shop order/1 paid", 0, &[]).await;
    cluster.expect(Login::Token(&valid), "get -k shop order/1", 0, &["paid"]).await;
    let (stranger, guest) = (with("sub", json!("bob")), with("groups", json!(["guests"])));
    let next = ["jwt:sso:sub=bob may not write"];
    cluster.expect(Login::Token(&stranger), "put -k shop order/1 open", DENIED, &next).await;
    cluster.expect(Login::Token(&guest), "get -k shop order/1", DENIED, &["may not read"]).await;

    for (token, cause) in [
        (with("exp", json!(now - 3_600)), "expired"),
        (with("aud", json!("billing")), "another audience"),
        (with("iss", json!(format!("{url}/other"))), "unknown issuer"),
        (sign(&other_key, "EdDSA", &claims), "wrong signature"),
        (sign(&key, "none", &claims), "algorithm"),
        (sign(&key, "HS256", &claims), "algorithm"),
    ] {
        let wire = cluster.wire(0, Login::Token(&token));
        refused(wire.get("order/1").await, Reason::Unauthenticated, cause);
    }

    // The node asks for retries for longer than a command waits for a silent one.
    cluster.admin(&format!("access issuer set new --issuer {url}/new --audience coracle")).await;
    let unknown = with("iss", json!(format!("{url}/new")));
    let ran = cluster.run(Login::Token(&unknown), "get -k shop order/1 --timeout 30s").await;
    assert!(ran.code == Some(DENIED) && ran.says("not known for issuer new"), "{ran:#?}");

    let wire = cluster.wire(0, Login::Token(&valid));
    wire.get("order/1").await.unwrap();
    cluster.admin("access issuer rm sso").await;
    refused(wire.get("order/1").await, Reason::Unauthenticated, "unknown issuer");
    cluster.stop().await;
}
