//! Validates the principals that grants and limits name, and matches callers against them.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::limits::PRINCIPAL_BYTES_MAX;
use coracle_proto::v1;

/// The principal of every caller, with or without a credential.
pub(super) const ANYONE: &str = "anyone";

/// The characters that a final `*` may follow.
const SEPARATORS: [char; 2] = [':', '/'];

const FORMS: &str = "cert:NAME, token:NAME, jwt:ISSUER:CLAIM=VALUE or anyone";

/// Checks the principal of a grant or limit.
pub(super) fn check(pattern: &str) -> Result<(), String> {
    if pattern.len() > PRINCIPAL_BYTES_MAX || pattern.chars().any(char::is_control) {
        return Err(format!(
            "a principal has at most {PRINCIPAL_BYTES_MAX} bytes, and no control characters"
        ));
    }
    let fixed = stem(pattern).unwrap_or(pattern);
    if fixed.contains('*') {
        return Err(format!("{pattern}: * may only end a principal, after : or /"));
    }
    let is_whole = |rest: &str| !rest.is_empty();
    let is_valid = match pattern.split_once(':') {
        Some(("cert" | "token", name)) => is_whole(name),
        // Without its issuer, a claim would match the tokens of issuers that are added later.
        Some(("jwt", rest)) => rest.split_once(':').is_some_and(|(issuer, claim)| {
            let has_value = claim.split_once('=').is_some_and(|(_, value)| is_whole(value));
            is_whole(issuer) && (has_value || claim == "*")
        }),
        _ => pattern == ANYONE,
    };
    match is_valid {
        true => Ok(()),
        false if pattern.contains(':') || pattern.is_empty() => {
            Err(format!("{pattern:?} is not a principal: write {FORMS}"))
        }
        false => Err(format!("{pattern:?} is not a principal: write cert:{pattern}, or {FORMS}")),
    }
}

/// Returns what precedes a final `*`, if that follows `:` or `/`.
fn stem(pattern: &str) -> Option<&str> {
    pattern.strip_suffix('*').filter(|stem| stem.ends_with(SEPARATORS))
}

/// Returns whether a checked pattern names a caller with these principals.
pub(super) fn matches(pattern: &str, principals: &[String]) -> bool {
    let is_match = |principal: &String| match stem(pattern) {
        Some(stem) => principal.starts_with(stem),
        None => principal == pattern,
    };
    pattern == ANYONE || principals.iter().any(is_match)
}

/// All patterns that name one caller. They agree with [`matches()`], without a comparison for each
/// of its principals.
pub(super) struct Patterns<'a> {
    /// Those without a final `*`.
    exact: BTreeSet<&'a str>,
    /// What precedes the `*` of the others.
    stems: BTreeSet<&'a str>,
}

impl<'a> Patterns<'a> {
    pub(super) fn of(principals: &'a [String]) -> Patterns<'a> {
        let (mut exact, mut stems) = (BTreeSet::from([ANYONE]), BTreeSet::new());
        for principal in principals {
            exact.insert(principal.as_str());
            stems.extend(principal.match_indices(SEPARATORS).map(|(at, _)| &principal[..=at]));
        }
        Patterns { exact, stems }
    }

    pub(super) fn contains(&self, pattern: &str) -> bool {
        match stem(pattern) {
            Some(stem) => self.stems.contains(stem),
            None => self.exact.contains(pattern),
        }
    }
}

/// The positions of a list's patterns, keyed like [`Patterns`].
#[derive(Default)]
pub(super) struct PatternIndex {
    exact: BTreeMap<String, Vec<usize>>,
    stems: BTreeMap<String, Vec<usize>>,
}

impl PatternIndex {
    pub(super) fn new<'a>(patterns: impl Iterator<Item = &'a str>) -> PatternIndex {
        let mut index = PatternIndex::default();
        for (position, pattern) in patterns.enumerate() {
            let entry = match stem(pattern) {
                Some(stem) => index.stems.entry(stem.to_owned()),
                None => index.exact.entry(pattern.to_owned()),
            };
            entry.or_default().push(position);
        }
        index
    }

    /// Returns the positions of the patterns that name a caller, each once and in ascending order.
    pub(super) fn find(&self, caller: &Patterns<'_>) -> Vec<usize> {
        let exact = caller.exact.iter().filter_map(|pattern| self.exact.get(*pattern));
        let stems = caller.stems.iter().filter_map(|stem| self.stems.get(*stem));
        let mut positions: Vec<usize> = exact.chain(stems).flatten().copied().collect();
        positions.sort_unstable();
        positions
    }
}

/// Returns a warning if no token or issuer of the policy yields a checked principal. The policy
/// does not list certificates.
pub fn missing_credential(policy: &v1::Policy, pattern: &str) -> Option<String> {
    let why = match pattern.split_once(':')? {
        ("token", name) if name != "*" && policy.tokens.iter().all(|it| it.name != name) => {
            format!("there is no token {name}; see coracle access token ls")
        }
        ("jwt", rest) => {
            let (name, rest) = rest.split_once(':')?;
            let claim = rest.split_once('=').map_or("sub", |(claim, _)| claim);
            match policy.issuers.iter().find(|issuer| issuer.name == name) {
                None => format!("there is no issuer {name}; see coracle access issuer ls"),
                Some(issuer) if claim != "sub" && issuer.claims.iter().all(|it| it != claim) => {
                    format!("issuer {name} does not list the claim {claim}; see its --claim")
                }
                Some(_) => return None,
            }
        }
        _ => return None,
    };
    Some(format!("no credential has the principal {pattern}: {why}"))
}

/// Quotes a word for a POSIX shell, so that a suggested command can be pasted.
pub(crate) fn quoted(word: &str) -> String {
    shlex::try_quote(word).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_four_forms_are_principals() {
        let valid = ["anyone", "cert:a", "cert:*", "cert:spiffe://x/*", "token:ci", "jwt:k8s:*"];
        for pattern in valid.into_iter().chain(["jwt:k8s:sub=system:serviceaccount:shop:*"]) {
            assert_eq!(check(pattern), Ok(()), "{pattern}");
        }
        let invalid = ["", "*", "cert:", "cert:a*", "cert:*/a", "user:a", "jwt:*", "jwt:k8s:sub"];
        for pattern in invalid.into_iter().chain(["jwt:k8s:sub=", "cert:a\n", "Anyone"]) {
            assert!(check(pattern).is_err(), "{pattern}");
        }
        assert!(check("checkout").unwrap_err().contains("write cert:checkout"));
    }

    #[test]
    fn a_star_matches_only_behind_its_separator() {
        let caller = ["cert:spiffe://x/shop/a".to_owned()];
        assert!(matches("cert:spiffe://x/shop/*", &caller) && matches("anyone", &[]));
        assert!(!matches("cert:spiffe://x/sho/*", &caller) && !matches("cert:*", &[]));
        assert!(!matches("cert:a", &["cert:*".to_owned()]), "a caller's star is a letter");
    }

    #[test]
    fn quoting_keeps_a_word_from_the_shell() {
        assert_eq!(quoted("cert:checkout"), "cert:checkout");
        assert_eq!(quoted("*"), "'*'");
        assert_eq!(shlex::split(&quoted("a'; rm $x")).unwrap(), ["a'; rm $x"]);
    }
}
