//! Parses and compares the URLs of buckets and folders.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::error::Error;

/// Length of a URL. Cloud stores allow names of 1,024 bytes, and a backup adds up to 200.
const URL_BYTES_MAX: usize = 800;

const FORMS: &str =
    "use s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or an absolute path";

/// A kind of storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Scheme {
    Folder,
    S3,
    Gcs,
    Azure,
}

/// A location in a cloud bucket or a file system. It holds no credentials.
///
/// Each location has one printed form, which parses to the same value: `s3://b/p`, `gs://b/p`,
/// `az://b/p`, or a plain path such as `/mnt/p` (also for `file:///mnt/p`).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketUrl {
    scheme: Scheme,
    /// The parts between slashes. In a cloud URL, the first is the bucket.
    parts: Vec<String>,
}

impl BucketUrl {
    /// Parses `s3://`, `gs://`, `az://`, `azure://` and `file://` URLs, and absolute paths.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::split(text).map_err(|why| invalid(text, why))
    }

    /// Parses like [`Self::parse`], and resolves a relative path against the current directory.
    /// For command lines only: the directory means nothing to another process.
    pub fn parse_or_relative(text: &str) -> Result<Self, Error> {
        Self::resolve(text, std::env::current_dir)
    }

    fn resolve(
        text: &str,
        directory: impl FnOnce() -> std::io::Result<PathBuf>,
    ) -> Result<Self, Error> {
        // `s3:/b` and an unexpanded `~` are mistakes, not the names of folders.
        let first = text.split('/').next().unwrap_or_default();
        if first.is_empty() || first.contains(':') || first.starts_with('~') {
            return Self::parse(text);
        }
        let mut directory = directory().map_err(|error| {
            invalid(text, &format!("the current directory is unknown: {error}"))
        })?;
        // The current directory holds no symbolic links, so a leading `..` is exact.
        let mut parts = text.split('/').filter(|part| *part != ".").peekable();
        while parts.next_if_eq(&"..").is_some() {
            directory.pop();
        }
        let directory = directory
            .to_str()
            .ok_or_else(|| invalid(text, "the name of the current directory is not UTF-8"))?;
        let rest = parts.collect::<Vec<_>>().join("/");
        Self::split(&format!("{}/{rest}", directory.trim_end_matches('/')))
            .map_err(|why| invalid(text, why))
    }

    fn split(text: &str) -> Result<Self, &'static str> {
        if text.len() > URL_BYTES_MAX {
            return Err("it is longer than 800 bytes");
        }
        let (scheme, path) = match text.strip_prefix('/') {
            Some(path) => (Scheme::Folder, path),
            None => split_scheme(text)?,
        };
        let path = path.trim_end_matches('/');
        let parts = if path.is_empty() { Vec::new() } else { path.split('/').collect() };
        if scheme != Scheme::Folder && !parts.first().is_some_and(|name| is_bucket_name(name)) {
            return Err(
                "it must begin with a bucket's name, of letters, digits, `.`, `-` and `_`; \
                        set endpoints and credentials in the environment",
            );
        }
        parts.iter().try_for_each(|part| check_part(part))?;
        Ok(Self { scheme, parts: parts.into_iter().map(str::to_owned).collect() })
    }

    /// Returns the URL of `name` below this one. If `name` is invalid, such as `..`, no URL covers
    /// the result and it cannot be opened.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        let mut joined = self.clone();
        if !name.is_empty() {
            joined.parts.extend(name.trim_end_matches('/').split('/').map(str::to_owned));
        }
        joined
    }

    /// Returns whether `other` is this URL or lies below it. Compares whole parts, so `s3://b/prod`
    /// does not cover `s3://b/production`. Symbolic links are not resolved.
    pub fn covers(&self, other: &Self) -> bool {
        self.scheme == other.scheme && other.parts.starts_with(&self.parts) && other.check().is_ok()
    }

    /// Returns whether the URL names a folder of a file system.
    pub fn is_folder(&self) -> bool {
        self.scheme == Scheme::Folder
    }

    /// Returns the full URL of an object or folder below this URL, for messages.
    pub fn object(&self, name: &str) -> String {
        self.join(name).to_string()
    }

    /// Returns the last part, which in a backup's URL is the backup's name.
    pub fn name(&self) -> Option<&str> {
        self.parts.last().map(String::as_str)
    }

    /// Returns the path, if the URL names a folder.
    pub fn to_path(&self) -> Option<PathBuf> {
        self.is_folder().then(|| Path::new("/").join(self.parts.join("/")))
    }

    /// Returns the kind of storage and the parts, the bucket first.
    #[cfg(feature = "cloud")]
    pub(crate) fn components(&self) -> (Scheme, &[String]) {
        (self.scheme, &self.parts)
    }

    /// Refuses a URL that [`Self::join`] made from an invalid name.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let text = self.to_string();
        if Self::parse(&text)? == *self { Ok(()) } else { Err(invalid(&text, EMPTY_PART)) }
    }

    /// Refuses an object name that could leave this URL. Names come from manifests, which without
    /// a key are not authenticated.
    pub(crate) fn check_name(&self, name: &str) -> Result<(), Error> {
        let checked = if name.contains('\\') {
            Err("it contains a backslash")
        } else {
            name.split('/').try_for_each(check_part)
        };
        checked.map_err(|why| Error::Invalid(format!("invalid name {name:?} in {self}: {why}")))
    }
}

const EMPTY_PART: &str = "it has an empty part: remove the extra `/`";

/// Splits a URL into its scheme and what follows the slashes.
fn split_scheme(text: &str) -> Result<(Scheme, &str), &'static str> {
    let (scheme, rest) = text.split_once("://").ok_or(FORMS)?;
    let scheme = match scheme.to_ascii_lowercase().as_str() {
        "s3" => Scheme::S3,
        "gs" => Scheme::Gcs,
        "az" | "azure" => Scheme::Azure,
        "file" => Scheme::Folder,
        "http" | "https" => {
            return Err("use s3://, gs:// or az://, and set the server's address in the \
                        environment, such as AWS_ENDPOINT_URL");
        }
        _ => return Err(FORMS),
    };
    // Anywhere, not only before the first slash: secret keys contain slashes.
    if rest.contains('@') {
        return Err("it contains `@`: set accounts and credentials in the environment");
    }
    if rest.contains(['?', '#']) {
        return Err("it contains `?` or `#`: set options and credentials in the environment");
    }
    // Some servers decode escapes or take a backslash for a slash, which would defeat `covers`.
    if rest.contains(['%', '\\']) {
        return Err("it contains `%` or a backslash: write each character as itself");
    }
    if scheme != Scheme::Folder {
        return Ok((scheme, rest));
    }
    let path = rest.strip_prefix('/').ok_or("a folder needs three slashes: file:///mnt/backups")?;
    Ok((scheme, path))
}

fn is_bucket_name(name: &str) -> bool {
    name.starts_with(|char: char| char.is_ascii_alphanumeric())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || ".-_".contains(char))
}

fn check_part(part: &str) -> Result<(), &'static str> {
    match part {
        "" => Err(EMPTY_PART),
        "." | ".." => Err("it contains `.` or `..` as a part: write the path without them"),
        _ if part.contains(char::is_control) => Err("it contains a control character"),
        _ => Ok(()),
    }
}

/// Builds the error for `text`, and quotes it only if nothing in it looks like a credential.
fn invalid(text: &str, why: &str) -> Error {
    let is_plain = |char: char| char.is_alphanumeric() || "/.-_~ ".contains(char);
    if text.len() <= URL_BYTES_MAX && text.replacen(":/", "/", 1).chars().all(is_plain) {
        Error::Invalid(format!("invalid backup URL {text:?}: {why}"))
    } else {
        Error::Invalid(format!("invalid backup URL: {why}"))
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = match self.scheme {
            Scheme::Folder => "/",
            Scheme::S3 => "s3://",
            Scheme::Gcs => "gs://",
            Scheme::Azure => "az://",
        };
        formatter.pad(&format!("{start}{}", self.parts.join("/")))
    }
}

impl fmt::Debug for BucketUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), formatter)
    }
}

impl FromStr for BucketUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn url(text: &str) -> BucketUrl {
        BucketUrl::parse(text).unwrap()
    }

    #[test]
    fn each_location_has_one_form() {
        for (text, printed) in [
            ("s3://b", "s3://b"),
            ("S3://b/Prod//", "s3://b/Prod"),
            ("gs://a.b_c/p/q/", "gs://a.b_c/p/q"),
            ("Azure://c/p", "az://c/p"),
            ("file:///mnt/b/", "/mnt/b"),
            ("/mnt/my disk/100%@home", "/mnt/my disk/100%@home"),
            ("file:///", "/"),
        ] {
            assert_eq!(url(text).to_string(), printed);
            assert_eq!(url(text), url(printed));
        }
        assert_eq!(url("/").object("a/b"), "/a/b");
        assert_eq!(url("s3://b/p").object(""), "s3://b/p");
        assert_eq!(url("file:///mnt/b").to_path(), Some(PathBuf::from("/mnt/b")));
    }

    #[test]
    fn a_refusal_gives_the_cause_and_no_secret() {
        for (text, cause) in [
            ("", "absolute path"),
            ("backups", "absolute path"),
            ("ftp://b/p", "absolute path"),
            ("https://host/b?sig=SECRET", "AWS_ENDPOINT_URL"),
            ("s3://", "bucket's name"),
            ("s3:///p", "bucket's name"),
            ("s3://id:SECRET/p", "bucket's name"),
            ("s3://id:SECRET/more@b/p", "`@`"),
            ("az://c/p?sig=SECRET", "`?`"),
            ("AccountName=a;AccountKey=SECRET", "absolute path"),
            ("s3://b/p/../q", "`..`"),
            ("s3://b/p/%2e%2e/q", "`%`"),
            ("az://c/p/..\\q", "backslash"),
            ("/mnt/./b", "`.`"),
            ("/mnt//b", "empty part"),
            ("/mnt/b\n", "control character"),
            ("file://mnt/b", "three slashes"),
            ("/a".repeat(401).as_str(), "800 bytes"),
        ] {
            let message = BucketUrl::parse(text).unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("SECRET"), "{text}: {message}");
        }
        assert!(BucketUrl::parse("s3://b//p").unwrap_err().to_string().contains("s3://b//p"));
    }

    #[test]
    fn covering_compares_whole_parts() {
        let allowed = url("s3://b/prod");
        assert!(allowed.covers(&allowed) && allowed.covers(&url("s3://b/prod/main")));
        for other in ["s3://b/production", "s3://b", "s3://bb/prod", "gs://b/prod", "/b/prod"] {
            assert!(!allowed.covers(&url(other)), "{other}");
        }
        for name in ["..", "a/../../b", "/a", "/", "%2e%2e"] {
            assert!(!allowed.covers(&allowed.join(name)), "{name}");
        }
        assert!(url("/").covers(&url("/mnt")));
    }

    #[test]
    fn a_relative_path_starts_at_the_current_directory() {
        let resolve = |text: &str| BucketUrl::resolve(text, || Ok(PathBuf::from("/home/me")));
        for (text, resolved) in [
            ("b/main/", "/home/me/b/main"),
            ("./b", "/home/me/b"),
            (".", "/home/me"),
            ("../b", "/home/b"),
            ("../../../b", "/b"),
            ("/mnt/b", "/mnt/b"),
            ("s3://b/p", "s3://b/p"),
        ] {
            assert_eq!(resolve(text), Ok(url(resolved)));
        }
        for text in ["", "s3:/b", "~/b", "a/../b"] {
            assert!(resolve(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn the_printed_form_parses_back(text in "(s3://|AZ://|file://|/)[ab/.%@ ]{0,9}") {
            if let Ok(parsed) = BucketUrl::parse(&text) {
                prop_assert_eq!(&url(&parsed.to_string()), &parsed);
                prop_assert!(parsed.covers(&parsed.join("main")));
            }
        }
    }
}
