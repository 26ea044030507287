//! Parses JWK sets (RFC 7517) into public keys, and checks signatures with them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm::{ES256, ES384, EdDSA};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, DecodingKeyKind, crypto};
use serde_json::{Map, Value};

/// Maximum usable keys of an issuer; public providers have fewer than ten. A larger set is refused,
/// because any subset could lack the key in use.
const KEYS_MAX: usize = 32;

/// Maximum size of a JWK set in the policy: [`KEYS_MAX`] RSA keys of 2,048 bits. A larger set is
/// refused.
pub(super) const JWKS_BYTES_MAX: usize = 16 * 1024;

/// Accepted sizes of an RSA modulus. Smaller ones are weak, and larger ones slow.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2_048..=8_192;

/// The members that make a JWK a private key.
const PRIVATE_MEMBERS: [&str; 8] = ["d", "p", "q", "dp", "dq", "qi", "oth", "priv"];

/// The names that [`algorithm`] accepts, for messages.
pub(super) const ALGORITHMS: &str = "RS256/384/512, PS256/384/512, ES256/384/512 or EdDSA";

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    /// One that jsonwebtoken implements.
    Common(jsonwebtoken::Algorithm),
    /// ECDSA on P-521, which it lacks.
    Es512,
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Algorithm::Common(common) => write!(f, "{common:?}"),
            Algorithm::Es512 => f.write_str("ES512"),
        }
    }
}

/// Looks up a public-key signature algorithm. Refuses `none`, and HMAC, with which anyone who can
/// verify can also sign.
pub(super) fn algorithm(name: &str) -> Option<Algorithm> {
    let common: jsonwebtoken::Algorithm = match name {
        "ES512" => return Some(Algorithm::Es512),
        // RFC 9864 renames EdDSA after its curve.
        "Ed25519" => EdDSA,
        _ => name.parse().ok()?,
    };
    (common.family() != AlgorithmFamily::Hmac).then_some(Algorithm::Common(common))
}

/// Why a JWK is not used. Messages contain no part of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unusable {
    #[error("is a private key; give only its public half")]
    Private,
    #[error("is a symmetric key (HMAC); give a public RSA, ECDSA or Ed25519 key")]
    Symmetric,
    #[error("is not for verifying signatures, by its \"use\" or \"key_ops\"")]
    NotForSignatures,
    #[error("is not of type RSA, P-256, P-384, P-521 or Ed25519")]
    UnknownType,
    #[error("has an \"alg\" that does not fit its type, or is not {ALGORITHMS}")]
    WrongAlgorithm,
    #[error("is an RSA key of {0} bits, expected 2048 to 8192")]
    RsaSize(usize),
    #[error("has a missing or damaged {0:?}")]
    Damaged(&'static str),
}

/// The members of a JWK that verification depends on, by name.
type Members = BTreeMap<&'static str, String>;

/// A public key for verifying signatures.
#[derive(Clone, Debug)]
pub(super) struct Key {
    members: Members,
    /// The algorithms that fit the key's type and its `alg`.
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
}

impl Key {
    fn parse(jwk: &Value) -> Result<Key, Unusable> {
        let jwk = jwk.as_object().ok_or(Unusable::UnknownType)?;
        check_purpose(jwk)?;
        let members = members(jwk)?;
        let text = |name| members.get(name).map(String::as_str);
        let common = |all: &[jsonwebtoken::Algorithm]| -> Vec<Algorithm> {
            all.iter().copied().map(Algorithm::Common).collect()
        };
        let (public, mut algorithms) = match (text("kty"), text("crv")) {
            (Some("RSA"), _) => (rsa(&members)?, common(AlgorithmFamily::Rsa.algorithms())),
            (Some("EC"), Some("P-256")) => (ecdsa(&members, 32)?, common(&[ES256])),
            (Some("EC"), Some("P-384")) => (ecdsa(&members, 48)?, common(&[ES384])),
            (Some("EC"), Some("P-521")) => (ecdsa(&members, 66)?, vec![Algorithm::Es512]),
            (Some("OKP"), Some("Ed25519")) => (ed25519(&members)?, common(&[EdDSA])),
            _ => return Err(Unusable::UnknownType),
        };
        if let Some(name) = text("alg") {
            let only = algorithm(name).filter(|only| algorithms.contains(only));
            algorithms = vec![only.ok_or(Unusable::WrongAlgorithm)?];
        }
        Ok(Key { members, algorithms, public })
    }

    /// Returns the key's `kid`.
    pub(super) fn id(&self) -> Option<&str> {
        self.members.get("kid").map(String::as_str)
    }

    /// Reports whether the key may be used with `algorithm`.
    pub(super) fn fits(&self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm)
    }

    /// Reports whether this key made the base64url `signature` of `message`.
    pub(super) fn has_signed(&self, algorithm: Algorithm, message: &str, signature: &str) -> bool {
        // Without an installed provider, jsonwebtoken panics if any crate of the program enables
        // its second one. An error means that a provider is installed already.
        let _ = crypto::aws_lc::DEFAULT_PROVIDER.install_default();
        let message = message.as_bytes();
        match (algorithm, self.public.kind()) {
            _ if !self.fits(algorithm) => false,
            (Algorithm::Common(common), _) => {
                crypto::verify(signature, message, &self.public, common).unwrap_or(false)
            }
            (Algorithm::Es512, DecodingKeyKind::SecretOrDer(point)) => {
                let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
                let signature = URL_SAFE_NO_PAD.decode(signature);
                signature.is_ok_and(|signature| key.verify(message, &signature).is_ok())
            }
            (Algorithm::Es512, _) => false,
        }
    }
}

/// A parsed JWK set.
#[derive(Debug, Default)]
pub(super) struct KeySet {
    pub(super) usable: Vec<Key>,
    /// The other keys, each with its position in the set, counted from 1.
    pub(super) unusable: Vec<(usize, Unusable)>,
}

impl KeySet {
    /// Parses a JWK set or a single JWK.
    pub(super) fn parse(text: &[u8]) -> Result<KeySet, String> {
        let document = parse_json(text)?;
        let jwks = match document.get("keys") {
            Some(Value::Array(jwks)) => jwks.as_slice(),
            None if document.get("kty").is_some() => std::slice::from_ref(&document),
            _ => return Err("not a JWK set, expected {\"keys\": [...]}".to_owned()),
        };
        let mut set = KeySet::default();
        for (position, jwk) in (1..).zip(jwks) {
            match Key::parse(jwk) {
                Ok(key) => set.usable.push(key),
                Err(cause) => set.unusable.push((position, cause)),
            }
        }
        Ok(set)
    }

    /// Returns the usable keys as a JWK set whose text depends on neither their order nor their
    /// other members. Fails if there is none, or the policy has no room for them.
    pub(super) fn canonical(&self) -> Result<String, String> {
        if self.usable.is_empty() {
            return Err(match self.unusable.first() {
                Some((position, cause)) => format!("no usable key: key {position} {cause}"),
                None => "no usable key: the set is empty".to_owned(),
            });
        }
        let keys: BTreeSet<&Members> = self.usable.iter().map(|key| &key.members).collect();
        let list = serde_json::to_string(&keys).expect("maps of strings are valid JSON");
        let text = format!("{{\"keys\":{list}}}");
        if keys.len() > KEYS_MAX || text.len() > JWKS_BYTES_MAX {
            return Err(format!(
                "{} keys in {} bytes, at most {KEYS_MAX} keys in {JWKS_BYTES_MAX} bytes are \
                 allowed; remove retired keys",
                keys.len(),
                text.len()
            ));
        }
        Ok(text)
    }
}

/// Parses JSON that may start with a byte order mark. The error quotes nothing of `text`.
pub(super) fn parse_json(text: &[u8]) -> Result<Value, String> {
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    serde_json::from_slice(text)
        .map_err(|error| format!("not JSON (line {}, column {})", error.line(), error.column()))
}

/// Checks that the key is public, and meant for verifying signatures.
fn check_purpose(jwk: &Map<String, Value>) -> Result<(), Unusable> {
    if jwk.contains_key("k") || jwk.get("kty").is_some_and(|kind| kind == "oct") {
        return Err(Unusable::Symmetric);
    }
    if PRIVATE_MEMBERS.iter().any(|name| jwk.get(*name).is_some_and(|value| !value.is_null())) {
        return Err(Unusable::Private);
    }
    let usage = jwk.get("use").and_then(Value::as_str);
    let operations = jwk.get("key_ops").and_then(Value::as_array);
    let verifies = |all: &Vec<Value>| all.is_empty() || all.iter().any(|one| one == "verify");
    if usage.is_some_and(|usage| usage != "sig") || !operations.is_none_or(verifies) {
        return Err(Unusable::NotForSignatures);
    }
    Ok(())
}

fn members(jwk: &Map<String, Value>) -> Result<Members, Unusable> {
    let mut members = Members::new();
    for name in ["kty", "crv", "kid", "alg", "n", "e", "x", "y"] {
        let text = match jwk.get(name) {
            None | Some(Value::Null) => continue,
            Some(Value::String(text)) => text,
            Some(_) => return Err(Unusable::Damaged(name)),
        };
        let text = match name {
            // Some issuers encode numbers in standard base64 instead of base64url.
            "n" | "e" | "x" | "y" => text.trim_end_matches('=').replace('+', "-").replace('/', "_"),
            _ => text.clone(),
        };
        members.insert(name, text);
    }
    Ok(members)
}

fn required<'a>(members: &'a Members, name: &'static str) -> Result<&'a str, Unusable> {
    members.get(name).map(String::as_str).ok_or(Unusable::Damaged(name))
}

fn rsa(members: &Members) -> Result<DecodingKey, Unusable> {
    let key = DecodingKey::from_rsa_components(required(members, "n")?, required(members, "e")?);
    let Ok(DecodingKeyKind::RsaModulusExponent { n, e }) = key.as_ref().map(DecodingKey::kind)
    else {
        return Err(Unusable::Damaged("n or e"));
    };
    // Some issuers prepend a sign byte, which aws-lc refuses.
    let (n, e) = (without_leading_zeros(n), without_leading_zeros(e));
    let bits = n.first().map_or(0, |first| n.len() * 8 - first.leading_zeros() as usize);
    if !RSA_BITS.contains(&bits) {
        return Err(Unusable::RsaSize(bits));
    }
    if e.len() > size_of::<u32>() || e == [1] || e.last().is_none_or(|last| last & 1 == 0) {
        return Err(Unusable::Damaged("e"));
    }
    Ok(DecodingKey::from_rsa_raw_components(n, e))
}

fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

fn ecdsa(members: &Members, bytes: usize) -> Result<DecodingKey, Unusable> {
    let (x, y) = (coordinate(members, "x", bytes)?, coordinate(members, "y", bytes)?);
    DecodingKey::from_ec_components(x, y).map_err(|_| Unusable::Damaged("x or y"))
}

fn ed25519(members: &Members) -> Result<DecodingKey, Unusable> {
    let x = coordinate(members, "x", 32)?;
    DecodingKey::from_ed_components(x).map_err(|_| Unusable::Damaged("x"))
}

/// Returns a base64url member that encodes exactly `bytes` bytes.
fn coordinate<'a>(
    members: &'a Members,
    name: &'static str,
    bytes: usize,
) -> Result<&'a str, Unusable> {
    let text = required(members, name)?;
    if text.len() == (bytes * 4).div_ceil(3) { Ok(text) } else { Err(Unusable::Damaged(name)) }
}
