//! Runs the register workload through the client of another language.

use std::time::Duration;

use coracle_client::testing::conformance::{Failure, Handle, WriteResult};
use coracle_client::{Consistency, Entry, Version};

use super::{RegisterClient, seen};
use crate::history::{Action, Position, Response};
use crate::trace::Trace;

/// The languages report no log positions, so only `checker::search` can judge the history.
impl RegisterClient for Handle {
    async fn send(
        &self,
        key: String,
        action: &Action,
        timeout: Option<Duration>,
        _: &Trace,
    ) -> Result<Response, Failure> {
        let (kv, at) = (self.with_timeout(timeout), Position::default());
        let read = |entry: Option<Entry>| Response::Read {
            seen: entry.as_ref().map(seen),
            at,
            age_ms: None,
        };
        let write = |result: WriteResult| match result.applied {
            true => Response::Written { version: result.version.0, at },
            false => Response::Mismatch { seen: result.current.as_ref().map(seen), at },
        };
        Ok(match action.clone() {
            Action::Get => read(kv.get(key).await?),
            Action::ReplicaGet => read(kv.with_any_replica().get(key).await?),
            Action::SessionGet => read(kv.with_consistency(Consistency::Session).get(key).await?),
            Action::BoundedGet { ms } => {
                let bounded = Consistency::Bounded(Duration::from_millis(ms));
                read(kv.with_consistency(bounded).get(key).await?)
            }
            Action::GetAt { version } => read(kv.get(key).at(Version(version)).await?),
            Action::Put { value } => write(kv.put(key, value).await?),
            Action::PutIfAbsent { value } => write(kv.put(key, value).if_absent().await?),
            Action::PutIfVersion { value, version } => {
                write(kv.put(key, value).if_version(Version(version)).await?)
            }
            Action::Delete => write(self.delete(key).await?),
            Action::DeleteRange => {
                let end = format!("{key}\0");
                let deleted = self.delete_range(key..end).atomic().await?;
                Response::Written { version: deleted.version.0, at }
            }
        })
    }

    /// Leaves the client open, because other workloads share it.
    async fn close(self) {}
}
