//! Runs `coracle` commands as an operator would, and records them in `commands.log`.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::process::{Child, Command};

use super::process::coracle_command;

/// The operator's shell. Its commands see none of the user's own settings and contexts.
#[derive(Clone, Debug)]
pub struct Operator {
    /// The `coracle` program under test.
    pub program: PathBuf,
    /// The scenario's directory, which receives `commands.log`.
    pub root: PathBuf,
    /// The working directory. Commands name files relative to it.
    dir: PathBuf,
    /// Wait after which a command is killed; `None` for no limit.
    pub timeout: Option<Duration>,
    /// `CORACLE_ENDPOINTS`.
    pub endpoints: Vec<String>,
    /// `CORACLE_CREDENTIALS`; `None` for plain text.
    pub credentials: Option<PathBuf>,
    /// Further environment variables.
    pub variables: Vec<(String, String)>,
}

/// A command in the background. Dropping it kills the command.
pub struct Running {
    child: Child,
    line: String,
    /// Standard output and standard error. A pipe would block the command while nothing reads it.
    outputs: [File; 2],
    timeout: Option<Duration>,
    began_ms: u64,
    log: PathBuf,
}

/// A command that has ended. It displays as a transcript.
#[derive(Clone, Debug, Default)]
pub struct Finished {
    /// The command line.
    pub line: String,
    /// The exit code; `None` after a signal, such as the kill at the timeout.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Returns the time in milliseconds since 1970.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl Operator {
    /// Creates an operator who works in `root`. Both paths must be absolute.
    pub fn new(program: &Path, root: &Path) -> Operator {
        Operator {
            program: program.to_owned(),
            root: root.to_owned(),
            dir: root.to_owned(),
            timeout: None,
            endpoints: Vec::new(),
            credentials: None,
            variables: Vec::new(),
        }
    }

    /// Creates a folder in the working directory, and works there from now on.
    pub fn enter_folder(&mut self, name: &str) -> Result<(), String> {
        self.dir.push(name);
        fs::create_dir(&self.dir).map_err(|error| format!("{}: {error}", self.dir.display()))
    }

    /// Returns the path of a file in the working directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Writes a key into the working directory, and returns the setting that encrypts with it.
    pub fn storage_keys(&self) -> Result<String, String> {
        let path = self.file("storage.key").display().to_string();
        std::fs::write(&path, "5a".repeat(32)).map_err(|error| format!("{path}: {error}"))?;
        Ok(format!("storage.keys={path}"))
    }

    /// Starts `coracle` with space-separated arguments.
    pub fn spawn(&self, arguments: &str) -> Result<Running, String> {
        let mut command = Command::from(coracle_command(&self.program));
        command.args(arguments.split_whitespace());
        let line = format!("coracle {arguments}");
        self.start(command, &line, self.timeout).map_err(|error| format!("{line}: {error}"))
    }

    /// Runs `coracle` with space-separated arguments, whatever its exit code.
    pub async fn attempt(&self, arguments: &str) -> Result<Finished, String> {
        self.spawn(arguments)?.finish().await
    }

    /// Runs a command that must succeed.
    pub async fn run(&self, arguments: &str) -> Result<(), String> {
        self.spawn(arguments)?.succeed().await
    }

    /// Runs a command that must succeed and print `text`.
    pub async fn shows(&self, arguments: &str, text: &str) -> Result<(), String> {
        self.attempt(arguments).await?.require(true, text)
    }

    /// Runs a command that must exit with an error and print `text`.
    pub async fn is_refused(&self, arguments: &str, text: &str) -> Result<(), String> {
        self.attempt(arguments).await?.require(false, text)
    }

    /// Runs a line of Bash, in which `coracle` is the program under test, whatever its exit code.
    pub async fn attempt_line(&self, line: &str) -> Result<Finished, String> {
        let start = || -> io::Result<Running> {
            let bin = self.file("bin");
            if !bin.exists() {
                fs::create_dir(&bin)?;
                std::os::unix::fs::symlink(&self.program, bin.join("coracle"))?;
            }
            // Unlike a kill of Bash, `timeout` also ends its children. It takes 0 as no limit.
            let limit = format!("{}s", self.timeout.unwrap_or_default().as_secs_f64());
            let mut command = Command::from(coracle_command(Path::new("timeout")));
            command.args(["--kill-after=5s", &limit, "bash", "-o", "pipefail", "-c", line]);
            let path = std::env::var("PATH").unwrap_or_default();
            command.env("PATH", format!("{}:{path}", bin.display()));
            self.start(command, line, None)
        };
        start().map_err(|error| format!("{line}: {error}"))?.finish().await
    }

    /// Runs a line of Bash that must succeed, and returns its standard output.
    pub async fn run_line(&self, line: &str) -> Result<String, String> {
        let finished = self.attempt_line(line).await?;
        finished.require(true, "").map(|()| finished.stdout)
    }

    fn start(
        &self,
        mut command: Command,
        line: &str,
        timeout: Option<Duration>,
    ) -> io::Result<Running> {
        let outputs = [tempfile::tempfile_in(&self.dir)?, tempfile::tempfile_in(&self.dir)?];
        command.current_dir(&self.dir).stdin(Stdio::null()).kill_on_drop(true);
        command.stdout(outputs[0].try_clone()?).stderr(outputs[1].try_clone()?);
        // The user's own contexts must not supply endpoints or credentials.
        command.env("XDG_CONFIG_HOME", &self.dir).envs(self.variables.iter().cloned());
        command.env("CORACLE_ENDPOINTS", self.endpoints.join(","));
        command.envs(self.credentials.iter().map(|path| ("CORACLE_CREDENTIALS", path)));
        let (line, log) = (line.to_owned(), self.root.join("commands.log"));
        Ok(Running { child: command.spawn()?, line, outputs, timeout, began_ms: now_ms(), log })
    }
}

impl Running {
    /// Returns whether the command has not exited.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns when the command has exited.
    pub async fn exited(&mut self) {
        // `finish` reports the status.
        let _ = self.child.wait().await;
    }

    /// Kills the command with SIGKILL. Fails if it had ended before.
    pub async fn kill(mut self) -> Result<(), String> {
        // Fails only if the command has ended, which its exit code shows.
        let _ = self.child.start_kill();
        let finished = self.finish().await?;
        match finished.code {
            None => Ok(()),
            Some(_) => Err(format!("this command ended before its kill:\n{finished}")),
        }
    }

    /// Waits for the command, which must succeed.
    pub async fn succeed(self) -> Result<(), String> {
        self.finish().await?.require(true, "")
    }

    /// Waits for the command, and kills it after [`Operator::timeout`].
    pub async fn finish(mut self) -> Result<Finished, String> {
        let finished = self.wait_and_record().await;
        finished.map_err(|error| format!("{}: {error}", self.line))
    }

    async fn wait_and_record(&mut self) -> io::Result<Finished> {
        if let Some(timeout) = self.timeout
            && tokio::time::timeout(timeout, self.child.wait()).await.is_err()
        {
            self.child.start_kill()?;
        }
        let code = self.child.wait().await?.code();
        let (stdout, stderr) = (printed(&self.outputs[0])?, printed(&self.outputs[1])?);
        let finished = Finished { line: self.line.clone(), code, stdout, stderr };
        // The nodes' logs are in UTC too.
        let began = self.began_ms / 1_000;
        let (hour, minute, second) = (began / 3_600 % 24, began / 60 % 60, began % 60);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        writeln!(log, "{hour:02}:{minute:02}:{second:02} {finished}\n")?;
        Ok(finished)
    }
}

impl Finished {
    /// Returns standard output followed by standard error.
    pub fn output(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Checks the exit code and the output. A killed command has neither succeeded nor refused.
    fn require(&self, succeeds: bool, text: &str) -> Result<(), String> {
        if self.code.is_some_and(|code| (code == 0) == succeeds) && self.output().contains(text) {
            return Ok(());
        }
        let verb = if succeeds { "succeed" } else { "fail" };
        let with = if text.is_empty() { String::new() } else { format!(" with {text:?}") };
        Err(format!("this command must {verb}{with}:\n{self}"))
    }
}

impl fmt::Display for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Finished { line, code, stdout, stderr } = self;
        let code = code.map_or("a signal".to_owned(), |code| code.to_string());
        write!(f, "$ {line}\n{stdout}{stderr}(exited with {code})")
    }
}

fn printed(mut output: &File) -> io::Result<String> {
    let mut bytes = Vec::new();
    output.rewind()?;
    output.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_line_finds_the_program_and_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let mut operator = Operator::new(Path::new("/bin/sh"), dir.path());
        operator.endpoints = vec!["a".to_owned(), "b".to_owned()];
        let line = "coracle -c 'echo $CORACLE_ENDPOINTS; echo why >&2; exit 4'";
        let finished = operator.attempt_line(line).await.unwrap();
        assert_eq!((finished.code, &*finished.stdout), (Some(4), "a,b\n"));
        assert!(finished.require(false, "why").is_ok() && finished.require(true, "").is_err());
        assert!(finished.require(false, "exit").is_err(), "the line itself is no output");
        let log = fs::read_to_string(operator.file("commands.log")).unwrap();
        assert!(log.contains(&finished.to_string()), "{log}");
    }

    #[tokio::test]
    async fn a_command_that_hangs_is_killed_and_counts_as_no_refusal() {
        let dir = tempfile::tempdir().unwrap();
        let mut operator = Operator::new(Path::new("/bin/sleep"), dir.path());
        operator.timeout = Some(Duration::from_millis(10));
        assert_eq!(operator.attempt("60").await.unwrap().code, None);
        assert!(operator.is_refused("60", "").await.is_err());
    }
}
