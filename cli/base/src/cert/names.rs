//! Validates the names of hosts and clients.

use std::net::{IpAddr, SocketAddr};

use coracle_proto::credentials::NODE_NAME;
use coracle_proto::limits::PRINCIPAL_BYTES_MAX;

use crate::failure::Failure;

/// Longest DNS name (RFC 1035).
const DNS_NAME_BYTES_MAX: usize = 253;

/// Longest label of a DNS name (RFC 1035).
const LABEL_BYTES_MAX: usize = 63;

/// Longest field of a certificate's subject (RFC 5280).
pub(super) const SUBJECT_FIELD_BYTES_MAX: usize = 64;

/// Longest client name that makes a principal.
const CLIENT_NAME_BYTES_MAX: usize = PRINCIPAL_BYTES_MAX - "cert:".len();

/// Longest stem that fits in a file name with all suffixes. Longer names need `--out`.
const STEM_BYTES_MAX: usize = 200;

/// Most hosts in a certificate, which has to fit in a TLS handshake of 64 KiB.
const HOSTS_MAX: usize = 200;

/// Parses lists of hosts, with or without ports, into distinct DNS names and IP addresses.
pub(super) fn hosts(arguments: &[String]) -> Result<Vec<String>, Failure> {
    let mut hosts = Vec::new();
    let given = arguments.iter().flat_map(|list| list.split(',')).map(str::trim);
    for text in given.filter(|text| !text.is_empty()) {
        let host = host(text).ok_or_else(|| {
            Failure::usage(format!("{text:?} is not a DNS name or IP address of a host"))
                .next("name the hosts as clients dial them, such as: n1 db.example.org 10.0.0.1")
        })?;
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    if hosts.len() > HOSTS_MAX {
        let what = format!("{} hosts are too many, the limit is {HOSTS_MAX}", hosts.len());
        return Err(Failure::usage(what).next("use a wildcard, such as '*.db.example.org'"));
    }
    Ok(hosts)
}

fn host(text: &str) -> Option<String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let with_port = text.parse::<SocketAddr>().map(|address| address.ip());
    if let Ok(address) = with_port.or_else(|_| bare.parse::<IpAddr>()) {
        return (!address.is_unspecified()).then(|| address.to_string());
    }
    let name = match text.split_once(':') {
        Some((name, port)) => port.parse::<u16>().ok().map(|_| name)?,
        None => text,
    };
    let name = name.strip_suffix('.').unwrap_or(name);
    // TLS libraries ignore a wildcard before a single label.
    let domain = name.strip_prefix("*.").filter(|domain| domain.contains('.'));
    is_dns_name(domain.unwrap_or(name)).then(|| name.to_ascii_lowercase())
}

/// Validates the name that marks a node's certificate.
pub(super) fn node_name(text: &str) -> Result<String, Failure> {
    if is_dns_name(text) && text.len() <= SUBJECT_FIELD_BYTES_MAX {
        return Ok(text.to_ascii_lowercase());
    }
    let what = format!("{text:?} is not a DNS name of at most {SUBJECT_FIELD_BYTES_MAX} bytes");
    Err(Failure::usage(what).next(format!("omit --node-name to use {NODE_NAME}")))
}

/// Checks that a client may have this name.
pub(super) fn check_client(name: &str, node_name: &str) -> Result<(), Failure> {
    let problem = if [node_name, NODE_NAME].iter().any(|node| node.eq_ignore_ascii_case(name)) {
        "it marks the certificate of a node".to_owned()
    } else if name.contains('*') {
        "a wildcard could match the name of a node".to_owned()
    } else if name.len() > CLIENT_NAME_BYTES_MAX {
        format!("it has more than {CLIENT_NAME_BYTES_MAX} bytes")
    } else if !is_dns_name(name) && !is_uri(name) {
        "it is neither a URI nor like a DNS name (letters, digits, - and _, between dots)".into()
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("{name:?} cannot name a client: {problem}"))
        .next("choose another name, such as: coracle cert client checkout"))
}

/// Returns a client's file name without `.pem`: its name, or the last segment of its URI.
pub(super) fn file_stem(name: &str) -> Option<&str> {
    name.rsplit('/').next().filter(|stem| is_dns_name(stem) && stem.len() <= STEM_BYTES_MAX)
}

/// Returns whether the text has the form `scheme://rest`. Commas would split it in a list.
pub(super) fn is_uri(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, rest)| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && is_made_of(scheme, "+-.")
            && is_made_of(rest, "-._~:/?#[]@!$&+;=%")
    })
}

fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        is_made_of(label, "-_")
            && label.len() <= LABEL_BYTES_MAX
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    text.len() <= DNS_NAME_BYTES_MAX
        && text.split('.').all(is_label)
        && !text.rsplit('.').next().is_some_and(is_number)
}

/// Returns whether the text is not empty, and has only letters, digits and these signs.
fn is_made_of(text: &str, signs: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}
