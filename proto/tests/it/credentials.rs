//! Tests that credentials parse in the forms that people and tools write, and that mistakes get
//! clear errors.

use coracle_proto::credentials::{Bundle, CertificateInfo, CredentialsError, Sha256, token_id};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PublicKeyData,
};

type Authority = CertifiedIssuer<'static, KeyPair>;

fn new_key() -> KeyPair {
    KeyPair::generate().expect("a key")
}

fn params(name: &str, is_authority: bool) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_authority {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

fn authority(name: &str) -> Authority {
    CertifiedIssuer::self_signed(params(name, true), new_key()).expect("a CA")
}

/// Returns a certificate for `app`, its key, and the issuer's certificate.
fn issue(issuer: &Authority) -> [String; 3] {
    let key = new_key();
    let certificate = params("app", false).signed_by(&key, issuer).expect("a certificate");
    [certificate.pem(), key.serialize_pem(), issuer.pem()]
}

/// Returns the subjects of the holder's chain and of the CAs, as `chain | CAs`.
fn subjects(bundle: Result<Bundle, CredentialsError>) -> String {
    let bundle = bundle.expect("a bundle");
    let chain = bundle.identity.map(|identity| identity.cert.clone()).unwrap_or_default();
    let lists = [chain, bundle.authorities].map(|certificates| {
        let parsed = certificates.iter().map(|der| CertificateInfo::parse(der).expect("valid"));
        parsed.map(|info| info.subject.replace("CN=", "")).collect::<Vec<_>>().join(" ")
    });
    lists.join(" | ")
}

fn parsed(text: &str) -> String {
    subjects(Bundle::parse(text.as_bytes()))
}

fn error(text: impl AsRef<[u8]>) -> CredentialsError {
    Bundle::parse(text.as_ref()).expect_err("unusable credentials")
}

#[test]
fn sections_may_come_in_any_order() {
    let parts = issue(&authority("root"));
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        assert_eq!(parsed(&order.map(|at| parts[at].as_str()).concat()), "app | root", "{order:?}");
    }
}

#[test]
fn traces_of_editors_and_tools_are_ignored() {
    let parts = issue(&authority("root"));
    let changes: [fn(&str) -> String; 6] = [
        |part| format!("\u{feff}{part}"),
        |part| part.replace('\n', "\r\n"),
        |part| part.lines().flat_map(|line| [" \t  ", line, " \n"]).collect(),
        |part| part.trim_end().to_owned(),
        |part| format!("\u{feff}{}", part.trim_end()),
        |part| format!("Bag Attributes\n  friendlyName: app\n{part}\n"),
    ];
    for (number, change) in changes.iter().enumerate() {
        let changed = parts.each_ref().map(|part| change(part));
        assert_eq!(parsed(&changed.concat()), "app | root", "change {number}");
        let [chain, key, cas] = changed.each_ref().map(String::as_bytes);
        assert_eq!(subjects(Bundle::from_parts(chain, key, cas)), "app | root", "change {number}");
    }
}

#[test]
fn certificates_without_a_key_are_all_trusted() {
    assert_eq!(parsed(&(authority("old").pem() + &authority("new").pem())), " | old new");
}

#[test]
fn intermediate_is_trusted_only_without_a_root() {
    let root = authority("root");
    let middle = CertifiedIssuer::signed_by(params("middle", true), new_key(), &root).unwrap();
    let text = issue(&middle).concat();
    assert_eq!(parsed(&text), "app middle | middle");
    assert_eq!(parsed(&(root.pem() + &text)), "app middle | root");
}

#[test]
fn cross_signed_certificate_joins_the_chain() {
    let (old, new) = (authority("old"), authority("new"));
    let cross_signed = params("new", true).signed_by(new.key(), &old).unwrap();
    let text = old.pem() + &cross_signed.pem() + &issue(&new).concat();
    assert_eq!(parsed(&text), "app new | old new");
    let identity = Bundle::parse(text.as_bytes()).unwrap().identity.unwrap();
    assert_eq!(&identity.cert[1], cross_signed.der());
}

#[test]
fn mistakes_are_named() {
    let root = authority("root");
    let [certificate, key, ca] = issue(&root);
    let other_key = new_key().serialize_pem();
    assert_eq!(error(""), CredentialsError::NoCertificate);
    assert_eq!(error(root.der()), CredentialsError::NoCertificate);
    assert_eq!(error(&key), CredentialsError::NoCertificate);
    assert_eq!(error(format!("{certificate}{other_key}{ca}")), CredentialsError::KeyMismatch);
    assert_eq!(error(format!("{certificate}{key}{other_key}")), CredentialsError::SeveralKeys(2));
    let pkcs8 = key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    let legacy = key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1);
    for encrypted in [pkcs8, legacy] {
        assert_eq!(error(certificate.clone() + &encrypted), CredentialsError::EncryptedKey);
    }
    let no_key = ca.replace("CERTIFICATE", "PRIVATE KEY");
    assert!(matches!(error(certificate.clone() + &no_key), CredentialsError::BadKey(_)));
    assert!(matches!(error(&certificate[..100]), CredentialsError::Damaged(_)));
    let keyless = Bundle::from_parts(certificate.as_bytes(), b"", ca.as_bytes());
    assert!(matches!(keyless, Err(CredentialsError::BadKey(_))));
}

/// Environment variables and JSON often lose a key's line breaks.
#[test]
fn key_on_one_line_is_not_quoted() {
    let [certificate, key, _] = issue(&authority("root"));
    for line_break in [" ", "\\n"] {
        let error = error(certificate.clone() + &key.replace('\n', line_break));
        let cause = "a section is cut off, or its BEGIN and END markers lack their own lines";
        assert_eq!(error, CredentialsError::Damaged(cause.to_owned()));
    }
}

#[test]
fn certificate_is_described() {
    let (root, key) = (authority("root"), new_key());
    let names = ["app.example", "10.0.0.1", "::1"].map(str::to_owned);
    let mut params = CertificateParams::new(names).unwrap();
    params.not_before = rcgen::date_time_ymd(1970, 1, 2);
    for (year, expires_at_ms) in [(1971, Some(365 * 86_400_000)), (9999, None)] {
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let info = CertificateInfo::parse(params.signed_by(&key, &root).unwrap().der()).unwrap();
        assert_eq!((info.starts_at_ms, info.expires_at_ms), (86_400_000, expires_at_ms));
        assert_eq!(info.key_hash, Sha256::of(&key.subject_public_key_info()));
        assert_eq!((info.issuer.as_str(), info.is_authority), ("CN=root", false));
        assert_eq!(info.names, ["app.example"]);
        let addresses: Vec<_> = info.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["10.0.0.1", "::1"]);
    }
}

#[test]
fn token_id_needs_prefix_id_and_secret() {
    assert_eq!(token_id("coracle_id_se_cret"), Some("id"));
    for token in ["", "coracle_", "coracle_id", "coracle_id_", "coracle__secret", "a.b.c"] {
        assert_eq!(token_id(token), None, "{token}");
    }
}

#[test]
fn mutated_input_never_panics() {
    let root = authority("root");
    let text = issue(&root).concat();
    let config = Config { cases: 500, failure_persistence: None, ..Config::default() };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let edits = prop::collection::vec(any::<(Index, u8)>(), 1..4);
    let result = runner.run(&(edits, any::<Index>()), |(edits, end)| {
        let mutated = |original: &[u8]| {
            let mut bytes = original.to_vec();
            edits.iter().for_each(|(at, byte)| bytes[at.index(original.len())] = *byte);
            bytes
        };
        let (pem, der) = (mutated(text.as_bytes()), mutated(root.der()));
        drop(Bundle::parse(&pem).map(|bundle| bundle.holder()));
        drop(Bundle::parse(&pem[..end.index(pem.len())]));
        drop(CertificateInfo::parse(&der));
        drop(CertificateInfo::parse(&der[..end.index(der.len())]));
        Ok(())
    });
    result.unwrap();
}
