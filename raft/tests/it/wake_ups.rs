//! Counts the polls of a group's tasks. Catches a task that wakes for every entry or tick without
//! need, as one of openraft's may after an upgrade.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use coracle_raft::gate::{self, Gate};
use coracle_raft::types::NodeId;
use coracle_storage_env::exec::{Exec, Job, Task, Wake, WorkerStep};
use coracle_storage_env::testing::VirtualExec;
use tokio::time::sleep;

use crate::learners::{soon, until};
use crate::slow_nodes::{Direct, Hosts};
use crate::virtual_host::{put_request, start_replica};

/// Polls of three nodes with one group in an idle second, and for a lone put. One more poll per
/// entry on each follower exceeds the second limit.
const IDLE_POLLS_MAX: u64 = 230;
const PUT_POLLS_MAX: u64 = 32;

/// An executor whose tasks pass a gate before each poll.
struct GatedExec(VirtualExec, Gate);

impl Exec for GatedExec {
    fn worker(&self, name: &str, step: WorkerStep) -> Wake {
        self.0.worker(name, step)
    }

    fn blocking(&self, job: Job) {
        self.0.blocking(job);
    }

    fn spawn(&self, name: &'static str, task: Task) {
        self.0.spawn(name, Box::pin(gate::behind(self.1.clone(), task)));
    }
}

#[tokio::test(start_paused = true)]
async fn idle_group_and_lone_put_wake_few_tasks() {
    let polls = Arc::new(AtomicU64::new(0));
    let counted = polls.clone();
    let gate: Gate = Arc::new(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(())
    });
    let (hosts, mut groups) = (Hosts::default(), Vec::new());
    for id in (1..=3).map(NodeId) {
        let exec = GatedExec(VirtualExec::with_fast_disk(), gate.clone());
        let transport = Arc::new(Direct { from: id, hosts: hosts.clone() });
        let (host, group) = gate::behind(gate.clone(), start_replica(id, exec, transport)).await;
        hosts.lock().insert(id, host);
        groups.push(group);
    }
    groups[0].initialize((1..=3).map(|id| (id, NodeId(id))).collect()).await.expect("a new group");
    until("the group starts", || groups.iter().all(|it| it.descriptor().is_some())).await;

    polls.store(0, Ordering::Relaxed);
    sleep(Duration::from_secs(10)).await;
    let idle = polls.swap(0, Ordering::Relaxed) / 10;
    for sequence in 1..=100 {
        groups[0].write(put_request(sequence), soon()).await.expect("a healthy group");
    }
    let put = polls.load(Ordering::Relaxed) / 100;
    assert!(idle <= IDLE_POLLS_MAX && put <= PUT_POLLS_MAX, "idle: {idle}, put: {put}");
}
