//! Downloads and decodes a change file in separate steps, so that a reader can use several cores.

use bytes::Bytes;

use super::change::ChangeReader;
use super::{Change, ChangeFile, DeltaName, Series};
use crate::error::Error;
use crate::object::Kind;

impl Series {
    /// Returns a change file as it is stored, without checking it.
    pub async fn download(&self, file: &ChangeFile) -> Result<Bytes, Error> {
        self.bucket.get(&file.object.name, file.object.size).await
    }

    /// Checks a downloaded file of the delta `name`, and passes its changes to `visit`, on the
    /// caller's thread. Damage may show only after the last change.
    pub fn decode(
        &self,
        stored: Bytes,
        file: &ChangeFile,
        name: DeltaName,
        mut visit: impl FnMut(Change),
    ) -> Result<(), Error> {
        let url = self.url(&file.object.name);
        let opened = file.object.open(stored, Kind::Changes, &self.keys, &url)?;
        let mut reader = ChangeReader::new(opened, file, name);
        while let Some(changes) = reader.next_block()? {
            changes.into_iter().for_each(&mut visit);
        }
        Ok(())
    }
}
