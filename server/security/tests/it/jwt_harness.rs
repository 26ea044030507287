//! Creates keys and tokens for the JWT tests, without the library that verifies them.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair, RsaPublicKeyComponents,
};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_proto::v1;
use serde_json::{Value, json};

pub(crate) const URL: &str = "https://issuer.example";

/// A time in 2001, so that a token fails if the system's clock is consulted.
pub(crate) const NOW: u64 = 1_000_000_000;
pub(crate) const NOW_MS: u64 = NOW * 1_000;

pub(crate) fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns `object` with the members of `changes`; null removes one.
pub(crate) fn with(mut object: Value, changes: Value) -> Value {
    let members = object.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, value| !value.is_null());
    object
}

/// Returns a payload that [`issuer`] accepts at [`NOW`].
pub(crate) fn payload() -> Value {
    json!({"iss": URL, "aud": "coracle", "sub": "ann", "exp": NOW + 600})
}

pub(crate) fn issuer(keys: &[Value]) -> v1::Issuer {
    v1::Issuer {
        name: "k8s".to_owned(),
        url: URL.to_owned(),
        audience: "coracle".to_owned(),
        jwks: json!({"keys": keys}).to_string(),
        fixed_keys: true,
        ..Default::default()
    }
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}

pub(crate) enum Signer {
    Rsa(RsaKeyPair),
    Ecdsa(EcdsaKeyPair, &'static str),
    Ed25519(Ed25519KeyPair),
}

impl Signer {
    pub(crate) fn rsa() -> Signer {
        Signer::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).unwrap())
    }

    pub(crate) fn p256() -> Signer {
        let pair = EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING);
        Signer::Ecdsa(pair.unwrap(), "P-256")
    }

    pub(crate) fn p384() -> Signer {
        let pair = EcdsaKeyPair::generate(&signature::ECDSA_P384_SHA384_FIXED_SIGNING);
        Signer::Ecdsa(pair.unwrap(), "P-384")
    }

    pub(crate) fn p521() -> Signer {
        let pair = EcdsaKeyPair::generate(&signature::ECDSA_P521_SHA512_FIXED_SIGNING);
        Signer::Ecdsa(pair.unwrap(), "P-521")
    }

    pub(crate) fn ed25519() -> Signer {
        Signer::Ed25519(Ed25519KeyPair::generate().unwrap())
    }

    /// Returns the public key with the `kid` given.
    pub(crate) fn jwk(&self, id: &str) -> Value {
        match self {
            Signer::Rsa(pair) => {
                let public = RsaPublicKeyComponents::<Vec<u8>>::from(pair.public_key());
                json!({"kid": id, "kty": "RSA", "n": encode(public.n), "e": encode(public.e)})
            }
            Signer::Ecdsa(pair, curve) => {
                let point = &pair.public_key().as_ref()[1..];
                let (x, y) = point.split_at(point.len() / 2);
                json!({"kid": id, "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)})
            }
            Signer::Ed25519(pair) => {
                json!({"kid": id, "kty": "OKP", "crv": "Ed25519", "x": encode(pair.public_key())})
            }
        }
    }

    /// Returns a token that this key signed, whatever its header says.
    pub(crate) fn sign(&self, header: &Value, payload: &Value) -> String {
        let signed = format!("{}.{}", encode(header.to_string()), encode(payload.to_string()));
        let (message, rng) = (signed.as_bytes(), SystemRandom::new());
        let signature = match self {
            Signer::Rsa(pair) => {
                let padding: &'static dyn RsaEncoding = match header["alg"].as_str() {
                    Some("RS384") => &signature::RSA_PKCS1_SHA384,
                    Some("RS512") => &signature::RSA_PKCS1_SHA512,
                    Some("PS256") => &signature::RSA_PSS_SHA256,
                    Some("PS384") => &signature::RSA_PSS_SHA384,
                    Some("PS512") => &signature::RSA_PSS_SHA512,
                    _ => &signature::RSA_PKCS1_SHA256,
                };
                let mut bytes = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &rng, message, &mut bytes).unwrap();
                encode(bytes)
            }
            Signer::Ecdsa(pair, _) => encode(pair.sign(&rng, message).unwrap()),
            Signer::Ed25519(pair) => encode(pair.sign(message)),
        };
        format!("{signed}.{signature}")
    }
}
