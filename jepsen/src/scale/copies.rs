//! Changes the records, lets copies of any age catch up, and compares them with the records.
//!
//! Messages and answers get lost, clients ask any node, and controllers change. No copy depends on
//! the number of others, so a sample stands for all nodes and clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::shard_map::{MarkedMap, NodeId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_server_planner::record_set::RecordSet;
use coracle_storage_env::fs::faulty::SeededRng;
use prost::Message;

use super::{Defect, records};

/// Nodes with a copy, and as many clients.
const SAMPLE: usize = 6;
/// Bytes around a delta: its field in the response, and gRPC's prefix.
const FRAMING_BYTES: usize = 8;

/// What was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) deltas: u64,
    pub(super) whole_maps: u64,
    pub(super) whole_bytes: usize,
    /// The largest message for one move, split or merge.
    pub(super) shard_bytes: usize,
    /// The largest message for one election.
    pub(super) leader_bytes: usize,
}

/// The records and their copies.
pub(super) struct Copies {
    pub(super) counts: Counts,
    records: RecordSet,
    /// The numbers of nodes and of entries for shards at the start.
    size: (u64, usize),
    /// The recorded map of each epoch.
    recorded: BTreeMap<u64, v1::ShardMap>,
    controller: MarkedMap,
    /// Each node's copy, and the epoch that the controller knows it to have.
    nodes: Vec<(MarkedMap, u64)>,
    clients: Vec<Arc<ShardMap>>,
    defect: Option<Defect>,
    rng: SeededRng,
}

impl Copies {
    pub(super) fn new(
        records: RecordSet,
        seed: u64,
        defect: Option<Defect>,
    ) -> Result<Copies, String> {
        let map = Arc::new(ShardMap::from_proto(&records.map).map_err(|why| why.to_string())?);
        let controller = MarkedMap::new(map.clone());
        Ok(Copies {
            counts: Counts { whole_bytes: controller.whole_bytes(), ..Counts::default() },
            size: (records.map.nodes.len() as u64, records.map.shards.len()),
            recorded: [(records.map.epoch, map.to_proto())].into(),
            nodes: (0..SAMPLE).map(|_| (MarkedMap::new(map.clone()), map.epoch().0)).collect(),
            clients: vec![map; SAMPLE],
            rng: SeededRng::new(seed),
            controller,
            records,
            defect,
        })
    }

    /// Makes `changes` changes. The error describes the first violation.
    pub(super) fn run(&mut self, changes: u64) -> Result<(), String> {
        for _ in 0..changes {
            self.change()?;
            self.elect()?;
            if self.rng.one_in(15) {
                // A new controller that has just started knows no earlier map.
                self.controller = MarkedMap::new(self.controller.map().clone());
            }
            self.distribute(true)?;
        }
        self.distribute(false)?;
        let epoch = self.records.map.epoch;
        match self.clients.iter().all(|map| map.epoch().0 == epoch) {
            true => Ok(()),
            false => {
                Err(format!("a client has not reached epoch {epoch}, though nothing was lost"))
            }
        }
    }

    fn change(&mut self) -> Result<(), String> {
        let (records, rng, (nodes, shards)) = (&mut self.records, &mut self.rng, self.size);
        let kind = rng.below(8);
        match kind {
            0 => records::add_or_remove_node(records, nodes),
            1..=3 if records.map.shards.len() < shards => records::split(records, rng),
            1..=3 => records::merge(records, rng),
            _ => records::move_voter(records, nodes, rng),
        }
        records.begin_epoch().map_err(|why| why.to_string())?;
        let map = ShardMap::from_proto(&records.map).map_err(|why| why.to_string())?;
        self.recorded.insert(map.epoch().0, map.to_proto());
        let bytes = self.advance(merged(self.controller.map(), map)?)?.encoded_len();
        if kind != 0 {
            self.counts.shard_bytes = self.counts.shard_bytes.max(bytes + FRAMING_BYTES);
        }
        Ok(())
    }

    fn elect(&mut self) -> Result<(), String> {
        let shards = &self.records.map.shards;
        let shard = &shards[self.rng.below(shards.len() as u64) as usize];
        let (id, node, term) = (shard.id, shard.replicas[0].node, self.records.map.epoch);
        let mut map = ShardMap::clone(self.controller.map());
        map.learn_leader(ShardId(id), NodeId(node), term);
        let delta = self.advance(map)?;
        if !delta.all_leaders().any(|it| (it.shard, it.node, it.term) == (id, node, term)) {
            return Err(format!("the delta omits that n{node} leads s{id} in term {term}"));
        }
        let bytes = delta.encoded_len() + FRAMING_BYTES;
        self.counts.leader_bytes = self.counts.leader_bytes.max(bytes);
        Ok(())
    }

    /// Gives the controller its next map. Returns the delta for a watcher that had the last one.
    fn advance(&mut self, map: ShardMap) -> Result<v1::MapDelta, String> {
        let last = self.controller.change();
        self.controller = self.controller.next(Arc::new(map));
        let delta = self.controller.since_change(last);
        delta.ok_or_else(|| "a watcher that missed nothing would get the whole map".to_owned())
    }

    /// Lets the controller send to each node, and each client ask some node.
    fn distribute(&mut self, is_lossy: bool) -> Result<(), String> {
        for at in 0..SAMPLE {
            if is_lossy && self.rng.one_in(2) {
                continue;
            }
            let (copy, acked) = &self.nodes[at];
            let sent =
                answer(&self.controller, (copy.map(), *acked), self.defect, &mut self.counts);
            let copy = copy.next(self.receive(copy.map(), sent)?);
            let is_acked = !(is_lossy && self.rng.one_in(4));
            self.nodes[at].1 = if is_acked { copy.map().epoch().0 } else { self.nodes[at].1 };
            self.nodes[at].0 = copy;
        }
        for at in 0..SAMPLE {
            // The first client asks at every change, the last one seldom.
            if is_lossy && !self.rng.one_in(1 << at) {
                continue;
            }
            let (node, _) = &self.nodes[self.rng.below(SAMPLE as u64) as usize];
            let copy = &self.clients[at];
            let sent = answer(node, (copy, copy.epoch().0), self.defect, &mut self.counts);
            self.clients[at] = self.receive(copy, sent)?;
        }
        Ok(())
    }

    /// Returns a copy after it has received `sent`, if that equals the records of its epoch.
    fn receive(&self, copy: &Arc<ShardMap>, sent: Sent) -> Result<Arc<ShardMap>, String> {
        let have = copy.epoch().0;
        let refused = |why: String| format!("a copy of epoch {have} needs the whole map: {why}");
        let received = match sent {
            Sent::Whole(map) => Some(ShardMap::clone(&map)),
            Sent::Delta(delta) => copy.apply(&delta).map_err(|why| refused(why.to_string()))?,
        };
        let Some(received) = received else { return Ok(copy.clone()) };
        let map = merged(copy, received)?;
        let mut wire = map.to_proto();
        wire.shards.iter_mut().for_each(|it| (it.leader_node, it.leader_term) = (0, 0));
        match self.recorded.get(&wire.epoch) == Some(&wire) {
            true => Ok(Arc::new(map)),
            false => Err(format!("a copy of epoch {} differs from the records", wire.epoch)),
        }
    }
}

/// A message with a map.
enum Sent {
    Whole(Arc<ShardMap>),
    Delta(Box<v1::MapDelta>),
}

/// Returns what `sender` sends to a copy that it knows to have at least the epoch `have`.
fn answer(
    sender: &MarkedMap,
    (copy, have): (&Arc<ShardMap>, u64),
    defect: Option<Defect>,
    counts: &mut Counts,
) -> Sent {
    let skips = defect == Some(Defect::OverAGap);
    let from = if skips { have.max(sender.map().epoch().0 - 1) } else { have };
    // A sender that missed both the arrival and the removal of a node cannot name the removal. The
    // copy rightly refuses that delta, and loads the whole map.
    let is_unseen = copy.epoch() < sender.map().epoch()
        && copy.nodes().any(|node| sender.map().node(node.id).is_none());
    let Some(mut delta) = sender.since_epoch(from).filter(|it| it.lists_all || !is_unseen) else {
        counts.whole_maps += 1;
        return Sent::Whole(sender.map().clone());
    };
    match (defect, &mut delta.changed) {
        (Some(Defect::UnmarkedEntry), Some(changed)) => drop(changed.shards.pop()),
        (Some(Defect::OverAGap), _) => delta.since_epoch = have,
        _ => {}
    }
    counts.deltas += 1;
    Sent::Delta(Box::new(delta))
}

/// Returns the newer of two maps, with the leaders of both.
fn merged(copy: &ShardMap, other: ShardMap) -> Result<ShardMap, String> {
    let mut map = copy.clone();
    map.merge(other).map_err(|why| why.to_string())?;
    Ok(map)
}
