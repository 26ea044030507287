//! Runs `coracle` commands in the directory of the certificates, and records them with their output
//! in `commands.log`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::process::Command;

use crate::cluster::process::coracle_command;

/// Time after which a command is killed; longer than its own timeouts.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The operator's shell.
pub(super) struct Operator {
    program: PathBuf,
    /// The working directory.
    dir: PathBuf,
    log: PathBuf,
    /// `CORACLE_ENDPOINTS`. Must be set before the first command that needs a cluster.
    pub(super) endpoints: Vec<String>,
    /// `CORACLE_CREDENTIALS`; `None` for plain text.
    pub(super) credentials: Option<PathBuf>,
}

/// A finished command.
struct Finished {
    succeeded: bool,
    /// The command line, exit status and output.
    transcript: String,
}

impl Operator {
    /// Creates the working directory under `root`.
    pub(super) fn new(program: &Path, root: &Path) -> Result<Operator, String> {
        let (dir, log) = (root.join("certs"), root.join("commands.log"));
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let program = program.to_owned();
        Ok(Operator { program, dir, log, endpoints: Vec::new(), credentials: None })
    }

    /// Returns the path of a file in the working directory.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Runs `coracle` with space-separated arguments. Fails unless it succeeds.
    pub(super) async fn run(&self, arguments: &str) -> Result<(), String> {
        self.expect(arguments, true, "").await
    }

    /// Runs a command that must succeed and print `text`.
    pub(super) async fn shows(&self, arguments: &str, text: &str) -> Result<(), String> {
        self.expect(arguments, true, text).await
    }

    /// Runs a command that must fail and print `text`.
    pub(super) async fn is_refused(&self, arguments: &str, text: &str) -> Result<(), String> {
        self.expect(arguments, false, text).await
    }

    async fn expect(&self, arguments: &str, succeeds: bool, text: &str) -> Result<(), String> {
        let finished = self.execute(arguments).await;
        let Finished { succeeded, transcript } =
            finished.map_err(|error| format!("coracle {arguments}: {error}"))?;
        if succeeded == succeeds && transcript.contains(text) {
            return Ok(());
        }
        let verb = if succeeds { "succeed" } else { "fail" };
        let with = if text.is_empty() { String::new() } else { format!(" with {text:?}") };
        Err(format!("this command must {verb}{with}:\n{transcript}"))
    }

    async fn execute(&self, arguments: &str) -> io::Result<Finished> {
        let mut command = Command::from(coracle_command(&self.program));
        command.args(arguments.split(' ')).current_dir(&self.dir);
        command.stdin(Stdio::null()).kill_on_drop(true);
        // The user's own contexts must not supply endpoints or credentials.
        command.env("XDG_CONFIG_HOME", &self.dir);
        command.env("CORACLE_ENDPOINTS", self.endpoints.join(","));
        command.envs(self.credentials.iter().map(|path| ("CORACLE_CREDENTIALS", path)));
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let output = tokio::time::timeout(TIMEOUT, command.output()).await??;
        let printed = [output.stdout, output.stderr].concat();
        let (printed, status) = (String::from_utf8_lossy(&printed), output.status);
        let transcript = format!("$ coracle {arguments}\n{printed}({status})");
        // The nodes' logs are in UTC too.
        let (hour, minute, second) = (began / 3_600 % 24, began / 60 % 60, began % 60);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        writeln!(log, "{hour:02}:{minute:02}:{second:02} {transcript}\n")?;
        Ok(Finished { succeeded: status.success(), transcript })
    }
}

/// Replaces a file by renaming, so that no reader sees a part of it.
pub(super) fn replace(path: &Path, content: impl AsRef<[u8]>) -> Result<(), String> {
    let partial = path.with_added_extension("partial");
    let replaced = fs::write(&partial, content).and_then(|()| fs::rename(&partial, path));
    replaced.map_err(|error| format!("{}: {error}", path.display()))
}

/// Reads a file.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("{}: {error}", path.display()))
}
