//! Builds the test network and injects packet faults. Each node has a network namespace, another
//! one holds the bridge, and the clients use the harness's.

use std::net::Ipv4Addr;

use super::shell::{run, sh};

/// Directory of `ip netns` names. The harness mounts a private file system over it.
const NETNS_DIR: &str = "/run/netns";
/// The clients' address on the bridge.
const CLIENTS: &str = "10.99.0.100/24";

/// Direction of the dropped packets, relative to the node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Direction {
    Both,
    /// Incoming: the node can only send.
    In,
    /// Outgoing: the node can only receive.
    Out,
}

/// The test network. It is built once, and the kernel removes it with the namespaces.
#[derive(Clone, Copy)]
pub(crate) struct TestNet(());

impl TestNet {
    pub(crate) fn build(nodes: usize) -> Result<TestNet, String> {
        std::fs::create_dir_all(NETNS_DIR).map_err(|error| format!("{NETNS_DIR}: {error}"))?;
        sh(&format!("mount -t tmpfs -o size=64k coracle-jepsen {NETNS_DIR}"))?;
        sh("ip netns add bridge")?;
        sh("ip -n bridge link add bridge type bridge")?;
        sh("ip -n bridge link set bridge up")?;
        for at in 0..nodes {
            let (name, address) = (name(at), address(at));
            sh(&format!("ip netns add {name}"))?;
            add_veth(&name, &name)?;
            sh(&format!("ip -n {name} link set lo up"))?;
            sh(&format!("ip -n {name} address add {address}/24 dev eth0"))?;
            sh(&format!("ip -n {name} link set eth0 up"))?;
        }
        add_veth("clients", &std::process::id().to_string())?;
        sh("ip link set lo up")?;
        sh(&format!("ip address add {CLIENTS} dev eth0"))?;
        sh("ip link set eth0 up")?;
        Ok(TestNet(()))
    }

    /// Returns the command prefix that execs a program in a node's namespace.
    pub(crate) fn wrapper(&self, at: usize) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net={NETNS_DIR}/{}", name(at)), "--".to_owned()]
    }

    /// Partitions a node from `others`. Clients can still reach it.
    pub(crate) fn cut(
        &self,
        at: usize,
        others: &[usize],
        direction: Direction,
    ) -> Result<(), String> {
        self.filter(at, others, direction, "")
    }

    /// Drops `percent` percent of the packets between a node and `others`.
    pub(crate) fn lose(&self, at: usize, others: &[usize], percent: u32) -> Result<(), String> {
        let some = format!("-m statistic --mode random --probability 0.{percent:02}");
        self.filter(at, others, Direction::Both, &some)
    }

    /// Drops the packets of over `bytes` from `others` to a node, as a wrong MTU does.
    pub(crate) fn lose_large(&self, at: usize, others: &[usize], bytes: u32) -> Result<(), String> {
        self.filter(at, others, Direction::In, &format!("-m length ! --length 0:{bytes}"))
    }

    fn filter(
        &self,
        at: usize,
        others: &[usize],
        direction: Direction,
        which: &str,
    ) -> Result<(), String> {
        for other in others {
            let other = address(*other);
            if direction != Direction::Out {
                self.inside(at, &format!("iptables -w -A INPUT -s {other} {which} -j DROP"))?;
            }
            if direction != Direction::In {
                self.inside(at, &format!("iptables -w -A OUTPUT -d {other} {which} -j DROP"))?;
            }
        }
        Ok(())
    }

    /// Returns the number of packets dropped by a node's current filters.
    pub(crate) fn dropped(&self, at: usize) -> Result<u64, String> {
        let rules = self.inside(at, "iptables -w -n -v -x -L")?;
        Ok(dropped(&rules))
    }

    /// Limits a node's outgoing bandwidth to `kilobits` per second.
    pub(crate) fn slow(&self, at: usize, kilobits: u32) -> Result<(), String> {
        let rate = format!("rate {kilobits}kbit burst 8kb latency 300ms");
        self.inside(at, &format!("tc qdisc replace dev eth0 root tbf {rate}")).map(drop)
    }

    /// Limits a node's incoming bandwidth to `kilobits` per second, with a short queue; `None`
    /// lifts the limit.
    pub(crate) fn slow_inbound(&self, at: usize, kilobits: Option<u32>) -> Result<(), String> {
        let port = format!("dev {} root", name(at));
        let change = match kilobits {
            Some(rate) => format!("replace {port} tbf rate {rate}kbit burst 8kb latency 50ms"),
            None => format!("del {port}"),
        };
        sh(&format!("tc -n bridge qdisc {change}")).map(drop)
    }

    /// Returns how often the bandwidth limit delayed a packet.
    pub(crate) fn throttled(&self, at: usize) -> Result<u64, String> {
        let stats = self.inside(at, "tc -s qdisc show dev eth0")?;
        let count = stats.split("overlimits ").nth(1).and_then(|rest| rest.split(' ').next());
        Ok(count.and_then(|count| count.parse().ok()).unwrap_or_default())
    }

    /// Removes all network faults of a node.
    pub(crate) fn heal(&self, at: usize) -> Result<(), String> {
        self.inside(at, "iptables -w -F")?;
        // Fails if no limit was set.
        let _ = self.inside(at, "tc qdisc del dev eth0 root");
        Ok(())
    }

    fn inside(&self, at: usize, line: &str) -> Result<String, String> {
        let mut words = self.wrapper(at);
        words.extend(line.split_whitespace().map(str::to_owned));
        run(&words)
    }
}

/// Connects the bridge to a namespace, given by name or by the id of a process in it.
fn add_veth(port: &str, namespace: &str) -> Result<(), String> {
    let wire = format!("{port} type veth peer name eth0 netns {namespace}");
    sh(&format!("ip -n bridge link add {wire}"))?;
    sh(&format!("ip -n bridge link set {port} master bridge up")).map(drop)
}

fn name(at: usize) -> String {
    format!("n{}", at + 1)
}

/// Returns a node's address. Addresses ascend in node id order.
pub(crate) fn address(at: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, 0, at as u8 + 1)
}

/// Sums the packet counts of all DROP rules.
fn dropped(rules: &str) -> u64 {
    let count = |line: &str| {
        let mut words = line.split_whitespace();
        let packets = words.next()?.parse::<u64>().ok()?;
        (words.nth(1) == Some("DROP")).then_some(packets)
    };
    rules.lines().filter_map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_that_were_dropped_are_counted() {
        let rules = "Chain INPUT (policy ACCEPT 9 packets, 900 bytes)\n    pkts      bytes target\n\
             \x20      7      420 DROP       0    --  *      *       10.99.0.2            0.0.0.0/0\n\
             \x20      5      100 ACCEPT     0    --  *      *       10.99.0.3            0.0.0.0/0\n\
             \x20      4      100 DROP       0    --  *      *       0.0.0.0/0            10.99.0.2\n";
        assert_eq!(dropped(rules), 11);
    }
}
