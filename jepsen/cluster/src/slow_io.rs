//! Delays reads, and delays or hangs the syncs of chosen directories, through a library that the
//! servers preload. Unlike a frozen file system, it gives exact times, and tells a node's log from
//! its stores. Needs `cc`, and a dynamically linked server.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The library, and the files that control it.
pub struct SlowIo {
    library: PathBuf,
    /// The rules, which it reads at every sync.
    rules: PathBuf,
    /// Two words that it maps: the delay of a read in microseconds, and the count of delayed reads.
    reads: PathBuf,
}

impl SlowIo {
    /// Compiles the library into `dir`. Nothing is slow yet.
    pub fn build(dir: &Path) -> Result<SlowIo, String> {
        let source = dir.join("slow_io.c");
        let (library, rules) = (source.with_extension("so"), source.with_extension("rules"));
        let reads = source.with_extension("reads");
        let compile = || {
            fs::write(&reads, [0; 16])?;
            fs::write(&source, include_str!("slow_io.c"))?;
            let mut command = Command::new("cc");
            command.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).arg("-ldl").output()
        };
        let failed = |why: String| format!("cc {}: {why}: run ./x setup", source.display());
        let output = compile().map_err(|error| failed(error.to_string()))?;
        match output.status.success() {
            true => Ok(SlowIo { library, rules, reads }),
            false => Err(failed(String::from_utf8_lossy(&output.stderr).into_owned())),
        }
    }

    /// Returns the environment variables that a server needs.
    pub fn variables(&self) -> Vec<(String, String)> {
        let SlowIo { library, rules, reads } = self;
        let variables = [("LD_PRELOAD", library), ("SLOW_SYNCS", rules), ("SLOW_READS", reads)];
        variables.map(|(name, path)| (name.to_owned(), path.display().to_string())).into()
    }

    /// Delays each read of RocksDB's or PostgreSQL's data, like a disk that has no page cache and
    /// serves any number of reads at once. Compactions and logs do not wait.
    pub fn delay_reads(&self, delay: Duration) -> Result<(), String> {
        let word = (delay.as_micros() as u64).to_ne_bytes();
        // In place, because truncating a mapped file would crash the servers.
        let file = File::options().write(true).open(&self.reads);
        let written = file.and_then(|file| file.write_all_at(&word, 0));
        written.map_err(|error| format!("{}: {error}", self.reads.display()))
    }

    /// Returns the number of reads that have been delayed, in all servers.
    pub fn delayed_reads(&self) -> Result<u64, String> {
        let mut word = [0; 8];
        let read = File::open(&self.reads).and_then(|file| file.read_exact_at(&mut word, 8));
        read.map_err(|error| format!("{}: {error}", self.reads.display()))?;
        Ok(u64::from_ne_bytes(word))
    }

    /// Delays the syncs below these directories, and no others. `None` hangs them.
    pub fn delay_syncs(&self, dirs: &[PathBuf], delay: Option<Duration>) -> Result<(), String> {
        let ms = delay.map_or(-1, |delay| delay.as_millis() as i64);
        let replace = || -> io::Result<()> {
            let mut text = String::new();
            for dir in dirs {
                text += &format!("{ms} {}\n", dir.canonicalize()?.display());
            }
            let partial = self.rules.with_extension("partial");
            fs::write(&partial, text)?;
            fs::rename(&partial, &self.rules)
        };
        replace().map_err(|error| format!("{}: {error}", self.rules.display()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_sync_below_a_slow_directory_is_delayed() {
        let (dir, delay) = (tempfile::tempdir().unwrap(), Duration::from_millis(300));
        let syncs = SlowIo::build(dir.path()).unwrap();
        syncs.delay_syncs(&[dir.path().to_owned()], Some(delay)).unwrap();
        let (mut sync, began) = (Command::new("sync"), Instant::now());
        assert!(sync.arg(&syncs.rules).envs(syncs.variables()).status().unwrap().success());
        assert!(began.elapsed() >= delay);
    }

    #[test]
    fn a_read_is_delayed_except_in_a_compaction_or_a_log() {
        let (dir, delay) = (tempfile::tempdir().unwrap(), Duration::from_millis(200));
        let (io, source) = (SlowIo::build(dir.path()).unwrap(), dir.path().join("read.c"));
        let text = "#include <fcntl.h>\n#include <unistd.h>\n\
            int main(int n, char **a) { return pread(open(a[1], O_RDONLY), &n, 1, 0) != 1; }";
        fs::write(&source, text).unwrap();
        fs::create_dir(dir.path().join("pg_wal")).unwrap();
        fs::write(dir.path().join("pg_wal/1"), "log").unwrap();
        let run = |program: &Path, args: &[&str]| {
            let mut command = Command::new(program);
            command.args(args).current_dir(&dir).envs(io.variables());
            assert!(command.status().unwrap().success());
            io.delayed_reads().unwrap()
        };
        // A program's first thread has the program's name.
        let [reader, compaction] = ["disk-read", "rocksdb:low"].map(|it| dir.path().join(it));
        run(Path::new("cc"), &["read.c", "-o", "disk-read"]);
        fs::hard_link(&reader, &compaction).unwrap();
        assert_eq!(run(&reader, &["read.c"]), 0);
        io.delay_reads(delay).unwrap();
        assert_eq!([run(&compaction, &["read.c"]), run(&reader, &["pg_wal/1"])], [0, 0]);
        let began = Instant::now();
        assert_eq!(run(&reader, &["read.c"]), 1);
        assert!(began.elapsed() >= delay);
    }
}
