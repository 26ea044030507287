//! Defines where a client's certificates and token come from, and reads and checks them. `renewal`
//! decides when to read them again.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use coracle_proto::credentials::{Bundle, DIRECTORY_FILES, NODE_NAME, token_id};
use coracle_proto::limits::TOKEN_BYTES_MAX;

/// Maximum size of a file: several times a system's whole list of CAs. A larger one is an error,
/// because the path is probably wrong.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The CAs that a client trusts and, optionally, its own certificate and key. See
/// [`Builder::credentials`](crate::Builder::credentials).
#[derive(Clone, Debug)]
pub struct Credentials {
    source: Source,
    pub(crate) node_name: String,
}

/// A bearer token: one from `coracle access token new`, or a JWT. See
/// [`Builder::token`](crate::Builder::token).
#[derive(Clone, Debug)]
pub struct Token {
    source: Source,
}

/// The origin of a secret.
#[derive(Clone)]
enum Source {
    Path(PathBuf),
    Memory(Vec<u8>),
}

/// The unparsed content of [`Credentials`].
#[derive(Clone, Eq, PartialEq)]
pub(crate) enum Pem {
    /// One file with everything.
    Combined(Vec<u8>),
    /// The [`DIRECTORY_FILES`].
    Parts { chain: Vec<u8>, key: Vec<u8>, authorities: Vec<u8> },
}

impl Credentials {
    /// Uses a PEM file with certificate, key and CAs in any order, or a directory with `tls.crt`,
    /// `tls.key` and `ca.crt`. CAs alone give TLS without a client certificate. The client follows
    /// changes of the files.
    pub fn file(path: impl Into<PathBuf>) -> Credentials {
        Credentials { source: Source::Path(path.into()), node_name: NODE_NAME.to_owned() }
    }

    /// Uses the content of a PEM file. See [`Credentials::file`].
    pub fn pem(bytes: impl AsRef<[u8]>) -> Credentials {
        let source = Source::Memory(bytes.as_ref().to_vec());
        Credentials { source, node_name: NODE_NAME.to_owned() }
    }

    /// Sets the DNS name that marks a node's certificate: the nodes' `tls.node_name`. The client
    /// accepts a certificate for this name or for the host that it dials. Default
    /// `node.coracle.internal`.
    #[must_use]
    pub fn node_name(mut self, name: impl Into<String>) -> Credentials {
        self.node_name = name.into();
        self
    }

    /// Returns whether the content may change. Blocks.
    pub(crate) fn is_renewable(&self) -> bool {
        self.source.is_renewable()
    }

    /// Reads the content. Blocks.
    pub(crate) fn read(&self) -> Result<Pem, String> {
        let pem = match &self.source {
            Source::Path(path) if path.is_dir() => read_directory(path),
            source => source.read().map(Pem::Combined).map_err(|error| error.to_string()),
        };
        let remedy = "name a PEM file from `coracle cert client NAME`, or a directory with \
                      tls.crt, tls.key and ca.crt";
        pem.map_err(|cause| self.unusable(format!("{cause}; {remedy}")))
    }

    /// Parses what [`Credentials::read`] returned.
    pub(crate) fn parse(&self, pem: &Pem) -> Result<Bundle, String> {
        let bundle = match pem {
            Pem::Combined(text) => Bundle::parse(text),
            Pem::Parts { chain, key, authorities } => Bundle::from_parts(chain, key, authorities),
        };
        let remedy = "`coracle cert client NAME` creates a complete file";
        let bundle = bundle.map_err(|cause| self.unusable(format!("{cause}; {remedy}")))?;
        if bundle.authorities.is_empty() {
            return Err(self.unusable("no CA certificate found; append that of the nodes' CA"));
        }
        Ok(bundle)
    }

    /// Formats an error about these credentials.
    pub(crate) fn unusable(&self, cause: impl fmt::Display) -> String {
        format!("cannot use the credentials {}: {cause}", self.source)
    }
}

impl Token {
    /// Uses the token in a file, without surrounding white space. The client follows changes of the
    /// file.
    pub fn file(path: impl Into<PathBuf>) -> Token {
        Token { source: Source::Path(path.into()) }
    }

    /// Uses a fixed token, without surrounding white space.
    pub fn text(token: impl Into<String>) -> Token {
        Token { source: Source::Memory(token.into().into_bytes()) }
    }

    /// Returns whether the token may change. Blocks.
    pub(crate) fn is_renewable(&self) -> bool {
        self.source.is_renewable()
    }

    /// Reads the token, which consists of visible ASCII characters. Blocks.
    pub(crate) fn read(&self) -> Result<String, String> {
        let bytes = self.source.read().map_err(|error| error.to_string());
        let remedy = "give one JWT, or one token from `coracle access token new NAME`";
        let token = bytes.and_then(|bytes| parse_token(&bytes));
        token.map_err(|cause| self.unusable(format!("{cause}; {remedy}")))
    }

    /// Formats an error about this token.
    pub(crate) fn unusable(&self, cause: impl fmt::Display) -> String {
        format!("cannot use the token {}: {cause}", self.source)
    }
}

impl Source {
    fn read(&self) -> io::Result<Vec<u8>> {
        match self {
            Source::Path(path) => read_file(path),
            Source::Memory(bytes) => Ok(bytes.clone()),
        }
    }

    /// A pipe, such as `/dev/stdin`, can be read only once.
    fn is_renewable(&self) -> bool {
        matches!(self, Source::Path(path) if path.is_file() || path.is_dir())
    }
}

impl fmt::Display for Source {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Path(path) if coracle_proto::credentials::is_secret(path) => {
                out.write_str("given as a file name, although it is the secret itself")
            }
            Source::Path(path) => write!(out, "in {}", path.display()),
            Source::Memory(_) => out.write_str("given as text"),
        }
    }
}

/// Omits the secret.
impl fmt::Debug for Source {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file has more than {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Reads the [`DIRECTORY_FILES`], or only the CAs if certificate and key are both missing.
fn read_directory(directory: &Path) -> Result<Pem, String> {
    let read = |name: &str| {
        read_file(&directory.join(name)).map_err(|error| format!("cannot read {name}: {error}"))
    };
    let is_missing = |name: &str| matches!(directory.join(name).try_exists(), Ok(false));
    let [chain, key, authorities] = DIRECTORY_FILES;
    if is_missing(chain) && is_missing(key) {
        return read(authorities).map(Pem::Combined);
    }
    Ok(Pem::Parts { chain: read(chain)?, key: read(key)?, authorities: read(authorities)? })
}

/// Trims and checks a token. Errors quote none of it.
fn parse_token(bytes: &[u8]) -> Result<String, String> {
    let token = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).trim_ascii();
    if token.is_empty() {
        return Err("it is empty".to_owned());
    }
    if token.len() > TOKEN_BYTES_MAX {
        return Err(format!("it has {} bytes, the maximum is {TOKEN_BYTES_MAX}", token.len()));
    }
    if !token.iter().all(u8::is_ascii_graphic) {
        return Err("it has spaces, several lines or characters other than ASCII".to_owned());
    }
    Ok(String::from_utf8_lossy(token).into_owned())
}

/// Returns whether a token has all parts of either `coracle_ID_SECRET` or a signed JWT.
pub(crate) fn has_all_parts(token: &str) -> bool {
    token_id(token).is_some() || token.split('.').filter(|part| !part.is_empty()).count() == 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_trimmed() {
        for text in ["a.b.c", "a.b.c\n", "\u{feff}a.b.c\r\n", " \ta.b.c \n\n"] {
            assert_eq!(Token::text(text).read().unwrap(), "a.b.c", "{text:?}");
        }
    }

    #[test]
    fn token_errors_give_the_cause_but_not_the_token() {
        let long = "s3cret".repeat(TOKEN_BYTES_MAX);
        for (text, cause) in [
            ("\u{feff}\r\n", "empty"),
            ("Bearer s3cret", "spaces"),
            ("s3cret\ns3cret", "several lines"),
            ("s3creté", "ASCII"),
            (long.as_str(), "the maximum is 14336"),
        ] {
            let error = Token::text(text).read().unwrap_err();
            assert!(error.contains(cause) && !error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn debug_output_has_no_secret() {
        assert_eq!(format!("{:?}", Token::text("s3cret")), "Token { source: given as text }");
        let credentials = format!("{:?}", Credentials::pem("s3cret"));
        assert!(credentials.contains("source: given as text,"), "{credentials}");
    }

    #[test]
    fn truncated_tokens_lack_parts() {
        assert!(["coracle_id_secret", "head.claims.signature"].into_iter().all(has_all_parts));
        assert!(
            !["cora", "coracle_id_", "head.cla", "head.claims."].into_iter().any(has_all_parts)
        );
    }
}
