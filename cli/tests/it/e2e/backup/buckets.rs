//! Tests which folders a cluster accepts as a bucket, and that a schedule fills and prunes one.

use std::fs::{self, File};
use std::path::Path;

use coracle_cli_commands::demo::process::NodeSpec;
use serde_json::Value;
use tokio::process::{Child, Command};

use super::site::{Encryption, Site, TIMEOUT};
use crate::e2e::until;
use crate::offline::coracle;

/// A path that names another folder on each node, like a mount point without its mount.
const UNSHARED: &str = "/proc/self/cwd/bucket";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_allowed_and_shared_folder_gets_backups() {
    let site = Site::prepare(2, Encryption::Off, &[]).await;
    let nodes: Vec<Child> = site.specs.iter().map(|spec| spawn_apart(&site, spec)).collect();
    site.init().await;
    site.expect("put greeting hello", 0).await;

    // The allowed folder's path is a prefix of this one's, but not its parent.
    let outside = format!("{}-other", site.bucket);
    let (_, err) = site.expect(&format!("backup create main --to {outside}"), 1).await;
    assert!(err.contains(&outside) && err.contains("does not cover"), "{err}");
    assert!(!Path::new(&outside).exists());

    let (_, err) = site.expect(&format!("backup create main --to {UNSHARED}"), 1).await;
    assert!(err.contains("does not see what"), "{err}");
    assert!(site.items("backup status").await.is_empty());

    a_schedule_prunes_old_bases(&site).await;
    for mut node in nodes {
        node.kill().await.unwrap();
    }
    site.bench.stop().await;
}

/// Starts a node in a working directory of its own.
fn spawn_apart(site: &Site, spec: &NodeSpec) -> Child {
    let own = spec.data_dir.with_extension("cwd");
    fs::create_dir_all(&own).unwrap();
    let mut command = Command::from(coracle(site.bench.home.path(), &[]));
    command.args(spec.args()).arg(format!("--set=backup.allow={},{UNSHARED}", site.bucket));
    let log = File::create(spec.log()).unwrap();
    command.stdout(log.try_clone().unwrap()).stderr(log);
    command.current_dir(own).kill_on_drop(true).spawn().unwrap()
}

async fn a_schedule_prunes_old_bases(site: &Site) {
    let first = site.back_up("").await["job"]["version"].take();
    site.expect("put greeting changed", 0).await;
    let live = site.live("default").await;
    site.back_up(" --every 1s --keep 1s --no-wait").await;
    until("the first base is pruned", TIMEOUT, async || {
        let bases = site.items(&format!("backup ls {}", site.url)).await;
        let is_complete = |base: &&Value| base["state"] == "complete";
        bases.iter().all(|base| base["version"] != first)
            && bases.iter().filter(is_complete).count() >= 2
    })
    .await;
    let is_recorded = async || site.items("backup status").await[0]["prunedMs"].is_u64();
    until("the status shows the pruning", TIMEOUT, is_recorded).await;

    site.expect("backup end main", 2).await;
    site.expect("backup end main --yes", 0).await;
    assert!(site.items("backup status").await.is_empty());
    site.expect(&format!("backup verify {}", site.url), 0).await;
    site.backed_up("-k default").await.assert_equals(&live);
}
