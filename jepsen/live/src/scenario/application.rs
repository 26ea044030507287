//! Runs a user's command against a cluster, and injects faults until the command ends. The
//! command's exit code is the verdict. `docs/testing.md` is the manual.

mod schedule;
mod faulty_cluster;
mod supervisor;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::cluster::operator::Operator;
use crate::testbed::{block_on, in_directory};
use faulty_cluster::FaultyCluster;
use schedule::{Step, schedule};
use supervisor::{NOT_STARTED, Supervised, stop_signal};

pub use schedule::Fault;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The faults to inject, separated by commas (default: all)
    #[arg(long, value_name = "FAULT", value_delimiter = ',')]
    pub faults: Vec<Fault>,
    /// Inject none, to see whether the command fails even then
    #[arg(long, conflicts_with = "faults")]
    pub no_faults: bool,
    /// Seconds without a fault before each fault (default: about 1)
    #[arg(long, value_name = "SECONDS", conflicts_with = "no_faults")]
    pub interval: Option<u64>,
    /// Seed of the faults' order, targets and durations (default: random)
    #[arg(long, value_name = "SEED")]
    pub seed: Option<u64>,
    /// Require TLS and a client certificate, which CORACLE_CREDENTIALS then names
    #[arg(long)]
    pub tls: bool,
    /// Use three nodes that choose their shards themselves; excludes the faults split and move
    #[arg(long)]
    pub default_cluster: bool,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// A setting of every node, such as storage.memory_budget=64MiB; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
    /// Keep the nodes' data and logs in this empty directory
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Only supervise the command, for the harness with this process id
    #[arg(long, hide = true)]
    pub supervise_for: Option<i32>,
    /// Your test. It finds the nodes in CORACLE_ENDPOINTS, and passes by exiting with 0
    #[arg(value_name = "COMMAND", last = true, required = true)]
    pub command: Vec<String>,
}

/// The steps that have begun, each with its time since the start of the command.
type Timeline = Vec<(Duration, Step)>;

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    if let Some(harness) = options.supervise_for {
        std::process::exit(block_on(supervisor::supervise(harness, &options.command))?);
    }
    if let Some(fault) = options.faults.iter().find(|fault| !options.allows(**fault)) {
        let name = names([fault].into_iter());
        return Err(format!("--default-cluster excludes the fault {name}: leave one of them out"));
    }
    let seed = options.seed.unwrap_or_else(|| u64::from(rand::rng().random::<u32>()));
    in_directory("test", options.program.clone(), options.dir.as_deref(), async |operator| {
        steps(operator, options, seed).await
    })
}

async fn steps(operator: Operator, options: &Options, seed: u64) -> Result<bool, String> {
    let mut stop = pin!(stop_signal()?);
    eprintln!("coracle-jepsen: starting a cluster, with seed {seed}");
    let mut cluster = tokio::select! {
        biased;
        signal = &mut stop => return Err(format!("stopped by {signal}")),
        started = FaultyCluster::start(operator, options, seed) => started?,
    };
    let mut command = Supervised::start(&options.command, &cluster.variables())?;
    let (faults, mut timeline) = (options.chosen_faults(), Timeline::new());
    let calm = options.interval.map(Duration::from_secs);
    let spaced = schedule(seed, &faults, options.nodes())
        .map(|it| Step { calm: calm.unwrap_or(it.calm), ..it });
    // Ctrl-C also reaches the command and the nodes, whose ends then mean nothing.
    let ended = tokio::select! {
        biased;
        signal = &mut stop => Err(format!("stopped by {signal}")),
        code = command.wait() => code,
        why = inject(&mut cluster, spaced, &mut timeline) => Err(why),
    };
    command.end().await;

    print_timeline(&timeline, &faults, &cluster);
    if let Ok(code) = ended {
        println!("the command exited with {code}");
    }
    let harness = std::env::args().next().unwrap_or_default();
    println!("again: {}", options.repeating_line(&harness, seed));
    let is_vacuous = timeline.is_empty() && !faults.is_empty();
    let code = ended?;
    let is_used = cluster.proxies().is_used();
    let are_nodes_well = cluster.finish().await;
    Ok(verdict(code, is_used, is_vacuous)? && are_nodes_well)
}

/// Injects faults until one cannot be injected or ended, and returns why.
async fn inject(
    cluster: &mut FaultyCluster,
    steps: impl Iterator<Item = Step>,
    timeline: &mut Timeline,
) -> String {
    let began = Instant::now();
    for step in steps {
        sleep(step.calm).await;
        let at = began.elapsed();
        eprintln!("coracle-jepsen: {:.1} s: {step}", at.as_secs_f64());
        timeline.push((at, step));
        if let Err(why) = cluster.suffer(&step).await {
            return format!("could not {step}: {why}");
        }
    }
    std::future::pending().await
}

/// Returns whether the command has passed. A success that has proved nothing is an error.
fn verdict(code: i32, is_used: bool, is_vacuous: bool) -> Result<bool, String> {
    let why = match code {
        NOT_STARTED => "the command, or a program in it, could not start: check its name",
        0 if !is_used => "the command has used no key: let it connect to $CORACLE_ENDPOINTS",
        0 if is_vacuous => "the command ended before the first fault: let it run for longer",
        _ => return Ok(code == 0),
    };
    Err(why.to_owned())
}

fn print_timeline(timeline: &Timeline, faults: &BTreeSet<Fault>, cluster: &FaultyCluster) {
    println!("faults:{}", if timeline.is_empty() { " none" } else { "" });
    for (at, step) in timeline {
        println!("{:7.1} s  {step}", at.as_secs_f64());
    }
    let counts = cluster.proxies().counts();
    println!("answers lost: {}, writes doubled: {}", counts.dropped, counts.duplicated);
    let reached: BTreeSet<Fault> = timeline.iter().map(|(_, step)| step.fault).collect();
    if reached != *faults {
        println!("not reached in this time: {}", names(faults.difference(&reached)));
    }
}

impl Options {
    fn chosen_faults(&self) -> BTreeSet<Fault> {
        match (self.no_faults, self.faults.is_empty()) {
            (true, _) => BTreeSet::new(),
            (false, true) => {
                Fault::value_variants().iter().copied().filter(|it| self.allows(*it)).collect()
            }
            (false, false) => self.faults.iter().copied().collect(),
        }
    }

    /// A default cluster would undo a split, and has no node to which a replica can move.
    fn allows(&self, fault: Fault) -> bool {
        !(self.default_cluster && matches!(fault, Fault::Split | Fault::Move))
    }

    /// Returns the number of nodes: a shard's voters, and usually one to which a replica can move.
    fn nodes(&self) -> usize {
        if self.default_cluster { 3 } else { 4 }
    }

    /// Returns the line for a shell. It lacks `--dir`, because that directory is no longer empty.
    fn repeating_line(&self, harness: &str, seed: u64) -> String {
        let mut words = vec![shell_word(harness), format!("test --seed {seed}")];
        if !self.faults.is_empty() {
            words.push(format!("--faults {}", names(self.faults.iter())));
        }
        words.extend(self.no_faults.then(|| "--no-faults".to_owned()));
        words.extend(self.interval.map(|seconds| format!("--interval {seconds}")));
        words.extend(self.settings.iter().map(|it| format!("--set {}", shell_word(it))));
        words.extend(self.tls.then(|| "--tls".to_owned()));
        words.extend(self.default_cluster.then(|| "--default-cluster".to_owned()));
        if let Some(program) = &self.program {
            words.push(format!("--program {}", shell_word(&program.to_string_lossy())));
        }
        words.push("--".to_owned());
        words.extend(self.command.iter().map(|word| shell_word(word)));
        words.join(" ")
    }
}

/// Lists faults as `--faults` takes them.
fn names<'a>(faults: impl Iterator<Item = &'a Fault>) -> String {
    let values = faults.filter_map(Fault::to_possible_value);
    values.map(|value| value.get_name().to_owned()).collect::<Vec<_>>().join(",")
}

fn shell_word(text: &str) -> String {
    shlex::try_quote(text).expect("an argument has no NUL").into_owned()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn a_shell_splits_the_repeating_line_into_the_same_words() {
        let faults = ["--faults", "kill,lost-answers", "--interval", "180"];
        let nodes = ["--set", "a=b c", "--set", "d=e", "--tls", "--default-cluster"];
        let flags = [&faults[..], &nodes[..], &["--program", "my programs/coracle"]].concat();
        let command = ["--", "sh", "-c", "echo \"it's $HOME\"\nls *", "", "--tls"];
        let given = [&["test", "--dir", "logs"][..], &flags[..], &command[..]].concat();
        let line = Line::parse_from(given).options.repeating_line("a b/harness", 7);
        let script = format!("printf '%s|' {line}");
        let split = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        let wanted = [&["a b/harness", "test", "--seed", "7"][..], &flags[..], &command[..]];
        assert_eq!(String::from_utf8(split.stdout).unwrap(), wanted.concat().join("|") + "|");
    }

    #[test]
    fn a_default_cluster_is_neither_split_nor_moved() {
        let options = Line::parse_from(["test", "--default-cluster", "--", "true"]).options;
        let all = "kill,pause,restart,lost-answers,doubled-writes,slow-links";
        assert_eq!(names(options.chosen_faults().iter()), all);
        let refusal = run(&Options { faults: vec![Fault::Kill, Fault::Move], ..options });
        assert!(refusal.unwrap_err().contains("excludes the fault move"));
    }

    #[test]
    fn only_a_success_under_faults_passes() {
        assert_eq!(verdict(0, true, false), Ok(true));
        assert_eq!(verdict(3, false, true), Ok(false));
        assert!(verdict(0, false, false).unwrap_err().contains("CORACLE_ENDPOINTS"));
        assert!(verdict(0, true, true).unwrap_err().contains("before the first fault"));
        assert!(verdict(NOT_STARTED, false, true).unwrap_err().contains("could not start"));
    }
}
