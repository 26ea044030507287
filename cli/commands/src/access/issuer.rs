//! Implements `coracle access issuer`.

use std::path::Path;

use coracle_client::admin::access::Issuer;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::args::{self, Global, IssuerArgs};
use crate::context::read_file;
use crate::failure::Failure;
use crate::output::{Column, Output};
use crate::quote::shell_word;

use super::connection::{self, Connection};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct IssuerView {
    name: String,
    url: String,
    audience: String,
    /// Besides `sub`.
    claims: Vec<String>,
    /// Number of signing keys that the cluster has.
    keys: usize,
    fixed_keys: bool,
}

/// A JWK set (RFC 7517).
#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Map<String, Value>>,
}

const COLUMNS: &[Column<IssuerView>] = &[
    Column::text("NAME", |issuer| issuer.name.clone()),
    Column::text("ISSUER", |issuer| issuer.url.clone()),
    Column::text("AUDIENCE", |issuer| issuer.audience.clone()),
    Column::text("CLAIMS", |issuer| {
        issuer.claims.iter().fold("sub".to_owned(), |all, claim| format!("{all},{claim}"))
    }),
    Column::text("KEYS", |issuer| {
        format!("{} {}", issuer.keys, if issuer.fixed_keys { "fixed" } else { "fetched" })
    }),
];

pub(super) async fn run(
    command: args::Issuer,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    match command {
        args::Issuer::Set(args) => {
            let issuer = issuer(args)?;
            let name = &issuer.name;
            let result = Connection::open(global).await?.access.set_issuer(&issuer).await;
            let principal = shell_word(&format!("jwt:{name}:sub=SUBJECT"));
            let next = format!("coracle access grant ROLES KEYSPACE --to {principal}");
            connection::changed(format!("set issuer {name}"), result)?.print(
                &format!("issuer {name} set. Next: {next}"),
                &format!("issuer {name} has these settings"),
                output,
            )
        }
        args::Issuer::Ls => {
            let issuers = Connection::open(global).await?.policy().await?.issuers;
            output.list("IssuerList", COLUMNS, &issuers.into_iter().map(view).collect::<Vec<_>>())
        }
        args::Issuer::Rm { name } => {
            let result = Connection::open(global).await?.access.remove_issuer(&name).await;
            connection::changed(format!("remove issuer {name}"), result)?.print(
                &format!("issuer {name} removed"),
                &format!("there is no issuer {name}; see coracle access issuer ls"),
                output,
            )
        }
    }
}

fn view(issuer: Issuer) -> IssuerView {
    IssuerView {
        keys: serde_json::from_str::<KeySet>(&issuer.jwks).map_or(0, |set| set.keys.len()),
        name: issuer.name,
        url: issuer.url,
        audience: issuer.audience,
        claims: issuer.claims,
        fixed_keys: issuer.fixed_keys,
    }
}

/// Builds the issuer. Its files must hold no secret, because all monitors can read the policy.
fn issuer(args: IssuerArgs) -> Result<Issuer, Failure> {
    let mut issuer = Issuer::new(args.name, args.url, args.audience);
    issuer.claims = args.claims;
    if let Some(path) = &args.jwks {
        (issuer.jwks, issuer.fixed_keys) = (read_public(path, check_key_set)?, true);
    }
    if let Some(path) = &args.ca {
        issuer.ca_pem = read_public(path, check_certificates)?;
    }
    Ok(issuer)
}

fn read_public(
    path: &Path,
    check: fn(&str) -> Result<(), &'static str>,
) -> Result<String, Failure> {
    let text = String::from_utf8_lossy(&read_file(path)?).into_owned();
    check(&text).map_err(|problem| Failure::usage(format!("{} {problem}", path.display())))?;
    Ok(text)
}

fn check_key_set(text: &str) -> Result<(), &'static str> {
    let set: KeySet = serde_json::from_str(text)
        .map_err(|_| r#"is not a JWK set: expected JSON of the form {"keys":[…]}"#)?;
    // "d" is the private part of RSA and elliptic curve keys, and "k" a shared secret.
    match set.keys.iter().any(|key| key.contains_key("d") || key.contains_key("k")) {
        true => Err("contains a secret key: pass only the public keys"),
        false => Ok(()),
    }
}

fn check_certificates(text: &str) -> Result<(), &'static str> {
    match (text.contains("PRIVATE KEY"), text.contains("-----BEGIN CERTIFICATE-----")) {
        (true, _) => Err("contains a private key: pass only the certificates"),
        (false, false) => Err("contains no PEM certificate"),
        (false, true) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_do_not_enter_the_policy() {
        assert_eq!(check_key_set(r#"{"keys":[{"kty":"RSA","n":"a","e":"b"}]}"#), Ok(()));
        for wrong in [r#"{"keys":[{"d":"a"}]}"#, r#"{"keys":[{"k":"a"}]}"#, "{}", ""] {
            assert!(check_key_set(wrong).is_err(), "{wrong}");
        }
        let certificate = "-----BEGIN CERTIFICATE-----\n";
        assert_eq!(check_certificates(certificate), Ok(()));
        assert!(check_certificates(&format!("{certificate}BEGIN EC PRIVATE KEY")).is_err());
        assert!(check_certificates("").is_err());
    }
}
