//! Lets the console watch a running demo and send it commands.

use std::sync::Arc;

use coracle_cli_base::failure::{Exit, Failure};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};

use super::ledger::{Failover, Ledger};
use super::screen::Command;

/// Commands that wait while one runs, enough for quick clicks. Further ones are refused.
const ORDERS_MAX: usize = 4;

/// A command, and where its result goes.
pub(super) type Order = (Command, oneshot::Sender<Result<(), Failure>>);

/// The console's handle on a demo.
#[derive(Clone)]
pub struct Remote {
    /// The client addresses of the first nodes.
    pub endpoints: Vec<String>,
    ledger: Arc<Ledger>,
    board: watch::Receiver<Board>,
    orders: mpsc::Sender<Order>,
}

/// What the commands so far have done.
#[derive(Default)]
pub(super) struct Board {
    pub(super) nodes: Vec<NodeView>,
    pub(super) has_hot_key: bool,
    /// The kind of the fault whose failover the ledger times.
    pub(super) last_fault: &'static str,
}

#[derive(Serialize)]
pub(super) struct NodeView {
    pub(super) id: u64,
    pub(super) zone: String,
    pub(super) state: &'static str,
}

impl Remote {
    pub(super) fn new(
        endpoints: Vec<String>,
        ledger: Arc<Ledger>,
        board: watch::Receiver<Board>,
    ) -> (Remote, mpsc::Receiver<Order>) {
        let (orders, received) = mpsc::channel(ORDERS_MAX);
        (Remote { endpoints, ledger, board, orders }, received)
    }

    /// Runs a command, after those that came before it.
    pub async fn send(&self, command: Command) -> Result<(), Failure> {
        let (done, result) = oneshot::channel();
        if self.orders.try_send((command, done)).is_err() {
            return Err(Failure::new(Exit::Overloaded, "the demo is busy with earlier commands"));
        }
        result.await.unwrap_or_else(|_| Err(Failure::failed("the demo has ended")))
    }

    /// Returns whether a node is killed, paused or isolated.
    pub fn has_fault(&self) -> bool {
        self.board.borrow().nodes.iter().any(|node| node.state != "running")
    }

    /// Returns the nodes, the ledger's counts and the course of the last fault.
    pub fn state(&self) -> Value {
        let (board, read_back) = (self.board.borrow(), self.ledger.read_back());
        let fault = self.ledger.failover().map(|failover| {
            json!({
                "kind": board.last_fault,
                "node": failover.victim.0,
                "agoMs": failover.killed_at.elapsed().as_millis() as u64,
                "shards": shards(&failover),
                "keysReadBack": read_back.read,
                "keysLeft": read_back.left,
            })
        });
        json!({
            "nodes": board.nodes,
            "hotKey": board.has_hot_key,
            "acknowledged": self.ledger.acknowledgements(),
            "lost": read_back.lost,
            "fault": fault,
        })
    }
}

fn shards(failover: &Failover) -> Vec<Value> {
    let shards = failover.led.iter().map(|shard| {
        let resumed_ms = failover.first_writes.get(shard).map(|after| after.as_millis() as u64);
        json!({"shard": shard.0, "resumedMs": resumed_ms})
    });
    shards.collect()
}
