//! Tracks the open inbound connections from members: at most one per node and lane.
//!
//! A connection's requests are dispatched only until a newer connection replaces it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_raft::types::NodeId;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::frame::LinkError;
use super::message::Connection;

/// Gate through which a connection's requests pass until it is closed. It needs a lock, not just a
/// token: no request of an old connection may be dispatched after a newer connection starts.
pub(crate) struct Gate {
    start_count: u64,
    open: Mutex<bool>,
    pub(crate) closed: CancellationToken,
}

impl Gate {
    /// Runs `dispatch` if the gate is open, and keeps it open meanwhile.
    pub(crate) fn run_if_open(&self, dispatch: impl FnOnce()) -> Result<(), LinkError> {
        let open = self.open.lock();
        if !*open {
            return Err(LinkError::Replaced);
        }
        dispatch();
        Ok(())
    }

    fn close(&self) {
        *self.open.lock() = false;
        self.closed.cancel();
    }
}

/// Gates of all inbound member connections.
#[derive(Default)]
pub(crate) struct Gates(Mutex<BTreeMap<(NodeId, Connection), Arc<Gate>>>);

impl Gates {
    /// Registers a connection. An older one on the same lane is closed before this returns.
    pub(crate) fn register(
        &self,
        node: NodeId,
        lane: Connection,
        start_count: u64,
        stop: &CancellationToken,
    ) -> GateGuard<'_> {
        let gate =
            Arc::new(Gate { start_count, open: Mutex::new(true), closed: stop.child_token() });
        let replaced = self.0.lock().insert((node, lane), gate.clone());
        if let Some(replaced) = replaced {
            replaced.close();
        }
        GateGuard { gates: self, node, lane, gate }
    }

    /// Returns the lanes on which a node is connected.
    pub(crate) fn lanes_of(&self, node: NodeId) -> Vec<Connection> {
        let gates = self.0.lock();
        Connection::ALL.into_iter().filter(|lane| gates.contains_key(&(node, *lane))).collect()
    }

    /// Whether this start of a node is connected.
    pub(crate) fn is_connected(&self, node: NodeId, start_count: u64) -> bool {
        let gates = self.0.lock();
        let of_lane = |lane| gates.get(&(node, lane)).is_some_and(|g| g.start_count == start_count);
        Connection::ALL.into_iter().any(of_lane)
    }

    /// Closes the connections of a node's starts before `start_count`.
    pub(crate) fn close(&self, node: NodeId, start_count: u64) {
        let closing: Vec<_> = {
            let gates = self.0.lock();
            let of_lane = |lane| gates.get(&(node, lane)).cloned();
            let gates = Connection::ALL.into_iter().filter_map(of_lane);
            gates.filter(|gate| gate.start_count < start_count).collect()
        };
        // Release the map's lock first: closing waits for a dispatch in progress.
        for gate in closing {
            gate.close();
        }
    }
}

/// Registration of a connection, removed on drop.
pub(crate) struct GateGuard<'a> {
    gates: &'a Gates,
    node: NodeId,
    lane: Connection,
    pub(crate) gate: Arc<Gate>,
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        let mut gates = self.gates.0.lock();
        let key = (self.node, self.lane);
        if gates.get(&key).is_some_and(|gate| Arc::ptr_eq(gate, &self.gate)) {
            gates.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_connection_dispatches_nothing() {
        let (gates, stop) = (Gates::default(), CancellationToken::new());
        let register = |lane, start_count| gates.register(NodeId(2), lane, start_count, &stop);
        let older = register(Connection::Appends, 5);
        let other_lane = register(Connection::Control, 5);
        assert!(older.gate.run_if_open(|| {}).is_ok());
        let newer = register(Connection::Appends, 5);
        let late = older.gate.run_if_open(|| panic!("a late request was dispatched"));
        assert!(matches!(late, Err(LinkError::Replaced)) && older.gate.closed.is_cancelled());
        assert!(
            newer.gate.run_if_open(|| {}).is_ok() && other_lane.gate.run_if_open(|| {}).is_ok()
        );

        drop(older);
        assert_eq!(gates.lanes_of(NodeId(2)), [Connection::Control, Connection::Appends]);
        gates.close(NodeId(2), 5);
        assert!(newer.gate.run_if_open(|| {}).is_ok(), "the current start stays open");
        gates.close(NodeId(2), 6);
        assert!(newer.gate.closed.is_cancelled() && other_lane.gate.closed.is_cancelled());
        drop((newer, other_lane));
        assert!(gates.lanes_of(NodeId(2)).is_empty());
    }
}
