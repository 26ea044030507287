//! Builds the small cluster of one case, with only the network, disks, clocks and credentials that
//! its fault needs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::verdict::Verdict;
use crate::chaos::names::{self, NameServers};
use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::machines::net::TestNet;
use crate::machines::{Hardware, Machines};
use crate::testbed;

/// Index of n3, which most faults hit. It is alone in its zone, so it votes in every shard.
pub(super) const N3: usize = 2;
/// Disk size: enough for a node's data in one case and its 64 MiB reserve.
const DISK_BYTES: u64 = 384 << 20;

const SHARDS: u32 = 3;
/// Deadline for a clean diagnosis of a cluster without a fault, after a start or a restart.
const CLEAN_MAX: Duration = Duration::from_secs(60);
/// Time after which a command and its children are ended; enough to empty a small node.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(500);
/// Server settings; the sizes are a sixteenth of the shipped defaults.
const SETTINGS: &[&str] = &[
    "observability.log_filter=info,openraft=warn",
    "storage.log_segment_bytes=4MiB",
    "storage.log_bytes_target=64MiB",
];

/// What the nodes get in place of loopback, a directory, the machine's clock and plain text.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Equipment {
    /// Nothing.
    Plain,
    /// A network namespace each.
    Network,
    /// A network namespace each, and a name that two name servers know.
    Names,
    /// A small disk each.
    Disks,
    /// A disk for n3 that can be made slow.
    SlowDisk,
    /// A clock each, and a folder for backups.
    Clocks,
    /// A copy of `node.pem` each.
    Credentials,
    /// A copy of `node.pem` and a clock each.
    CredentialsAndClocks,
}

/// The shape of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) nodes: usize,
    pub(super) equipment: Equipment,
    /// Extra server settings, as `key=value`.
    pub(super) settings: &'static [&'static str],
    /// Initial offset of all clocks in seconds.
    pub(super) clocks_s: i64,
    /// Whether the nodes claim the release before, so that the cluster starts at that one's
    /// version. Such a case is skipped without the binary of that release.
    pub(super) is_old: bool,
    /// Whether the nodes are in the region fra, and have a folder for backups.
    pub(super) has_regions: bool,
}

impl Layout {
    /// Returns a layout without extra settings and with right clocks.
    pub(super) const fn of(nodes: usize, equipment: Equipment) -> Layout {
        Layout { nodes, equipment, settings: &[], clocks_s: 0, is_old: false, has_regions: false }
    }

    /// Returns the options of a node's machine.
    fn hardware(self, at: usize, net: Option<TestNet>) -> Hardware {
        let has_slow_disk = self.equipment == Equipment::SlowDisk && at == N3;
        let has_disk = has_slow_disk || self.equipment == Equipment::Disks;
        let has_clock =
            matches!(self.equipment, Equipment::Clocks | Equipment::CredentialsAndClocks);
        let (disk_bytes, clock_s) =
            (has_disk.then_some(DISK_BYTES), has_clock.then_some(self.clocks_s));
        Hardware { net, disk_bytes, has_slow_disk, clock_s, ..Hardware::default() }
    }

    fn has_credentials(self) -> bool {
        matches!(self.equipment, Equipment::Credentials | Equipment::CredentialsAndClocks)
    }
}

/// A testbed with the equipment that a case needs.
pub(super) type Equipped = testbed::Testbed<Extras>;

/// The name servers, the credentials and the folder for backups of a cluster.
pub(super) struct Extras {
    pub(super) dir: PathBuf,
    layout: Layout,
    name_servers: Option<NameServers>,
}

/// Starts and bootstraps a cluster. Writes only under `dir`.
pub(super) async fn start(program: &Path, dir: &Path, layout: Layout) -> Result<Equipped, String> {
    let Layout { nodes, equipment, .. } = layout;
    let has_net = matches!(equipment, Equipment::Network | Equipment::Names);
    let net = has_net.then(|| TestNet::build(nodes)).transpose()?;
    let named = net.filter(|_| equipment == Equipment::Names);
    let name_servers = named.map(|net| NameServers::start(net, dir)).transpose()?;
    let extras = Extras { dir: dir.to_owned(), layout, name_servers };
    let (mut operator, mut flags) = (Operator::new(program, dir), Vec::new());
    let mut machines = Machines::new(&operator);
    for at in 0..nodes {
        machines.add(layout.hardware(at, net))?;
    }
    let mut settings: Vec<String> =
        SETTINGS.iter().chain(layout.settings).map(ToString::to_string).collect();
    if layout.has_regions {
        flags.resize(nodes, vec!["--region=fra".to_owned()]);
    }
    if equipment == Equipment::Clocks || layout.has_regions {
        settings.push(format!("backup.allow={}", extras.bucket().display()));
    }
    operator.enter_folder("operator")?;
    operator.timeout = Some(COMMAND_TIMEOUT);
    if layout.has_credentials() {
        // A node's certificate has every role. The copy outlasts the nodes' renewals.
        operator.run_line("coracle cert new && cp node.pem operator.pem").await?;
        operator.credentials = Some(operator.file("operator.pem"));
        for at in 0..nodes {
            extras.install(at, &operator.file("node.pem"))?;
            flags.push(vec![extras.credentials_flag(at)]);
        }
    }
    if named.is_some() {
        flags.extend(
            (0..nodes).map(|at| vec![format!("--peer-advertise={}:7500", names::name(at))]),
        );
    }
    if layout.is_old {
        flags.resize(nodes, Vec::new());
        let minor: u64 = env!("CARGO_PKG_VERSION_MINOR").parse().expect("Cargo supplies a number");
        let old = format!("--set=test.version={}.{}.0", env!("CARGO_PKG_VERSION_MAJOR"), minor - 1);
        flags.iter_mut().for_each(|flags| flags.push(old.clone()));
    }
    let setup = Setup { shards: SHARDS, settings, flags, ..Setup::default() };
    Equipped::start_on(machines, operator, setup, extras).await
}

impl Equipped {
    /// Adds a machine whose node would join the cluster, without starting it. Returns its index.
    pub(super) fn add_spare(&mut self) -> Result<usize, String> {
        let hardware = self.extras.layout.hardware(self.cluster.len(), self.machines.net().ok());
        let at = self.add_machine(hardware)?;
        self.operator.endpoints = self.cluster.addresses();
        Ok(at)
    }

    /// Waits until `coracle doctor` lists nothing.
    pub(super) async fn wait_clean(&self) -> Result<(), String> {
        let deadline = Instant::now() + CLEAN_MAX;
        while !Verdict::ask(&self.operator).await?.is_clean() {
            if Instant::now() >= deadline {
                return Err(format!("doctor is not clean:\n{}", self.diagnosis().await));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Returns what `coracle doctor` prints for a person.
    pub(super) async fn diagnosis(&self) -> String {
        let finished = self.operator.attempt_line("coracle doctor").await;
        finished.map_or_else(|why| why, |finished| finished.to_string())
    }

    /// Returns the nodes' HTTP addresses.
    pub(super) fn targets(&self) -> Vec<String> {
        (0..self.cluster.len()).map(|at| self.cluster.http(at).to_owned()).collect()
    }
}

impl Extras {
    /// Silences the first `servers` of the two name servers, and lets the others answer.
    pub(super) fn silence_name_servers(&self, servers: usize) -> Result<(), String> {
        self.name_servers.as_ref().ok_or("the case's layout has no names")?.silence(servers);
        Ok(())
    }

    /// Returns the folder to which the nodes may write backups.
    pub(super) fn bucket(&self) -> PathBuf {
        self.dir.join("bucket")
    }

    /// Returns the flag that gives a node its credentials.
    pub(super) fn credentials_flag(&self, at: usize) -> String {
        format!("--credentials={}", self.node_file(at).display())
    }

    /// Replaces a node's credentials with a copy of `file`, so that it never reads a part of it.
    pub(super) fn install(&self, at: usize, file: &Path) -> Result<(), String> {
        let (to, partial) = (self.node_file(at), self.dir.join("partial.pem"));
        let copied = fs::copy(file, &partial).and_then(|_| fs::rename(&partial, &to));
        copied.map_err(|error| format!("copy {}: {error}", file.display()))
    }

    fn node_file(&self, at: usize) -> PathBuf {
        self.dir.join(format!("n{}.pem", at + 1))
    }
}
