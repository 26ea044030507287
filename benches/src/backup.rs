//! Measures backups and restores, with the shipped commands and a folder as the bucket: how much a
//! running base delays requests, and how time and memory grow with the data.

mod options;
mod status;
mod data;
mod usage;
mod harness;
mod latency;
mod growth;
pub mod standby;

use crate::failure::Failure;
pub use options::BackupOptions;
use options::Part;
pub(crate) use options::parse_size;

/// Runs the benchmark. Fails if an aim is missed, or a response or a restored record is wrong.
pub async fn run(opts: BackupOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let runs = |part| opts.only.is_none_or(|only| only == part);
    // Refuse before the first part has taken minutes.
    if runs(Part::Growth) {
        growth::check_disk(&opts)?;
    }
    let mut missed = Vec::new();
    if runs(Part::Latency) && !latency::run(&opts, progress).await? {
        missed.push("latency");
    }
    if runs(Part::Growth) && !growth::run(&opts, progress).await? {
        missed.push("growth");
    }
    match missed.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(format!("the aim is missed for {}", missed.join(" and ")))),
    }
}
