//! Parses the https URLs of issuers and their keys.

use std::fmt;

use hyper::Uri;
use rustls::pki_types::ServerName;

/// Maximum size of a URL, which the policy and messages contain. A longer one is refused.
const URL_BYTES_MAX: usize = 512;

/// An https URL without credentials or fragment.
#[derive(Debug)]
pub(super) struct HttpsUrl {
    /// The host, and the port if the URL has one: the `Host` header.
    pub(super) authority: String,
    /// The `host:port` to connect to.
    pub(super) address: String,
    /// The name that the server's certificate must have.
    pub(super) server_name: ServerName<'static>,
    /// The path and query.
    pub(super) target: String,
}

impl HttpsUrl {
    /// Parses `text`. The error follows "the URL", and never quotes it: it may hold a password.
    pub(super) fn parse(text: &str) -> Result<HttpsUrl, String> {
        if text.len() > URL_BYTES_MAX {
            return Err(format!("is longer than {URL_BYTES_MAX} bytes"));
        }
        if !text.starts_with("https://") {
            return Err("must start with https://".to_owned());
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("must be ASCII without spaces".to_owned());
        }
        if text.contains('#') {
            return Err("must have no fragment (#)".to_owned());
        }
        let uri: Uri = text.parse().map_err(|error| format!("is malformed ({error})"))?;
        let authority = uri.authority().ok_or("has no host")?;
        if authority.as_str().contains('@') {
            return Err("must have no credentials (USER@)".to_owned());
        }
        let host = authority.host();
        let port = match authority.port_u16() {
            Some(port) if port != 0 => port,
            None if authority.as_str() == host => 443,
            _ => return Err("has an invalid port".to_owned()),
        };
        let server_name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        Ok(HttpsUrl {
            authority: authority.to_string(),
            address: format!("{host}:{port}"),
            server_name: server_name.map_err(|_| "has an invalid host")?,
            target: match uri.query() {
                Some(query) => format!("{}?{query}", uri.path()),
                None => uri.path().to_owned(),
            },
        })
    }

    /// Returns where the issuer with the URL `issuer` publishes its OpenID configuration.
    pub(super) fn discovery(issuer: &str) -> Result<HttpsUrl, String> {
        let mut url = HttpsUrl::parse(issuer)?;
        if issuer.contains('?') {
            return Err("must have no query (?)".to_owned());
        }
        let path = url.target.trim_end_matches('/');
        url.target = format!("{path}/.well-known/openid-configuration");
        Ok(url)
    }
}

impl fmt::Display for HttpsUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}{}", self.authority, self.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_keeps_host_port_and_path() {
        for (issuer, address, base) in [
            ("https://a.example", "a.example:443", "https://a.example"),
            ("https://a.example/", "a.example:443", "https://a.example"),
            ("https://a.example:8443/id/7/", "a.example:8443", "https://a.example:8443/id/7"),
            ("https://[::1]", "[::1]:443", "https://[::1]"),
            ("https://[::1]:6443", "[::1]:6443", "https://[::1]:6443"),
        ] {
            let url = HttpsUrl::discovery(issuer).unwrap();
            assert_eq!(url.address, address);
            assert_eq!(url.to_string(), format!("{base}/.well-known/openid-configuration"));
        }
    }
}
