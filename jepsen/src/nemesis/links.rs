//! Injects network faults: two-way and one-way partitions, slow links and connection resets.

use coracle_jepsen_check::situation::Situation;
use tokio::time::Instant;

use super::{Fault, Injector};

impl Injector<'_> {
    /// Cuts and heals links until `end`.
    pub(super) async fn cut_links(&self, end: Instant) {
        if !self.mix.has(Fault::Partitions) {
            return;
        }
        while self.pause(500, 4_000, end).await {
            let nodes = self.names();
            let mut isolated_leader = None;
            match self.below(8) {
                0..=2 => {
                    let at = self.some_leader();
                    let led = self.led_by(at);
                    isolated_leader = self.isolate(at, "leader isolated").then_some((at, led));
                }
                3 => {
                    self.isolate(self.any_node(), "node isolated");
                }
                4..=5 => self.split(),
                6 => {
                    let (target, other) = (self.some_leader(), self.any_node());
                    self.count("one-way cut");
                    self.trace.event(format_args!("inbound traffic to n{} is blocked", target + 1));
                    for from in nodes.iter().filter(|name| **name != nodes[target]) {
                        if other == target || *from == nodes[other] {
                            self.cluster.net.block(from, &nodes[target]);
                        }
                    }
                }
                _ => {
                    let (one, other) = (self.some_leader(), self.any_node());
                    self.count("partial cut");
                    self.cut(&nodes[one], &nodes[other]);
                }
            }
            self.pause(200, 5_000, end).await;
            if isolated_leader.is_some_and(|(at, led)| self.is_replaced(at, &led)) {
                self.cluster.failpoints.coverage.record(Situation::CutOffLeaderIsReplaced);
            }
            self.trace.event(format_args!("links are healed"));
            self.cluster.net.heal();
        }
    }

    pub(super) fn cut(&self, one: &str, other: &str) {
        self.trace.event(format_args!("{one} and {other} are cut off from each other"));
        self.cluster.net.block(one, other);
        self.cluster.net.block(other, one);
    }

    /// Isolates a node from its peers, and half of the time from clients too. Returns whether
    /// clients still reach it.
    fn isolate(&self, at: usize, kind: &'static str) -> bool {
        self.count(kind);
        let nodes = self.names();
        let mut others: Vec<String> = nodes.clone();
        let clients_reach = !self.one_in(2);
        if !clients_reach {
            others.extend(self.clients.iter().cloned());
        }
        for other in others.iter().filter(|other| **other != nodes[at]) {
            self.cut(&nodes[at], other);
        }
        clients_reach
    }

    /// Partitions nodes and clients into two random sides.
    fn split(&self) {
        self.count("split in two");
        let mut hosts = self.names();
        hosts.extend(self.clients.iter().cloned());
        let sides: Vec<bool> = hosts.iter().map(|_| self.one_in(2)).collect();
        for (one, left) in hosts.iter().zip(&sides) {
            for (other, right) in hosts.iter().zip(&sides) {
                if *left && !*right {
                    self.cut(one, other);
                }
            }
        }
    }

    /// Resets connections and slows links until `end`.
    pub(super) async fn degrade_links(&self, end: Instant) {
        if !self.mix.has(Fault::FlakyLinks) {
            return;
        }
        while self.pause(500, 3_000, end).await {
            let mut hosts = self.names();
            hosts.extend(self.clients.iter().cloned());
            let one = self.cluster.name(self.any_node());
            let other = hosts[self.below(hosts.len() as u64) as usize].clone();
            if self.one_in(2) {
                self.count("connections reset");
                self.trace.event(format_args!("connections of {one} and {other} are reset"));
                self.cluster.net.reset(&one, &other);
                continue;
            }
            let slowdown = [3, 10, 40][self.below(3) as usize];
            self.count("slow link");
            self.trace
                .event(format_args!("the link from {one} to {other} is {slowdown} times slower"));
            self.cluster.net.slow(&one, &other, slowdown);
            self.pause(200, 3_000, end).await;
            self.cluster.net.slow(&one, &other, 1);
        }
    }
}
