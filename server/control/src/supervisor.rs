//! Makes a controller for each term in which this node leads the meta group, and runs its loops.
//!
//! It compares the term, and so notices a leadership that was lost and regained between two looks.
//! The loops of an ended term may finish their steps beside those of the next, as they would if
//! another node had taken over.

use std::sync::{Arc, Weak};

use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;

use crate::agent::RECONCILE_INTERVAL;
use crate::controller::Controller;
use crate::leadership::Term;
use crate::nodes::Nodes;
use crate::parts::ControlParts;

/// The owner of this node's controller.
pub(crate) struct Supervisor {
    parts: ControlParts,
    nodes: Arc<Nodes>,
    current: Mutex<Option<Arc<Controller>>>,
}

impl Supervisor {
    pub(crate) fn new(parts: ControlParts, nodes: Arc<Nodes>) -> Supervisor {
        Supervisor { parts, nodes, current: Mutex::default() }
    }

    /// Returns the controller if this node leads the meta group. A request thus finds it right
    /// after the election, and never finds that of an earlier term.
    pub(crate) fn controller(&self) -> Option<Arc<Controller>> {
        self.controller_of(|| Term::led_by(&self.parts.host))
    }

    /// Replaces the controller unless it is that of `term`, which is read under the lock.
    pub(crate) fn controller_of(
        &self,
        term: impl FnOnce() -> Option<Term>,
    ) -> Option<Arc<Controller>> {
        let mut current = self.current.lock();
        let term = term();
        if let Some(deposed) = current.take_if(|it| Some(it.term) != term) {
            deposed.ended.cancel();
            self.nodes.local.renew_observed();
        }
        if current.is_none() {
            *current = term.map(|term| Arc::new(Controller::new(&self.parts, &self.nodes, term)));
        }
        current.clone()
    }

    /// Runs the loops of each controller. Never returns.
    pub(crate) async fn run(&self) {
        let (mut running, mut latest) = (FuturesUnordered::new(), Weak::new());
        loop {
            let mut pause = std::pin::pin!(self.parts.host.next_round(RECONCILE_INTERVAL));
            loop {
                tokio::select! {
                    biased;
                    Some(()) = running.next(), if !running.is_empty() => {}
                    () = &mut pause => break,
                }
            }
            let Some(controller) = self.controller() else { continue };
            if !latest.ptr_eq(&Arc::downgrade(&controller)) {
                latest = Arc::downgrade(&controller);
                running.push(async move { run_loops(&controller).await }.boxed());
            }
        }
    }
}

/// Runs a controller's loops until its term has ended. They are independent, so a hung node or an
/// election in one does not delay the others.
pub(crate) async fn run_loops(controller: &Controller) {
    // A local command that is dropped stops half way, as in a change of voters that has just
    // deposed this node. So these loops end by themselves, after their steps in flight.
    let finishing = join_all([
        controller.distribute_map().boxed(),
        controller.reconcile_replicas().boxed(),
        controller.reconcile_leaders().boxed(),
        controller.reconcile_reshapes().boxed(),
    ]);
    // These may be dropped at any point, and some wait for hours.
    let others = join_all([
        controller.poll_nodes().boxed(),
        controller.reconcile_scale().boxed(),
        controller.remove_deleted_keyspaces().boxed(),
        controller.compare_in_turn().boxed(),
        controller.repeat_marks().boxed(),
        controller.watch_role().boxed(),
        controller.access.run().boxed(),
        controller.backup.run().boxed(),
    ]);
    let dropped = async {
        controller.ended.run_until_cancelled(others).await;
        // At once, before the next controller on this node sets them.
        controller.backup.clear_job_gauges();
        controller.standby.report(None, 0);
    };
    join(dropped, finishing).await;
}
