//! Gives nodes what they would have on machines of their own: a network namespace, a disk and a
//! clock. Each is an option, and a node without it has loopback, a directory and the real clock.
//!
//! All of them need root, and the private namespaces of [`tools::enter`]. Faults then do not affect
//! the rest of the machine, and the kernel cleans up when the last process in them exits.

pub(crate) mod shell;
pub(crate) mod tools;
pub(crate) mod net;
pub(crate) mod disk;
pub(crate) mod slow_disk;
pub(crate) mod clock;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use crate::cluster::operator::Operator;
use crate::cluster::process::NodeEnv;
use clock::FakeClock;
use disk::Disk;
use net::TestNet;
use slow_disk::Backing;

/// The options of one machine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Hardware {
    /// The network in which it has a namespace.
    pub(crate) net: Option<TestNet>,
    /// The size of its disk.
    pub(crate) disk_bytes: Option<u64>,
    /// Whether the syncs of that disk can be made slow. Only one machine can have such a disk.
    pub(crate) has_slow_disk: bool,
    /// Whether a plain directory stands in for the disk where there are no loop devices.
    pub(crate) is_disk_optional: bool,
    /// The initial offset of its clock, in seconds.
    pub(crate) clock_s: Option<i64>,
}

/// The machines of a cluster. If all have a disk or a clock, its index is that of its node.
pub(crate) struct Machines {
    dir: PathBuf,
    program: PathBuf,
    /// The third byte of the loopback addresses. A copied cluster differs from its original in it.
    pub(crate) subnet: u8,
    pub(crate) envs: Vec<NodeEnv>,
    net: Option<TestNet>,
    pub(crate) clocks: Vec<FakeClock>,
    pub(crate) disks: Vec<Disk>,
    // Declared after `disks`, because it holds the image of one.
    backing: Option<Backing>,
}

impl Machines {
    /// Creates an empty set for the operator's program, with its files in the operator's directory.
    pub(crate) fn new(operator: &Operator) -> Machines {
        Machines {
            dir: operator.root.clone(),
            program: operator.program.clone(),
            subnet: 1,
            envs: Vec::new(),
            net: None,
            clocks: Vec::new(),
            disks: Vec::new(),
            backing: None,
        }
    }

    /// Prepares the next machine, and returns the environment of its node.
    pub(crate) fn add(&mut self, hardware: Hardware) -> Result<NodeEnv, String> {
        let at = self.envs.len();
        let name = format!("n{}", at + 1);
        let mut node_env = NodeEnv {
            address: Ipv4Addr::new(127, 0, self.subnet, at as u8 + 1),
            dir: self.dir.join(&name),
            log: self.dir.join(&name).with_extension("log"),
            wrapper: Vec::new(),
        };
        if let Some(net) = hardware.net {
            (node_env.address, node_env.wrapper) = (net::address(at), net.wrapper(at));
            self.net = Some(net);
        }
        if let Some(bytes) = hardware.disk_bytes {
            let mut parent = self.dir.clone();
            if hardware.has_slow_disk {
                self.backing = Some(Backing::make(&self.dir, bytes)?);
                parent = slow_disk::folder(&self.dir);
            }
            let disk = Disk::make(&parent, &name, bytes)?;
            if !hardware.is_disk_optional {
                disk.check_supported()?;
            }
            node_env.dir = disk.folder().join("data");
            self.disks.push(disk);
        }
        if let Some(seconds) = hardware.clock_s {
            let clock = FakeClock::make(self.dir.join(&name).with_extension("clock"), seconds)?;
            if self.clocks.is_empty() {
                clock.check_runs(&self.program)?;
            }
            node_env.wrapper.extend(clock.wrapper());
            self.clocks.push(clock);
        }
        self.envs.push(node_env.clone());
        Ok(node_env)
    }

    /// Returns the network between the nodes' namespaces.
    pub(crate) fn net(&self) -> Result<TestNet, String> {
        self.net.ok_or_else(|| "the machines have no network".to_owned())
    }

    /// Returns the file system below the disk that can be made slow.
    pub(crate) fn backing(&self) -> Result<&Backing, String> {
        self.backing.as_ref().ok_or_else(|| "no machine has a slow disk".to_owned())
    }

    /// Sets the offset of all clocks, which lets hours or days pass at once.
    pub(crate) fn set_clocks(&self, seconds: i64) -> Result<(), String> {
        self.clocks.iter().try_for_each(|clock| clock.set(seconds))
    }
}
