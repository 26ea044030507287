//! Reads and writes the data directory's metadata files: human-readable `key = value` lines
//! followed by a checksum.
//!
//! ```text
//! # What the file is.
//! format = 1
//! cluster = 0b6b2a3e-…
//! crc = 9ae0daaf
//! ```
//!
//! The first line, `format` and the last line are the same in all future formats, so every release
//! can distinguish corruption from a newer file. The checksum is the CRC32 (IEEE) of all preceding
//! lines, as eight hexadecimal digits.

use std::fmt::{Display, Write};
use std::path::{Path, PathBuf};

use coracle_storage_env::Fs;

use super::error::{Error, FORMAT};

/// Writer of a metadata file.
pub(super) struct FieldWriter(String);

impl FieldWriter {
    pub(super) fn new(description: &str) -> FieldWriter {
        FieldWriter::with_format(description, FORMAT)
    }

    pub(super) fn with_format(description: &str, format: u32) -> FieldWriter {
        FieldWriter(format!("# {description}\nformat = {format}\n"))
    }

    pub(super) fn put(&mut self, key: &str, value: impl Display) {
        let value = value.to_string();
        assert!(!value.contains('\n'), "a value is one line: {key}");
        let _ = writeln!(self.0, "{key} = {value}");
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        let crc = crc32fast::hash(self.0.as_bytes());
        let _ = writeln!(self.0, "crc = {crc:08x}");
        self.0.into_bytes()
    }
}

/// Strict reader of a metadata file: all fields must be present and in order, with no others.
pub(super) struct FieldReader<'a> {
    path: PathBuf,
    fields: std::iter::Peekable<std::vec::IntoIter<(&'a str, &'a str)>>,
}

impl<'a> FieldReader<'a> {
    /// Checks the checksum, then the format.
    pub(super) fn new(path: &Path, bytes: &'a [u8]) -> Result<FieldReader<'a>, Error> {
        FieldReader::with_format(path, bytes, FORMAT).map(|(reader, _)| reader)
    }

    /// Accepts any format up to `newest`, and also returns the one found.
    pub(super) fn with_format(
        path: &Path,
        bytes: &'a [u8],
        newest: u32,
    ) -> Result<(FieldReader<'a>, u32), Error> {
        let damaged =
            |why: &str| Err(Error::Damaged { file: path.to_owned(), why: why.to_owned() });
        let Ok(text) = str::from_utf8(bytes) else {
            return damaged("it is not text");
        };
        let body_len = text.trim_end_matches('\n').rfind('\n').map_or(0, |at| at + 1);
        let (body, last) = text.split_at(body_len);
        // Compare exactly: an extra or missing byte is corruption too.
        if last != format!("crc = {:08x}\n", crc32fast::hash(body.as_bytes())) {
            return damaged("its checksum does not match");
        }
        let mut fields = Vec::new();
        for line in body.lines().filter(|line| !line.starts_with('#')) {
            match line.split_once(" = ") {
                Some(field) => fields.push(field),
                None => return damaged(&format!("{line:?} is not \"key = value\"")),
            }
        }
        let mut reader =
            FieldReader { path: path.to_owned(), fields: fields.into_iter().peekable() };
        let found = u32::try_from(reader.take_number("format")?).unwrap_or(u32::MAX);
        if !(FORMAT..=newest).contains(&found) {
            return Err(Error::Format { file: reader.path, found, newest });
        }
        Ok((reader, found))
    }

    pub(super) fn take(&mut self, key: &str) -> Result<&'a str, Error> {
        match self.next_if(key) {
            Some(value) => Ok(value),
            None => Err(self.damaged(format!("{key} is missing"))),
        }
    }

    pub(super) fn next_if(&mut self, key: &str) -> Option<&'a str> {
        self.fields.next_if(|(name, _)| *name == key).map(|(_, value)| value)
    }

    pub(super) fn take_number(&mut self, key: &str) -> Result<u64, Error> {
        let value = self.take(key)?;
        value.parse().map_err(|_| self.damaged(format!("{key} is {value:?}, not a number")))
    }

    pub(super) fn end(mut self) -> Result<(), Error> {
        match self.fields.next() {
            Some((key, _)) => Err(self.damaged(format!("{key} does not belong there"))),
            None => Ok(()),
        }
    }

    pub(super) fn damaged(&self, why: String) -> Error {
        Error::Damaged { file: self.path.clone(), why }
    }
}

/// Returns whether `path` exists. An I/O error must not count as "missing", which would
/// reinitialize state.
pub(super) fn exists(fs: &dyn Fs, path: &Path) -> Result<bool, Error> {
    fs.try_exists(path).map_err(|error| Error::io(path, error))
}
