//! Formats the demo's output, timestamped events and a live statistics line, and parses interactive
//! commands.

use std::io::{BufRead, IsTerminal};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use coracle_cli_base::args::parse_node;
use coracle_cli_base::output::{Output, Progress, count, latency};
use coracle_client::NodeId;
use tokio::sync::mpsc;

use super::cluster::regions::REGIONS;
use super::cluster::rings::AMERICA;
use super::load::LoadStats;

/// An interactive command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Command {
    /// Sends SIGKILL to a node, by default the leader of the busiest shard.
    Kill(Option<NodeId>),
    /// Restarts a node, by default all killed nodes.
    Restart(Option<NodeId>),
    /// Isolates a node, by default the leader of the busiest shard.
    Partition(Option<NodeId>),
    /// Sends SIGKILL to all nodes of a region.
    KillRegion(&'static str),
    /// Isolates a region from the others.
    PartitionRegion(&'static str),
    /// Sends SIGSTOP to a node, by default the leader of the busiest shard.
    Pause(Option<NodeId>),
    /// Undoes whatever was done to a node, by default to all.
    Restore(Option<NodeId>),
    /// Starts one more node.
    Add,
    /// Makes one key hot, or ends that.
    Hot,
    /// Heals all partitions.
    Heal,
    /// Shows cluster health.
    Status,
    /// Lists the commands.
    Help,
    /// Exits the demo.
    Quit,
}

/// Help text for the interactive commands.
pub const HELP: &str = "k  kill -9 the node that leads the busiest shard   :kill n3\nr  restart killed \
     nodes                            :restart n3\np  isolate the busiest leader's \
     node               :partition n3\nh  heal every partition                            \
     :heal\ns  show cluster health                             :status\n   \
     also :pause n3, :restore n3, :add (a node), :hot (a key)\nq  \
     quit                                            (each followed by Enter)";

impl Command {
    /// Parses one line. Returns `None` if it is empty.
    pub fn parse(line: &str) -> Result<Option<Command>, String> {
        let mut words = line.split_whitespace();
        let Some(word) = words.next() else {
            return Ok(None);
        };
        let (word, target) = (word.strip_prefix(':').unwrap_or(word), words.next());
        let mut regions = REGIONS.into_iter().chain([AMERICA.region]);
        if let Some(region) = regions.find(|region| Some(*region) == target) {
            return match word {
                "k" | "kill" => Ok(Some(Command::KillRegion(region))),
                "p" | "partition" => Ok(Some(Command::PartitionRegion(region))),
                _ => {
                    Err("only :kill and :partition take a region; :restore undoes both".to_owned())
                }
            };
        }
        let node = target.map(parse_node).transpose()?;
        let command = match word {
            "k" | "kill" => Command::Kill(node),
            "r" | "restart" => Command::Restart(node),
            "p" | "partition" => Command::Partition(node),
            "pause" => Command::Pause(node),
            "restore" => Command::Restore(node),
            "add" => Command::Add,
            "hot" => Command::Hot,
            "h" | "heal" => Command::Heal,
            "s" | "status" => Command::Status,
            "?" | "help" => Command::Help,
            "q" | "quit" => Command::Quit,
            other => return Err(format!("unknown command {other:?}. Commands:\n{HELP}")),
        };
        Ok(Some(command))
    }
}

/// Streams the lines of standard input until it closes.
pub fn input_lines() -> mpsc::Receiver<String> {
    let (tx, rx) = mpsc::channel(16);
    // Detach the thread: a terminal read cannot be cancelled and must not block exit.
    let reading = std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let Ok(line) = line else { return };
            if tx.blocking_send(line).is_err() {
                return;
            }
        }
    });
    // If the spawn failed there is no input, but Ctrl-C still ends the demo.
    drop(reading);
    rx
}

/// The screen of a demo.
pub struct Screen<'a> {
    output: &'a Output,
    started: Instant,
    stats: Mutex<Progress>,
    plain: bool,
}

impl<'a> Screen<'a> {
    /// Creates the screen. Event times are relative to this call.
    pub fn new(output: &'a Output, plain: bool) -> Screen<'a> {
        let stats = Mutex::new(match std::io::stdin().is_terminal() {
            true => output.progress().with_prompt(),
            false => output.progress(),
        });
        Screen { output, started: Instant::now(), stats, plain: plain || !output.is_terminal() }
    }

    /// Prints a line without a timestamp.
    pub fn line(&self, text: &str) {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner).clear();
        // The demo must shut down cleanly even if its output is closed.
        let _ = self.output.line(text).and_then(|()| self.output.flush());
    }

    /// Prints a timestamped event.
    pub fn event(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs_f64();
        self.line(&format!("  {seconds:6.1} s  {text}"));
    }

    /// Prints the heading of a script step.
    pub fn caption(&self, text: &str) {
        let text = match self.plain {
            true => format!("== {text}"),
            false => self.output.paint(&format!("== {text}"), "1"),
        };
        self.line("");
        self.line(&text);
    }

    /// Draws the load statistics if an update is due. Calls `take` only in that case.
    pub fn stats(&self, take: impl FnOnce() -> LoadStats) {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        stats.update(|| {
            let line = stats_line(&take());
            match self.output.is_terminal() {
                true => line.chars().take(self.output.width() - 1).collect(),
                false => line,
            }
        });
    }

    /// Records that the user entered a line.
    pub fn entered(&self) {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner).entered();
    }
}

/// Formats a window's statistics as one line.
pub fn stats_line(stats: &LoadStats) -> String {
    let mut line = format!(
        "  load {} op/s   ok {:.2} %   p50 {}   p99 {}",
        count(stats.rate().round() as u64),
        stats.success_percent(),
        latency(stats.quantile(0.5)),
        latency(stats.quantile(0.99)),
    );
    if stats.lost > 0 {
        line.push_str(&format!("   LOST {}", stats.lost));
    }
    if let Some(failure) = &stats.last_failure {
        line.push_str(&format!("   last failure: {failure}"));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_commands_are_parsed() {
        assert_eq!(Command::parse("k"), Ok(Some(Command::Kill(None))));
        assert_eq!(Command::parse(" :kill n3 "), Ok(Some(Command::Kill(Some(NodeId(3))))));
        assert_eq!(Command::parse(":restart 2"), Ok(Some(Command::Restart(Some(NodeId(2))))));
        assert_eq!(Command::parse("p"), Ok(Some(Command::Partition(None))));
        assert_eq!(Command::parse(":heal"), Ok(Some(Command::Heal)));
        assert_eq!(Command::parse("q"), Ok(Some(Command::Quit)));
        assert_eq!(Command::parse("  "), Ok(None));
        assert!(Command::parse("x").unwrap_err().contains("restart"));
        assert!(Command::parse(":kill nine").is_err());
    }
}
