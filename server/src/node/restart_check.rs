//! Repeats what a start reads, so that `coracle doctor` reports a node that could not start again
//! while it still runs and its data can be saved.
#![allow(clippy::disallowed_methods, reason = "only a node on the real env runs this check")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_server_base::config::Config;
use coracle_server_base::identity::Identity;
use coracle_server_control::node_backup::load_keys;
use coracle_server_security::tls::Tls;
use coracle_storage_env::exec::NextStep;
use coracle_storage_env::fs::RealFs;

use super::at_rest;
use super::context::NodeContext;

/// Interval between checks, which read a few small files. Credentials are read as often.
const INTERVAL: Duration = Duration::from_secs(10);

/// What a running node was started with.
pub(super) struct RestartCheck {
    config: Config,
    /// The file of settings, unless that was a pipe.
    file: Option<PathBuf>,
    /// Whether a key came from a pipe, which has nothing more to read.
    has_piped_key: bool,
}

impl RestartCheck {
    pub(super) fn new(config: &Config) -> RestartCheck {
        RestartCheck {
            file: config.file().filter(|path| !is_pipe(path)).map(Path::to_owned),
            has_piped_key: config.storage.keys.iter().any(|path| is_pipe(path)),
            config: config.clone(),
        }
    }

    /// Keeps the node's obstacle up to date until the node ends. The check has a thread of its own,
    /// because a file system may hang.
    pub(super) async fn run(self, ctx: Arc<NodeContext>) {
        let (exec, stop) = (ctx.parts.exec.clone(), ctx.stop.clone());
        let step = move || {
            let found = self.check(ctx.data_dir.node_identity().is_some()).err();
            let before = std::mem::replace(&mut *ctx.restart_obstacle.lock(), found.clone());
            if let Some(why) = found.filter(|why| Some(why) != before.as_ref()) {
                tracing::error!(why, "this node could not start again: do not stop it");
            }
            NextStep::AfterWake
        };
        let worker = exec.worker("restart check", Box::new(step));
        while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
            worker.wake();
        }
    }

    /// Fails with the reason why a start would now fail, or would not find the data. Blocks.
    fn check(&self, is_member: bool) -> Result<(), String> {
        let config = self.settings()?;
        let dir = &config.node.data_dir;
        if is_member && matches!(dir.join("IDENTITY").try_exists(), Ok(false)) {
            return Err(format!("{} (node.data_dir) has no file IDENTITY", dir.display()));
        }
        if !self.has_piped_key && !config.storage.keys.iter().any(|path| is_pipe(path)) {
            let (encryption, _) = at_rest::open(&config, &RealFs)?;
            let fs = encryption.wrap(Arc::new(RealFs));
            Identity::last_use(&*fs, dir).map_err(|error| error.to_string())?;
        }
        load_keys(&RealFs, &config.backup.keys)?;
        // A defect of the files in use is `credentials_rejected`.
        let (old, new) = (&self.config.tls, &config.tls);
        if (&old.credentials, &old.client_ca) != (&new.credentials, &new.client_ca) {
            Tls::inspect(&config)?;
        }
        Ok(())
    }

    /// Returns the settings that the same flags and variables would give now.
    fn settings(&self) -> Result<Config, String> {
        let Some(path) = &self.file else { return Ok(self.config.clone()) };
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read the settings in {}: {error}", path.display()))?;
        self.config.reload(text).map_err(|problems| {
            problems.iter().take(1).map(|it| format!("{}: {}", it.origin, it.message)).collect()
        })
    }
}

/// Returns whether a path leads to a pipe or a descriptor, which its writer supplies at each start.
fn is_pipe(path: &Path) -> bool {
    let is_descriptor = ["/dev/fd", "/dev/stdin", "/proc"].iter().any(|it| path.starts_with(it));
    is_descriptor || path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use coracle_server_base::config::{SourceFile, Sources};

    use super::*;

    #[test]
    fn each_slip_is_found_until_it_is_undone() {
        let temporary = tempfile::tempdir().unwrap();
        let at = |name: &str| temporary.path().join(name);
        let (dir, key, old) = (at("data"), at("new.key"), at("removed.key"));
        let text = format!("[node]\ndata_dir = {dir:?}\n[storage]\nkeys = [{key:?}, {old:?}]\n");
        fs::write(at("coracle.toml"), &text).unwrap();
        fs::write(&key, "ab".repeat(32)).unwrap();
        fs::create_dir(&dir).unwrap();
        let path = at("coracle.toml").display().to_string();
        let file = Some(SourceFile { path, text: text.clone() });
        let config = Config::load(&Sources { file, ..Sources::default() }).unwrap();
        at_rest::open(&config, &RealFs).unwrap().0.store(&RealFs, &dir).unwrap();
        let check = RestartCheck::new(&config);
        assert_eq!(check.check(false), Ok(()), "a later key may be missing");
        assert!(check.check(true).is_err_and(|why| why.contains("has no file IDENTITY")));
        for (name, slip, expected) in [
            ("new.key", Some("cd".repeat(32)), "is encrypted with the key"),
            ("new.key", None, "new.key (storage.keys): No such file"),
            ("coracle.toml", None, "cannot read the settings"),
            ("coracle.toml", Some(text.replace("keys", "kyes")), "coracle.toml:4:1: there is no"),
            ("coracle.toml", Some(text.replace("keys", "#")), "storage.keys is empty"),
            ("coracle.toml", Some(format!("{text}[backup]\nkeys = {old:?}")), "(backup.keys)"),
        ] {
            let intact = fs::read(at(name)).unwrap();
            slip.map_or_else(|| fs::remove_file(at(name)), |it| fs::write(at(name), it)).unwrap();
            let why = check.check(false).unwrap_err();
            assert!(why.contains(expected), "{why}");
            fs::write(at(name), intact).unwrap();
            assert_eq!(check.check(false), Ok(()));
        }
    }
}
