//! Implements `coracle access issuer`.

use std::path::Path;

use coracle_cli_base::args::{self, Global, IssuerArgs};
use coracle_cli_base::context::read_file;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output};
use coracle_cli_base::quote::shell_word;
use coracle_client::admin::access::Issuer;
use coracle_proto::credentials::Sha256;
use coracle_server_security::jwt::{check_authorities, check_keys, count_keys};
use serde::Serialize;

use super::connection::{self, Connection};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct IssuerView {
    name: String,
    url: String,
    audience: String,
    audience_claim: String,
    /// Besides `sub`.
    claims: Vec<String>,
    /// Number of signing keys that the cluster has.
    keys: usize,
    fixed_keys: bool,
    /// `None` for fixed keys and for discovery.
    jwks_url: Option<String>,
}

/// The content of `--jwks` and `--ca`.
#[derive(Default)]
struct Files {
    jwks: Option<String>,
    ca_pem: Option<String>,
}

const COLUMNS: &[Column<IssuerView>] = &[
    Column::text("NAME", |issuer| issuer.name.clone()),
    Column::text("ISSUER", |issuer| issuer.url.clone()),
    Column::text("AUDIENCE", |issuer| match issuer.audience_claim.as_str() {
        "aud" => issuer.audience.clone(),
        claim => format!("{claim}={}", issuer.audience),
    }),
    Column::text("CLAIMS", |issuer| claim_list(&issuer.claims)),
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
        args::Issuer::Set(args) => set(args, global, output).await,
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

async fn set(args: IssuerArgs, global: &Global, output: &Output) -> Result<(), Failure> {
    // The files must hold no secret, because all monitors can read the policy.
    let files = Files {
        jwks: args.jwks.as_deref().map(|path| read_public(path, check_keys)).transpose()?,
        ca_pem: args.ca.as_deref().map(|path| read_public(path, check_authorities)).transpose()?,
    };
    let connection = Connection::open(global).await?;
    let old = connection.policy().await?.issuers.into_iter().find(|old| old.name == args.name);
    let issuer = merged(old.as_ref(), args, files)?;
    let name = &issuer.name;
    let done = match &old {
        Some(old) => format!("issuer {name} set: {}", comparison(old, &issuer)),
        None => {
            let principal = shell_word(&format!("jwt:{name}:sub=SUBJECT"));
            format!("issuer {name} set. Next: coracle access grant ROLES KEYSPACE --to {principal}")
        }
    };
    let result = connection.access.set_issuer(&issuer).await;
    let change = connection::changed(format!("set issuer {name}"), result)?;
    change.print(&done, &format!("issuer {name} has these settings"), output)
}

/// Returns the issuer with the given settings, and otherwise those of `old`.
fn merged(old: Option<&Issuer>, args: IssuerArgs, files: Files) -> Result<Issuer, Failure> {
    let mut issuer = match old.filter(|_| !args.replace) {
        Some(old) => old.clone(),
        None if args.url.is_some() && args.audience.is_some() => Issuer::new(args.name, "", ""),
        None => {
            let what = format!("there is no issuer {} yet", shell_word(&args.name));
            return Err(Failure::usage(what).next("to add it, give --issuer and --audience"));
        }
    };
    if args.jwks_url.is_some() || files.ca_pem.is_some() {
        issuer.fixed_keys = false;
    }
    for (setting, given) in [
        (&mut issuer.url, args.url),
        (&mut issuer.audience, args.audience),
        (&mut issuer.audience_claim, args.audience_claim),
        (&mut issuer.jwks_url, args.jwks_url),
        (&mut issuer.ca_pem, files.ca_pem),
    ] {
        if let Some(given) = given {
            *setting = given;
        }
    }
    if !args.claims.is_empty() {
        issuer.claims = args.claims;
    }
    if let Some(jwks) = files.jwks {
        (issuer.jwks, issuer.fixed_keys) = (jwks, true);
        issuer.jwks_url.clear();
        issuer.ca_pem.clear();
    } else if !issuer.fixed_keys {
        // The cluster decides whether the keys that it has fetched still apply.
        issuer.jwks.clear();
    }
    Ok(issuer)
}

/// Lists every setting, and the former value of those that differ.
fn comparison(old: &Issuer, new: &Issuer) -> String {
    let pairs = settings(old).into_iter().zip(settings(new));
    let parts = pairs.map(|((name, old), (_, new))| match old == new {
        true => format!("{name} {new}"),
        false => format!("{name} {new} (was {old})"),
    });
    parts.collect::<Vec<_>>().join("; ")
}

fn settings(issuer: &Issuer) -> [(&'static str, String); 6] {
    let hash = |text: &str| format!("{:.8}", Sha256::of(text.as_bytes()).to_string());
    let keys = match (issuer.fixed_keys, issuer.jwks_url.as_str()) {
        (true, _) => format!("fixed {}", hash(&issuer.jwks)),
        (false, "") => "by discovery".to_owned(),
        (false, url) => format!("from {url}"),
    };
    let ca = if issuer.ca_pem.is_empty() { "default".to_owned() } else { hash(&issuer.ca_pem) };
    [
        ("iss", issuer.url.clone()),
        ("audience", issuer.audience.clone()),
        ("audience claim", audience_claim(issuer)),
        ("claims", claim_list(&issuer.claims)),
        ("keys", keys),
        ("CA", ca),
    ]
}

fn audience_claim(issuer: &Issuer) -> String {
    if issuer.audience_claim.is_empty() { "aud".to_owned() } else { issuer.audience_claim.clone() }
}

fn claim_list(claims: &[String]) -> String {
    claims.iter().fold("sub".to_owned(), |all, claim| format!("{all},{claim}"))
}

fn view(issuer: Issuer) -> IssuerView {
    IssuerView {
        keys: count_keys(&issuer.jwks),
        audience_claim: audience_claim(&issuer),
        name: issuer.name,
        url: issuer.url,
        audience: issuer.audience,
        claims: issuer.claims,
        fixed_keys: issuer.fixed_keys,
        jwks_url: Some(issuer.jwks_url).filter(|url| !url.is_empty()),
    }
}

fn read_public(path: &Path, check: fn(&str) -> Result<(), String>) -> Result<String, Failure> {
    let text = String::from_utf8_lossy(&read_file(path)?).into_owned();
    check(&text).map_err(|problem| Failure::usage(format!("{}: {problem}", path.display())))?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: IssuerArgs,
    }

    fn after(old: Option<&Issuer>, flags: &str, jwks: Option<&str>) -> Option<Issuer> {
        let line = Line::parse_from(["set", "sso"].into_iter().chain(flags.split_whitespace()));
        merged(old, line.args, Files { jwks: jwks.map(str::to_owned), ..Files::default() }).ok()
    }

    #[test]
    fn settings_that_are_not_given_stay() {
        assert_eq!(after(None, "--audience a", None), None);
        for flag in ["--jwks-url", "--audience-claim"] {
            assert!(Line::try_parse_from(["set", "sso", flag, ""]).is_err());
        }
        let old = after(None, "--issuer i --audience a --claim groups", Some("keys")).unwrap();
        assert_eq!(after(Some(&old), "", None).unwrap(), old);

        let new = after(Some(&old), "--audience b --jwks-url u", None).unwrap();
        assert!(!new.fixed_keys && new.jwks.is_empty());
        let text = comparison(&old, &new);
        for part in ["iss i;", "audience b (was a);", "claims sub,groups;", "from u (was fixed "] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(after(Some(&new), "--audience a", Some("keys")).unwrap(), old);
        let replaced = after(Some(&old), "--issuer i --audience a --replace", None);
        assert_eq!(replaced.unwrap(), Issuer::new("sso", "i", "a"));
    }

    #[test]
    fn files_get_the_checks_of_the_cluster() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let passes = |text: &str, check: fn(&str) -> Result<(), String>| {
            std::fs::write(file.path(), text).unwrap();
            read_public(file.path(), check).is_ok()
        };
        let key =
            r#"{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}"#;
        let set = |more: &str| format!(r#"{{"keys":[{key}{more}]}}"#);
        for text in [set(""), key.to_owned(), format!("\u{feff}{}", set(""))] {
            assert!(passes(&text, check_keys) && count_keys(&text) == 1, "{text}");
        }
        for wrong in [&set(r#",{"d":"a"}"#), &set(r#",{"k":"a"}"#), "{}", ""] {
            assert!(!passes(wrong, check_keys), "{wrong}");
        }
        assert!(!passes("BEGIN EC PRIVATE KEY", check_authorities));
        assert!(!passes("", check_authorities));
    }
}
