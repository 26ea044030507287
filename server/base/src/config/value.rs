//! Parses, range-checks and formats each type of setting value.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_backup::BucketUrl;
use coracle_proto::units::{exact_bytes, exact_ms, parse_duration, size_in_bytes};
use rustls::pki_types::DnsName;

use super::problem::{Code, ValueError};
use crate::release::Release;

/// The word for the program's own version.
pub(super) const OWN_RELEASE: &str = "own";

/// A dialable address: a host name or IP address, and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    /// Parses `name:7400`, `10.0.0.1:7400` or `[::1]:7400`. The error is a human-readable message.
    pub fn parse(text: &str) -> Result<Address, String> {
        let Some((host, port)) = text.rsplit_once(':') else {
            return Err("it has no port".to_owned());
        };
        let port = match port.parse::<u16>() {
            Ok(port) if port > 0 => port,
            _ => return Err(format!("{port:?} is not a port from 1 to 65535")),
        };
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_host_name = |host: &str| {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
            !host.is_empty() && host.len() <= 253 && host.bytes().all(allowed)
        };
        let host = match bracketed {
            Some(inside) if inside.parse::<std::net::Ipv6Addr>().is_ok() => inside,
            None if is_host_name(host) => host,
            None if host.contains(':') => {
                return Err("an IPv6 address must be in brackets: [::1]:7400".to_owned());
            }
            _ => return Err(format!("{host:?} is neither a host name nor an IP address")),
        };
        Ok(Address { host: host.to_owned(), port })
    }

    /// The name or the IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port, never 0.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the IP address, or `None` for a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address { host: address.ip().to_string(), port: address.port() }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// Type and allowed range of a setting.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// A directory.
    Directory,
    /// A file or a directory.
    Path,
    /// One of these words, or else a file.
    ChoiceOrFile(&'static [&'static str]),
    /// A DNS name without a wildcard.
    DnsName,
    /// A short name for use in labels and on command lines.
    Name,
    /// A software version, or [`OWN_RELEASE`].
    Release,
    /// Directives `level` or `target=level`, separated by commas.
    LogFilter,
    /// One of these words.
    Choice(&'static [&'static str]),
    Bool,
    Count(u64, u64),
    Bytes(u64, u64),
    Duration(Duration, Duration),
    /// An IP address and a port to bind; port 0 takes a free one.
    Listen,
    /// An address to dial.
    Address,
    Addresses,
    /// Locations of backups.
    BucketUrls,
    /// Paths of files with secret keys.
    KeyFiles,
}

/// A setting's value, checked against its kind.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Text(String),
    Bool(bool),
    Count(u64),
    Bytes(u64),
    Duration(Duration),
    Listen(SocketAddr),
    Address(Address),
    Addresses(Vec<Address>),
    Texts(Vec<String>),
    /// Left to be derived at run time.
    Unset,
}

/// An unparsed value.
#[derive(Clone, Debug)]
pub(super) enum RawValue<'a> {
    /// Untyped text from an environment variable or flag.
    Untyped(&'a str),
    /// A string from the file, where values are typed.
    Text(&'a str),
    Number(String),
    Bool(bool),
    List(Vec<RawValue<'a>>),
    /// A TOML type that no setting uses: a date or a table.
    Other(&'static str),
}

impl fmt::Display for RawValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RawValue::Untyped(text) | RawValue::Text(text) => write!(f, "{text:?}"),
            RawValue::Number(number) => f.write_str(number),
            RawValue::Bool(bool) => write!(f, "{bool}"),
            RawValue::List(_) => f.write_str("a list"),
            RawValue::Other(what) => f.write_str(what),
        }
    }
}

/// Maximum length of a zone name, which appears in every node listing and in metric labels.
const NAME_BYTES_MAX: usize = 64;

/// Capitals from which 43 characters of base64 count as a key. A path can have that form too, but a
/// random key has 17 capitals on average.
const KEY_CAPITALS_MIN: usize = 7;

impl Kind {
    /// Parses and validates a value.
    pub(super) fn parse(&self, raw: &RawValue<'_>) -> Result<Value, ValueError> {
        match (self, raw) {
            (Kind::Bool, RawValue::Bool(bool)) => Ok(Value::Bool(*bool)),
            (Kind::Bool, RawValue::Untyped("true")) => Ok(Value::Bool(true)),
            (Kind::Bool, RawValue::Untyped("false")) => Ok(Value::Bool(false)),
            (Kind::Count(min, max), RawValue::Number(text)) => count(text, raw, *min, *max),
            (Kind::Count(min, max), RawValue::Untyped(text)) => count(text, raw, *min, *max),
            (Kind::Bytes(min, max), RawValue::Number(text)) => size(text, *min, *max),
            (Kind::Bytes(min, max), RawValue::Text(text) | RawValue::Untyped(text)) => {
                size(text, *min, *max)
            }
            (Kind::Duration(min, max), RawValue::Number(text)) => duration(text, *min, *max),
            (Kind::Duration(min, max), RawValue::Text(text) | RawValue::Untyped(text)) => {
                duration(text, *min, *max)
            }
            (Kind::Addresses, RawValue::List(items)) => {
                addresses(items.iter().map(|item| match item {
                    RawValue::Text(text) => Ok(*text),
                    other => Err(other),
                }))
            }
            (Kind::Addresses, RawValue::Untyped(text)) => {
                let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
                addresses(parts.map(Ok))
            }
            (Kind::BucketUrls, _) => self.parse_list(raw, bucket_url),
            (Kind::KeyFiles, _) => self.parse_list(raw, key_file),
            (_, RawValue::Text(text) | RawValue::Untyped(text)) => self.parse_text(text),
            _ => Err(self.wrong_type(raw)),
        }
    }

    /// Parses a list, a single string, or untyped text with commas between the items.
    fn parse_list(
        &self,
        raw: &RawValue<'_>,
        parse_item: fn(&str) -> Result<String, ValueError>,
    ) -> Result<Value, ValueError> {
        let parse_typed = |item: &RawValue<'_>| match item {
            RawValue::Text(text) => parse_item(text),
            other => Err(self.wrong_type(other)),
        };
        let items: Result<Vec<String>, ValueError> = match raw {
            RawValue::Untyped(text) => {
                let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
                parts.map(parse_item).collect()
            }
            RawValue::List(items) => items.iter().map(parse_typed).collect(),
            single => parse_typed(single).map(|item| vec![item]),
        };
        items.map(Value::Texts)
    }

    fn parse_text(&self, text: &str) -> Result<Value, ValueError> {
        let text_value = || Value::Text(text.to_owned());
        match self {
            Kind::Directory if text.trim().is_empty() => Err(ValueError::new(
                Code::Form,
                "is empty",
                "name a directory, or leave the key out for the default",
            )),
            Kind::Path | Kind::ChoiceOrFile(_) if text.trim().is_empty() => Err(ValueError::new(
                Code::Form,
                "is empty",
                "name a file, or leave the key out for the default",
            )),
            // Later messages quote a path, and this text may have a private key.
            Kind::Path if text.contains("-----BEGIN") => Err(ValueError::new(
                Code::Credentials,
                "is PEM text, not a path",
                "write the text to a file, and name that file",
            )),
            Kind::Directory | Kind::Path | Kind::ChoiceOrFile(_) => Ok(text_value()),
            Kind::DnsName if DnsName::try_from(text).is_ok() && !text.ends_with('.') => {
                Ok(Value::Text(text.to_ascii_lowercase()))
            }
            Kind::DnsName => Err(ValueError::new(
                Code::Form,
                format!("{text:?} is not a DNS name"),
                "write it without wildcard, port or final dot, for example \"node.example.org\"",
            )),
            Kind::Name if is_name(text) => Ok(text_value()),
            Kind::Name => Err(ValueError::new(
                Code::Form,
                format!("{text:?} is not a name"),
                "use letters, digits, '.', '_' and '-', for example \"eu-1a\"",
            )),
            Kind::Release if text == OWN_RELEASE || Release::parse(text).is_some() => {
                Ok(text_value())
            }
            Kind::Release => Err(ValueError::new(
                Code::Form,
                format!("{text:?} is not a version"),
                "write three numbers, for example \"0.3.0\"",
            )),
            Kind::LogFilter => log_filter(text).map(|()| text_value()),
            Kind::Choice(words) if words.contains(&text) => Ok(text_value()),
            Kind::Choice(words) => {
                let fix = match super::suggest::nearest(text, words.iter().copied()) {
                    Some(word) => format!("did you mean {word:?}?"),
                    None => format!("write one of {}", quoted(words)),
                };
                Err(ValueError::new(Code::Form, format!("{text:?} is not known"), fix))
            }
            Kind::Listen => match text.parse::<SocketAddr>() {
                Ok(address) => Ok(Value::Listen(address)),
                Err(_) => Err(listen_error(text)),
            },
            Kind::Address => address(text).map(Value::Address),
            Kind::Bool
            | Kind::Count(..)
            | Kind::Bytes(..)
            | Kind::Duration(..)
            | Kind::Addresses
            | Kind::BucketUrls
            | Kind::KeyFiles => Err(self.wrong_type(&RawValue::Text(text))),
        }
    }

    fn wrong_type(&self, raw: &RawValue<'_>) -> ValueError {
        let form = match self {
            Kind::Bool => "write true or false",
            Kind::Count(..) => "write a whole number without quotes",
            Kind::Bytes(..) => SIZE_EXAMPLE,
            Kind::Duration(..) => TIME_EXAMPLE,
            Kind::Addresses => "write a list of \"host:port\", for example [\"n1:7500\"]",
            Kind::BucketUrls | Kind::KeyFiles => "write a list of quoted strings",
            _ => "write a quoted string",
        };
        ValueError::new(Code::Type, format!("{raw} is not {}", self.type_name()), form)
    }

    /// Names the type, with its article.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Kind::Directory => "a directory",
            Kind::Path => "a path",
            Kind::ChoiceOrFile(_) => "one of the listed values or a file",
            Kind::DnsName => "a DNS name",
            Kind::Name => "a name",
            Kind::Release => "a version",
            Kind::LogFilter => "a log filter",
            Kind::Choice(_) => "one of the listed values",
            Kind::Bool => "true or false",
            Kind::Count(..) => "a number",
            Kind::Bytes(..) => "a size",
            Kind::Duration(..) => "a duration",
            Kind::Listen => "an IP address and a port",
            Kind::Address => "an address",
            Kind::Addresses => "a list of addresses",
            Kind::BucketUrls => "a list of URLs",
            Kind::KeyFiles => "a list of paths",
        }
    }

    /// Describes the allowed values.
    pub(super) fn allowed(&self) -> String {
        match self {
            Kind::Directory => {
                "a directory, absolute or relative to the working directory".to_owned()
            }
            Kind::Path => "a path, absolute or relative to the working directory".to_owned(),
            Kind::ChoiceOrFile(words) => format!("{}, or the path of a file", quoted(words)),
            Kind::DnsName => "a DNS name without a wildcard".to_owned(),
            Kind::Name => {
                format!("1 to {NAME_BYTES_MAX} bytes of letters, digits, '.', '_' and '-'")
            }
            Kind::LogFilter => {
                "directives \"level\" or \"target=level\", separated by commas; levels are off, \
                 error, warn, info, debug, trace"
                    .to_owned()
            }
            Kind::Release => format!("{OWN_RELEASE:?}, or a version such as \"0.3.0\""),
            Kind::Choice(words) => quoted(words),
            Kind::Bool => "true or false".to_owned(),
            Kind::Count(min, max) => format!("a whole number from {min} to {max}"),
            Kind::Bytes(min, max) => {
                format!("a size from {} to {}", exact_bytes(*min), exact_bytes(*max))
            }
            Kind::Duration(min, max) => {
                let ms = |duration: &Duration| exact_ms(duration.as_millis() as u64);
                format!("a duration from {} to {}", ms(min), ms(max))
            }
            Kind::Listen => "\"ip:port\"; port 0 takes any free one".to_owned(),
            Kind::Address => "\"host:port\" as other machines dial it".to_owned(),
            Kind::Addresses => "a list of \"host:port\"".to_owned(),
            Kind::BucketUrls => {
                "a list of s3://, gs://, az:// or file:// URLs, or absolute paths".to_owned()
            }
            Kind::KeyFiles => {
                "a list of paths, absolute or relative to the working directory".to_owned()
            }
        }
    }
}

const SIZE_EXAMPLE: &str = "write a number and B, KiB, MiB, GiB or TiB, for example \"64MiB\"";
const TIME_EXAMPLE: &str = "write a number and ms, s, m, h or d, for example \"80ms\"";

impl fmt::Display for Value {
    /// Formats the value as TOML.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Let the `toml` crate handle escaping.
            Value::Text(text) => write!(f, "{}", toml::Value::from(text.as_str())),
            Value::Bool(bool) => write!(f, "{bool}"),
            Value::Count(count) => write!(f, "{count}"),
            Value::Bytes(bytes) => write!(f, "\"{}\"", exact_bytes(*bytes)),
            Value::Duration(duration) => write!(f, "\"{}\"", exact_ms(duration.as_millis() as u64)),
            Value::Listen(address) => write!(f, "\"{address}\""),
            Value::Address(address) => write!(f, "\"{address}\""),
            Value::Addresses(list) => {
                let list: Vec<String> = list.iter().map(|item| format!("\"{item}\"")).collect();
                write!(f, "[{}]", list.join(", "))
            }
            Value::Texts(list) => write!(f, "{}", toml::Value::from(list.clone())),
            Value::Unset => Ok(()),
        }
    }
}

fn size(text: &str, min: u64, max: u64) -> Result<Value, ValueError> {
    let bytes = size_in_bytes(text).ok_or_else(|| bad_quantity(text, SIZE_EXAMPLE))?;
    check_range(bytes, min, max, exact_bytes).map(Value::Bytes)
}

fn duration(text: &str, min: Duration, max: Duration) -> Result<Value, ValueError> {
    let span = parse_duration(text).map_err(|_| bad_quantity(text, TIME_EXAMPLE))?;
    let ms = |span: Duration| span.as_millis() as u64;
    check_range(ms(span), ms(min), ms(max), exact_ms).map(|_| Value::Duration(span))
}

fn bad_quantity(text: &str, example: &str) -> ValueError {
    match text.trim().parse::<f64>() {
        Ok(_) => ValueError::new(Code::Unit, format!("{text} has no unit"), example),
        Err(_) => ValueError::new(Code::Form, format!("{text:?} is not understood"), example),
    }
}

fn bucket_url(text: &str) -> Result<String, ValueError> {
    BucketUrl::parse(text).map(|url| url.to_string()).map_err(|error| {
        // A user name or a query may have a secret.
        let code = if text.contains(['@', '?']) { Code::Credentials } else { Code::Form };
        let fix = "write for example \"s3://bucket/prod\" or \"/mnt/backups\"";
        ValueError::new(code, error.to_string(), fix)
    })
}

fn key_file(text: &str) -> Result<String, ValueError> {
    if text.trim().is_empty() {
        return Err(ValueError::new(Code::Form, "has an empty path", "name a file, or remove it"));
    }
    // Later messages quote a path.
    if is_key(text.trim().trim_matches(['"', '\''])) {
        let fix = "write the key to a file, and name that file";
        return Err(ValueError::new(Code::Credentials, "has a key, not a path", fix));
    }
    Ok(text.to_owned())
}

/// Returns whether the text is a key in hex or base64. Any 32 bytes would parse as a raw key.
fn is_key(text: &str) -> bool {
    let is_unlike_path = text.ends_with('=')
        || text.bytes().all(|byte| byte.is_ascii_hexdigit())
        || text.bytes().filter(u8::is_ascii_uppercase).count() >= KEY_CAPITALS_MIN;
    let parsed = coracle_backup::Key::parse_secret(text.as_bytes());
    is_unlike_path && parsed.is_ok_and(|secret| secret != text.as_bytes())
}

fn count(text: &str, raw: &RawValue<'_>, min: u64, max: u64) -> Result<Value, ValueError> {
    let digits: String = text.chars().filter(|char| *char != '_').collect();
    match digits.parse::<u64>() {
        Ok(count) => check_range(count, min, max, |count| count.to_string()).map(Value::Count),
        Err(_) => Err(ValueError::new(
            Code::Type,
            format!("{raw} is not a whole number"),
            "write a whole number without quotes",
        )),
    }
}

fn check_range(
    value: u64,
    min: u64,
    max: u64,
    show: impl Fn(u64) -> String,
) -> Result<u64, ValueError> {
    if (min..=max).contains(&value) {
        return Ok(value);
    }
    let (side, bound) = if value < min { ("small", min) } else { ("large", max) };
    Err(ValueError::new(
        Code::Range,
        format!("{} is too {side}", show(value)),
        format!("write {}, or leave the key out for the default", show(bound)),
    ))
}

fn address(text: &str) -> Result<Address, ValueError> {
    Address::parse(text).map_err(|why| {
        ValueError::new(
            Code::Form,
            format!("{text:?} is not an address: {why}"),
            "write \"host:port\", for example \"n1.example.org:7500\"",
        )
    })
}

fn addresses<'r, 'a: 'r>(
    items: impl Iterator<Item = Result<&'a str, &'r RawValue<'a>>>,
) -> Result<Value, ValueError> {
    let read = |item: Result<&str, &RawValue<'_>>| match item {
        Ok(text) => address(text),
        Err(other) => Err(Kind::Addresses.wrong_type(other)),
    };
    items.map(read).collect::<Result<Vec<Address>, ValueError>>().map(Value::Addresses)
}

fn listen_error(text: &str) -> ValueError {
    let message = format!("{text:?} is not an IP address and a port");
    let fix = match text.rsplit_once(':') {
        Some(("", port)) => format!("write \"127.0.0.1:{port}\", or \"0.0.0.0:{port}\" for all"),
        Some(("localhost", port)) => format!("write \"127.0.0.1:{port}\""),
        _ => "write the address of an interface of this machine, for example \"127.0.0.1:7400\""
            .to_owned(),
    };
    ValueError::new(Code::Form, message, fix)
}

fn is_name(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(allowed)
}

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates a log filter. `tracing-subscriber` treats an unknown bare word as a target at trace
/// level, but it is far more likely a misspelled level.
fn log_filter(text: &str) -> Result<(), ValueError> {
    for directive in text.split(',').map(str::trim) {
        let level = directive.rsplit_once('=').map_or(directive, |(_, level)| level);
        if LEVELS.contains(&level.to_ascii_lowercase().as_str()) {
            continue;
        }
        let fix = match super::suggest::nearest(level, LEVELS.iter().copied()) {
            Some(suggestion) => format!("did you mean {suggestion:?}?"),
            None if directive.contains('=') => format!("write one of {}", quoted(&LEVELS)),
            None => format!("write a level, or \"{directive}=debug\""),
        };
        return Err(ValueError::new(Code::Form, format!("{level:?} is not a log level"), fix));
    }
    Ok(())
}

fn quoted(words: &[&str]) -> String {
    let words: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
    words.join(", ")
}
