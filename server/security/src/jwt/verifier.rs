//! Verifies a JWT against the policy's issuers, and derives its principals.
//!
//! Keys come only from the policy. The headers `jku`, `jwk`, `x5u` and `x5c` are never read.

use std::collections::BTreeSet;

use coracle_proto::limits::{PRINCIPAL_BYTES_MAX, TOKEN_BYTES_MAX};
use coracle_proto::v1;
use serde_json::{Map, Value};

use super::keys::{self, ALGORITHMS, Algorithm, Key, KeySet};

/// How far `nbf` may be ahead of the node's clock. Issuers set it to their own current time, so
/// without leeway a new token could fail. `exp` has none, because holders renew long before it.
const NOT_BEFORE_LEEWAY_MS: u64 = 60_000;

/// Maximum signature checks per token and issuer, which any stranger can cause. Further keys are
/// not tried, so an issuer with more keys must name them by `kid`.
const KEYS_TRIED_MAX: usize = 8;

/// Maximum principals of a token, each of which is looked up among the grants. A token with more
/// is refused, because a limit may bind any of them.
const PRINCIPALS_MAX: usize = 256;

/// Maximum characters of a token's unverified text in an error. The rest is cut off.
const QUOTED_CHARS_MAX: usize = 128;

/// The claims whose text is a list that spaces separate (RFC 8693, and Entra ID's `scp`).
const SCOPE_CLAIMS: [&str; 2] = ["scope", "scp"];

type Object = Map<String, Value>;

/// What a valid token proves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// `jwt:NAME:sub=…`, then the values of the issuer's listed claims, without duplicates.
    pub principals: Vec<String>,
    /// The first time at which the token is invalid, in milliseconds since 1970.
    pub expires_at_ms: u64,
}

/// Why a token is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// No known key made the signature. Fetching the issuer's keys may help.
    #[error(
        "the JWT is signed by no known key of issuer {issuer}; if the key is new, retry in a \
         few seconds, or update the issuer's --jwks"
    )]
    UnknownKey {
        /// The issuer's name.
        issuer: String,
    },
    /// The caller needs another token. Holds the whole message.
    #[error("{0}")]
    Invalid(String),
}

fn invalid(cause: impl std::fmt::Display) -> JwtError {
    JwtError::Invalid(format!("the JWT {cause}"))
}

/// The issuers of one policy, with their parsed keys.
#[derive(Clone, Debug, Default)]
pub struct Verifier {
    issuers: Vec<TrustedIssuer>,
}

impl Verifier {
    /// Parses the issuers' keys, and skips unusable ones.
    pub fn new(issuers: &[v1::Issuer]) -> Verifier {
        Verifier { issuers: issuers.iter().map(TrustedIssuer::new).collect() }
    }

    /// Verifies `token` at the time `now_ms`. A token that several issuers accept has the
    /// principals of each, so adding an issuer never removes access.
    pub fn verify(&self, token: &str, now_ms: u64) -> Result<Claims, JwtError> {
        let token = Unverified::parse(token)?;
        let addressed = self.addressed(&token)?;
        // Before the signature, so that an old token with a retired key causes no fetch.
        let expires_at_ms = token.check_times(now_ms)?;
        let subject = token.text("sub")?;

        let (mut signers, mut errors) = (Vec::new(), Vec::new());
        for issuer in addressed {
            match issuer.check_signature(&token) {
                Ok(()) => signers.push(issuer),
                Err(error) => errors.push(error),
            }
        }
        if signers.is_empty() {
            let unknown = errors.iter().position(|error| !matches!(error, JwtError::Invalid(_)));
            return Err(errors.swap_remove(unknown.unwrap_or(0)));
        }

        let subjects = signers.iter().map(|issuer| issuer.principal("sub", subject));
        let mut principals = subjects
            .collect::<Option<Vec<String>>>()
            .ok_or_else(|| invalid("has a \"sub\" that is too long or has control characters"))?;
        for issuer in signers {
            issuer.add_listed_claims(&token.payload, &mut principals)?;
        }
        Ok(Claims { principals, expires_at_ms })
    }

    /// Returns the issuers that match the token's `iss` and audience: at least one.
    fn addressed(&self, token: &Unverified<'_>) -> Result<Vec<&TrustedIssuer>, JwtError> {
        let url = token.text("iss")?;
        let mut issuers: Vec<_> = self.issuers.iter().filter(|issuer| issuer.url == url).collect();
        if issuers.is_empty() {
            return Err(invalid(format!(
                "is from the unknown issuer {}; add exactly this text with: coracle access \
                 issuer set NAME --issuer ISS --audience AUDIENCE",
                quote(url)
            )));
        }
        let (claim, found) = (issuers[0].audience_claim(), issuers[0].audiences(&token.payload));
        issuers.retain(|issuer| {
            issuer.audiences(&token.payload).is_some_and(|all| all.contains(&&*issuer.audience))
        });
        if issuers.is_empty() {
            return Err(invalid(match found {
                Some(all) => format!(
                    "is for another audience, {}; request a token with the issuer's --audience",
                    quote(&all.join(", "))
                ),
                None => format!(
                    "has no {claim:?}; request a token with the cluster's audience, or set the \
                     issuer's --audience-claim, such as client_id"
                ),
            }));
        }
        Ok(issuers)
    }
}

/// One issuer of the policy.
#[derive(Clone, Debug)]
struct TrustedIssuer {
    name: String,
    url: String,
    audience: String,
    /// Empty for `aud`.
    audience_claim: String,
    claims: Vec<String>,
    keys: Vec<Key>,
}

impl TrustedIssuer {
    fn new(issuer: &v1::Issuer) -> TrustedIssuer {
        TrustedIssuer {
            name: issuer.name.clone(),
            url: issuer.url.clone(),
            audience: issuer.audience.clone(),
            audience_claim: issuer.audience_claim.clone(),
            claims: issuer.claims.clone(),
            // The set is empty until the first fetch.
            keys: KeySet::parse(issuer.jwks.as_bytes()).unwrap_or_default().usable,
        }
    }

    fn audience_claim(&self) -> &str {
        if self.audience_claim.is_empty() { "aud" } else { &self.audience_claim }
    }

    /// Returns whom a token is for; `None` if it lacks the claim.
    fn audiences<'a>(&self, payload: &'a Object) -> Option<Vec<&'a str>> {
        match find_claim(payload, self.audience_claim())? {
            Value::Array(all) => Some(all.iter().filter_map(Value::as_str).collect()),
            Value::String(one) => Some(vec![one.as_str()]),
            _ => None,
        }
    }

    fn check_signature(&self, token: &Unverified<'_>) -> Result<(), JwtError> {
        let id = token.key_id.as_deref();
        let is_named = id.is_some() && self.keys.iter().any(|key| key.id() == id);
        let is_candidate = |key: &&Key| match id {
            Some(_) if is_named => key.id() == id,
            // A key that was converted from PEM often has no id, although its tokens name one.
            Some(_) => key.id().is_none(),
            None => true,
        };
        let candidates = self.keys.iter().filter(is_candidate);
        let fitting: Vec<&Key> =
            candidates.filter(|key| key.fits(token.algorithm)).take(KEYS_TRIED_MAX).collect();
        if fitting.iter().any(|key| key.has_signed(token.algorithm, token.signed, token.signature))
        {
            Ok(())
        } else if !is_named {
            Err(JwtError::UnknownKey { issuer: self.name.clone() })
        } else if fitting.is_empty() {
            Err(invalid(format!("uses {}, which does not fit its key", token.algorithm)))
        } else {
            Err(invalid("has a wrong signature; it was cut off or altered"))
        }
    }

    /// Returns `None` for a value that no grant could name. Cutting it off instead could turn it
    /// into another principal.
    fn principal(&self, claim: &str, value: &str) -> Option<String> {
        let principal = format!("jwt:{}:{claim}={value}", self.name);
        let is_plain = !value.is_empty() && !value.contains(char::is_control);
        (is_plain && principal.len() <= PRINCIPAL_BYTES_MAX).then_some(principal)
    }

    fn add_listed_claims(
        &self,
        payload: &Object,
        principals: &mut Vec<String>,
    ) -> Result<(), JwtError> {
        let mut seen: BTreeSet<String> = principals.iter().cloned().collect();
        for claim in &self.claims {
            let found = find_claim(payload, claim);
            let mut values = found.map(claim_values).unwrap_or_default();
            // The whole text stays a value, since a grant may name it.
            if let Some(Value::String(scopes)) = found
                && SCOPE_CLAIMS.contains(&claim.as_str())
            {
                values.extend(scopes.split(' ').map(str::to_owned));
            }
            for principal in values.iter().filter_map(|value| self.principal(claim, value)) {
                if seen.insert(principal.clone()) {
                    principals.push(principal);
                }
                if principals.len() > PRINCIPALS_MAX {
                    return Err(invalid(format!(
                        "has more than {PRINCIPALS_MAX} principals; let the issuer put fewer values \
                         in the claim {}, or drop that --claim: coracle access issuer set {}",
                        quote(claim),
                        self.name
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Finds the member called `name`, or else follows `name` as a path. Since names contain `.` and
/// `/` too, each of them is tried as the separator, the last one first.
fn find_claim<'a>(object: &'a Object, name: &str) -> Option<&'a Value> {
    object.get(name).or_else(|| {
        name.rmatch_indices(['.', '/'])
            .find_map(|(at, _)| find_claim(object.get(&name[..at])?.as_object()?, &name[at + 1..]))
    })
}

fn claim_values(claim: &Value) -> Vec<String> {
    match claim {
        Value::String(text) => vec![text.clone()],
        Value::Number(_) | Value::Bool(_) => vec![claim.to_string()],
        Value::Array(all) => all.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Value::Null | Value::Object(_) => Vec::new(),
    }
}

/// A decoded token. It has no `Debug`, because its parts add up to the secret.
struct Unverified<'a> {
    algorithm: Algorithm,
    key_id: Option<String>,
    payload: Object,
    /// The encoded header and payload, which the signature covers.
    signed: &'a str,
    signature: &'a str,
}

impl<'a> Unverified<'a> {
    fn parse(token: &'a str) -> Result<Unverified<'a>, JwtError> {
        if token.len() > TOKEN_BYTES_MAX {
            let bytes = token.len();
            return Err(invalid(format!(
                "has {bytes} bytes, at most {TOKEN_BYTES_MAX} are allowed"
            )));
        }
        let malformed = || invalid("is malformed, expected HEADER.PAYLOAD.SIGNATURE in base64url");
        let (signed, signature) = token.rsplit_once('.').ok_or_else(malformed)?;
        let parts = signed.split_once('.').filter(|(_, payload)| !payload.contains('.'));
        let (header, payload) = parts.ok_or_else(malformed)?;
        let (header, payload) = decode(header).zip(decode(payload)).ok_or_else(malformed)?;

        let name = header.get("alg").and_then(Value::as_str).unwrap_or_default();
        let algorithm = keys::algorithm(name).ok_or_else(|| {
            invalid(format!("uses the algorithm {}, expected {ALGORITHMS}", quote(name)))
        })?;
        if header.contains_key("crit") {
            return Err(invalid("requires extensions (\"crit\"), and none is supported"));
        }
        let key_id = match header.get("kid") {
            None | Some(Value::Null) => None,
            Some(Value::String(id)) => Some(id.clone()),
            Some(_) => return Err(invalid("has a \"kid\" that is not a string")),
        };
        Ok(Unverified { algorithm, key_id, payload, signed, signature })
    }

    /// Returns a required string claim.
    fn text(&self, claim: &str) -> Result<&str, JwtError> {
        let text = self.payload.get(claim).and_then(Value::as_str).filter(|text| !text.is_empty());
        text.ok_or_else(|| invalid(format!("has no {claim:?} string, which is required")))
    }

    /// Returns an optional time claim in milliseconds.
    fn time_ms(&self, claim: &str) -> Result<Option<u64>, JwtError> {
        match self.payload.get(claim).map(Value::as_f64) {
            None => Ok(None),
            // Seconds may have a fraction. The cast saturates.
            Some(Some(seconds)) => Ok(Some((seconds * 1_000.0) as u64)),
            Some(None) => Err(invalid(format!("has an {claim:?} that is not a number"))),
        }
    }

    /// Checks `exp` and `nbf`, and returns the former.
    fn check_times(&self, now_ms: u64) -> Result<u64, JwtError> {
        let expires_at_ms =
            self.time_ms("exp")?.ok_or_else(|| invalid("has no \"exp\", which is required"))?;
        if now_ms >= expires_at_ms {
            let seconds = (now_ms - expires_at_ms) / 1_000;
            return Err(invalid(format!("expired {seconds} s ago; request a new one")));
        }
        let early_ms = self.time_ms("nbf")?.unwrap_or(0).saturating_sub(now_ms);
        if early_ms > NOT_BEFORE_LEEWAY_MS {
            return Err(invalid(format!(
                "is not valid for another {} s; check the clocks of issuer and node",
                early_ms / 1_000
            )));
        }
        Ok(expires_at_ms)
    }
}

/// Decodes a header or payload. jsonwebtoken's typed header cannot represent an unknown algorithm,
/// so both are passed to it in the payload's position.
fn decode(part: &str) -> Option<Object> {
    jsonwebtoken::dangerous::insecure_decode_claims(format!(".{part}.")).ok()
}

/// Makes a caller's text safe for an error message or a log line.
fn quote(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}
