//! Changes certificate files, and records the changes and next steps for the command's output.

use std::path::{Path, PathBuf};

use coracle_proto::credentials::CertificateInfo;
use serde::Serialize;

use super::authority::{Validity, days_of};
use super::directory;
use super::pem::PemFile;
use super::show::{COLUMNS, Description, describe};
use crate::failure::Failure;
use crate::output::render;

/// The result of a command that writes files.
#[derive(Default, Serialize)]
pub(super) struct Report {
    written: Vec<Description>,
    /// Copies of replaced files.
    kept: Vec<String>,
    deleted: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) next: Vec<String>,
}

impl Report {
    /// Writes a file.
    pub(super) fn write(&mut self, path: &Path, file: &PemFile) -> Result<(), Failure> {
        directory::write(path, file)?;
        self.written.extend(describe(path, file));
        Ok(())
    }

    /// Writes a file, and returns the path of a copy of the one that it replaces.
    pub(super) fn renew(
        &mut self,
        path: &Path,
        file: &PemFile,
    ) -> Result<Option<PathBuf>, Failure> {
        let previous = directory::keep_previous(path)?;
        self.kept.extend(previous.iter().map(|path| path.display().to_string()));
        self.write(path, file)?;
        Ok(previous)
    }

    /// Returns the days of a certificate that may replace `old`, and notes both validities.
    pub(super) fn days(
        &mut self,
        validity: Validity,
        old: Option<&CertificateInfo>,
    ) -> Option<u32> {
        let before = old.and_then(days_of);
        let days = match validity {
            Validity::AsBefore => before,
            Validity::Days(days) => days,
        };
        let text = |days: Option<u32>| match days {
            None => "no end".to_owned(),
            Some(1) => "1 day".to_owned(),
            Some(days) => format!("{days} days"),
        };
        if old.is_some() && days != before {
            self.notes.push(format!("validity: {} (was {})", text(days), text(before)));
        } else if before.is_some() {
            self.notes.push(format!("validity: {}, as before", text(days)));
        }
        days
    }

    /// Deletes a file if it exists.
    pub(super) fn delete(&mut self, path: &Path) -> Result<(), Failure> {
        if directory::remove(path)? {
            self.deleted.push(path.display().to_string());
        }
        Ok(())
    }

    /// Formats it for people.
    pub(super) fn text(&self) -> String {
        let table = render(COLUMNS, &self.written, false, true);
        let mut lines = vec!["wrote:".to_owned()];
        lines.extend(table.lines().map(|row| format!("  {row}")));
        lines.extend(self.kept.iter().map(|file| format!("kept the replaced file as {file}")));
        lines.extend(self.deleted.iter().map(|file| format!("deleted {file}")));
        lines.extend(self.notes.iter().cloned());
        lines.push("next:".to_owned());
        lines.extend(self.next.iter().map(|step| format!("  {step}")));
        lines.join("\n")
    }
}
