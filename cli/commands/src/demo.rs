//! Implements `coracle demo`: runs a local multi-process cluster under a verified load, injects
//! faults interactively or from a script, and cleans up on exit.
//!
//! `process` and `cluster` start the nodes from this same binary. `load` writes, and `ledger`
//! records which writes were acknowledged. `screen` draws the terminal; `tour` is the script.
//! `executor` runs the commands of the terminal, and those that the console sends through `remote`.

mod backups;
mod patience;
pub mod ports;
pub mod process;
pub mod cluster;
pub mod dataset;
pub mod ledger;
pub mod load;
pub mod screen;
pub mod verdict;
pub mod tour;
pub mod remote;
mod executor;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::BucketUrl;
use coracle_cli_base::args::{Demo, Script};
use coracle_cli_base::context::{ContextEntry, Contexts, EnvVars};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, count, duration, plural};
use futures_util::future::LocalBoxFuture;
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use cluster::regions::{REGIONS, region_zones};
use cluster::rings::{AMERICA, Continent, EUROPE, continent_zones};
use cluster::{ClusterSpec, LocalCluster, Node};
use executor::Executor;
use ledger::Ledger;
use load::{Load, Verified, verify};
use remote::Remote;
use screen::{Command, HELP, Screen};

/// Context name under which other terminals reach the demo cluster.
const CONTEXT: &str = "demo";

/// Number of shards: enough for each of five nodes to lead one. More would only cost processor
/// time, because fewer writes would share an entry.
const SHARDS: u32 = 6;

/// Operations per second without `--load`.
const LOAD_DEFAULT: u32 = 1_000;

/// Number of load writers.
const WRITERS: usize = 32;

/// Interval at which load statistics are offered to the screen, which decides whether to draw them.
const TICK: Duration = Duration::from_millis(200);

/// Timeout of the final verification when the user quits.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Connect timeout for checking whether an earlier demo is still running.
const ALIVE_TIMEOUT: Duration = Duration::from_millis(200);

/// Starts the console of a running demo, and returns its link.
pub type OpenConsole<'a> = &'a dyn Fn(Remote) -> Result<String, Failure>;

/// Runs `coracle demo`.
pub fn run<'a>(
    demo: Demo,
    open_console: OpenConsole<'a>,
    output: &'a Output,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(run_unboxed(demo, open_console, output))
}

async fn run_unboxed(
    demo: Demo,
    open_console: OpenConsole<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let program = std::env::current_exe()
        .map_err(|error| Failure::failed(format!("cannot locate this executable: {error}")))?;
    let backups = backup_folder(&demo, output)?;
    let zones = match (demo.regions, demo.rings) {
        (Some(_), _) => region_zones(),
        (None, true) => continent_zones(),
        (None, false) => demo.zones.clone(),
    };
    let spec = ClusterSpec {
        program,
        nodes: if demo.rings { zones.len() } else { demo.nodes.into() },
        shards: SHARDS,
        zones,
        data_dir: demo.data_dir.clone(),
        in_memory: demo.in_memory,
        settings: backups.iter().map(backups::setting).collect(),
        ports: None,
    };
    // Install the handler before starting any node, so that a signal always shuts down cleanly.
    let mut terminate = signal(SignalKind::terminate())
        .map_err(|error| Failure::failed(format!("cannot listen for signals: {error}")))?;
    let screen = Screen::new(output, demo.plain);
    let mut cluster = LocalCluster::prepare(&spec)?;
    if demo.regions.is_some() {
        cluster.spread(demo.round_trip).await?;
    } else if demo.rings {
        cluster.spread_over_continents(demo.round_trip).await?;
    }
    let mut context = None;
    let running =
        run_cluster(&demo, backups, &mut cluster, &mut context, &screen, open_console, output);
    let result = tokio::select! {
        result = running => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::new(Exit::Interrupted, "interrupted")),
        _ = terminate.recv() => Err(Failure::new(Exit::Interrupted, "interrupted")),
    };
    drop(context);
    let failed = result.as_ref().is_err_and(|failure| failure.exit != Exit::Interrupted);
    if failed {
        cluster.keep_logs();
    }
    let stopping = std::time::Instant::now();
    let dir = cluster.dir().display().to_string();
    cluster.stop().await;
    let data = match failed || demo.data_dir.is_some() {
        true => format!("data and logs are kept in {dir}"),
        false => "data deleted".to_owned(),
    };
    screen.line(&format!("  all nodes stopped in {}; {data}", duration(stopping.elapsed())));
    result
}

/// Prepares the folder for backups. A script makes none, and the demo works without the default.
fn backup_folder(demo: &Demo, output: &Output) -> Result<Option<BucketUrl>, Failure> {
    if demo.script.is_some() {
        return Ok(None);
    }
    match backups::prepare(demo.backup_dir.as_deref()) {
        Err(failure) if demo.backup_dir.is_none() => {
            output.note(&format!("backups need --backup-dir: {}", failure.what));
            Ok(None)
        }
        prepared => prepared.map(Some),
    }
}

async fn run_cluster(
    demo: &Demo,
    backups: Option<BucketUrl>,
    cluster: &mut LocalCluster,
    context: &mut Option<ContextGuard>,
    screen: &Screen<'_>,
    open_console: OpenConsole<'_>,
    output: &Output,
) -> Result<(), Failure> {
    print_banner(demo, cluster, screen);
    let on_ready = |node: &Node, after: Duration| {
        let seconds = after.as_secs_f64();
        let (name, zone, address) = (node.name(), node.zone(), node.address());
        screen.line(&format!("  {name}  zone {zone}  {address}  ready  {seconds:.1} s"));
    };
    let took = cluster.start(on_ready).await?;
    screen.line(&format!("  every shard has a leader                {:.1} s", took.as_secs_f64()));
    if demo.rings {
        cluster.create_rings().await?;
        for Continent { region, ring, keyspace } in [EUROPE, AMERICA] {
            screen.line(&format!("  ring {ring} keeps the keyspace {keyspace} in {region}"));
        }
    }
    *context = write_context(cluster, screen).await;
    let instructions = |url| match demo.rings {
        true => backups::ring_instructions(url, AMERICA.ring).to_vec(),
        false => backups::instructions(url).to_vec(),
    };
    backups.iter().flat_map(instructions).for_each(|line| screen.line(&line));
    match demo.script {
        Some(Script::Tour) => tour::run(cluster, screen, output, demo.load).await,
        None => interactive(demo, cluster, screen, open_console).await,
    }
}

fn print_banner(demo: &Demo, cluster: &LocalCluster, screen: &Screen<'_>) {
    let zones = demo.zones.len().min(demo.nodes.into());
    let places = match demo.regions {
        Some(regions) => format!("{regions} regions, {} apart", duration(demo.round_trip)),
        None if demo.rings => format!("2 regions, {} apart", duration(demo.round_trip)),
        None => plural(zones, "zone", "zones"),
    };
    let disk = if demo.in_memory { "in memory" } else { "on disk" };
    screen.line(&format!(
        "coracle {} · demo · {} in {} · {} of each shard · {disk}",
        env!("CARGO_PKG_VERSION"),
        plural(cluster.nodes().len(), "node", "nodes"),
        places,
        plural(cluster.voters() as usize, "replica", "replicas"),
    ));
    screen.line("");
    if !cluster.has_preferred_ports() {
        screen.line("  some default ports are in use; using these instead:");
    }
}

/// The demo's entry in the contexts file, for other terminals. Removed on drop.
struct ContextGuard {
    path: PathBuf,
    name: String,
    entry: ContextEntry,
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        // If the file cannot be updated, a stale entry remains until the next demo replaces it.
        let _ = Contexts::update(&self.path, |contexts| {
            if contexts.contexts.get(&self.name) == Some(&self.entry) {
                contexts.remove(&self.name);
            }
            Ok(())
        });
    }
}

/// Adds the demo's context. It becomes current only if no other is, so that commands meant for a
/// real cluster never reach the demo, or the reverse after the demo ends.
fn add_context(contexts: &mut Contexts, name: &str, entry: &ContextEntry) {
    contexts.contexts.insert(name.to_owned(), entry.clone());
    if contexts.current.is_none() {
        contexts.set_current(name);
    }
}

/// Returns the instructions for a second terminal. `current` is the context in effect there.
fn second_terminal(
    name: &str,
    current: Option<&str>,
    program: &Path,
    path: Option<&OsStr>,
) -> Vec<String> {
    let flag = match current {
        Some(current) if current != name => format!(" --context {name}"),
        _ => String::new(),
    };
    let mut lines = vec![match current {
        Some(current) if current != name => {
            format!("  Second terminal (context {current} remains current):")
        }
        _ => format!("  Second terminal (context {name}):"),
    }];
    let is_on_path = path
        .is_some_and(|path| std::env::split_paths(path).any(|dir| dir.join("coracle").is_file()));
    if let Some(dir) = program.parent().filter(|_| !is_on_path) {
        let dir = coracle_cli_base::quote::shell_word(&dir.to_string_lossy());
        lines.push(format!("    export PATH={dir}:\"$PATH\""));
    }
    let commands = ["put hello world", "get hello", "status"];
    lines.extend(commands.map(|command| format!("    coracle {command}{flag}")));
    lines
}

async fn write_context(cluster: &LocalCluster, screen: &Screen<'_>) -> Option<ContextGuard> {
    let endpoints: Vec<String> = cluster.nodes().iter().map(Node::address).collect();
    let entry = ContextEntry { endpoints: endpoints.clone(), ..ContextEntry::default() };
    let written = async {
        let path = EnvVars::read().path()?;
        let stale = match Contexts::load(&path)?.contexts.remove(CONTEXT) {
            Some(other) if !is_alive(&other.endpoints).await => Some(other),
            _ => None,
        };
        let mut name = CONTEXT.to_owned();
        let contexts = Contexts::update(&path, |contexts| {
            if contexts.contexts.get(CONTEXT).is_some_and(|other| Some(other) != stale.as_ref()) {
                name = format!("{CONTEXT}-{}", std::process::id());
            }
            add_context(contexts, &name, &entry);
            Ok(())
        })?;
        Ok::<_, Failure>((ContextGuard { path, name, entry }, contexts.current))
    };
    screen.line("");
    match written.await {
        Ok((guard, current)) => {
            let program = std::env::current_exe().unwrap_or_default();
            let path = std::env::var_os("PATH");
            let lines = second_terminal(&guard.name, current.as_deref(), &program, path.as_deref());
            lines.iter().for_each(|line| screen.line(line));
            Some(guard)
        }
        // The demo still works without a context.
        Err(failure) => {
            screen.line(&format!(
                "  other terminals need --endpoints {} ({})",
                endpoints[0], failure.what
            ));
            None
        }
    }
}

/// Returns whether another demo listens on any of the endpoints.
async fn is_alive(endpoints: &[String]) -> bool {
    for endpoint in endpoints {
        let dialled = tokio::time::timeout(ALIVE_TIMEOUT, TcpStream::connect(endpoint)).await;
        if dialled.is_ok_and(|connected| connected.is_ok()) {
            return true;
        }
    }
    false
}

async fn interactive(
    demo: &Demo,
    cluster: &mut LocalCluster,
    screen: &Screen<'_>,
    open_console: OpenConsole<'_>,
) -> Result<(), Failure> {
    let logs = cluster.dir().display().to_string();
    screen.line(&match (&demo.data_dir, demo.in_memory) {
        (Some(_), _) => format!("  Real disk, real fsync. Data and logs are kept in {logs}"),
        (None, true) => format!("  In memory: a killed node loses all its data. Logs: {logs}"),
        (None, false) => format!(
            "  Real disk, real fsync. Data is deleted on exit (--data-dir keeps it). Logs: {logs}"
        ),
    });
    screen.line("");
    print_help(demo, screen);
    screen.line("");
    let ledger = Arc::new(Ledger::new(format!("{:08x}", rand::random::<u32>())));
    let rate = demo.load.unwrap_or(LOAD_DEFAULT);
    let load = (rate > 0).then(|| {
        let keyspace = cluster.client().keyspace(loaded_keyspace(demo));
        Load::start(vec![keyspace; WRITERS], ledger.clone(), rate)
    });
    let mut executor = Executor::new(cluster, screen, ledger.clone());
    let (remote, mut orders) = executor.remote();
    screen.line(&match open_console(remote) {
        Ok(link) => format!("  Console, with buttons that break nodes: {link}"),
        Err(failure) => format!("  The console is not available: {}", failure.what),
    });
    screen.line("");
    let mut input = Some(screen::input_lines());
    let mut ticks = tokio::time::interval(TICK);
    loop {
        tokio::select! {
            line = next_line(&mut input) => {
                screen.entered();
                match line.as_deref().map(Command::parse) {
                    Some(Ok(Some(Command::Quit))) => break,
                    // The executor shows a failure.
                    Some(Ok(Some(command))) => drop(executor.execute(command).await),
                    Some(Ok(None)) => {}
                    Some(Err(what)) => screen.line(&what),
                    // Standard input is closed. Keep running until a signal arrives.
                    None => input = None,
                }
            }
            Some((command, done)) = orders.recv() => {
                // The page may have been closed meanwhile.
                let _ = done.send(executor.execute(command).await);
            }
            _ = ticks.tick() => {
                if let Some(load) = &load {
                    screen.stats(|| load.take_stats());
                }
            }
        }
    }
    drop(executor);
    if let Some(load) = load {
        load.finish().await;
        final_check(cluster, loaded_keyspace(demo), &ledger, screen).await?;
    }
    Ok(())
}

/// Returns the keyspace of the load. Of two rings, the one without the meta group has more to prove.
fn loaded_keyspace(demo: &Demo) -> &'static str {
    if demo.rings { AMERICA.keyspace } else { "default" }
}

fn print_help(demo: &Demo, screen: &Screen<'_>) {
    screen.line(HELP);
    if demo.regions.is_some() {
        let [home, second, third] = REGIONS;
        screen
            .line(&format!("   regions: :kill {home}, :partition {home}; also {second}, {third}"));
        screen.line(&format!(
            "   to move the home: coracle ring set --regions {second},{home},{third}"
        ));
    }
    if demo.rings {
        let (home, keyspace) = (EUROPE.region, AMERICA.keyspace);
        screen.line(&format!("   rings: :partition {home} cuts the link, and :heal mends it"));
        screen.line(&format!("   the load writes to {keyspace}; also try coracle ring ls, doctor"));
    }
}

/// Returns the next input line. Never completes once input is closed.
async fn next_line(input: &mut Option<mpsc::Receiver<String>>) -> Option<String> {
    match input {
        Some(input) => input.recv().await,
        None => std::future::pending().await,
    }
}

/// Verifies all acknowledged writes before the demo exits.
async fn final_check(
    cluster: &LocalCluster,
    keyspace: &str,
    ledger: &Ledger,
    screen: &Screen<'_>,
) -> Result<(), Failure> {
    let check = verify(cluster.client(), keyspace, ledger);
    let Ok(Ok(verified)) = tokio::time::timeout(CHECK_TIMEOUT, check).await else {
        screen.line("  some keys are unavailable, so the acknowledged writes were not checked");
        return Ok(());
    };
    let Verified { acknowledged, lost, .. } = verified;
    let checked = count(acknowledged);
    screen.line(&format!("  {checked} acknowledged writes checked, {} lost", lost.len()));
    for loss in &lost {
        screen.line(&format!("  LOST {loss}"));
    }
    let earlier = ledger.read_back().lost;
    if earlier > 0 {
        screen.line(&format!("  LOST {earlier} that reads found missing while the load ran"));
    }
    match lost.is_empty() && earlier == 0 {
        true => Ok(()),
        false => Err(Failure::new(Exit::Unhealthy, "acknowledged writes were lost")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demo_leaves_the_current_context_alone() {
        let entry =
            ContextEntry { endpoints: vec!["127.0.0.1:1".to_owned()], ..ContextEntry::default() };
        let mut contexts = Contexts::default();
        add_context(&mut contexts, "demo", &entry);
        assert_eq!(contexts.current.as_deref(), Some("demo"), "no other context was current");
        contexts.contexts.insert("prod".to_owned(), entry.clone());
        contexts.set_current("prod");
        add_context(&mut contexts, "demo", &entry);
        assert_eq!(contexts.current.as_deref(), Some("prod"));
        assert_eq!(contexts.contexts["demo"], entry);
    }

    #[test]
    fn second_terminal_gets_working_commands() {
        let dir = tempfile::tempdir().expect("a scratch directory");
        let program = Path::new("/it's here/coracle");
        let printed = |current| {
            second_terminal("demo", current, program, Some(dir.path().as_os_str())).join("\n")
        };
        let alone = printed(Some("demo"));
        assert!(alone.contains(r#"export PATH="/it's here":"$PATH""#), "{alone}");
        assert!(alone.ends_with("coracle status"), "{alone}");
        std::fs::write(dir.path().join("coracle"), "").expect("a file");
        let with_prod = printed(Some("prod"));
        assert!(with_prod.ends_with("coracle status --context demo"), "{with_prod}");
        assert!(!with_prod.contains("export"), "{with_prod}");
    }
}
