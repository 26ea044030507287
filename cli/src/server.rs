//! Implements `coracle server`: loads settings from flags, environment and file, starts the node,
//! and handles signals and shutdown.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_cli_base::args::Server;
use coracle_cli_base::failure::{Failure, init_command};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::shell_word;
use coracle_cli_base::settings::load;
use coracle_proto::credentials::NODE_NAME;
use coracle_server::RunningNode;
use coracle_server_base::config::Config;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::logging::{self, Log};
use crate::notify::Notifier;

mod dev;
#[cfg(feature = "otlp")]
mod otlp;
mod privacy;
mod seeds;

/// Time after `node.stop_delay` for transferring leaderships and finishing in-flight requests,
/// before the node stops regardless. A transfer takes milliseconds per shard, so one still pending
/// has no target (the other nodes are stopping too). Service managers wait longer than this before
/// killing.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Stop timeout requested from the service manager, in addition to `node.stop_delay`.
const STOP_MARGIN: Duration = Duration::from_secs(20);

/// Interval of the keep-alive messages to systemd's watchdog: less than half of the unit's `WatchdogSec`, which is a minute.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which a demo node checks that its parent is alive.
const PARENT_INTERVAL: Duration = Duration::from_millis(200);

/// Wait for the export of the last spans, and so the most that a dead collector delays a stop.
const LAST_SPANS_WAIT: Duration = Duration::from_secs(1);

/// Runs a node until a signal or a fatal error ends it.
pub async fn run(server: Server, output: &Output) -> Result<(), Failure> {
    let settings = &server.settings;
    let config = if server.dev { dev::settings(settings)? } else { load(settings, None)? };
    let log = logging::start(&config)?;
    serve(config, &server, &log).await.map_err(|failure| {
        // Printing it directly would overtake queued lines, and wait for a stalled reader.
        log.print(&output.failure_text(&failure));
        Failure::new(failure.exit, "")
    })
}

async fn serve(config: Config, server: &Server, log: &Log) -> Result<(), Failure> {
    let (parent, is_dev) = (server.exit_with_parent, server.dev);
    // Listen before starting, so that a signal during log replay is not lost.
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let hangup = listen(SignalKind::hangup())?;
    let settings = config.show(true, true);
    let data_dir = data_dir(&config);
    let banner = banner(&config, if is_dev { "" } else { &settings });
    let join: BTreeSet<String> = config.cluster.join.iter().map(ToString::to_string).collect();
    // The file is written when the node joins a cluster.
    let identity = config.node.data_dir.join("IDENTITY");
    // With `bootstrap_expect`, the node itself logs what it waits for.
    let needs_init = !identity.exists() && config.cluster.bootstrap_expect == 0;
    let tls_flags = tls_flags(&config);
    let exposure = dev::exposure(&config).filter(|_| is_dev);
    let node = tokio::select! {
        node = start(config, is_dev) => node.map_err(|error| {
            Failure::failed(format!("cannot start the node: {error}"))
                .next("`coracle config show --origin` shows the settings")
        })?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
        () = orphaned(parent) => return Ok(()),
    };
    let addresses = node.addresses();
    let hint = match is_dev {
        true => Some(dev::greeting(&addresses.client)),
        false => {
            needs_init.then(|| init_hint(&addresses.client, &addresses.peer, &join, &tls_flags))
        }
    };
    match log.is_json {
        // Plain text lines would break a JSON log parser.
        true => {
            let (client, peer, http) = (&addresses.client, &addresses.peer, &addresses.http);
            let version = env!("CARGO_PKG_VERSION");
            tracing::info!(version, %client, %peer, %http, data_dir, settings, "listening");
            exposure.iter().for_each(|text| tracing::warn!("{text}"));
            hint.iter().for_each(|text| tracing::info!("{}", in_one_line(text)));
        }
        false => {
            log.print(&format!(
                "{banner}  clients {}   nodes {}   http {}",
                addresses.client, addresses.peer, addresses.http
            ));
            exposure.iter().for_each(|text| log.print(&format!("  {text}")));
            hint.iter().for_each(|text| log.print(text));
        }
    }
    let exporter = export_spans(&node);
    let notifier = Notifier::from_env();
    let result = tokio::select! {
        () = notify_while_live(&node, &notifier) => Ok(()),
        () = log.throttle.clone().report_suppressed() => Ok(()),
        () = ignore_hangups(hangup) => Ok(()),
        () = seeds::watch(&node, &join, &identity) => Ok(()),
        () = stopped(&node) => {
            Err(Failure::failed("the node stopped unexpectedly; see its log"))
        }
        _ = terminate.recv() => drain(&node, "SIGTERM", &notifier, log, interrupt).await,
        _ = interrupt.recv() => drain(&node, "SIGINT", &notifier, log, interrupt).await,
        // No drain is needed: the data is in the temporary directory of a demo that has exited.
        () = orphaned(parent) => Ok(()),
    };
    exporter.send_replace(());
    // Spans are not worth a longer wait.
    let _ = tokio::time::timeout(LAST_SPANS_WAIT, exporter.closed()).await;
    result
}

fn in_one_line(text: &str) -> String {
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.collect::<Vec<_>>().join("; ")
}

/// Starts the export of spans, if OpenTelemetry's variables ask for it. A wrong one does not stop
/// the node, because platforms set them for every process. The returned channel stops the export,
/// and is closed when there is none.
fn export_spans(node: &RunningNode) -> watch::Sender<()> {
    let exporter = watch::Sender::new(());
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let is = |name, word| variable(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    let endpoints = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
    let is_off = is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none");
    if is_off || endpoints.into_iter().all(|name| variable(name).is_none()) {
        return exporter;
    }
    #[cfg(feature = "otlp")]
    let started = otlp::start(node, &variable, exporter.subscribe());
    #[cfg(not(feature = "otlp"))]
    let (started, _) = (Err::<(), _>("this build lacks the feature otlp: install a package"), node);
    if let Err(why) = started {
        tracing::warn!("an OTLP endpoint is set, but no traces are exported: {why}");
    }
    exporter
}

/// Starts the node, with files that other users cannot read. One for development also forms its
/// cluster.
async fn start(config: Config, is_dev: bool) -> Result<RunningNode, String> {
    privacy::protect_new_files();
    let node = coracle_server::run(config.clone()).await.map_err(|error| error.to_string())?;
    privacy::protect_existing_files(&config);
    if is_dev {
        node.init_alone(dev::INIT_TIMEOUT).await?;
    }
    Ok(node)
}

/// Tells the service manager when the node is ready, and then that it is alive. Never returns.
async fn notify_while_live(node: &RunningNode, notifier: &Notifier) {
    // Report readiness only once the node can lead again, because a rolling restart then proceeds.
    node.ready().await;
    notifier.ready(&format!("listening for clients at {}", node.addresses().client)).await;
    let mut interval = tokio::time::interval(WATCHDOG_INTERVAL);
    loop {
        interval.tick().await;
        // Withholding the keep-alive makes systemd restart the node.
        if node.live().is_ok() {
            notifier.keep_alive().await;
        }
    }
}

/// Logs each SIGHUP, which log rotation and reloads send. By default it would end the process, and
/// systemd would not restart it. Never returns.
async fn ignore_hangups(mut hangup: Signal) {
    loop {
        hangup.recv().await;
        tracing::info!(
            "ignoring SIGHUP: the node notices new credentials and a moved audit file by itself, \
             and reads its settings only at the start"
        );
    }
}

async fn stopped(node: &RunningNode) {
    node.stopped().await;
}

/// Stops the node gracefully, or immediately on Ctrl-C.
async fn drain(
    node: &RunningNode,
    signal: &str,
    notifier: &Notifier,
    log: &Log,
    mut interrupt: Signal,
) -> Result<(), Failure> {
    log.close();
    notifier.stopping("transferring leaderships", node.stop_delay() + STOP_MARGIN).await;
    tracing::info!(signal, "transferring leaderships, then stopping");
    tokio::select! {
        () = node.drain_and_stop(DRAIN_TIMEOUT) => tracing::info!("stopped"),
        _ = interrupt.recv() => tracing::warn!("interrupted before leaderships were transferred"),
    }
    Ok(())
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::failed(format!("cannot listen for signals: {error}")))
}

/// Returns when `parent` is no longer this process's parent. Never returns for `None`.
async fn orphaned(parent: Option<u32>) {
    let Some(parent) = parent.and_then(|parent| i32::try_from(parent).ok()) else {
        return std::future::pending().await;
    };
    // A paused node could not look, so the kernel wakes it. This fails only for an unknown signal.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::CONT));
    let mut interval = tokio::time::interval(PARENT_INTERVAL);
    loop {
        interval.tick().await;
        let current = rustix::process::getppid().map_or(0, |pid| pid.as_raw_nonzero().get());
        if current != parent {
            return;
        }
    }
}

/// Returns the flags that a command on this machine needs to reach the node, each after a space.
fn tls_flags(config: &Config) -> String {
    let Some(path) = &config.tls.credentials else { return String::new() };
    let credentials = format!(" --credentials {}", shell_word(&path.display().to_string()));
    match config.tls.node_name.as_str() {
        NODE_NAME => credentials,
        name => format!("{credentials} --node-name {}", shell_word(name)),
    }
}

/// Returns bootstrap instructions for a node that has never been in a cluster. `client` and `peer`
/// are its addresses.
fn init_hint(client: &str, peer: &str, join: &BTreeSet<String>, tls_flags: &str) -> String {
    if join.is_empty() {
        let init = init_command("1", client);
        return format!(
            "  no cluster yet: this node waits for coracle init\n  \
             single node:    {init}{tls_flags}\n  \
             several nodes:  start the others with --join {peer}, then init with the node \
             count\n  \
             lost its disk:  do not init; coracle status names the next step"
        );
    }
    // A join list that includes this node is probably the full list, shared by all nodes.
    let nodes = match join.contains(peer) {
        true => join.len().to_string(),
        false => "N".to_owned(),
    };
    format!(
        "  no cluster yet: if one runs at the --join addresses, this node joins it \
         automatically\n  \
         otherwise:      start all nodes, then run once: {}{tls_flags}",
        init_command(&nodes, client)
    )
}

/// Returns the absolute path of the data directory, since a relative one depends on the caller.
fn data_dir(config: &Config) -> String {
    let dir = &config.node.data_dir;
    std::path::absolute(dir).as_ref().unwrap_or(dir).display().to_string()
}

/// Formats the startup banner.
fn banner(config: &Config, settings: &str) -> String {
    let mut text = format!(
        "coracle {} · data {} · zone {}\n",
        env!("CARGO_PKG_VERSION"),
        data_dir(config),
        config.node.zone,
    );
    for line in settings.lines().filter(|line| !line.trim().is_empty()) {
        text.push_str(&format!("  {line}\n"));
    }
    if config.test.in_memory {
        text.push_str("  IN MEMORY: all data is lost when this process exits\n");
    }
    if config.listen.insecure {
        text.push_str(match config.tls.credentials {
            Some(_) => "  INSECURE: plain text without authentication is accepted besides TLS\n",
            None => "  INSECURE: no encryption and no authentication\n",
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_start_names_the_command_that_comes_next() {
        let hint = |join: &[&str]| {
            let join = join.iter().map(|text| (*text).to_owned()).collect();
            init_hint("n1:7400", "n1:7500", &join, "")
        };
        let alone = hint(&[]);
        assert!(alone.contains("coracle init --nodes 1 --endpoints n1:7400"), "{alone}");
        assert!(alone.contains("--join n1:7500"), "{alone}");
        let all = hint(&["n1:7500", "n2:7500", "n3:7500"]);
        assert!(all.ends_with("coracle init --nodes 3 --endpoints n1:7400"), "{all}");
        // The total number of nodes is unknown.
        assert!(hint(&["n2:7500"]).contains("--nodes N "));
        let tls = init_hint("n1:7400", "n1:7500", &BTreeSet::new(), " --credentials node.pem");
        assert!(tls.contains("--endpoints n1:7400 --credentials node.pem\n"), "{tls}");
    }
}
