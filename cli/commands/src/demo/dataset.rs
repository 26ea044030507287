//! Finds and reads the tour's data set, the package records of any Debian machine, and compares it
//! with the cluster's contents. `import` does the writing.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use bytes::Bytes;
use coracle_cli_base::args::RecordFormat;
use coracle_cli_base::export_file::Position;
use coracle_cli_base::failure::Failure;
use coracle_cli_data::import::record::Records;
use coracle_client::Keyspace;
use futures_util::TryStreamExt;
use tokio::process::Command;

/// Environment variable that selects another file of control records.
const DATA_ENV_VAR: &str = "CORACLE_TOUR_DATA";

/// The package manager's database of installed packages.
const DPKG_STATUS: &str = "/var/lib/dpkg/status";

/// Maximum number of records in a tour. More would take minutes on a small machine.
pub const RECORDS_MAX: usize = 20_000;

/// Minimum number of records for a meaningful tour.
pub const RECORDS_MIN: usize = 1_000;

/// Maximum number of mismatches listed individually.
const LISTED_MAX: usize = 5;

/// A set of records.
#[derive(Debug)]
pub struct Dataset {
    /// The file that is imported.
    pub file: PathBuf,
    /// The source of the records, for display.
    pub origin: String,
    /// Values by key. The last record with a key wins.
    pub records: BTreeMap<Bytes, Bytes>,
    /// Number of records, including duplicate keys.
    pub count: usize,
}

/// Result of comparing the data set with the cluster's contents.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Comparison {
    /// Number of records that match byte for byte.
    pub equal: u64,
    /// Descriptions of the first mismatches.
    pub wrong: Vec<String>,
    /// Total number of mismatches.
    pub mismatch_count: u64,
}

impl Dataset {
    /// Loads this machine's package data. If it comes from a command, saves a copy in `dir`.
    pub async fn find(dir: &Path) -> Result<Dataset, Failure> {
        if let Some(path) = std::env::var_os(DATA_ENV_VAR).map(PathBuf::from) {
            return Dataset::read(
                &path,
                format!("{} ({DATA_ENV_VAR})", path.display()),
                RECORDS_MAX,
            );
        }
        if let Some(file) = dumpavail(dir).await {
            let dataset = Dataset::read(&file, "apt-cache dumpavail".to_owned(), RECORDS_MAX)?;
            if dataset.records.len() >= RECORDS_MIN {
                return Ok(dataset);
            }
        }
        Dataset::read(Path::new(DPKG_STATUS), DPKG_STATUS.to_owned(), RECORDS_MAX).map_err(
            |failure| {
                failure.next(format!("set {DATA_ENV_VAR} to a file of Debian control records"))
            },
        )
    }

    /// Returns the data set that an import of the first `count` records writes.
    pub fn first(self, count: usize) -> Result<Dataset, Failure> {
        if count >= self.count { Ok(self) } else { Dataset::read(&self.file, self.origin, count) }
    }

    fn read(file: &Path, origin: String, count_max: usize) -> Result<Dataset, Failure> {
        let unreadable = |error: std::io::Error| Failure::io("read", file, &error);
        let reader = BufReader::with_capacity(256 << 10, File::open(file).map_err(unreadable)?);
        let parser = Records::new(reader, RecordFormat::Packages, Position::default());
        let mut records = BTreeMap::new();
        let mut count = 0;
        // Skip malformed records without counting them, as the import does.
        for parsed in parser {
            if let Ok(record) = parsed.map_err(unreadable)?.record {
                records.insert(record.key, record.value);
                count += 1;
                if count == count_max {
                    break;
                }
            }
        }
        Ok(Dataset { file: file.to_owned(), origin, records, count })
    }

    /// Reads all records back and compares them byte for byte.
    pub async fn compare(&self, keyspace: &Keyspace) -> Result<Comparison, Failure> {
        let mut comparison = Comparison::default();
        let mut missing = self.records.clone();
        let mut entries = keyspace.scan(..).stream();
        let failed = |error| Failure::call("read the records back", &error);
        while let Some(pair) = entries.try_next().await.map_err(failed)? {
            // Any other keys come from an earlier tour in the same data directory.
            if let Some(value) = missing.remove(&pair.key) {
                match value == pair.value {
                    true => comparison.equal += 1,
                    false => comparison.wrong(&pair.key, "differs"),
                }
            }
        }
        for key in missing.keys() {
            comparison.wrong(key, "is missing");
        }
        Ok(comparison)
    }
}

impl Comparison {
    fn wrong(&mut self, key: &[u8], how: &str) {
        self.mismatch_count += 1;
        if self.wrong.len() < LISTED_MAX {
            self.wrong.push(format!("{} {how}", String::from_utf8_lossy(key)));
        }
    }
}

/// Writes this machine's package lists to a file. Returns `None` if they are unavailable.
async fn dumpavail(dir: &Path) -> Option<PathBuf> {
    let mut command = Command::new("apt-cache");
    command.arg("dumpavail").stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let dumped = command.output().await.ok().filter(|output| output.status.success())?;
    let file = dir.join("packages.txt");
    fs::write(&file, dumped.stdout).ok()?;
    Some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_record_with_a_key_wins() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("packages");
        let record = |name: &str, text: &str| {
            format!("Package: {name}\nVersion: 1\nArchitecture: all\nDescription: {text}\n\n")
        };
        let bad = "Package: bad\n\n";
        let text = [&record("a", "old"), bad, &record("b", "b"), &record("a", "new")].concat();
        fs::write(&file, text).unwrap();
        let dataset = Dataset::read(&file, "test".to_owned(), RECORDS_MAX).unwrap();
        assert_eq!((dataset.count, dataset.records.len()), (3, 2));
        assert!(dataset.records[&b"a/1/all"[..]].ends_with(b"Description: new\n"));
        assert!(dataset.first(2).unwrap().records[&b"a/1/all"[..]].ends_with(b": old\n"));
    }
}
