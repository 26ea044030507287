//! Runs the servers of the restart test as a StatefulSet would: with fixed names, a new IP address
//! at every start, and `cluster.bootstrap_expect`.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use crate::cluster::process::{Cluster, NodeEnv, Setup};

/// Number of nodes.
pub(super) const NODES: usize = 3;

/// The servers' current addresses.
pub(super) struct Pods {
    hosts: PathBuf,
    addresses: [Ipv4Addr; NODES],
}

impl Pods {
    /// Points the names at their first addresses, in the hosts file in `dir`.
    pub(super) fn new(dir: &Path) -> Result<Pods, String> {
        let (hosts, addresses) = (hosts_file(dir), std::array::from_fn(|pod| address(pod, 0)));
        write_hosts(&hosts, &addresses)?;
        Ok(Pods { hosts, addresses })
    }

    /// Returns the setup of nodes that form a cluster by themselves, with their files in `dir`.
    pub(super) fn setup(&self, dir: &Path) -> Setup {
        let mut setup = Setup {
            nodes: NODES,
            settings: vec![
                format!("cluster.bootstrap_expect={NODES}"),
                "node.stop_delay=3s".to_owned(),
                // Connections must age within the test.
                "limits.connection_age=1s".to_owned(),
                "observability.log_filter=info,openraft=warn".to_owned(),
            ],
            stays_empty: true,
            ..Setup::default()
        };
        for (pod, address) in self.addresses.into_iter().enumerate() {
            let (own, dir) = (name(pod), dir.join(format!("n{}", pod + 1)));
            let log = dir.with_extension("log");
            setup.envs.push(NodeEnv { address, dir, log, wrapper: Vec::new() });
            setup.join.push(format!("{own}:7500"));
            setup.flags.push(vec![
                format!("--advertise={own}:7400"),
                format!("--peer-advertise={own}:7500"),
            ]);
        }
        setup
    }

    /// Stops a pod cleanly, points its name at its address of this round, and starts it there.
    pub(super) async fn replace(
        &mut self,
        cluster: &mut Cluster,
        pod: usize,
        round: u8,
    ) -> Result<(), String> {
        cluster.terminate(pod).await?;
        self.addresses[pod] = address(pod, round);
        write_hosts(&self.hosts, &self.addresses)?;
        cluster.set_address(pod, self.addresses[pod]);
        cluster.restart(pod)
    }
}

fn write_hosts(path: &Path, addresses: &[Ipv4Addr; NODES]) -> Result<(), String> {
    let lines = addresses.iter().enumerate().map(|(pod, ip)| format!("{ip} {}", name(pod)));
    let hosts = lines.collect::<Vec<_>>().join("\n") + "\n";
    // The mount needs the same inode, and a reader must never find the file truncated.
    let file = OpenOptions::new().write(true).open(path);
    let written = file.and_then(|mut file| file.write_all(hosts.as_bytes()));
    written.map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns a pod's host name.
pub(super) fn name(pod: usize) -> String {
    format!("pod-{pod}.coracle.test")
}

/// Returns the file that is mounted on `/etc/hosts`.
pub(super) fn hosts_file(dir: &Path) -> PathBuf {
    dir.join("hosts")
}

/// Returns a pod's address in a round. All have the same length as text.
fn address(pod: usize, round: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 100 + round, 100 + pod as u8)
}
