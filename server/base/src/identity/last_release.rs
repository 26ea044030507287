//! Records in `VERSION` which release last used a data directory.
//!
//! The record is a file of its own, because 0.1.0 refuses unknown fields in `IDENTITY`. It includes
//! the start count: a higher count in `IDENTITY` reveals that 0.1.0 has run since.

use std::path::Path;

use coracle_storage_env::Fs;
use coracle_storage_env::fs::{read_file, write_file_atomic};

use super::error::Error;
use super::file::{FieldReader, FieldWriter, exists};
use crate::release::Release;

const VERSION: &str = "VERSION";

/// A release and its latest start on the directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastRelease {
    pub(super) release: Release,
    pub(super) start_count: u64,
}

impl LastRelease {
    /// Reads the record; `None` if only 0.1.0 has used the directory.
    pub(super) fn load(fs: &dyn Fs, dir: &Path) -> Result<Option<LastRelease>, Error> {
        let path = dir.join(VERSION);
        if !exists(fs, &path)? {
            return Ok(None);
        }
        let bytes = read_file(fs, &path).map_err(|error| Error::io(&path, error))?;
        let mut reader = FieldReader::new(&path, &bytes)?;
        let text = reader.take("version")?;
        let release = Release::parse(text)
            .ok_or_else(|| reader.damaged(format!("{text:?} is not a version")))?;
        // Further fields are ignored, so that any later release can be named.
        Ok(Some(LastRelease { release, start_count: reader.take_number("start_count")? }))
    }

    /// Writes the file atomically. Durable when it returns.
    pub(super) fn save(self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        let mut fields =
            FieldWriter::new("The release that last used this directory. Written by the node.");
        fields.put("version", self.release);
        fields.put("start_count", self.start_count);
        let path = dir.join(VERSION);
        write_file_atomic(fs, &path, &fields.finish()).map_err(|error| Error::io(&path, error))
    }
}
