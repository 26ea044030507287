//! Reads and formats PEM files of certificates with at most one key.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_proto::credentials::{Bundle, CertificateInfo, CredentialsError};

use crate::failure::Failure;

/// Largest file that is read. A bundle of all public CAs has a quarter of this.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Bytes in a PEM line of 64 characters.
const LINE_BYTES: usize = 48;

/// A parsed certificate.
#[derive(Clone)]
pub(super) struct Certificate {
    der: Vec<u8>,
    pub(super) info: CertificateInfo,
}

impl Certificate {
    /// Parses DER.
    pub(super) fn parse(der: &[u8]) -> Result<Certificate, CredentialsError> {
        Ok(Certificate { der: der.to_vec(), info: CertificateInfo::parse(der)? })
    }

    /// Returns whether it is self-signed, which makes a credentials file trust it.
    pub(super) fn is_root(&self) -> bool {
        self.info.subject == self.info.issuer
    }

    /// Formats it as PEM.
    pub(super) fn pem(&self) -> String {
        let lines = self.der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n");
        let body: String = lines.collect();
        format!("-----BEGIN CERTIFICATE-----\n{body}-----END CERTIFICATE-----\n")
    }
}

/// The content of a PEM file.
pub(super) struct PemFile {
    /// At least one certificate. If there is a key, its certificate is the first.
    pub(super) certificates: Vec<Certificate>,
    /// The private key, as PEM.
    pub(super) key: Option<String>,
}

impl PemFile {
    /// Reads and parses a file.
    pub(super) fn read(path: &Path) -> Result<PemFile, Failure> {
        let bytes = read_bytes(path).map_err(|error| Failure::io("read", path, &error))?;
        PemFile::parse(&bytes)
            .map_err(|error| Failure::failed(format!("cannot use {}: {error}", path.display())))
    }

    fn parse(bytes: &[u8]) -> Result<PemFile, CredentialsError> {
        let bundle = Bundle::parse(bytes)?;
        let mut certificates: Vec<Certificate> = Vec::new();
        let chain = bundle.identity.iter().flat_map(|identity| &identity.cert);
        for der in chain.chain(&bundle.authorities) {
            if !certificates.iter().any(|known| known.der[..] == der[..]) {
                certificates.push(Certificate::parse(der)?);
            }
        }
        Ok(PemFile { certificates, key: key_section(&String::from_utf8_lossy(bytes)) })
    }

    /// Describes the first certificate.
    pub(super) fn first(&self) -> &CertificateInfo {
        &self.certificates[0].info
    }

    /// Formats the file. Other tools expect the holder's certificate first.
    pub(super) fn text(&self) -> String {
        self.certificates.iter().map(Certificate::pem).chain(self.key.clone()).collect()
    }
}

/// Reads a file of at most [`FILE_BYTES_MAX`].
pub(super) fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

fn key_section(text: &str) -> Option<String> {
    let lines: Vec<&str> = text.trim_start_matches('\u{feff}').lines().map(str::trim).collect();
    let is_marker = |line: &&str| line.starts_with("-----") && line.ends_with("PRIVATE KEY-----");
    let (begin, end) = (lines.iter().position(is_marker)?, lines.iter().rposition(is_marker)?);
    Some(lines[begin..=end].join("\n") + "\n")
}
