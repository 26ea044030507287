//! Defines the arguments of the access, limit, cert and erase commands.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use coracle_client::admin::access::{Mode, Role};
use coracle_proto::credentials::Sha256;
use coracle_proto::units::parse_size;
use data_encoding::HEXLOWER_PERMISSIVE;

use super::values::Encoding;
use crate::cert::CertCommand;

/// Longest life of a token with an end: a century, so that its date has four digits.
const TOKEN_DAYS_MAX: i64 = 36_500;

/// See [`Command::Cert`](super::Command::Cert).
#[derive(Debug, Subcommand)]
pub enum Cert {
    /// The commands that need no cluster.
    #[command(flatten)]
    Local(CertCommand),
    /// Make the cluster refuse a certificate, and all others of its key
    #[command(after_help = "Examples:\n  \
        coracle cert revoke checkout.pem\n  \
        coracle cert revoke --key 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08\
        \n\nThis cannot be undone. A node's certificate can be \
        revoked once no node uses it.\nIt names the earlier certificates beside the file that are still valid.\nTo \
        replace a CA: coracle cert rotate")]
    Revoke {
        /// Credentials, or a PEM file with only the certificate
        #[arg(required_unless_present = "key")]
        file: Option<PathBuf>,
        /// Hash of the key instead of a file, as coracle access ls prints it
        #[arg(long, value_name = "HASH", value_parser = parse_hash, conflicts_with = "file")]
        key: Option<Sha256>,
    },
}

/// See [`Command::Access`](super::Command::Access).
#[derive(Debug, Subcommand)]
pub enum Access {
    /// Give roles to a principal
    #[command(after_help = "Examples:\n  \
        coracle access grant read,write shop --prefix order/ --to cert:checkout\n  \
        coracle access grant monitor '*' --to token:grafana\n\nRoles:\n  \
        read      read by key; conditions, checks and increments need it too\n  \
        scan      read ranges, and by key\n  \
        write     put and delete\n  \
        admin     all of these, settings, limits, erase and grants; on '*': everything\n  \
        monitor   status, usage and dry runs; only on '*'\n  \
        operate   monitor, change the cluster and create keyspaces; only on '*'\n\nA principal \
        is cert:NAME, token:NAME, jwt:ISSUER:CLAIM=VALUE or anyone. A * after a final\n: or / \
        matches any rest.")]
    Grant {
        /// Roles and keys.
        #[command(flatten)]
        scope: GrantScope,
        /// Principal that gets the roles
        #[arg(long, value_name = "PRINCIPAL")]
        to: String,
    },
    /// Take roles from a principal
    #[command(after_help = "Example:\n  \
        coracle access revoke write shop --prefix order/ --from cert:checkout\n\nAlso \
        removes the principal's grants of these roles on longer prefixes. Exits with code 8 if\n\
        another grant still gives a role on some of the keys, and with code 4 if a node was not\n\
        reached: it keeps the previous policy until it is back.")]
    Revoke {
        /// Roles and keys.
        #[command(flatten)]
        scope: GrantScope,
        /// Principal that loses the roles
        #[arg(long, value_name = "PRINCIPAL")]
        from: String,
        /// Remove only these very grants, and accept that others give the same access
        #[arg(long)]
        exact: bool,
    },
    /// List the grants, audited keyspaces and revoked certificates
    #[command(after_help = "Examples:\n  coracle access ls\n  coracle access ls -o json")]
    Ls,
    /// Show whether a principal has a role, and by which grant
    #[command(after_help = "Examples:\n  \
        coracle access explain cert:checkout write shop order/17\n  \
        coracle access explain token:grafana monitor '*'")]
    Explain(Explain),
    /// Show or set how grants are applied
    #[command(after_help = "Examples:\n  \
        coracle access mode\n  \
        coracle access mode observe\n\nModes:\n  \
        open       any valid credential may do everything but change the policy\n  \
        observe    like open, and the audit log shows what enforced would refuse\n  \
        enforced   every request needs a grant")]
    Mode {
        /// New mode
        #[arg(value_parser = one_of(Mode::ALL, Mode::as_str))]
        mode: Option<Mode>,
    },
    /// Create, list and remove tokens
    #[command(subcommand)]
    Token(Token),
    /// Accept JWTs from Kubernetes or another OpenID issuer
    #[command(subcommand)]
    Issuer(Issuer),
    /// Record a keyspace's reads or writes in the audit log
    #[command(after_help = "Examples:\n  \
        coracle access audit shop --reads --writes\n  \
        coracle access audit shop --off\n\nWhat you omit stays as it is. The audit log then \
        contains keys, which coracle erase does\nnot remove.")]
    Audit {
        /// Keyspace name, or '*' for all
        keyspace: String,
        /// What to record.
        #[command(flatten)]
        what: Audited,
    },
}

/// The roles and keys of a grant.
#[derive(Debug, Args)]
pub struct GrantScope {
    /// Comma-separated roles
    #[arg(
        required = true,
        num_args = 1,
        action = clap::ArgAction::Set,
        value_delimiter = ',',
        value_parser = one_of(Role::ALL, Role::as_str)
    )]
    pub roles: Vec<Role>,
    /// Keyspace name, or '*' for all
    pub keyspace: String,
    /// Only keys with this prefix
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub prefix: Option<String>,
    /// Encoding of the prefix
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
}

/// See [`Access::Explain`].
#[derive(Debug, Args)]
pub struct Explain {
    /// Principal, such as cert:checkout
    pub principal: String,
    /// Role that the request needs
    #[arg(value_parser = one_of(Role::ALL, Role::as_str))]
    pub role: Role,
    /// Keyspace name, or '*' for all
    pub keyspace: String,
    /// Key or prefix (default: the whole keyspace)
    pub key: Option<String>,
    /// Encoding of the key
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
}

/// See [`Access::Audit`].
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct Audited {
    /// Record reads, scans, and writes that can return values
    #[arg(long)]
    pub reads: bool,
    /// Record writes
    #[arg(long)]
    pub writes: bool,
    /// Stop recording reads
    #[arg(long, conflicts_with = "reads")]
    pub no_reads: bool,
    /// Stop recording writes
    #[arg(long, conflicts_with = "writes")]
    pub no_writes: bool,
    /// Record neither
    #[arg(long, conflicts_with_all = ["reads", "writes"])]
    pub off: bool,
}

/// See [`Access::Token`].
#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create a token that authenticates as token:NAME
    #[command(after_help = "Examples:\n  \
        coracle access token new ci --days 90 --out ci.token\n  \
        coracle access token new grafana >grafana.token\n\nThe token is shown once; the cluster \
        gets only its hash. To replace one without a gap,\ncreate another of the same name, \
        and then remove the old one by its ID.")]
    New {
        /// Token name
        name: String,
        /// Days until it expires (default: as the last token of this name, else never)
        #[arg(long, value_name = "N")]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=TOKEN_DAYS_MAX))]
        days: Option<u32>,
        /// Let it never expire, even if the last token of this name does
        #[arg(long, conflicts_with = "days")]
        no_end: bool,
        /// Write it to this new file, which only you can read, instead of standard output
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List the tokens
    #[command(after_help = "Example:\n  coracle access token ls")]
    Ls,
    /// Remove one token by its ID, or all tokens of a name
    #[command(after_help = "Examples:\n  \
        coracle access token rm ci\n  \
        coracle access token rm 3f9a01c277be")]
    Rm {
        /// Token name or ID
        name_or_id: String,
    },
}

/// See [`Access::Issuer`].
#[derive(Debug, Subcommand)]
pub enum Issuer {
    /// Add or change an issuer, whose JWTs authenticate as jwt:NAME:sub=SUBJECT
    #[command(after_help = "Examples:\n  \
        coracle access issuer set k8s --issuer https://oidc.example.com --audience coracle\n  \
        coracle access issuer set sso --issuer https://sso.example.com --audience db --claim \
        groups\n\nAn existing issuer keeps the settings that are not given.")]
    Set(IssuerArgs),
    /// List the issuers
    #[command(after_help = "Example:\n  coracle access issuer ls")]
    Ls,
    /// Remove an issuer
    #[command(after_help = "Example:\n  coracle access issuer rm k8s")]
    Rm {
        /// Issuer name
        name: String,
    },
}

/// See [`Issuer::Set`].
#[derive(Debug, Args)]
pub struct IssuerArgs {
    /// Name of the issuer in principals
    pub name: String,
    /// The iss claim of its tokens; by default the cluster fetches the signing keys from there
    #[arg(long = "issuer", value_name = "ISS")]
    pub url: Option<String>,
    /// The aud claim that tokens must have
    #[arg(long)]
    pub audience: Option<String>,
    /// Claim that holds the audience instead of aud, such as Cognito's client_id
    #[arg(long, value_name = "CLAIM")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub audience_claim: Option<String>,
    /// Claim that yields principals, besides sub; can be repeated, and replaces the list
    #[arg(long = "claim", value_name = "CLAIM")]
    pub claims: Vec<String>,
    /// Use these public keys and fetch none; only for keys that never change by themselves
    #[arg(long, value_name = "FILE")]
    pub jwks: Option<PathBuf>,
    /// PEM certificates to trust for fetching the keys (default: the system's)
    #[arg(long, value_name = "FILE", conflicts_with = "jwks")]
    pub ca: Option<PathBuf>,
    /// Fetch the keys from this https URL, without OpenID discovery
    #[arg(long, value_name = "URL", conflicts_with = "jwks")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub jwks_url: Option<String>,
    /// Reset the settings that are not given
    #[arg(long, requires_all = ["url", "audience"])]
    pub replace: bool,
}

/// See [`Command::Limit`](super::Command::Limit).
#[derive(Debug, Subcommand)]
pub enum Limit {
    /// Add or change a rate limit or quota
    #[command(after_help = "Examples:\n  \
        coracle limit set batch --to cert:analytics --ops 500 --bytes 10MiB\n  \
        coracle limit set batch --ops 800 --bytes none\n  \
        coracle limit set shop-size --keyspace shop --stored 50GiB\n\nA limit holds for the \
        whole cluster, and all callers that match it share it. Settings that\nyou \
        omit stay as they are; a new limit is for all callers and keyspaces unless you name them.")]
    Set {
        /// Limit name
        name: String,
        /// Principal to limit, or '*' for all
        #[arg(long, value_name = "PRINCIPAL", conflicts_with = "stored")]
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        to: Option<String>,
        /// Keyspace to limit, or '*' for all
        #[arg(short, long, value_name = "NAME")]
        keyspace: Option<String>,
        /// What to limit.
        #[command(flatten)]
        amounts: Amounts,
    },
    /// List the limits, and stored bytes against quotas
    #[command(after_help = "Example:\n  coracle limit ls")]
    Ls,
    /// Remove a limit
    #[command(after_help = "Example:\n  coracle limit rm batch")]
    Rm {
        /// Limit name
        name: String,
    },
}

/// See [`Limit::Set`]. 0 stands for `none`.
#[derive(Debug, Args)]
pub struct Amounts {
    /// Operations per second, or none
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    pub ops: Option<u64>,
    /// Bytes of requests and responses per second, or none
    #[arg(long, value_name = "SIZE", value_parser = parse_size_or_none)]
    pub bytes: Option<u64>,
    /// Size of one replica of the keyspace, above which only reads and deletes pass, or none
    #[arg(long, value_name = "SIZE", value_parser = parse_size_or_none)]
    pub stored: Option<u64>,
}

/// See [`Command::Erase`](super::Command::Erase).
#[derive(Debug, Args)]
pub struct Erase {
    /// Keyspace name
    #[arg(required_unless_present = "list")]
    pub keyspace: Option<String>,
    /// Prefix of the keys to erase
    #[arg(long, required_unless_present = "list")]
    pub prefix: Option<String>,
    /// Encoding of the prefix
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Save progress to this file, which then contains the prefix, and resume from it
    #[arg(long, value_name = "STATE")]
    pub resume: Option<PathBuf>,
    /// List the recorded erasures
    #[arg(long, conflicts_with_all = ["keyspace", "prefix", "encoding", "yes", "resume"])]
    pub list: bool,
}

fn parse_rate(text: &str) -> Result<u64, String> {
    match (text, text.parse::<u64>()) {
        ("none", _) => Ok(0),
        (_, Ok(rate @ 1..)) => Ok(rate),
        _ => Err("write a number above 0, or none".to_owned()),
    }
}

fn parse_size_or_none(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(0) } else { parse_size(text) }
}

fn parse_hash(text: &str) -> Result<Sha256, String> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).unwrap_or_default();
    bytes.try_into().map(Sha256).map_err(|_| "a key's hash has 64 hexadecimal digits".to_owned())
}

/// Builds a parser for the names of `values`, which help and completions then list.
fn one_of<T: Copy + Send + Sync + 'static>(
    values: &'static [T],
    name_of: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(values.iter().copied().map(name_of)).map(move |name: String| {
        let value = values.iter().copied().find(|value| name_of(*value) == name);
        value.expect("the parser accepts only these names")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_named_by_its_whole_hash() {
        let hash = Sha256::of(b"key");
        assert_eq!(parse_hash(&hash.to_string()), Ok(hash));
        assert!(parse_hash(&hash.to_string()[1..]).is_err());
        assert!(parse_hash(&"g".repeat(64)).is_err());
    }
}
