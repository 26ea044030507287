//! Divides the machines of a run into sites, and starts, stops and connects to each.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use coracle_client::{Builder, Client};
use coracle_jepsen_check::rng;
use coracle_proto::v1;
use coracle_storage_env::fs::faulty::{Loss, SeededRng};

use crate::cluster::SimCluster;
use crate::cluster::net::Down;
use crate::disaster::{eventually, text};

/// Call timeout: longer than a failover.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Nodes that take themselves for one cluster. A recovery divides a site into two.
#[derive(Clone)]
pub(super) struct Site {
    /// Its name in the trace, and the host of its clients.
    pub(super) name: String,
    pub(super) machines: Vec<usize>,
    /// The cluster's id; empty before `init`.
    pub(super) id: String,
    /// The backup that it writes, or that it follows as a standby.
    pub(super) url: String,
}

/// The machines of all sites.
pub(super) struct Sites<'a> {
    pub(super) cluster: &'a SimCluster,
    /// The number of machines that sites have taken.
    taken: Cell<usize>,
    named: Cell<usize>,
    /// Seeds the clients. Two with one seed would share their request ids.
    rng: RefCell<SeededRng>,
}

impl<'a> Sites<'a> {
    pub(super) fn new(cluster: &'a SimCluster, seed: u64) -> Sites<'a> {
        let rng = RefCell::new(rng::of(seed, "sites"));
        Sites { cluster, taken: Cell::new(0), named: Cell::new(0), rng }
    }

    /// Starts a site of empty nodes.
    pub(super) async fn start(&self, nodes: usize, url: &str) -> Result<Site, String> {
        let (machines, id, url) = (Vec::new(), String::new(), url.to_owned());
        let mut site = Site { name: self.name(), machines, id, url };
        self.grow(&mut site, nodes).await?;
        Ok(site)
    }

    /// Starts empty nodes that join a site, until it has `nodes`.
    pub(super) async fn grow(&self, site: &mut Site, nodes: usize) -> Result<(), String> {
        let first = self.taken.get();
        self.taken.set(first + nodes - site.machines.len());
        site.machines.extend(first..self.taken.get());
        let join: Vec<_> = site.machines.iter().map(|at| self.cluster.peer_address(*at)).collect();
        for at in first..self.taken.get() {
            self.cluster.set(at, "cluster.join", join.join(","));
            self.cluster.set(at, "node.zone", format!("z{at}"));
            self.cluster.boot(at).await?;
        }
        Ok(())
    }

    /// Returns a site whose new machines have copies of the disks of `machines`. None runs yet.
    pub(super) fn copy(&self, site: &Site, machines: &[usize]) -> Site {
        let first = self.taken.replace(self.taken.get() + machines.len());
        let copies = first..self.taken.get();
        let join: Vec<_> = copies.clone().map(|at| self.cluster.peer_address(at)).collect();
        for (at, original) in copies.clone().zip(machines) {
            self.cluster.replace_files(at, self.cluster.files(*original).fork());
            self.cluster.set(at, "cluster.join", join.join(","));
            self.cluster.set(at, "node.zone", format!("z{original}"));
        }
        self.part(site, copies.collect())
    }

    /// Returns a new site with some of the machines of another.
    pub(super) fn part(&self, site: &Site, machines: Vec<usize>) -> Site {
        Site { name: self.name(), machines, ..site.clone() }
    }

    fn name(&self) -> String {
        self.named.set(self.named.get() + 1);
        format!("site-{}", self.named.get())
    }

    /// Kills the nodes that run, with the loss of all unsynced writes.
    pub(super) fn crash(&self, machines: &[usize]) {
        for at in machines.iter().filter(|at| self.cluster.node(**at).is_some()) {
            self.cluster.crash(*at, Down::Process, Loss::All);
        }
    }

    /// Starts the nodes that are down.
    pub(super) async fn boot(&self, machines: &[usize]) -> Result<(), String> {
        for at in machines {
            if self.cluster.node(*at).is_none() {
                self.cluster.boot(*at).await?;
            }
        }
        Ok(())
    }

    /// Returns whether a node of a site runs.
    pub(super) fn runs(&self, site: &Site) -> bool {
        site.machines.iter().any(|at| self.cluster.node(*at).is_some())
    }

    /// Cuts a site and its clients off from all other machines, and from `hosts`, for good.
    pub(super) fn isolate(&self, site: &Site, hosts: [&str; 2]) {
        let others = (0..self.cluster.len()).filter(|at| !site.machines.contains(at));
        let others = others.map(|at| self.cluster.name(at)).chain(hosts.map(str::to_owned));
        for other in others {
            let own = site.machines.iter().map(|at| self.cluster.name(*at));
            for own in own.chain([site.name.clone()]) {
                self.cluster.net.block(&own, &other);
                self.cluster.net.block(&other, &own);
            }
        }
    }

    /// Formats a site's addresses as `--endpoints` takes them.
    pub(super) fn endpoints(&self, site: &Site) -> String {
        let addresses = site.machines.iter().map(|at| self.cluster.client_address(*at));
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Returns an application's client, which uses the site only while it is a primary.
    pub(super) fn client(&self, site: &Site) -> Result<Client, String> {
        self.builder(site).connect_lazy().map_err(text)
    }

    /// Returns a client that uses a site in any role.
    pub(super) fn inspector(&self, site: &Site) -> Result<Client, String> {
        self.builder(site).any_role().connect_lazy().map_err(text)
    }

    /// Returns a site's role and record.
    pub(super) async fn state(&self, site: &Site) -> Result<v1::StandbyState, String> {
        let admin = self.inspector(site)?.admin();
        eventually("a cluster names its role", async || admin.standby().await.map_err(text)).await
    }

    fn builder(&self, site: &Site) -> Builder {
        Client::builder()
            .seeds(site.machines.iter().map(|at| self.cluster.client_address(*at)))
            .name(site.name.as_str())
            .net(self.cluster.net.host(&site.name))
            .seed(self.rng.borrow_mut().next_u64())
            .operation_timeout(CALL_TIMEOUT)
    }
}
