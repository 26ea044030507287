//! Checks an issuer's settings before they enter the policy.

use coracle_proto::credentials::Bundle;
use coracle_proto::limits::{ISSUERS_MAX, POLICY_BYTES_MAX};
use coracle_proto::v1;
use rustls::RootCertStore;

use super::keys::{JWKS_BYTES_MAX, KeySet, Unusable};
use super::server_trust::ServerTrust;
use super::url::HttpsUrl;

/// Maximum size of an issuer's name, which each of its principals repeats.
const NAME_BYTES_MAX: usize = 64;

/// Maximum size of an `iss` or audience, which is often a URL.
const TEXT_BYTES_MAX: usize = 512;

/// Maximum listed claims, each of which is looked up in every new token.
const CLAIMS_MAX: usize = 16;

/// Maximum size of a claim's name, which may be a URL.
const CLAIM_BYTES_MAX: usize = 128;

/// Maximum size of `ca_pem`: about four certificates, enough to rotate a CA.
const CA_BYTES_MAX: usize = 8 * 1024;

// Issuers leave half of the policy to grants and tokens. The other settings take under 2 KiB.
const _: () = assert!(
    ISSUERS_MAX * (JWKS_BYTES_MAX + CA_BYTES_MAX + CLAIMS_MAX * CLAIM_BYTES_MAX + 2 * 1024)
        <= POLICY_BYTES_MAX / 2
);

/// Checks the form and size of every setting. Contacts nobody.
pub fn check_issuer(issuer: &v1::Issuer) -> Result<(), String> {
    let name = &issuer.name;
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(allowed) {
        return Err(format!(
            "an issuer's name must have 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'"
        ));
    }
    check_settings(issuer).map_err(|cause| format!("issuer {name}: {cause}"))
}

fn check_settings(issuer: &v1::Issuer) -> Result<(), String> {
    if !issuer.jwks_url.is_empty() {
        if issuer.fixed_keys {
            return Err("fixed keys are never fetched; give --jwks or --jwks-url".to_owned());
        }
        HttpsUrl::parse(&issuer.jwks_url).map_err(|cause| format!("the keys' URL {cause}"))?;
    } else if !issuer.fixed_keys {
        HttpsUrl::discovery(&issuer.url).map_err(|cause| {
            format!("the URL {cause}; for any other \"iss\", add --jwks-url or --jwks")
        })?;
    }
    for (what, text, claim) in
        [("issuer", &issuer.url, "iss"), ("audience", &issuer.audience, "aud")]
    {
        if text.trim().is_empty() || text.len() > TEXT_BYTES_MAX || text.contains(char::is_control)
        {
            return Err(format!(
                "the {what} must have 1 to {TEXT_BYTES_MAX} bytes without control characters; \
                 give the tokens' \"{claim}\" with --{what}"
            ));
        }
    }
    if !issuer.audience_claim.is_empty() {
        check_claim(&issuer.audience_claim, "the audience claim")?;
    }
    check_claims(&issuer.claims)?;
    if !issuer.ca_pem.is_empty() {
        authorities(&issuer.ca_pem)?;
    }
    if issuer.fixed_keys || !issuer.jwks.is_empty() {
        check_keys(&issuer.jwks).map_err(|cause| format!("JWK set: {cause}"))?;
    }
    Ok(())
}

fn check_claims(claims: &[String]) -> Result<(), String> {
    if claims.len() > CLAIMS_MAX {
        return Err(format!("{} claims, at most {CLAIMS_MAX} are allowed", claims.len()));
    }
    (1..)
        .zip(claims)
        .try_for_each(|(position, claim)| check_claim(claim, &format!("claim {position}")))
}

fn check_claim(claim: &str, which: &str) -> Result<(), String> {
    // In a principal, `=` ends the claim's name and `*` is a wildcard. A comma is a mistyped list.
    let allowed = |byte: u8| byte.is_ascii_graphic() && !b"=*,".contains(&byte);
    if claim.is_empty() || claim.len() > CLAIM_BYTES_MAX || !claim.bytes().all(allowed) {
        return Err(format!(
            "the name of {which} must have 1 to {CLAIM_BYTES_MAX} ASCII characters without \
             spaces, '=', '*' or ','"
        ));
    }
    Ok(())
}

/// Checks a JWK set or a single JWK that is to enter the policy.
pub fn check_keys(jwks: &str) -> Result<(), String> {
    if jwks.len() > JWKS_BYTES_MAX {
        return Err(format!(
            "{} bytes, at most {JWKS_BYTES_MAX} are allowed; remove retired keys and \"x5c\"",
            jwks.len()
        ));
    }
    if jwks.contains("-----BEGIN") && !jwks.contains('{') {
        return Err("found PEM; convert the public key to a JWK".to_owned());
    }
    let set = KeySet::parse(jwks.as_bytes())?;
    // The text is stored as it is, and everyone who may monitor can read the policy.
    let is_secret = |cause: &Unusable| matches!(cause, Unusable::Private | Unusable::Symmetric);
    match set.unusable.iter().find(|(_, cause)| is_secret(cause)) {
        Some((position, cause)) => Err(format!("key {position} {cause}")),
        None => set.canonical().map(drop),
    }
}

/// Returns the number of keys in an issuer's `jwks` that can verify a token.
pub fn count_keys(jwks: &str) -> usize {
    KeySet::parse(jwks.as_bytes()).map_or(0, |set| set.usable.len())
}

/// Checks the certificates that are to become an issuer's `ca_pem`.
pub fn check_authorities(pem: &str) -> Result<(), String> {
    authorities(pem).map(drop)
}

/// Parses an issuer's `ca_pem`.
pub(super) fn authorities(pem: &str) -> Result<ServerTrust, String> {
    if pem.contains("PRIVATE KEY") {
        return Err("the CA file contains a private key; give only certificates".to_owned());
    }
    if pem.len() > CA_BYTES_MAX {
        return Err(format!(
            "the CA file has {} bytes, at most {CA_BYTES_MAX} are allowed; give only the CA that \
             signed the issuer's certificate",
            pem.len()
        ));
    }
    let bundle = Bundle::parse(pem.as_bytes()).map_err(|error| format!("CA file: {error}"))?;
    let mut roots = RootCertStore::empty();
    for certificate in &bundle.authorities {
        roots.add(certificate.clone()).map_err(|error| format!("CA file: {error}"))?;
    }
    Ok(ServerTrust::new(roots, bundle.authorities))
}
