//! Implements `cert show`, and describes certificates for the other commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_proto::credentials::CertificateInfo;
use coracle_proto::utc;
use serde::Serialize;

use super::authority::{hosts_of, node_name_of, now};
use super::directory::find_or_create;
use super::pem::PemFile;
use crate::failure::Failure;
use crate::output::{Column, Output};

/// The role of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Ca,
    Node,
    Client,
}

impl Kind {
    /// Classifies a certificate.
    pub(super) fn of(info: &CertificateInfo) -> Kind {
        let node_name = node_name_of(&info.issuer);
        if info.is_authority {
            Kind::Ca
        } else if info.names.iter().any(|name| name.eq_ignore_ascii_case(node_name)) {
            Kind::Node
        } else {
            Kind::Client
        }
    }

    fn name(self) -> &'static str {
        match self {
            Kind::Ca => "CA",
            Kind::Node => "node",
            Kind::Client => "client",
        }
    }
}

/// The public facts about a certificate in a file.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Description {
    file: String,
    kind: Kind,
    principals: Vec<String>,
    hosts: Vec<String>,
    /// The CA that signed it.
    ca: String,
    /// The self-signed CAs in the file.
    trusts: Vec<String>,
    has_key: bool,
    key_hash: String,
    expires_at_ms: Option<u64>,
    expired: bool,
}

/// The columns of a table of certificates.
pub(super) const COLUMNS: &[Column<Description>] = &[
    Column::text("FILE", |row| row.file.clone()),
    Column::text("KIND", |row| row.kind.name().to_owned()),
    Column::text("PRINCIPALS", |row| list(&row.principals)),
    Column::text("HOSTS", |row| list(&row.hosts)),
    Column::text("CA", |row| row.ca.escape_debug().to_string()),
    Column::text("KEY", |row| format!("{:.8}", row.key_hash)),
    Column::text("ENDS", end_date),
    Column::text("TRUSTS", |row: &Description| list(&row.trusts)).wide(),
    Column::text("KEY-HASH", |row: &Description| row.key_hash.clone()).wide(),
];

/// Prints the given files, or else the usable PEM files in `dir`.
pub(super) fn run(files: &[PathBuf], dir: &Path, output: &Output) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for path in files {
        let file = PemFile::read(path)
            .map_err(|failure| failure.next("list a directory: coracle cert show --dir DIR"))?;
        rows.extend(describe(path, &file));
    }
    if files.is_empty() {
        for path in pem_files(dir)? {
            match PemFile::read(&path) {
                Ok(file) => rows.extend(describe(&path, &file)),
                Err(failure) => output.note(&failure.what),
            }
        }
    }
    if rows.is_empty() {
        let what = format!("no certificates in {}", dir.display());
        return Err(Failure::failed(what).next(find_or_create(dir)));
    }
    output.list("CertificateList", COLUMNS, &rows)
}

/// Describes the certificate of a file's key, or all certificates if there is no key.
pub(super) fn describe(path: &Path, file: &PemFile) -> Vec<Description> {
    let roots = file.certificates.iter().filter(|certificate| certificate.is_root());
    let trusts: Vec<String> = roots.map(|root| common_name(&root.info.subject)).collect();
    let shown = if file.key.is_some() { &file.certificates[..1] } else { &file.certificates[..] };
    let describe = |info: &CertificateInfo| {
        let kind = Kind::of(info);
        let (names, hosts) = match kind {
            Kind::Ca => (Vec::new(), Vec::new()),
            Kind::Node => (vec![node_name_of(&info.issuer).to_owned()], hosts_of(info)),
            Kind::Client => (info.names.clone(), Vec::new()),
        };
        Description {
            file: path.display().to_string(),
            kind,
            principals: names.iter().map(|name| format!("cert:{name}")).collect(),
            hosts,
            ca: common_name(&info.issuer),
            trusts: trusts.clone(),
            has_key: file.key.is_some(),
            key_hash: info.key_hash.to_string(),
            expires_at_ms: info.expires_at_ms,
            expired: info.expires_at_ms.is_some_and(|end| Duration::from_millis(end) < now()),
        }
    };
    shown.iter().map(|certificate| describe(&certificate.info)).collect()
}

/// Returns the common name in a subject, or else the whole subject.
pub(super) fn common_name(subject: &str) -> String {
    subject.split(", ").find_map(|field| field.strip_prefix("CN=")).unwrap_or(subject).to_owned()
}

fn pem_files(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let unreadable = |error| Failure::io("list", dir, &error).next(find_or_create(dir));
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if path.extension().is_some_and(|extension| extension == "pem" || extension == "crt") {
            paths.push(path.strip_prefix(".").unwrap_or(&path).to_owned());
        }
    }
    paths.sort();
    Ok(paths)
}

/// Formats a cell. Names in a foreign certificate may contain control characters.
fn list(items: &[String]) -> String {
    if items.is_empty() { "-".to_owned() } else { items.join(",").escape_debug().to_string() }
}

fn end_date(row: &Description) -> String {
    let Some(end_ms) = row.expires_at_ms else { return "never".to_owned() };
    let date = utc::date(end_ms);
    if row.expired { format!("{date} (expired)") } else { date }
}
