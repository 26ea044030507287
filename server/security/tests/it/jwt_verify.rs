//! Tests which issuers and tokens are accepted, and the principals of a token.

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use coracle_proto::limits::{PRINCIPAL_BYTES_MAX, TOKEN_BYTES_MAX};
use coracle_proto::v1;
use coracle_server_security::jwt::{Claims, JwtError, Verifier, check_issuer};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::jwt_harness::{
    NOW, NOW_MS, Signer, URL, assert_contains, encode, issuer, payload, with,
};

fn header() -> Value {
    json!({"alg": "EdDSA", "kid": "a"})
}

fn verify(keys: &[Value], token: &str) -> Result<Claims, JwtError> {
    Verifier::new(&[issuer(keys)]).verify(token, NOW_MS)
}

/// Verifies a correctly signed token whose payload has `changes`.
fn verify_payload(claims: &[&str], changes: Value) -> Result<Claims, JwtError> {
    let key = Signer::ed25519();
    let claims = claims.iter().map(|claim| claim.to_string()).collect();
    let verifier = Verifier::new(&[v1::Issuer { claims, ..issuer(&[key.jwk("a")]) }]);
    verifier.verify(&key.sign(&header(), &with(payload(), changes)), NOW_MS)
}

#[track_caller]
fn assert_invalid(result: Result<Claims, JwtError>, cause: &str) {
    let Err(JwtError::Invalid(message)) = &result else { panic!("{result:?}, expected {cause}") };
    assert_contains(message, cause);
    assert!(message.len() < 500 && !message.contains('\n'), "{message}");
}

fn unknown_key() -> Result<Claims, JwtError> {
    Err(JwtError::UnknownKey { issuer: "k8s".to_owned() })
}

#[test]
fn every_algorithm_verifies_and_detects_an_altered_payload() {
    let expected =
        Claims { principals: vec!["jwt:k8s:sub=ann".to_owned()], expires_at_ms: NOW_MS + 600_000 };
    for (key, algorithms) in [
        (Signer::rsa(), vec!["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"]),
        (Signer::p256(), vec!["ES256"]),
        (Signer::p384(), vec!["ES384"]),
        (Signer::p521(), vec!["ES512"]),
        (Signer::ed25519(), vec!["EdDSA", "Ed25519"]),
    ] {
        let keys = [key.jwk("a")];
        for algorithm in algorithms {
            let token = key.sign(&json!({"alg": algorithm, "kid": "a"}), &payload());
            assert_eq!(verify(&keys, &token), Ok(expected.clone()), "{algorithm}");
            let other = with(payload(), json!({"sub": "root"}));
            let altered = token.replace(&encode(payload().to_string()), &encode(other.to_string()));
            assert_invalid(verify(&keys, &altered), "wrong signature");
        }
    }
}

#[test]
fn none_and_hmac_are_refused() {
    let keys = [Signer::ed25519().jwk("a"), json!({"kty": "oct", "kid": "h", "k": encode("key")})];
    let unsigned =
        |header: Value| format!("{}.{}", encode(header.to_string()), encode(payload().to_string()));
    for header in [json!({"alg": "none"}), json!({"alg": "None"}), json!({})] {
        assert_invalid(verify(&keys, &format!("{}.", unsigned(header))), "uses the algorithm");
    }
    assert_invalid(verify(&keys, &format!("{}.", unsigned(header()))), "wrong signature");
    let signed = unsigned(json!({"alg": "HS256", "kid": "h"}));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), signed.as_bytes());
    assert_invalid(verify(&keys, &format!("{signed}.{}", encode(tag))), "\"HS256\"");
}

#[test]
fn the_algorithm_must_fit_the_key_and_its_purpose() {
    let key = Signer::rsa();
    let token = key.sign(&json!({"alg": "PS256", "kid": "a"}), &payload());
    let verify_with = |changes| verify(&[with(key.jwk("a"), changes)], &token);
    assert!(verify_with(json!({"alg": "PS256", "use": "sig", "key_ops": ["verify"]})).is_ok());
    assert_invalid(verify_with(json!({"alg": "RS256"})), "does not fit");
    assert_invalid(verify(&[Signer::p256().jwk("a")], &token), "does not fit");
    for unusable in [json!({"use": "enc"}), json!({"key_ops": ["encrypt"]}), json!({"d": "AQ"})] {
        assert_eq!(verify_with(unusable), unknown_key());
    }
}

#[test]
fn a_padded_modulus_with_a_sign_byte_is_accepted() {
    let key = Signer::rsa();
    let mut modulus = URL_SAFE_NO_PAD.decode(key.jwk("a")["n"].as_str().unwrap()).unwrap();
    modulus.insert(0, 0);
    let jwk = with(key.jwk("a"), json!({"n": STANDARD.encode(modulus)}));
    assert!(verify(&[jwk], &key.sign(&json!({"alg": "RS256"}), &payload())).is_ok());
}

#[test]
fn headers_add_neither_keys_nor_extensions() {
    let (key, other) = (Signer::ed25519(), Signer::ed25519());
    let keys = [key.jwk("a")];
    let own_key = json!({"alg": "EdDSA", "kid": "b", "jwk": other.jwk("b"), "jku": URL});
    assert_eq!(verify(&keys, &other.sign(&own_key, &payload())), unknown_key());
    for (changes, cause) in [(json!({"crit": ["b64"]}), "crit"), (json!({"kid": 7}), "kid")] {
        assert_invalid(verify(&keys, &key.sign(&with(header(), changes), &payload())), cause);
    }
}

#[test]
fn keys_are_chosen_by_id_or_else_a_few_are_tried() {
    let signers: Vec<Signer> = (0..9).map(|_| Signer::ed25519()).collect();
    let keys: Vec<Value> = (0..9).map(|at| signers[at].jwk(&at.to_string())).collect();
    let token =
        |at: usize, id: Value| signers[at].sign(&with(header(), json!({"kid": id})), &payload());
    assert!(verify(&keys, &token(8, json!("8"))).is_ok());
    assert_invalid(verify(&keys, &token(0, json!("1"))), "wrong signature");
    assert_eq!(verify(&keys, &token(0, json!("new"))), unknown_key());
    assert!(verify(&keys, &token(7, Value::Null)).is_ok());
    assert_eq!(verify(&keys, &token(8, Value::Null)), unknown_key());
    let unnamed = with(keys[0].clone(), json!({"kid": null}));
    assert!(verify(&[json!("not a key"), unnamed], &token(0, json!("new"))).is_ok());

    let not_fetched = Verifier::new(&[v1::Issuer { jwks: String::new(), ..issuer(&[]) }]);
    assert_eq!(not_fetched.verify(&token(0, json!("0")), NOW_MS), unknown_key());
}

#[test]
fn required_claims_and_times_are_checked() {
    for (changes, cause) in [
        (json!({"iss": null}), "no \"iss\""),
        (json!({"iss": format!("{URL}/")}), "unknown issuer"),
        (json!({"iss": "é\n".repeat(1_000)}), "…"),
        (json!({"aud": null}), "no \"aud\""),
        (json!({"aud": []}), "another audience"),
        (json!({"aud": "coracle2"}), "another audience, \"coracle2\""),
        (json!({"sub": null}), "no \"sub\""),
        (json!({"sub": ""}), "no \"sub\""),
        (json!({"sub": "a\nb"}), "control characters"),
        (json!({"sub": "a".repeat(PRINCIPAL_BYTES_MAX)}), "too long"),
        (json!({"exp": null}), "no \"exp\""),
        (json!({"exp": "never"}), "not a number"),
        (json!({"exp": NOW}), "expired 0 s ago"),
        (json!({"exp": -1}), "expired"),
        (json!({"nbf": NOW + 61}), "another 61 s"),
        (json!({"nbf": "now"}), "not a number"),
        (json!({"filler": "a".repeat(TOKEN_BYTES_MAX)}), "at most 14336"),
    ] {
        assert_invalid(verify_payload(&[], changes), cause);
    }
    let end = |changes| verify_payload(&[], changes).unwrap().expires_at_ms;
    assert_eq!(end(json!({"nbf": NOW + 60, "aud": ["other", "coracle"]})), NOW_MS + 600_000);
    assert_eq!(end(json!({"exp": NOW as f64 + 0.5})), NOW_MS + 500);
    assert_eq!(end(json!({"exp": 1e300})), u64::MAX);
}

#[test]
fn listed_claims_become_principals() {
    let claims = ["groups", "sub", "run", "ok", "kubernetes.io/pod/name", "a.b", "c.d", "c", "no"];
    let changes = json!({
        "groups": ["dev", "dev", "", "a\u{7}", 5, "a".repeat(PRINCIPAL_BYTES_MAX), "ops"],
        "run": 17,
        "ok": true,
        "kubernetes.io": {"pod": {"name": "web-0"}},
        "a.b": "literal",
        "a": {"b": "nested"},
        "c": {"d": ["nested"]},
        "unlisted": "x",
    });
    let expected = [
        "sub=ann",
        "groups=dev",
        "groups=ops",
        "run=17",
        "ok=true",
        "kubernetes.io/pod/name=web-0",
        "a.b=literal",
        "c.d=nested",
    ];
    let principals = verify_payload(&claims, changes).unwrap().principals;
    assert_eq!(principals, expected.map(|rest| format!("jwt:k8s:{rest}")));

    let groups: Vec<String> = (0..256).map(|group| group.to_string()).collect();
    assert_invalid(verify_payload(&["groups"], json!({"groups": groups})), "more than 256");
    let principals =
        verify_payload(&["groups"], json!({"groups": groups[1..]})).unwrap().principals;
    assert_eq!((principals.len(), principals[0].as_str()), (256, "jwt:k8s:sub=ann"));
}

#[test]
fn scopes_are_split_at_spaces_and_other_claims_are_not() {
    let changes = json!({"scope": "openid  kv", "scp": "kv", "team": "a b"});
    let principals = verify_payload(&["scope", "scp", "team"], changes).unwrap().principals;
    let expected =
        ["sub=ann", "scope=openid  kv", "scope=openid", "scope=kv", "scp=kv", "team=a b"];
    assert_eq!(principals, expected.map(|rest| format!("jwt:k8s:{rest}")));
}

#[test]
fn a_token_may_list_200_groups() {
    let groups: Vec<String> = (0..200).map(|group| format!("{group:036}")).collect();
    let changes = json!({"groups": groups, "others": "a".repeat(2_000)});
    assert_eq!(verify_payload(&["groups"], changes).unwrap().principals.len(), 201);
}

#[test]
fn another_claim_may_replace_aud() {
    let key = Signer::ed25519();
    let cognito = v1::Issuer { audience_claim: "client_id".to_owned(), ..issuer(&[key.jwk("a")]) };

    let verifier = Verifier::new(&[cognito]);
    let verify = |changes| verifier.verify(&key.sign(&header(), &with(payload(), changes)), NOW_MS);
    assert!(verify(json!({"aud": null, "client_id": "coracle"})).is_ok());
    assert_invalid(verify(json!({"client_id": "other"})), "another audience");
    assert_invalid(verify(json!({})), "no \"client_id\"");
}

#[test]
fn without_discovery_the_issuer_may_be_any_text() {
    let (key, iss) = (Signer::ed25519(), "kubernetes.default.svc");
    let fixed = v1::Issuer { url: iss.to_owned(), ..issuer(&[key.jwk("a")]) };
    let fetched = v1::Issuer { fixed_keys: false, jwks_url: URL.to_owned(), ..fixed.clone() };
    assert_eq!((check_issuer(&fixed), check_issuer(&fetched)), (Ok(()), Ok(())));
    let token = key.sign(&header(), &with(payload(), json!({"iss": iss})));
    assert!(Verifier::new(&[fixed]).verify(&token, NOW_MS).is_ok());
}

#[test]
fn issuers_may_share_a_url_but_not_their_keys() {
    let (key, other) = (Signer::ed25519(), Signer::ed25519());
    let named = |name: &str, key: &Signer| v1::Issuer {
        name: name.to_owned(),
        audience: name.to_owned(),
        ..issuer(&[key.jwk("a")])
    };
    let verifier = Verifier::new(&[named("x", &other), named("y", &key), named("z", &key)]);
    let verify = |audience: Value| {
        let token = key.sign(&header(), &with(payload(), json!({"aud": audience})));
        verifier.verify(&token, NOW_MS)
    };
    assert_eq!(verify(json!("z")).unwrap().principals, ["jwt:z:sub=ann"]);
    let principals = verify(json!(["x", "y", "z"])).unwrap().principals;
    assert_eq!(principals, ["jwt:y:sub=ann", "jwt:z:sub=ann"]);
    assert_invalid(verify(json!("x")), "wrong signature");
}

#[test]
fn malformed_tokens_are_not_quoted() {
    for token in ["", "secret", "secret.secret", "secret.secret.secret", "e30.e30.e30.secret"] {
        let message = Verifier::default().verify(token, NOW_MS).unwrap_err().to_string();
        assert!(message.contains("malformed") && !message.contains("secret"), "{message}");
    }
}

proptest! {
    #[test]
    fn any_edit_invalidates_a_token(at in 0..1_000_usize, cut in 0..3_usize, new in ".{0,2}") {
        let key = Signer::ed25519();
        let token = key.sign(&header(), &payload());
        let (at, mut edited) = (at % token.len(), token.clone());
        edited.replace_range(at..token.len().min(at + cut), &new);
        prop_assert_eq!(verify(&[key.jwk("a")], &edited).is_ok(), edited == token);
    }
}

#[test]
fn wrong_settings_are_refused_with_their_cause() {
    let good = issuer(&[Signer::p256().jwk("a")]);
    let text = |text: &str| text.to_owned();
    let url = |url: &str| v1::Issuer { url: text(url), fixed_keys: false, ..good.clone() };
    let keys_at = |at: &str| v1::Issuer { jwks_url: text(at), ..url("any") };
    let ca = |ca_pem: String| v1::Issuer { ca_pem, ..good.clone() };
    for (issuer, cause) in [
        (v1::Issuer { name: text(""), ..good.clone() }, "name must"),
        (v1::Issuer { name: text("a:b"), ..good.clone() }, "name must"),
        (v1::Issuer { name: "a".repeat(65), ..good.clone() }, "name must"),
        (url("http://a.example"), "https://"),
        (url("https://ann:secret@a.example"), "credentials"),
        (url("https://a.example/?secret"), "query"),
        (url("https://a.example/#secret"), "fragment"),
        (url("https://a.example:99999"), "the URL"),
        (url("https://a.example/ "), "spaces"),
        (url("https://"), "the URL"),
        (url(&format!("{URL}/{}", "a".repeat(512))), "longer"),
        (v1::Issuer { url: text(" "), ..good.clone() }, "--issuer"),
        (keys_at("http://a.example/secret"), "the keys' URL must start with https://"),
        (v1::Issuer { fixed_keys: true, ..keys_at(URL) }, "never fetched"),
        (v1::Issuer { audience_claim: text("a b"), ..good.clone() }, "the audience claim"),
        (v1::Issuer { audience: text(""), ..good.clone() }, "audience"),
        (v1::Issuer { claims: vec![text("a"); 17], ..good.clone() }, "17 claims"),
        (v1::Issuer { claims: vec![text("a"), text("sub=x")], ..good.clone() }, "claim 2"),
        (ca(text("secret")), "no PEM certificate"),
        (ca(rcgen::KeyPair::generate().unwrap().serialize_pem()), "private key"),
        (ca("a".repeat(9_000)), "9000 bytes"),
    ] {
        let error = check_issuer(&issuer).unwrap_err();
        assert_contains(&error, cause);
        assert!(!error.contains("secret"), "{error}");
    }
    let claims = vec![text("cognito:groups"), text("https://a.example/roles")];
    let fetched = v1::Issuer { claims, fixed_keys: false, jwks: String::new(), ..good };
    assert_eq!(check_issuer(&fetched), Ok(()));
}

#[test]
fn fixed_keys_must_be_public_and_usable() {
    let good = Signer::p256().jwk("a");
    let check = |jwks: String| check_issuer(&v1::Issuer { jwks, ..issuer(&[]) });
    let set = |keys: &[Value]| issuer(keys).jwks;
    let changed = |changes| with(good.clone(), changes);
    let rsa = |bytes, e| json!({"kty": "RSA", "n": encode(vec![0xff_u8; bytes]), "e": e});
    let many: Vec<Value> = (0..33).map(|id| changed(json!({"kid": id.to_string()}))).collect();
    assert_eq!(check(format!("\u{feff}{good}")), Ok(()));
    assert_eq!(check(set(&[changed(json!({"use": "enc"})), good.clone()])), Ok(()));
    for (jwks, cause) in [
        (String::new(), "not JSON"),
        ("-----BEGIN PUBLIC KEY-----".to_owned(), "found PEM"),
        ("[\"secret\"]".to_owned(), "not a JWK set"),
        (set(&[]), "is empty"),
        (set(&[good.clone(), changed(json!({"d": "secret"}))]), "key 2 is a private key"),
        (set(&[good.clone(), json!({"kty": "oct", "k": "secret"})]), "key 2 is a symmetric key"),
        (set(&[rsa(128, "AQAB")]), "1024 bits"),
        (set(&[rsa(256, "AQ")]), "damaged \"e\""),
        (set(&[changed(json!({"y": "AQ"}))]), "damaged \"y\""),
        (set(&[changed(json!({"crv": "secp256k1"}))]), "not of type"),
        (set(&[changed(json!({"alg": "ES384"}))]), "does not fit"),
        (set(&many), "33 keys"),
        (" ".repeat(20_000), "20000 bytes"),
    ] {
        let error = check(jwks).unwrap_err();
        assert_contains(&error, cause);
        assert!(!error.contains("secret"), "{error}");
    }
}
