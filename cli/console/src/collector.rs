//! Asks the nodes for their status and activity, once for all views and tabs.
//!
//! A round begins only when a view needs one, so a console without a visible tab sends nothing.
//! Each node is asked separately, and a silent one delays no other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_cli_base::pinned::Pinned;
use coracle_cli_base::survey::{NodeAnswers, Topic, is_refusal};
use coracle_client::NodeId;
use coracle_proto::v1::NodeStatusResponse;
use futures_util::future::select_all;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::reports::{self, ShardLag};

/// Time between two rounds, and in a cluster beyond either size.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_LARGE: Duration = Duration::from_secs(5);
const SMALL_NODES_MAX: usize = 10;
const SMALL_SHARDS_MAX: usize = 256;

/// Wait for a round's answers. After it, a slow node's previous answer is used.
const ROUND_WAIT: Duration = Duration::from_millis(250);
/// The same wait when there are no previous answers, which still lets the page draw within 2 s.
const FIRST_WAIT: Duration = Duration::from_millis(1_200);
/// Rounds left out after which the answers are too old to show.
const RESTED_AFTER: u32 = 4;
/// Requests for the first map, and the time between them. Each begins at a random node, and a
/// silent one would otherwise keep the page empty until its timeout.
const FIRST_MAP_TRIES: u32 = 4;
const FIRST_MAP_PAUSE: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(10);

/// The gatherer of the answers that commands find in [`Pinned`].
pub(crate) struct Collector {
    pub(crate) pinned: Arc<Pinned>,
    /// When the latest round began, and until when views wait for it.
    round: Cell<Option<(Instant, Instant)>>,
    /// The nodes whose answer is outstanding. `None` stands for the shard map.
    asking: RefCell<BTreeSet<Option<NodeId>>>,
    /// Those that refused the caller. Asking again would only fill the audit log.
    refused: RefCell<BTreeSet<Option<NodeId>>>,
    tasks: RefCell<JoinSet<()>>,
}

impl Collector {
    pub(crate) fn new(pinned: Arc<Pinned>) -> Rc<Collector> {
        Rc::new(Collector {
            pinned,
            round: Cell::default(),
            asking: RefCell::default(),
            refused: RefCell::default(),
            tasks: RefCell::default(),
        })
    }

    /// Returns the time between two rounds.
    pub(crate) fn interval(&self) -> Duration {
        let shards = self.pinned.answers().maps().map_or(0, |(map, _)| map.shards.len());
        // The map also lists the meta group.
        let is_large = self.members().len() > SMALL_NODES_MAX || shards > SMALL_SHARDS_MAX + 1;
        if is_large { INTERVAL_LARGE } else { INTERVAL }
    }

    /// Returns the nodes that have not left, with their addresses.
    pub(crate) fn members(&self) -> Vec<(NodeId, String)> {
        let answers = self.pinned.answers();
        let nodes = answers.maps().into_iter().flat_map(|(map, _)| &map.nodes);
        let members = nodes.filter(|node| !node.state.has_left());
        members.map(|node| (node.id, node.address.clone())).collect()
    }

    /// Returns the members that sent their status, those connected to most peers first. Among
    /// equals the controller is first, because only it knows some problems.
    pub(crate) fn answering(&self) -> Vec<(NodeId, String)> {
        let mut members = self.members();
        let answers = self.pinned.answers();
        let peers = |id: &NodeId| -> Option<(usize, bool)> {
            let status = status(answers.nodes.get(id)?)?;
            let controls = status.groups.iter().any(|it| it.shard == 0 && it.role == "leader");
            Some((status.peers.iter().filter(|peer| peer.connected).count(), controls))
        };
        members.retain(|(id, _)| peers(id).is_some());
        members.sort_by_key(|(id, _)| std::cmp::Reverse(peers(id)));
        members
    }

    /// Lets the next round ask the nodes that refused.
    pub(crate) fn forget_refusals(&self) {
        self.refused.borrow_mut().clear();
    }

    /// Begins a round if one is due, and waits briefly for its answers.
    pub(crate) async fn refresh(self: &Rc<Self>) {
        let (now, interval) = (Instant::now(), self.interval());
        let age = self.round.get().map(|(began, _)| now - began);
        // A page that polls at the interval is sometimes a little early.
        if age.is_none_or(|age| age >= interval.mul_f64(0.8)) {
            let has_rested = age.is_none_or(|age| age > interval * RESTED_AFTER);
            if has_rested {
                let refused = self.refused.borrow();
                self.pinned.answers().nodes.retain(|id, _| refused.contains(&Some(*id)));
            }
            self.round.set(Some((now, now + if has_rested { FIRST_WAIT } else { ROUND_WAIT })));
            self.spawn(None, self.clone().ask_map());
            self.ask_members(|_| true);
        }
        let until = self.round.get().map_or(now, |(_, until)| until);
        while !self.asking.borrow().is_empty() && Instant::now() < until {
            sleep(POLL).await;
        }
    }

    /// Describes whether each member answers, and when its peers last heard it.
    pub(crate) fn contacts(&self) -> Vec<Value> {
        let members = self.members();
        let answers = self.pinned.answers();
        let silences = reports::silences_ms(answers.nodes.values().filter_map(status));
        let describe = |(id, _): &(NodeId, String)| {
            let state = match answers.nodes.get(id).map(|it| &it.status) {
                None => "pending",
                Some(Some(Ok(_))) => "up",
                Some(Some(Err(error))) if is_refusal(error) => "refused",
                Some(_) => "down",
            };
            json!({"id": id.0, "state": state, "silentMs": silences.get(&id.0)})
        };
        members.iter().map(describe).collect()
    }

    /// Returns how far each replica is behind its leader.
    pub(crate) fn lags(&self) -> Vec<ShardLag> {
        reports::lags(self.pinned.answers().nodes.values().filter_map(status))
    }

    fn ask_members(self: &Rc<Self>, select: impl Fn(NodeId) -> bool) {
        for (id, address) in self.members().into_iter().filter(|(id, _)| select(*id)) {
            self.spawn(Some(id), self.clone().ask_node(id, address));
        }
    }

    /// Runs a question, unless the same one is outstanding or was refused.
    fn spawn(&self, whom: Option<NodeId>, question: impl Future<Output = ()> + 'static) {
        if !self.refused.borrow().contains(&whom) && self.asking.borrow_mut().insert(whom) {
            let mut tasks = self.tasks.borrow_mut();
            while tasks.try_join_next().is_some() {}
            tasks.spawn_local(question);
        }
    }

    fn answered(&self, whom: Option<NodeId>, was_refused: bool) {
        self.asking.borrow_mut().remove(&whom);
        if was_refused {
            self.refused.borrow_mut().insert(whom);
        }
    }

    async fn ask_map(self: Rc<Self>) {
        let admin = &self.pinned.client.admin().diagnosis();
        let tries = if self.members().is_empty() { FIRST_MAP_TRIES } else { 1 };
        let ask = |earlier: u32| async move {
            sleep(FIRST_MAP_PAUSE * earlier).await;
            admin.map_with_wire().await
        };
        let maps = select_all((0..tries).map(ask).map(Box::pin)).await.0;
        let was_refused = maps.as_ref().is_err_and(is_refusal);
        let known: BTreeSet<NodeId> = self.members().into_iter().map(|(id, _)| id).collect();
        let mut answers = self.pinned.answers();
        // The last map still shows which nodes are silent. A lagging node may send an older one.
        let keeps = match (answers.maps(), &maps) {
            (Ok((old, _)), Ok((new, _))) => {
                old.cluster_id == new.cluster_id && old.epoch > new.epoch
            }
            (Ok(_), Err(_)) => !was_refused,
            (Err(_), _) => false,
        };
        if !keeps {
            answers.maps = Some(maps);
        }
        drop(answers);
        let members: BTreeSet<NodeId> = self.members().into_iter().map(|(id, _)| id).collect();
        self.pinned.answers().nodes.retain(|id, _| members.contains(id));
        self.ask_members(|id| !known.contains(&id));
        self.answered(None, was_refused);
    }

    async fn ask_node(self: Rc<Self>, id: NodeId, address: String) {
        let admin = self.pinned.client.admin().diagnosis();
        let cluster_id = self.pinned.answers().maps().map(|(map, _)| map.cluster_id.clone());
        let cluster_id = cluster_id.unwrap_or_default();
        let mut now = NodeAnswers::ask(&admin, &cluster_id, id, &address, Topic::Activity).await;
        let was_refused = matches!(&now.status, Some(Err(error)) if is_refusal(error));
        let mut answers = self.pinned.answers();
        now.earlier_activity = answers.nodes.remove(&id).and_then(|before| before.activity?.ok());
        answers.nodes.insert(id, now);
        self.answered(Some(id), was_refused);
    }
}

fn status(answers: &NodeAnswers) -> Option<&NodeStatusResponse> {
    answers.status.as_ref()?.as_ref().ok()
}
