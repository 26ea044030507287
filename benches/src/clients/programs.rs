//! Installs redis-py and ioredis, and runs the load programs of `benches/clients`.

use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{env, fs};

use coracle_client::Version;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::process::Command;

use super::plan::{CHANGE_BYTES, CHANGES, Figures, Library, Load, Timing};
use crate::failure::Failure;
use crate::peer::redis::Redis;
use crate::peer::version;
use crate::process::{Process, START_DEADLINE};
use crate::workload::Workload;

/// The programs and the files that pin their dependencies, relative to the checkout.
const SOURCES: &str = "benches/clients";
const PINS: [&str; 3] = ["requirements.txt", "package.json", "package-lock.json"];

/// Installs the dependencies into the directory `$0`, which holds copies of [`PINS`].
const INSTALL: &str = "cd \"$0\"; python3 -m venv --clear venv; \
    venv/bin/pip install --quiet -r requirements.txt; npm ci --ignore-scripts --no-audit";

/// The load programs, ready to run.
pub(super) struct Programs {
    /// Directory of the installed dependencies.
    installed: PathBuf,
    /// Output of the latest turn.
    log: NamedTempFile,
    /// The version before the changes that a watch reads.
    pub(super) watch_after: Version,
}

impl Programs {
    /// Installs the dependencies into the user's cache, unless it has the pinned ones.
    pub(super) async fn install(dir: &Path, progress: &dyn Fn(&str)) -> Result<Programs, Failure> {
        let installed = cache()?.join("bench-clients");
        let failed = || Failure::of(format!("write to {}", installed.display()));
        let mut stamp = version(Path::new("python3"));
        fs::create_dir_all(&installed).map_err(failed())?;
        for name in PINS {
            let what = format!("read {SOURCES}/{name}; run this in the checkout's root");
            let text = fs::read_to_string(Path::new(SOURCES).join(name));
            let text = text.map_err(Failure::of(what))?;
            fs::write(installed.join(name), &text).map_err(failed())?;
            stamp += &text;
        }
        let complete = installed.join("complete");
        if !fs::read_to_string(&complete).is_ok_and(|found| found == stamp) {
            progress(&format!("installing redis-py and ioredis into {}", installed.display()));
            fs::write(&complete, "").map_err(failed())?;
            let output = Command::new("sh").args(["-ec", INSTALL]).arg(&installed).output().await;
            let output = output.map_err(Failure::of("start sh"))?;
            if !output.status.success() {
                let errors = String::from_utf8_lossy(&output.stderr);
                return Err(Failure::new(format!("installing with pip and npm failed:\n{errors}")));
            }
            fs::write(&complete, stamp).map_err(failed())?;
        }
        let log = tempfile::Builder::new().prefix("coracle-bench-").tempfile_in(dir);
        let log = log.map_err(Failure::of(format!("create a file in {}", dir.display())))?;
        Ok(Programs { installed, log, watch_after: Version(0) })
    }

    /// Names the versions of the interpreters, of Redis and of its clients.
    pub(super) fn versions(&self) -> String {
        let read = |name: &str| fs::read_to_string(self.installed.join(name)).unwrap_or_default();
        let pins = read("requirements.txt").lines().collect::<Vec<_>>().join(" and ");
        let manifest: Value = serde_json::from_str(&read("package.json")).unwrap_or_default();
        let ioredis = manifest["dependencies"]["ioredis"].as_str().unwrap_or("unknown");
        let [python, node] = ["python3", "node"].map(|name| version(Path::new(name)));
        let redis = Redis::number();
        format!("{python} with {pins}; Node.js {node} with ioredis {ioredis}; Valkey {redis}")
    }

    /// Runs a load in a new process, against the server at `address`.
    pub(super) async fn turn(
        &self,
        library: Library,
        address: &str,
        workload: &Workload,
        load: &Load,
        timing: Timing,
    ) -> Result<Figures, Failure> {
        let turn = json!({
            "system": if library.is_redis() { "redis" } else { "coracle" },
            "address": address,
            "asyncio": matches!(library, Library::Asyncio | Library::RedisPyAsyncio),
            "changes": if load.is_watch() { CHANGES } else { 0 },
            "change_bytes": CHANGE_BYTES,
            "after": self.watch_after.0.to_string(),
            "callers": load.callers,
            "batch": load.batch,
            "keys": workload.keys,
            "value_bytes": workload.value_bytes(),
            "warmup_seconds": timing.warmup.as_secs_f64(),
            "seconds": timing.window.as_secs_f64(),
        });
        let installed = self.installed.display();
        let mut args = match library {
            // `client/go/check driver` builds it.
            Library::Go => vec!["client/go/target/driver".to_owned(), "load".to_owned()],
            Library::Node | Library::Ioredis => vec![
                format!("NODE_PATH={installed}/node_modules"),
                "node".to_owned(),
                format!("{SOURCES}/load.js"),
            ],
            _ => vec![
                "PYTHONPATH=client/python".to_owned(),
                format!("{installed}/venv/bin/python"),
                format!("{SOURCES}/load.py"),
            ],
        };
        args.push(turn.to_string());
        let mut process = Process::start(Path::new("env"), &args, self.log.path().to_owned())?;
        process.wait(Instant::now() + START_DEADLINE + timing.warmup + timing.window).await?;
        let output = fs::read_to_string(self.log.path()).map_err(Failure::of("read its output"))?;
        let figures = output.lines().find_map(parse);
        let name = library.name();
        figures.ok_or_else(|| Failure::new(format!("{name} printed no figures:\n{output}")))
    }
}

/// Returns the directory in which `./x` keeps its build output.
fn cache() -> Result<PathBuf, Failure> {
    let variable = |name: &str| env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
    let user = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let cache = variable("CORACLE_CACHE").or_else(|| Some(user?.join("coracle")));
    cache.ok_or_else(|| Failure::new("no directory for redis-py and ioredis: set CORACLE_CACHE"))
}

fn parse(line: &str) -> Option<Figures> {
    let line: Value = serde_json::from_str(line).ok()?;
    let [rate, latency, cpu] = ["per_second", "median_us", "cpu_us"].map(|it| line[it].as_f64());
    let added_mib = line["added_mib"].as_f64();
    Some(Figures { per_second: rate?, median_us: latency?, cpu_us: cpu?, added_mib })
}
