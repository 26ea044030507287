//! Writes numbered keys through one client of the previous release: its `coracle import`, which
//! reads them from a pipe and sends one at a time.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::Client;
use futures_util::TryStreamExt;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::cluster::operator::Operator;
use crate::cluster::process::coracle_command;
use crate::testbed::until;

/// The prefix of the keys.
const PREFIX: &str = "old/";
/// Pause between two keys. The client must catch up after a promotion, also if it is unoptimized.
const PAUSE: Duration = Duration::from_millis(200);

/// The running command. Dropping it kills that, which ends the task that feeds it.
pub(super) struct OldClient {
    child: Child,
    /// The number of keys that it was given.
    given: Arc<AtomicU64>,
}

impl OldClient {
    /// Starts `program` with the operator's endpoints and credentials.
    pub(super) fn start(program: &Path, operator: &Operator) -> Result<OldClient, String> {
        let mut command = Command::from(coracle_command(program));
        command.args(["import", "-", "--format=ndjson", "--concurrency=1"]);
        command.env("XDG_CONFIG_HOME", operator.file(""));
        command.env("CORACLE_ENDPOINTS", operator.endpoints.join(","));
        command.envs(operator.credentials.iter().map(|path| ("CORACLE_CREDENTIALS", path)));
        let started = command.stdin(Stdio::piped()).kill_on_drop(true).spawn();
        let mut child = started.map_err(|error| format!("{}: {error}", program.display()))?;
        let mut pipe = child.stdin.take().expect("its input is a pipe");
        let given = Arc::new(AtomicU64::new(0));
        let count = given.clone();
        tokio::spawn(async move {
            loop {
                let key = key(count.fetch_add(1, Ordering::Relaxed));
                let line = format!("{}\n", serde_json::json!({ "key": key, "value": "1" }));
                if pipe.write_all(line.as_bytes()).await.is_err() {
                    return;
                }
                sleep(PAUSE).await;
            }
        });
        Ok(OldClient { child, given })
    }

    /// Waits until `client` sees a key that is given from now on. Returns how many of the earlier
    /// ones it lacks.
    pub(super) async fn missing_writes(
        &mut self,
        client: &Client,
        timeout: Duration,
    ) -> Result<u64, String> {
        let earlier = self.given.load(Ordering::Relaxed);
        until("the old client writes to the primary", timeout, async || {
            let found = client.get(key(earlier)).await.map_err(|error| error.to_string())?;
            found.map(drop).ok_or_else(|| format!("its exit is {:?}", self.child.try_wait()))
        })
        .await?;
        let (mut pages, mut found) = (client.scan(key(0)..key(earlier)).pages(), 0);
        while let Some(page) = pages.try_next().await.map_err(|error| error.to_string())? {
            found += page.entries.len() as u64;
        }
        Ok(earlier - found)
    }
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:08}")
}
