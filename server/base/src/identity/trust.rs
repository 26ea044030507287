//! Writes and honours `TRUST`, by which `coracle node trust` makes a start accept the data on disk.
//!
//! The file has the time, and the fingerprint of `IDENTITY`, which every start and every copy
//! changes. So one that was never used does not vouch for a copy, or for a later state. It is never
//! encrypted, because the command has no storage key.

use std::io;
use std::path::Path;
use std::time::Duration;

use coracle_storage_env::fs::{read_file, write_file_atomic};
use coracle_storage_env::{Fs, RealFs};

use super::error::Error;
use super::file::{FieldReader, FieldWriter, exists};
use super::start_history::{Fingerprint, STARTS};
use super::{TRUST, fingerprint};
use crate::clock::{Clock, RealClock};

/// Time within which the node must start. A later start checks the directory as usual.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// Makes the next start accept what `dir` holds, if it follows `now_ms` within an hour.
pub fn trust(dir: &Path, now_ms: u64) -> io::Result<()> {
    let Fingerprint { created_ns, inode, changed_ns } = fingerprint(dir)?;
    let mut fields = FieldWriter::new("The next start accepts this directory unchecked.");
    fields.put("created_ns", created_ns);
    fields.put("inode", inode);
    fields.put("changed_ns", changed_ns);
    fields.put("asked_ms", now_ms);
    write_file_atomic(&RealFs, &dir.join(TRUST), &fields.finish())
}

/// Removes `TRUST`, and before it the start history if it applies. Durable when it returns.
pub(super) fn consume(fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
    let remove = |name: &str| {
        let path = dir.join(name);
        let removed = fs.remove_file(&path).and_then(|()| fs.sync_dir(dir));
        removed.map_err(|error| Error::io(&path, error))
    };
    if !exists(fs, &dir.join(TRUST))? {
        return Ok(());
    }
    match objection(dir).unwrap_or_else(|error| Some(error.to_string())) {
        Some(why) => tracing::warn!(
            why,
            "ignoring an earlier coracle node trust: if it is still needed, repeat it and restart"
        ),
        None => {
            tracing::warn!(
                "accepting the data directory unchecked, as coracle node trust has asked"
            );
            if exists(fs, &dir.join(STARTS))? {
                remove(STARTS)?;
            }
        }
    }
    remove(TRUST)
}

/// Returns why the file does not apply to this start.
fn objection(dir: &Path) -> Result<Option<String>, Error> {
    let path = dir.join(TRUST);
    let bytes = read_file(&RealFs, &path).map_err(|error| Error::io(&path, error))?;
    let mut reader = FieldReader::new(&path, &bytes)?;
    let trusted = Fingerprint {
        created_ns: reader.take_number("created_ns")?,
        inode: reader.take_number("inode")?,
        changed_ns: reader.take_number("changed_ns")?,
    };
    let age = Duration::from_millis(reader.take_number("asked_ms")?.abs_diff(RealClock.now_ms()));
    let actual = fingerprint(dir).map_err(|error| Error::io(dir, error))?;
    let why = if trusted.differs_from(actual) {
        "it was for another copy of the directory, or for an earlier start"
    } else if age > LIFETIME {
        "it is more than an hour old"
    } else {
        return Ok(None);
    };
    Ok(Some(why.to_owned()))
}
