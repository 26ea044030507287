//! Runs scenarios that combine faults with worst-case timing. By chance they would coincide once in
//! thousands of runs.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_raft::types::{Role, ShardId};
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::Instant;

use super::{Fault, Injector, TARGET_SHARDS};
use crate::cluster::net::Down;

/// Maximum wait for an acknowledged write to trigger the power loss.
const ACK_WAIT: Duration = Duration::from_millis(500);
/// Maximum wait for a joint configuration.
const JOINT_WAIT: Duration = Duration::from_secs(3);

impl Injector<'_> {
    /// Runs scenarios until `end`.
    pub(super) async fn run_scenarios(&self, end: Instant) {
        if !self.mix.has(Fault::Scenes) {
            return;
        }
        while self.pause(500, 4_000, end).await {
            match self.below(12) {
                0..=2 => self.lose_power_after_ack(end).await,
                3 if self.mix.has(Fault::Moves) => self.crash_in_joint_config(end).await,
                4..=6 if self.mix.has(Fault::Reshapes) => {
                    self.drop_responses_in_reshape(end).await;
                }
                7..=8 => self.transfer_to_lagging_follower(end).await,
                _ => self.read_from_a_deposed_leader(end).await,
            }
        }
    }

    /// Cuts the power of all nodes or a majority just after a write is acknowledged, which must
    /// therefore be durable. Restarts the nodes one by one.
    async fn lose_power_after_ack(&self, end: Instant) {
        let shard = 1 + self.below(4);
        let began = Instant::now();
        let coverage = &self.cluster.failpoints.coverage;
        while coverage.last_ack(shard).is_none_or(|acked_at| acked_at < began) {
            if began.elapsed() > ACK_WAIT || Instant::now() >= end {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let mut victims: Vec<usize> = (0..self.cluster.len()).collect();
        if self.one_in(2) {
            let leader = self.monitor.borrow().leader(shard);
            while victims.len() > self.cluster.len() / 2 + 1 {
                let at = self.below(victims.len() as u64) as usize;
                if Some(victims[at]) != leader {
                    victims.remove(at);
                }
            }
        }
        victims.retain(|at| self.claim(*at));
        if victims.is_empty() {
            return;
        }
        self.count("power lost after an acknowledgement");
        for at in &victims {
            self.cluster.crash(*at, Down::Power, Loss::All);
        }
        while !victims.is_empty() {
            let at = victims.remove(self.below(victims.len() as u64) as usize);
            self.pause(0, 1_200, end).await;
            self.restart(at, false).await;
            self.claimed.borrow_mut().remove(&at);
        }
    }

    /// Kills a leader while its group is in a joint configuration.
    async fn crash_in_joint_config(&self, end: Instant) {
        let deadline = end.min(Instant::now() + JOINT_WAIT);
        while Instant::now() < deadline {
            let is_joint = |(shard, leader): &(u64, usize)| {
                let host = self.cluster.node(*leader).and_then(|node| node.host());
                let group = host.and_then(|host| host.group(ShardId(*shard)));
                group.is_some_and(|group| group.leads() && group.status().joint)
            };
            let leaders = (0..TARGET_SHARDS)
                .filter_map(|shard| Some((shard, self.monitor.borrow().leader(shard)?)))
                .find(is_joint);
            if let Some((_, at)) = leaders {
                if !self.claim(at) {
                    return;
                }
                self.count("leader killed in a joint configuration");
                self.cluster.crash(at, Down::Process, Loss::Nothing);
                self.pause(200, 2_000, end).await;
                self.restart(at, false).await;
                self.claimed.borrow_mut().remove(&at);
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Partitions a leader from all peers but one voter, so that the others campaign without
    /// success. Then restarts that voter within its lease and cuts it off from the leader. A new
    /// leader takes writes while clients on the old leader's side keep reading there.
    async fn read_from_a_deposed_leader(&self, end: Instant) {
        let shard = self.below(4);
        let Some(leader) = self.monitor.borrow().leader(shard) else { return };
        let voters = self.other_voters(leader, shard);
        if voters.is_empty() {
            return;
        }
        let last_voter = voters[self.below(voters.len() as u64) as usize];
        if !self.claim(last_voter) {
            return;
        }
        self.count("deposed leader read");
        let names = self.names();
        let others =
            names.iter().filter(|name| **name != names[leader] && **name != names[last_voter]);
        others.for_each(|other| self.cut(&names[leader], other));
        self.pause(800, 3_000, end).await;
        self.cut(&names[leader], &names[last_voter]);
        for (number, client) in (1..).zip(&self.clients) {
            let only_reads = number == self.clients.len();
            if !only_reads && self.one_in(2) {
                self.cut(client, &names[leader]);
            } else {
                let others = names.iter().filter(|name| **name != names[leader]);
                others.for_each(|other| self.cut(client, other));
            }
        }
        self.cluster.crash(last_voter, Down::Process, Loss::Nothing);
        self.restart(last_voter, false).await;
        self.claimed.borrow_mut().remove(&last_voter);
        self.pause(500, 4_000, end).await;
        self.trace.event(format_args!("links are healed"));
        self.cluster.net.heal();
    }

    /// Returns the machines of a group's other voters, according to its leader.
    pub(super) fn other_voters(&self, leader: usize, shard: u64) -> Vec<usize> {
        let id = |at: usize| Some(self.cluster.node(at)?.status().node?.id);
        let machines: BTreeMap<u64, usize> =
            (0..self.cluster.len()).filter_map(|at| Some((id(at)?, at))).collect();
        let host = self.cluster.node(leader).and_then(|node| node.host());
        let group = host.and_then(|host| host.group(ShardId(shard)));
        let members = group.map(|group| group.status().members).unwrap_or_default();
        let voters = members.values().filter(|member| member.role == Role::Voter);
        let at = voters.filter_map(|member| machines.get(&member.node.0).copied());
        at.filter(|at| *at != leader).collect()
    }
}
