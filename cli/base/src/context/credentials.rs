//! Selects a command's credentials from flags, environment and context, and reads PEM files.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_client::{Builder, Credentials, Token};
use coracle_proto::credentials::{Bundle, DIRECTORY_FILES, NODE_NAME};
use serde::Serialize;

use crate::failure::Failure;
use crate::options::Global;
use crate::quote::printable;

/// Maximum size of a file of certificates or keys: several times a system's CA bundle. A larger
/// file is an error.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The content of the pipes that the command line names, such as `<(vault read …)`. A pipe can be
/// read only once, and a command may create several clients.
static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// The credentials of a context or a command. A context never holds a secret, only paths.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// The credentials file or directory. Without one, connections are plain text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<PathBuf>,
    /// Whether only the CAs in `credentials` are used, and not the certificate.
    #[serde(skip)]
    pub is_trust_only: bool,
    /// The file with the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The token from `CORACLE_TOKEN`.
    #[serde(skip)]
    pub token: Option<Secret>,
    /// The DNS name in the nodes' certificates, if it is not the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
}

/// A token, which `Debug` does not show.
#[derive(Clone, Eq, PartialEq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Secret(..)")
    }
}

impl Auth {
    /// Selects the credentials of a command. A flag overrides its variable, and either replaces all
    /// credentials of the context, so that its expired token never blocks a good certificate. Only
    /// a token alone keeps the context's CAs.
    pub(super) fn select(global: &Global, env: &Auth, context: Auth) -> Result<Auth, Failure> {
        let (token_file, token) = match (&global.token_file, &env.token_file, &env.token) {
            (Some(file), ..) => (Some(file.clone()), None),
            (None, Some(_), Some(_)) => {
                let what = "both CORACLE_TOKEN and CORACLE_TOKEN_FILE are set";
                return Err(Failure::usage(what).next("unset one of them"));
            }
            (None, file, token) => (file.clone(), token.clone()),
        };
        let node_name = global.node_name.clone().or(context.node_name);
        let given = global.credentials.clone().or_else(|| env.credentials.clone());
        let is_replaced = given.is_some() || token_file.is_some() || token.is_some();
        let auth = Auth {
            is_trust_only: is_replaced && given.is_none(),
            credentials: given.or(context.credentials),
            token_file: if is_replaced { token_file } else { context.token_file },
            token,
            node_name,
        };
        check_paths([&auth.credentials, &auth.token_file])?;
        auth.check_tls()?;
        Ok(auth)
    }

    /// Checks the files that the flags name, for storing in a context. The paths become absolute,
    /// but keep their symbolic links, which Kubernetes replaces when it renews a file.
    pub fn to_store(global: &Global) -> Result<Auth, Failure> {
        check_paths([&global.credentials, &global.token_file])?;
        let absolute = |path: &Path| {
            std::path::absolute(path).map_err(|error| Failure::io("locate", path, &error))
        };
        let auth = Auth {
            credentials: global.credentials.as_deref().map(absolute).transpose()?,
            token_file: global.token_file.as_deref().map(absolute).transpose()?,
            node_name: global.node_name.clone(),
            ..Auth::default()
        };
        auth.check_tls()?;
        if let Some(path) = &auth.token_file {
            read_file(path)?;
        }
        if let Some(path) = &auth.credentials {
            let marks_node = |name: &String| {
                let mut marks = auth.node_name.as_deref().into_iter().chain([NODE_NAME]);
                marks.any(|mark| mark.eq_ignore_ascii_case(name))
            };
            if read_bundle(path)?.holder().is_some_and(|it| it.names.iter().any(marks_node)) {
                let what = format!(
                    "{} is a node's certificate, which may do everything and stays on the nodes",
                    path.display()
                );
                return Err(Failure::usage(what).next(
                    "make your own with coracle cert client NAME; on a node, set \
                     CORACLE_CREDENTIALS instead of a context",
                ));
            }
        }
        Ok(auth)
    }

    /// Rejects settings that have no effect in plain text.
    fn check_tls(&self) -> Result<(), Failure> {
        let what = match (&self.credentials, self.has_token(), &self.node_name) {
            (None, true, _) => "a token is only sent over TLS, and no CA is given",
            (None, false, Some(_)) => "a node name needs TLS, and no CA is given",
            _ => return Ok(()),
        };
        Err(Failure::usage(what).next("pass --credentials FILE; the CA's certificate is enough"))
    }

    fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// Configures a client. Fails if a file is unusable.
    pub(super) fn apply(&self, mut builder: Builder) -> Result<Builder, Failure> {
        if let Some(path) = &self.credentials {
            let bundle = read_bundle(path)?;
            let credentials = match (self.is_trust_only, is_pipe(path)) {
                (true, _) => Credentials::pem(authorities_pem(&bundle)),
                (false, true) => Credentials::pem(read_file(path)?),
                (false, false) => Credentials::file(path),
            };
            let node_name = self.node_name.as_deref().unwrap_or(NODE_NAME);
            builder = builder.credentials(credentials.node_name(node_name));
        }
        Ok(match (&self.token_file, &self.token) {
            (Some(path), _) => {
                let text = read_file(path)?;
                builder.token(match is_pipe(path) {
                    true => Token::text(String::from_utf8_lossy(&text)),
                    false => Token::file(path),
                })
            }
            (None, Some(Secret(token))) => builder.token(Token::text(token)),
            (None, None) => builder,
        })
    }

    /// Describes the credentials for messages. Returns `None` for plain text.
    pub fn describe(&self) -> Option<String> {
        let part = if self.is_trust_only { "the CA in " } else { "" };
        let mut text = format!("TLS with {part}{}", self.credentials.as_ref()?.display());
        match (&self.token_file, &self.token) {
            (Some(path), _) => text.push_str(&format!(" and the token in {}", path.display())),
            (None, Some(_)) => text.push_str(" and CORACLE_TOKEN"),
            (None, None) => {}
        }
        Some(text)
    }
}

/// Reads a credentials file or directory.
pub fn read_bundle(path: &Path) -> Result<Bundle, Failure> {
    let [chain, key, cas] = DIRECTORY_FILES.map(|name| path.join(name));
    let bundle = match path.is_dir() {
        true if !chain.exists() && !key.exists() => Bundle::parse(&read_file(&cas)?),
        true => Bundle::from_parts(&read_file(&chain)?, &read_file(&key)?, &read_file(&cas)?),
        false => Bundle::parse(&read_file(path)?),
    };
    bundle.map_err(|error| {
        let error = printable(&error.to_string());
        Failure::failed(format!("cannot use {}: {error}", path.display()))
            .next("coracle cert client NAME makes a credentials file")
    })
}

fn authorities_pem(bundle: &Bundle) -> String {
    let sections = bundle.authorities.iter().map(|der| {
        let text = STANDARD.encode(der);
        format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
    });
    sections.collect::<Vec<_>>().concat()
}

fn is_pipe(path: &Path) -> bool {
    !path.is_file() && !path.is_dir()
}

/// Reads a file or pipe with certificates or keys.
pub fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    if !is_pipe(path) {
        return read_limited(path);
    }
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    if !pipes.contains_key(path) {
        pipes.insert(path.to_owned(), read_limited(path)?);
    }
    Ok(pipes[path].clone())
}

/// Rejects a secret in place of its file, before a message can repeat it.
fn check_paths(paths: [&Option<PathBuf>; 2]) -> Result<(), Failure> {
    match paths.into_iter().flatten().any(|path| coracle_proto::credentials::is_secret(path)) {
        true => Err(Failure::usage("a key or token was given instead of a file name")
            .next("name its file, or put a token in CORACLE_TOKEN")),
        false => Ok(()),
    }
}

fn read_limited(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| Failure::io("read", path, &error))?;
    match bytes.len() as u64 > FILE_BYTES_MAX {
        true => Err(Failure::usage(format!("{} is larger than 1 MiB", path.display()))
            .next("check that it is the right file")),
        false => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn auth(credentials: Option<&str>, token_file: Option<&str>) -> Auth {
        let (credentials, token_file) = (credentials.map(Into::into), token_file.map(Into::into));
        Auth { credentials, token_file, ..Auth::default() }
    }

    fn select(flags: Auth, env: &Auth, context: Auth) -> Result<Auth, Failure> {
        let Auth { credentials, token_file, node_name, .. } = flags;
        let global = Global { credentials, token_file, node_name, ..Global::default() };
        Auth::select(&global, env, context)
    }

    #[test]
    fn a_secret_in_place_of_its_file_is_not_repeated() {
        let token = format!("coracle_1_{}", "7".repeat(64));
        let pem = "-----BEGIN PRIVATE KEY-----\n7777";
        for env in [auth(Some(pem), None), auth(Some("a.pem"), Some(&token))] {
            let failure = select(auth(None, None), &env, auth(None, None)).unwrap_err();
            assert!(!format!("{failure:?}").contains("7777"), "{failure:?}");
        }
    }

    #[test]
    fn a_given_credential_replaces_those_of_the_context() {
        let context = auth(Some("context.pem"), Some("context.token"));
        let (none, certificate) = (auth(None, None), auth(Some("a.pem"), None));
        let token = auth(None, Some("a.token"));
        for (flags, env, expected) in [
            (&none, &none, context.clone()),
            (&certificate, &none, certificate.clone()),
            (&none, &certificate, certificate.clone()),
            (&certificate, &auth(Some("env.pem"), None), certificate.clone()),
            (
                &token,
                &none,
                Auth { is_trust_only: true, ..auth(Some("context.pem"), Some("a.token")) },
            ),
            (&certificate, &token, auth(Some("a.pem"), Some("a.token"))),
        ] {
            assert_eq!(select(flags.clone(), env, context.clone()), Ok(expected));
        }
    }

    #[test]
    fn trust_alone_leaves_out_the_holder() {
        let (ca_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let pem = |key: &KeyPair| CertificateParams::default().self_signed(key).unwrap().pem();
        let file = [pem(&key), key.serialize_pem(), pem(&ca_key)].concat();
        let whole = Bundle::parse(file.as_bytes()).unwrap();
        let trust = Bundle::parse(authorities_pem(&whole).as_bytes()).unwrap();
        assert!(whole.identity.is_some() && trust.identity.is_none());
        assert_eq!((trust.authorities.len(), &trust.authorities), (1, &whole.authorities));
    }

    #[test]
    fn a_pipe_can_be_read_twice() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"token").unwrap();
        drop(writer);
        let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!([read_file(&path).unwrap(), read_file(&path).unwrap()], [b"token"; 2]);
    }

    #[test]
    fn a_token_needs_tls_and_is_never_shown() {
        let env = Auth { token: Some(Secret("topsecret".to_owned())), ..Auth::default() };
        let plain = select(Auth::default(), &env, Auth::default()).unwrap_err();
        assert!(plain.what.contains("only sent over TLS"), "{plain:?}");
        let chosen = select(Auth::default(), &env, auth(Some("ca.crt"), Some("old"))).unwrap();
        assert_eq!((&chosen.token, &chosen.token_file), (&env.token, &None));
        let json = serde_json::to_string(&chosen).unwrap();
        assert!(!format!("{chosen:?} {:?} {json}", chosen.describe()).contains("topsecret"));

        let both = Auth { token_file: Some("env.token".into()), ..env };
        assert!(select(auth(Some("ca.crt"), None), &both, Auth::default()).is_err());
        let flags = auth(Some("ca.crt"), Some("a.token"));
        assert_eq!(select(flags.clone(), &both, Auth::default()), Ok(flags));
    }
}
