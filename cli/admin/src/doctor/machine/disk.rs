//! Checks the file system of the data directory: its free space, and how long a sync takes.
//! Runs `owner` under the same timeout.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_cli_base::output::{bytes, latency};

use super::check::{Check, Verdict};
use super::owner;

/// Number of syncs to measure: enough for a median, and no load for a running node.
const SYNCS_MAX: usize = 20;
/// Time after which no further sync starts.
const MEASURE_TIME: Duration = Duration::from_secs(1);
/// Bytes appended before each sync, as by a small write.
const APPEND_BYTES: usize = 4_096;
/// Median above which the disk is slow. Every write waits for a sync, and even a rotating disk
/// needs less.
const SYNC_TIME_MAX: Duration = Duration::from_millis(25);
/// Time after which the file system counts as hanging.
const HANG_TIME: Duration = Duration::from_secs(5);
/// The `f_type` of tmpfs.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// Checks the data directory, or the directory in which a node would create it.
pub(super) async fn check(data_dir: PathBuf, reserve_bytes: u64) -> Vec<Check> {
    let hangs = format!("{} has not answered for {} s", data_dir.display(), HANG_TIME.as_secs());
    let checks = tokio::task::spawn_blocking(move || {
        let dir = nearest_existing(&data_dir);
        let checks = [space(dir, reserve_bytes), sync(dir)].into_iter();
        checks.chain(owner::check(&data_dir)).collect::<Vec<_>>()
    });
    match tokio::time::timeout(HANG_TIME, checks).await {
        Ok(Ok(checks)) => checks,
        Ok(Err(error)) => vec![Check::new("disk_sync", Verdict::Unknown, error.to_string())],
        Err(_) => vec![
            Check::new("disk_sync", Verdict::Critical, hangs)
                .advice("look for disk errors in the kernel's log: dmesg"),
        ],
    }
}

fn nearest_existing(path: &Path) -> &Path {
    // A directory that this user may not search counts as existing, and its checks say so.
    path.ancestors().find(|dir| dir.try_exists().unwrap_or(true)).unwrap_or(Path::new("."))
}

fn space(dir: &Path, reserve_bytes: u64) -> Check {
    match rustix::fs::statvfs(dir) {
        Ok(stats) => judge_space(dir, stats.f_bavail.saturating_mul(stats.f_frsize), reserve_bytes),
        Err(error) => {
            let evidence = format!("cannot examine {}: {error}", dir.display());
            Check::new("disk_space", Verdict::Unknown, evidence)
        }
    }
}

fn judge_space(dir: &Path, free_bytes: u64, reserve_bytes: u64) -> Check {
    let (dir, free, reserve) = (dir.display(), bytes(free_bytes), bytes(reserve_bytes));
    let evidence = format!("{free} free in {dir}; writes stop below {reserve}");
    let verdict = match free_bytes {
        _ if free_bytes < reserve_bytes => Verdict::Critical,
        _ if free_bytes < reserve_bytes.saturating_mul(2) => Verdict::Warning,
        _ => return Check::new("disk_space", Verdict::Ok, evidence),
    };
    Check::new("disk_space", verdict, evidence).advice("free space, or enlarge the volume")
}

fn sync(dir: &Path) -> Check {
    let name = dir.display();
    match median_sync_time(dir) {
        Ok(_) if rustix::fs::statfs(dir).is_ok_and(|stats| stats.f_type == TMPFS_MAGIC) => {
            let evidence = format!("{name} is in memory (tmpfs): a reboot loses its data");
            Check::new("disk_sync", Verdict::Warning, evidence).advice("put --data-dir on a disk")
        }
        Ok(median) => judge_sync(dir, median),
        Err(error) => {
            let evidence = format!("cannot write in {name}: {error}");
            match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    Check::new("disk_sync", Verdict::Warning, evidence)
                        .advice("run this check as the node's user, which must own the directory")
                }
                _ => Check::new("disk_sync", Verdict::Critical, evidence)
                    .advice("point --data-dir to a directory on a writable disk"),
            }
        }
    }
}

fn judge_sync(dir: &Path, median: Duration) -> Check {
    let evidence = format!("a sync takes {} in {}", latency(median), dir.display());
    match median <= SYNC_TIME_MAX {
        true => Check::new("disk_sync", Verdict::Ok, evidence),
        false => Check::new("disk_sync", Verdict::Warning, evidence)
            .advice("every write waits that long: use an SSD that no other program keeps busy"),
    }
}

fn median_sync_time(dir: &Path) -> io::Result<Duration> {
    // The file has no name, so nothing remains even if this process is killed.
    let mut file = tempfile::tempfile_in(dir)?;
    let (began, mut times) = (Instant::now(), Vec::new());
    while times.is_empty() || (times.len() < SYNCS_MAX && began.elapsed() < MEASURE_TIME) {
        let started = Instant::now();
        file.write_all(&[1; APPEND_BYTES])?;
        file.sync_data()?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_judged_by_the_reserve() {
        let verdicts = [99, 100, 200].map(|free| judge_space(Path::new("d"), free, 100).verdict);
        assert_eq!(verdicts, [Verdict::Critical, Verdict::Warning, Verdict::Ok]);
    }

    #[test]
    fn a_slow_sync_is_a_problem() {
        let is_problem = |median| judge_sync(Path::new("d"), median).is_problem();
        assert!(!is_problem(SYNC_TIME_MAX) && is_problem(SYNC_TIME_MAX * 2));
    }

    #[test]
    fn a_missing_directory_is_checked_through_its_parent() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(nearest_existing(&dir.path().join("a/b")), dir.path());
        assert_eq!(nearest_existing(Path::new("no-such-directory/a")), Path::new("."));
    }

    #[test]
    fn a_file_is_no_data_directory() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(sync(file.path()).verdict, Verdict::Critical);
    }
}
