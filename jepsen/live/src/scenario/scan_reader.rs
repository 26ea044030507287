//! Runs a full scan in a child process, so that the client's memory use can be measured in
//! isolation. Implements both the child and the parent side.
//!
//! The child prints `ready`, waits for a line, scans and prints the entries, then prints `end` or
//! `error`. It stays alive until its input closes, so that the parent can read its memory use.

use std::io::{BufWriter, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_client::Client;
use coracle_jepsen_check::checker::scans::{ObservedScan, ScanEntry, key, number};
use coracle_jepsen_check::ledger::fingerprint;
use futures_util::TryStreamExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::Instant;

use crate::testbed::memory;

/// Timeout per page; longer than several failovers.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of a reader.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ReaderOptions {
    /// Seed nodes
    #[arg(long)]
    pub seeds: String,
    /// Entries per second; 0 for no limit
    #[arg(long)]
    pub per_second: u64,
    /// Pause once after this number of entries; 0 for never
    #[arg(long)]
    pub stop_after: u64,
    /// Length of the pause in milliseconds
    #[arg(long)]
    pub stop_ms: u64,
}

/// Runs the child side: scans once and prints the entries.
pub async fn read(opts: &ReaderOptions) -> Result<(), String> {
    let report = |error: &dyn std::fmt::Display| error.to_string();
    let client = Client::connect(&opts.seeds).await.map_err(|error| report(&error))?;
    // Warm up the connection, so that further memory growth is due to the scan.
    client.get(key(0)).await.map_err(|error| report(&error))?;
    let mut out = BufWriter::new(std::io::stdout());
    let mut print_line = |line: &str| writeln!(out, "{line}").and_then(|()| out.flush());
    print_line("ready").map_err(|error| report(&error))?;
    wait_for_line().await?;
    match scan(&client, opts).await {
        Ok(()) => print_line("end"),
        Err(why) => print_line(&format!("error {why}")),
    }
    .map_err(|error| report(&error))?;
    wait_for_line().await
}

/// Waits for a line or for the end of the input.
async fn wait_for_line() -> Result<(), String> {
    let read = tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new()));
    let read = read.await.map_err(|error| error.to_string())?;
    read.map(drop).map_err(|error| error.to_string())
}

async fn scan(client: &Client, opts: &ReaderOptions) -> Result<(), String> {
    let mut out = BufWriter::new(std::io::stdout());
    let mut pages = client.scan(..).timeout(PAGE_TIMEOUT).pages();
    let (began, mut seen, mut stops) = (Instant::now(), 0_u64, opts.stop_after > 0);
    while let Some(page) = pages.try_next().await.map_err(|error| error.to_string())? {
        let failed = |error: std::io::Error| error.to_string();
        writeln!(out, "version {}", page.version).map_err(failed)?;
        for entry in page.entries {
            let key = String::from_utf8_lossy(&entry.key);
            let value = fingerprint(&entry.value);
            writeln!(out, "{key} {} {value}", entry.version).map_err(failed)?;
            seen += 1;
        }
        out.flush().map_err(failed)?;
        if stops && seen >= opts.stop_after {
            stops = false;
            tokio::time::sleep(Duration::from_millis(opts.stop_ms)).await;
        }
        if opts.per_second > 0 {
            let due = Duration::from_secs_f64(seen as f64 / opts.per_second as f64);
            tokio::time::sleep_until(began + due).await;
        }
    }
    Ok(())
}

/// A child process that is ready to scan.
pub struct Reader {
    child: Child,
    input: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
    idle_bytes: u64,
}

/// Result of a reader's scan.
pub struct ScanResult {
    /// The scanned entries.
    pub scan: ObservedScan,
    /// Keys that the test did not write.
    pub unknown: Vec<String>,
    /// The error, if the scan ended early.
    pub error: Option<String>,
    /// Peak memory above the level before the scan.
    pub grown_bytes: u64,
}

impl Reader {
    /// Starts the process; returns when it is connected.
    pub async fn start(opts: &ReaderOptions) -> Result<Reader, String> {
        let failed = |error: std::io::Error| format!("reader process: {error}");
        let program = std::env::current_exe().map_err(failed)?;
        let mut child = Command::new(program)
            .arg("scan-reader")
            .arg(format!("--seeds={}", opts.seeds))
            .arg(format!("--per-second={}", opts.per_second))
            .arg(format!("--stop-after={}", opts.stop_after))
            .arg(format!("--stop-ms={}", opts.stop_ms))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let input = child.stdin.take();
        let output = child.stdout.take().ok_or("the reader has no output")?;
        let mut lines = BufReader::new(output).lines();
        let ready = lines.next_line().await.map_err(failed)?;
        if ready.as_deref() != Some("ready") {
            return Err(format!("the reader failed to start: {ready:?}"));
        }
        let idle_bytes = child.id().and_then(memory::resident).unwrap_or(0);
        Ok(Reader { child, input, lines, idle_bytes })
    }

    /// Starts the scan and collects its entries, updating the count in `seen`.
    pub async fn read(
        mut self,
        began_us: u64,
        seen: Arc<AtomicUsize>,
    ) -> Result<ScanResult, String> {
        let failed = |error: std::io::Error| format!("reader process: {error}");
        let mut input = self.input.take().ok_or("the reader has no input")?;
        input.write_all(b"go\n").await.map_err(failed)?;
        let mut scan = ObservedScan { began_us, ..ObservedScan::default() };
        let mut report = (Vec::new(), None);
        loop {
            let line = self.lines.next_line().await.map_err(failed)?;
            let line = line.ok_or("the reader exited unexpectedly")?;
            if line == "end" {
                break;
            }
            if let Some(why) = line.strip_prefix("error ") {
                report.1 = Some(why.to_owned());
                break;
            }
            match line.strip_prefix("version ") {
                Some(version) => {
                    let version = version.parse().map_err(|_| format!("invalid line: {line}"))?;
                    if scan.version != 0 && scan.version != version {
                        report.1 = Some(format!("versions {} and {version}", scan.version));
                    }
                    scan.version = version;
                }
                None => match parse_entry(&line) {
                    Some(entry) => scan.entries.push(entry),
                    None => report.0.push(line),
                },
            }
            seen.store(scan.entries.len(), Ordering::Relaxed);
        }
        let most = self.child.id().and_then(memory::resident_max).unwrap_or(u64::MAX);
        drop(input);
        let _ = self.child.wait().await;
        let grown_bytes = most.saturating_sub(self.idle_bytes);
        Ok(ScanResult { scan, unknown: report.0, error: report.1, grown_bytes })
    }
}

fn parse_entry(line: &str) -> Option<ScanEntry> {
    let mut words = line.split(' ');
    let key = number(words.next()?.as_bytes())?;
    let (version, value) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some(ScanEntry { key, version, value })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_they_are_written() {
        let line = format!("{} 17 18446744073709551615", key(42));
        assert_eq!(parse_entry(&line), Some(ScanEntry { key: 42, version: 17, value: u64::MAX }));
        assert_eq!(parse_entry("unknown key 1 2"), None);
    }
}
