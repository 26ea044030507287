//! Delays or hangs the syncs of chosen directories, through a library that the nodes preload.
//! Unlike a frozen file system, it gives exact times, and tells a node's log from its stores. Needs
//! `cc`, and a dynamically linked server.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The library, and the file from which it reads its rules at every sync.
pub(crate) struct SlowSyncs {
    library: PathBuf,
    rules: PathBuf,
}

impl SlowSyncs {
    /// Compiles the library into `dir`. No sync is slow yet.
    pub(crate) fn build(dir: &Path) -> Result<SlowSyncs, String> {
        let source = dir.join("slow_syncs.c");
        let (library, rules) = (source.with_extension("so"), source.with_extension("rules"));
        let compile = || {
            fs::write(&source, include_str!("slow_syncs.c"))?;
            let mut command = Command::new("cc");
            command.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).arg("-ldl").output()
        };
        let failed = |why: String| format!("cc {}: {why}: run ./x setup", source.display());
        let output = compile().map_err(|error| failed(error.to_string()))?;
        match output.status.success() {
            true => Ok(SlowSyncs { library, rules }),
            false => Err(failed(String::from_utf8_lossy(&output.stderr).into_owned())),
        }
    }

    /// Returns the environment variables that a node needs.
    pub(crate) fn variables(&self) -> Vec<(String, String)> {
        let variables = [("LD_PRELOAD", &self.library), ("SLOW_SYNCS", &self.rules)];
        variables.map(|(name, path)| (name.to_owned(), path.display().to_string())).into()
    }

    /// Delays the syncs below these directories, and no others. `None` hangs them.
    pub(crate) fn set(&self, dirs: &[PathBuf], delay: Option<Duration>) -> Result<(), String> {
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
        let syncs = SlowSyncs::build(dir.path()).unwrap();
        syncs.set(&[dir.path().to_owned()], Some(delay)).unwrap();
        let (mut sync, began) = (Command::new("sync"), Instant::now());
        assert!(sync.arg(&syncs.rules).envs(syncs.variables()).status().unwrap().success());
        assert!(began.elapsed() >= delay);
    }
}
