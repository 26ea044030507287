//! Runs command lines in a shell as an operator would, and records them in `commands.log`.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::process::Command;

use crate::cluster::process::coracle_command;

/// Time after which a command and its children are ended; enough to empty a small node.
const TIMEOUT: &str = "90s";

/// The operator's shell, in which `coracle` is the program under test.
pub(super) struct Operator {
    /// The working directory, which also holds the certificates.
    dir: PathBuf,
    log: PathBuf,
    /// `CORACLE_ENDPOINTS`.
    pub(super) endpoints: Vec<String>,
    /// `CORACLE_CREDENTIALS`; `None` for plain text.
    pub(super) credentials: Option<PathBuf>,
}

/// A finished command.
#[derive(Clone, Debug, Default)]
pub(super) struct Finished {
    pub(super) line: String,
    /// The exit code; `None` after a signal.
    pub(super) code: Option<i32>,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Operator {
    /// Creates the working directory under `root`. `program` must be an absolute path.
    pub(super) fn new(program: &Path, root: &Path) -> Result<Operator, String> {
        let (dir, log) = (root.join("operator"), root.join("commands.log"));
        fs::create_dir_all(dir.join("bin"))
            .and_then(|()| std::os::unix::fs::symlink(program, dir.join("bin/coracle")))
            .map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(Operator { dir, log, endpoints: Vec::new(), credentials: None })
    }

    /// Returns the path of a file in the working directory.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Runs a command line, whatever its exit code.
    pub(super) async fn attempt(&self, line: &str) -> Result<Finished, String> {
        self.execute(line).await.map_err(|error| format!("{line}: {error}"))
    }

    /// Runs a command line that must succeed, and returns its standard output.
    pub(super) async fn run(&self, line: &str) -> Result<String, String> {
        let finished = self.attempt(line).await?;
        match finished.code {
            Some(0) => Ok(finished.stdout),
            _ => Err(format!("this command must succeed:\n{finished}")),
        }
    }

    async fn execute(&self, line: &str) -> io::Result<Finished> {
        let mut command = Command::from(coracle_command(Path::new("timeout")));
        command.args(["--kill-after=5s", TIMEOUT, "bash", "-o", "pipefail", "-c", line]);
        command.current_dir(&self.dir).stdin(Stdio::null());
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}:{path}", self.file("bin").display()));
        // The user's own contexts must not supply endpoints or credentials.
        command.env("XDG_CONFIG_HOME", &self.dir);
        command.env("CORACLE_ENDPOINTS", self.endpoints.join(","));
        command.envs(self.credentials.iter().map(|path| ("CORACLE_CREDENTIALS", path)));
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let output = command.output().await?;
        let finished = Finished {
            line: line.to_owned(),
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        };
        // The nodes' logs are in UTC too.
        let (hour, minute, second) = (began / 3_600 % 24, began / 60 % 60, began % 60);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        writeln!(log, "{hour:02}:{minute:02}:{second:02} {finished}\n")?;
        Ok(finished)
    }
}

impl fmt::Display for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Finished { line, code, stdout, stderr } = self;
        let code = code.map_or("a signal".to_owned(), |code| code.to_string());
        write!(f, "$ {line}\n{stdout}{stderr}(exited with {code})")
    }
}
