//! Runs `coracle` commands, also in the background, and records them in `commands.log`.

use std::fs::OpenOptions;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::process::{Child, Command};

use crate::cluster::process::coracle_command;

/// Time after which a command is killed; several times the slowest restore.
const TIMEOUT: Duration = Duration::from_secs(180);

/// The operator's shell.
pub(super) struct Shell {
    program: PathBuf,
    /// The working directory. Commands name files relative to it.
    dir: PathBuf,
    variables: Vec<(String, String)>,
}

/// A command in the background. Dropping it kills the command.
pub(super) struct Running {
    child: Child,
    /// Receives both outputs. A pipe would block the command while nothing reads it.
    output: std::fs::File,
    arguments: String,
    began_ms: u64,
    log: PathBuf,
}

/// A command that has ended.
pub(super) struct Finished {
    /// `None` if a signal ended it.
    pub(super) code: Option<i32>,
    /// Standard output and standard error.
    pub(super) output: String,
    /// The command line, output and exit status.
    pub(super) transcript: String,
}

/// Returns the time in milliseconds since 1970. The nodes have the same clock.
pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl Shell {
    /// Creates a shell whose commands use these endpoints and environment variables.
    pub(super) fn new(
        program: &Path,
        dir: &Path,
        endpoints: &[String],
        mut variables: Vec<(String, String)>,
    ) -> Shell {
        variables.push(("CORACLE_ENDPOINTS".to_owned(), endpoints.join(",")));
        Shell { program: program.to_owned(), dir: dir.to_owned(), variables }
    }

    /// Runs `coracle` with space-separated arguments. Fails unless it succeeds.
    pub(super) async fn run(&self, arguments: &str) -> Result<(), String> {
        self.spawn(arguments)?.succeed().await
    }

    /// Starts `coracle` with space-separated arguments.
    pub(super) fn spawn(&self, arguments: &str) -> Result<Running, String> {
        let spawn = || -> io::Result<Running> {
            let output = tempfile::tempfile_in(&self.dir)?;
            let mut command = Command::from(coracle_command(&self.program));
            command.args(arguments.split_whitespace()).current_dir(&self.dir).kill_on_drop(true);
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
            // The user's own contexts must not supply endpoints or credentials.
            command.env("XDG_CONFIG_HOME", &self.dir).envs(self.variables.iter().cloned());
            let (arguments, log) = (arguments.to_owned(), self.dir.join("commands.log"));
            Ok(Running { child: command.spawn()?, output, arguments, began_ms: now_ms(), log })
        };
        spawn().map_err(|error| format!("coracle {arguments}: {error}"))
    }
}

impl Running {
    /// Returns whether the command has not exited.
    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns when the command has exited.
    pub(super) async fn exited(&mut self) {
        // `finish` reports the status.
        let _ = self.child.wait().await;
    }

    /// Kills the command with SIGKILL. Fails if it had ended before.
    pub(super) async fn kill(mut self) -> Result<(), String> {
        // Fails only if the command has ended, which its exit code shows.
        let _ = self.child.start_kill();
        let Finished { code, transcript, .. } = self.finish().await?;
        code.map_or(Ok(()), |_| Err(format!("this command ended before its kill:\n{transcript}")))
    }

    /// Waits for the command, which must succeed.
    pub(super) async fn succeed(self) -> Result<(), String> {
        match self.finish().await? {
            Finished { code: Some(0), .. } => Ok(()),
            Finished { transcript, .. } => Err(format!("this command must succeed:\n{transcript}")),
        }
    }

    /// Waits for the command, and kills it after [`TIMEOUT`].
    pub(super) async fn finish(mut self) -> Result<Finished, String> {
        let finished = self.wait_and_record().await;
        finished.map_err(|error| format!("coracle {}: {error}", self.arguments))
    }

    async fn wait_and_record(&mut self) -> io::Result<Finished> {
        if tokio::time::timeout(TIMEOUT, self.child.wait()).await.is_err() {
            self.child.start_kill()?;
        }
        let (status, mut printed) = (self.child.wait().await?, Vec::new());
        self.output.rewind()?;
        self.output.read_to_end(&mut printed)?;
        let output = String::from_utf8_lossy(&printed).into_owned();
        let transcript = format!("$ coracle {}\n{output}({status})", self.arguments);
        // The nodes' logs are in UTC too.
        let began = self.began_ms / 1_000;
        let (hour, minute, second) = (began / 3_600 % 24, began / 60 % 60, began % 60);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        writeln!(log, "{hour:02}:{minute:02}:{second:02} {transcript}\n")?;
        Ok(Finished { code: status.code(), output, transcript })
    }
}
