//! Builds the small cluster of one case, with only the network, disks, clocks and credentials that
//! its fault needs.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::slow_disk::{self, Backing};
use super::verdict::Verdict;
use crate::chaos::clock::FakeClock;
use crate::chaos::disk::Disk;
use crate::chaos::names::{self, NameServers};
use crate::chaos::net::{self, TestNet};
use crate::cluster::operator::Operator;
use crate::cluster::process::{NodeEnv, Setup};
use crate::testbed;

/// Index of n3, which most faults hit. It is alone in its zone, so it votes in every shard.
pub(super) const N3: usize = 2;
/// Disk size: enough for a node's data in one case and its 64 MiB reserve.
pub(super) const DISK_BYTES: u64 = 384 << 20;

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
    /// Whether the nodes claim the release before, so that the cluster starts at that one's version.
    pub(super) is_old: bool,
}

impl Layout {
    /// Returns a layout without extra settings and with right clocks.
    pub(super) const fn of(nodes: usize, equipment: Equipment) -> Layout {
        Layout { nodes, equipment, settings: &[], clocks_s: 0, is_old: false }
    }

    fn has_credentials(self) -> bool {
        matches!(self.equipment, Equipment::Credentials | Equipment::CredentialsAndClocks)
    }
}

pub(super) type Testbed = testbed::Testbed<Machines>;

/// The network, disks and clocks of the nodes.
pub(super) struct Machines {
    pub(super) dir: PathBuf,
    equipment: Equipment,
    net: Option<TestNet>,
    name_servers: Option<NameServers>,
    pub(super) clocks: Vec<FakeClock>,
    pub(super) disks: Vec<Disk>,
    // Declared after `disks`, because it holds the image of one.
    backing: Option<Backing>,
}

/// Starts and bootstraps a cluster. Writes only under `dir`.
pub(super) async fn start(program: &Path, dir: &Path, layout: Layout) -> Result<Testbed, String> {
    let Layout { nodes, equipment, .. } = layout;
    let has_net = matches!(equipment, Equipment::Network | Equipment::Names);
    let net = has_net.then(|| TestNet::build(nodes)).transpose()?;
    let named = net.filter(|_| equipment == Equipment::Names);
    let name_servers = named.map(|net| NameServers::start(net, dir)).transpose()?;
    let (clocks, disks) = (Vec::new(), Vec::new());
    let mut machines = Machines {
        dir: dir.to_owned(),
        equipment,
        net,
        name_servers,
        clocks,
        disks,
        backing: None,
    };
    let envs = (0..nodes).map(|at| machines.prepare(at)).collect::<Result<_, _>>()?;
    machines.set_clocks(layout.clocks_s)?;
    let mut settings: Vec<String> =
        SETTINGS.iter().chain(layout.settings).map(ToString::to_string).collect();
    if equipment == Equipment::Clocks {
        settings.push(format!("backup.allow={}", machines.bucket().display()));
    }
    settings.extend(net.map(|_| "listen.insecure=true".to_owned()));
    let (mut operator, mut flags) = (Operator::new(program, dir), Vec::new());
    operator.enter_folder("operator")?;
    operator.timeout = Some(COMMAND_TIMEOUT);
    if layout.has_credentials() {
        // A node's certificate has every role. The copy outlasts the nodes' renewals.
        operator.run_line("coracle cert new && cp node.pem operator.pem").await?;
        operator.credentials = Some(operator.file("operator.pem"));
        for at in 0..nodes {
            machines.install(at, &operator.file("node.pem"))?;
            flags.push(vec![machines.credentials_flag(at)]);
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
    let setup = Setup { nodes, shards: SHARDS, settings, envs, flags, ..Setup::default() };
    Testbed::start(operator, setup, machines).await
}

impl Testbed {
    /// Adds a machine whose node would join the cluster, without starting it. Returns its index.
    pub(super) fn add_machine(&mut self) -> Result<usize, String> {
        let node_env = self.extras.prepare(self.cluster.len())?;
        let at = self.cluster.add_with_env(node_env);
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

impl Machines {
    /// Prepares a node's address, directory, disk and clock.
    fn prepare(&mut self, at: usize) -> Result<NodeEnv, String> {
        let name = format!("n{}", at + 1);
        let mut node_env = NodeEnv {
            address: Ipv4Addr::new(127, 0, 1, at as u8 + 1),
            dir: self.dir.join(&name),
            log: self.dir.join(&name).with_extension("log"),
            wrapper: Vec::new(),
        };
        match self.equipment {
            Equipment::Network | Equipment::Names => {
                (node_env.address, node_env.wrapper) = (net::address(at), self.net()?.wrapper(at));
            }
            Equipment::Disks => node_env.dir = self.add_disk(&self.dir.clone(), &name)?,
            Equipment::SlowDisk if at == N3 => {
                self.backing = Some(Backing::make(&self.dir, DISK_BYTES)?);
                node_env.dir = self.add_disk(&slow_disk::folder(&self.dir), &name)?;
            }
            Equipment::Clocks | Equipment::CredentialsAndClocks => {
                let clock = FakeClock::make(self.dir.join(&name).with_extension("clock"))?;
                clock.check_supported()?;
                node_env.wrapper = clock.wrapper();
                self.clocks.push(clock);
            }
            Equipment::Plain | Equipment::SlowDisk | Equipment::Credentials => {}
        }
        Ok(node_env)
    }

    /// Creates a disk under `dir`, and returns a data directory on it.
    fn add_disk(&mut self, dir: &Path, name: &str) -> Result<PathBuf, String> {
        let disk = Disk::make(dir, name, DISK_BYTES)?;
        disk.check_supported()?;
        let data = disk.folder().join("data");
        self.disks.push(disk);
        Ok(data)
    }

    /// Returns the network between the nodes' namespaces.
    pub(super) fn net(&self) -> Result<TestNet, String> {
        self.net.ok_or_else(|| "the case's layout has no network".to_owned())
    }

    /// Silences the first `servers` of the two name servers, and lets the others answer.
    pub(super) fn silence_name_servers(&self, servers: usize) -> Result<(), String> {
        self.name_servers.as_ref().ok_or("the case's layout has no names")?.silence(servers);
        Ok(())
    }

    /// Sets the offset of all clocks, which lets hours or days pass at once.
    pub(super) fn set_clocks(&self, seconds: i64) -> Result<(), String> {
        self.clocks.iter().try_for_each(|clock| clock.set(seconds))
    }

    /// Returns the file system below n3's disk.
    pub(super) fn backing(&self) -> Result<&Backing, String> {
        self.backing.as_ref().ok_or_else(|| "the case's layout has no slow disk".to_owned())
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
