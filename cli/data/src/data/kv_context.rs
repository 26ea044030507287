//! Sets up what a key-value command needs: client, keyspace, encoding and session file.

use std::path::Path;

use bytes::Bytes;
use coracle_cli_base::args::{Addressing, Global};
use coracle_cli_base::context::{EnvVars, keyspace_name, resolve};
use coracle_cli_base::encoding::{self, Text, decode_argument};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, timestamp};
use coracle_cli_base::quote::printable;
use coracle_cli_base::state;
use coracle_client::{Client, Keyspace, SessionMark};

/// The client, keyspace and session of a command.
pub(super) struct KvContext<'a> {
    pub(super) client: Client,
    pub(super) keyspace: Keyspace,
    pub(super) addressing: &'a Addressing,
    pub(super) session: Option<&'a Path>,
}

impl<'a> KvContext<'a> {
    pub(super) async fn new(
        global: &Global,
        addressing: &'a Addressing,
        session: Option<&'a Path>,
    ) -> Result<KvContext<'a>, Failure> {
        let target = resolve(global, &EnvVars::read())?;
        // Load before connecting, so that an invalid session file changes nothing.
        let mark = session.map(state::load::<Text>).transpose()?.flatten();
        let client = target.client(global).await?;
        if let (Some(mark), Some(path)) = (mark, session) {
            take_in(&client, mark, path)?;
        }
        let keyspace = client.keyspace(keyspace_name(&target, addressing.keyspace.as_deref()));
        Ok(KvContext { client, keyspace, addressing, session })
    }

    /// Saves the session mark for the next command, with what other commands have saved meanwhile.
    pub(super) fn save_session(&self) -> Result<(), Failure> {
        let Some(path) = self.session else { return Ok(()) };
        state::update(path, || {
            if let Some(mark) = state::load(path)? {
                take_in(&self.client, mark, path)?;
            }
            Ok(Text::of(self.client.session_mark().as_bytes()))
        })
    }

    pub(super) fn bytes(&self, what: &str, text: &str) -> Result<Bytes, Failure> {
        decode_argument(self.addressing, what, text)
    }

    /// Warns of an `--expires-at` that has passed, because its write succeeds and leaves no key.
    pub(super) fn warn_if_passed(&self, expires_at: Option<u64>, output: &Output) {
        let now_ms = self.keyspace.server_time_ms().unwrap_or(0);
        if let Some(ms) = expires_at.filter(|ms| (1..=now_ms).contains(ms)) {
            let time = timestamp(ms);
            output
                .note(&format!("warning: {time} has passed, so a key with that expiry is absent"));
        }
    }

    /// Quotes a key for a message.
    pub(super) fn quoted(&self, key: &[u8]) -> String {
        format!("\"{}\"", encoding::escape(key))
    }

    /// Builds the error for keys that do not exist.
    pub(super) fn not_found(&self, keys: &[Bytes]) -> Failure {
        let names: Vec<String> = keys.iter().map(|key| self.quoted(key)).collect();
        let what = format!("no key {} in keyspace {}", names.join(", "), self.keyspace.name());
        let next = keys.iter().find_map(|key| self.escape_hint(key));
        Failure { next, ..Failure::new(Exit::NotFound, what) }
    }

    /// Returns advice for a key that was given without an encoding, and looks like one from `scan`.
    pub(super) fn escape_hint(&self, key: &[u8]) -> Option<String> {
        let has_escapes = encoding::unescape(key).is_ok_and(|meant| meant != key);
        (has_escapes && self.addressing.encoding.is_none()).then(|| {
            let key = printable(&String::from_utf8_lossy(key));
            format!("{key} is read as it is; for a key that scan printed, add --encoding escape")
        })
    }
}

/// Merges the mark of a session file into the client's.
fn take_in(client: &Client, mark: Text, path: &Path) -> Result<(), Failure> {
    let mark = mark.into_bytes().map(SessionMark::from_bytes);
    let merged = mark.and_then(|mark| client.take_in(&mark).map_err(|e| e.to_string()));
    merged.map_err(|error| {
        Failure::failed(format!("{} is not a session file: {error}", path.display()))
            .next("use another file, or remove it to start over")
    })
}

#[cfg(test)]
mod tests {
    use coracle_client::testing::FakeCluster;

    use super::*;

    #[tokio::test]
    async fn a_slow_command_does_not_set_the_session_back() {
        let (cluster, dir) = (FakeCluster::start(), tempfile::tempdir().unwrap());
        let (path, addressing) =
            (dir.path().join("s"), Addressing { keyspace: None, encoding: None });
        let write = async || {
            let client = cluster.client().await;
            let keyspace = client.keyspace("default");
            keyspace.put("a", "1").await.unwrap();
            KvContext { client, keyspace, addressing: &addressing, session: Some(&path) }
        };
        let (slow, fast) = (write().await, write().await);
        let newest = Text::of(fast.client.session_mark().as_bytes());
        assert_ne!(Text::of(slow.client.session_mark().as_bytes()), newest);
        fast.save_session().unwrap();
        slow.save_session().unwrap();
        assert_eq!(state::load(&path).unwrap(), Some(newest));
    }
}
