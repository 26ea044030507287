//! Implements batches over several entities for the fake cluster. Nothing else runs meanwhile, so
//! they need no entity locks.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{append, entity, limits, v1};
use tokio::time::Instant;

use super::group::{Verdict, reused_id_fault};
use super::model::{KeyLocation, Model};
use super::request_log::first_key;
use crate::topology::{NodeId, ShardId};

impl Model {
    /// Executes a `Commit` received by `receiver`.
    pub(super) fn commit(
        &mut self,
        receiver: NodeId,
        request: &v1::CommitRequest,
    ) -> Result<Answer, Fault> {
        let locations = self.locate_items(request)?;
        let home = locations[0];
        let node = self.reach_leader(receiver, home.shard)?;
        let mut others: BTreeSet<ShardId> = locations.iter().map(|at| at.shard).collect();
        others.remove(&home.shard);
        // The batch's version lies above the clocks of all its shards.
        let clock = others.iter().map(|shard| self.groups[shard].clock).max().unwrap_or(0);
        let group = self.groups.get_mut(&home.shard).expect("the shard exists");
        group.clock = group.clock.max(clock);
        let stored = self.apply_once(home, request.request_id.as_ref(), |model, version| {
            match others.first() {
                Some(&outside) if request.one_shard => Verdict::Aborted(outside),
                _ => model.evaluate_items(&request.items, &locations, &others, version),
            }
        })?;
        let (applied, version, failed_at, results) = match stored.verdict {
            Verdict::Applied(results) => (true, stored.version, 0, results),
            Verdict::ConditionFailed(results) => (false, 0, stored.version, results),
            Verdict::Invalid(why) => return Err(Fault::new(Reason::InvalidArgument, why)),
            Verdict::Aborted(shard) if request.one_shard => {
                let message = format!("the batch is for one shard, but has a key of shard {shard}");
                let fault = Fault::new(Reason::CrossEntity, message);
                let fault = fault.with(metadata::SHARD, home.shard);
                return Err(fault.with(metadata::INDEX, stored.position.index));
            }
            Verdict::Aborted(shard) => {
                let message = format!("shard {shard} did not prepare the batch in time");
                let fault = Fault::aborted(AbortCause::Unavailable, message);
                return Err(fault.with(metadata::SHARD, shard));
            }
            Verdict::RangeDeleted(_) | Verdict::RangeTooLarge | Verdict::Taken(_) => {
                return Err(reused_id_fault());
            }
        };
        let decided_before = stored.is_duplicate;
        let mut served =
            vec![v1::Served { decided_before, ..self.served(home, stored.position, node) }];
        for shard in others {
            let (last, leader) = (self.groups[&shard].last, self.leader(shard).unwrap_or(node));
            served.push(self.served(KeyLocation { shard, ..home }, last, leader));
        }
        let busy_items = Vec::new();
        Ok(Answer::Commit(v1::CommitResponse {
            applied,
            version,
            results,
            served,
            failed_at,
            busy_items,
        }))
    }

    /// Validates the request, and locates each of its items.
    fn locate_items(&self, request: &v1::CommitRequest) -> Result<Vec<KeyLocation>, Fault> {
        limits::check_commit(&request.items)?;
        let (mut locations, mut entities, mut home) = (Vec::new(), BTreeSet::new(), None);
        for item in &request.items {
            let keyspace = self.requested_keyspace(&item.keyspace)?;
            match &item.kind {
                Some(Kind::Operation(v1::Operation {
                    kind: Some(v1::operation::Kind::Get(_)),
                    ..
                })) => {
                    let message = "a get is valid only in a batch within one entity";
                    return Err(Fault::invalid("operation.get", message));
                }
                Some(Kind::Operation(operation)) => self.check_operation(keyspace, operation)?,
                Some(Kind::RangeCheck(_)) if request.one_shard => {
                    let message = "a batch for one shard holds no range check";
                    return Err(Fault::invalid("one_shard", message));
                }
                Some(Kind::RangeCheck(range)) => {
                    let (start, end) =
                        entity::bounds(&range.start, &range.end, &range.prefix).unwrap_or_default();
                    if keyspace.rule.entity_of_range(&start, &end.unwrap_or_default()).is_none() {
                        let message = "a range check must stay within one entity";
                        return Err(Fault::new(Reason::CrossEntity, message));
                    }
                }
                None => return Err(Fault::invalid("items.kind", "the item kind is missing")),
            }
            let (key, route) = (first_key(item), request.route.filter(|_| locations.is_empty()));
            locations.push(self.locate(&item.keyspace, &key, route.as_ref())?);
            if self.requested_ring(&request.items[0].keyspace)?.id() != keyspace.ring {
                return Err(Fault::new(Reason::CrossRing, "a batch must stay within one ring"));
            }
            let entity = (keyspace.id, keyspace.rule.entity(&key).to_vec());
            if *home.get_or_insert_with(|| entity.clone()) != entity && is_append(item) {
                return Err(append::away_from_home().with(metadata::ITEM, locations.len() - 1));
            }
            entities.insert(entity);
        }
        if !request.one_shard {
            limits::check_commit_entities(entities.len())?;
        }
        Ok(locations)
    }

    /// Gives the `others` an entry at `version`, and applies the items if all conditions hold.
    fn evaluate_items(
        &mut self,
        items: &[v1::CommitItem],
        locations: &[KeyLocation],
        others: &BTreeSet<ShardId>,
        version: u64,
    ) -> Verdict {
        for &shard in others {
            if self.leader(shard).is_none_or(|leader| self.down.contains(&leader)) {
                return Verdict::Aborted(shard);
            }
            let term = self.map.shard(shard).map_or(0, |shard| shard.leader_term);
            let group = self.groups.get_mut(&shard).expect("the shard exists");
            group.clock = version;
            group.append(Instant::now(), term, version);
        }
        let nothing = v1::Operation::default();
        let (mut operations, mut results) = (Vec::new(), Vec::new());
        for (item, location) in items.iter().zip(locations) {
            let (operation, holds) = match &item.kind {
                Some(Kind::Operation(operation)) => (operation, true),
                Some(Kind::RangeCheck(range)) => {
                    (&nothing, self.range_holds(location.keyspace, range, version))
                }
                None => (&nothing, true),
            };
            operations.push((location.keyspace, operation));
            results.push(v1::OperationResult { condition_failed: !holds, ..Default::default() });
        }
        self.evaluate(&operations, results, version)
    }

    fn range_holds(&self, keyspace: KeyspaceId, range: &v1::RangeCheck, version: u64) -> bool {
        let v1::RangeCheck { start, end, prefix, .. } = range.clone();
        let scan = v1::ScanRequest { start, end, prefix, ..Default::default() };
        let keys = self.keys_after(&scan, keyspace, &Bytes::new());
        let live: Vec<_> = keys.filter_map(|key| self.live(keyspace, key, version)).collect();
        live.len() == range.keys as usize
            && live.iter().all(|stored| stored.version <= range.version)
    }
}

fn is_append(item: &v1::CommitItem) -> bool {
    let Some(Kind::Operation(operation)) = &item.kind else { return false };
    matches!(operation.kind, Some(v1::operation::Kind::Append(_)))
}
