//! Keeps the records decoded until their versions change. The control loops read them some thirty
//! times a second, and decoding a large map takes milliseconds.

use std::sync::Arc;

use coracle_proto::shard_map::SYSTEM_KEYSPACE;
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use parking_lot::Mutex;

use super::{IDS, LEAVING, MAP, OPERATIONS, read, unreadable};

/// The version of each record, if it exists.
type Versions = [Option<u64>; 4];

/// The records that were read last.
#[derive(Default)]
pub(super) struct Decoded(Mutex<Option<(Versions, Arc<RecordSet>)>>);

impl Decoded {
    /// Returns the records in `state`, so they are exactly as recent as that view.
    pub(super) fn read(&self, state: &ReadView) -> Result<Arc<RecordSet>, RecordsError> {
        let mut versions = Versions::default();
        for (version, key) in versions.iter_mut().zip([MAP, IDS, LEAVING, OPERATIONS]) {
            let found = state.reader.get_at(SYSTEM_KEYSPACE.0, key, u64::MAX);
            *version = found.map_err(|error| unreadable(&error))?.map(|found| found.version);
        }
        let kept = self.0.lock().clone();
        if let Some((_, records)) = kept.filter(|(kept, _)| *kept == versions) {
            return Ok(records);
        }
        let records = Arc::new(read(state)?);
        *self.0.lock() = Some((versions, records.clone()));
        Ok(records)
    }
}
