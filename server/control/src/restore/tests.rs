//! Tests the decisions about restores and closed keyspaces, on records in memory.

mod beginning;
mod rings;
mod updating;

use std::collections::BTreeSet;

use coracle_proto::entity::EntityRule;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use coracle_raft::clock::HybridTime;
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::record_set::RecordSet;
use coracle_server_planner::testing;
use v1::{BeginRestoreRequest, OperationState, RestoreStep, UpdateRestoreRequest};

use super::checks::{Context, named};
use super::record::Restores;
use super::{begin, update};

/// Time of the backup's version.
const TAKEN_MS: u64 = 1_000_000;
/// History of the keyspaces in the backup, and of `users` in the cluster.
const BACKUP_HISTORY_MS: u64 = 60_000;
const USERS_HISTORY_MS: u64 = 600_000;
/// The version that the shards fix at the end of a restore.
const OPENING_VERSION: u64 = 3_000_000 << 16;
/// Id of `users`.
const USERS: u32 = 2;

/// A cluster of three responsive nodes with the open keyspace `users`, and an admin as the caller.
struct World {
    records: RecordSet,
    restores: Restores,
    observed: ObservedState,
    call: peer::BackupCall,
    responsive: BTreeSet<u64>,
    now_ms: u64,
}

impl World {
    fn new() -> World {
        let mut records = testing::records([0, 1].into_iter().map(testing::shard), 3);
        let users = v1::Keyspace { id: USERS, history_ms: USERS_HISTORY_MS, ..wanted("users") };
        records.map.keyspaces.push(v1::Keyspace { revision: 1, ..users });
        records.ids.next_keyspace = USERS + 1;
        World {
            records,
            restores: Restores::default(),
            observed: ObservedState::default(),
            call: peer::BackupCall { is_admin: true, ..Default::default() },
            responsive: [1, 2, 3].into(),
            now_ms: 2 * TAKEN_MS,
        }
    }

    /// Applies a decision like `Records::change_restores`.
    fn change<T>(
        &mut self,
        edit: impl FnOnce(&mut RecordSet, &mut Restores, Context<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let (mut records, mut restores) = (self.records.clone(), self.restores.clone());
        let ctx = Context { call: &self.call, responsive: &self.responsive, now_ms: self.now_ms };
        let output = edit(&mut records, &mut restores, ctx)?;
        restores.settle(&records.map, self.now_ms);
        if records.map != self.records.map {
            records.begin_epoch()?;
        }
        self.records = records;
        self.restores = Restores::from_proto(restores.to_proto()).unwrap();
        assert_eq!(self.restores, restores, "the record keeps every field");
        Ok(output)
    }

    /// Begins a run without confirming its fence. Returns the job's id.
    fn record_begin(&mut self, request: &BeginRestoreRequest) -> Result<u64, Fault> {
        begin::check(request)?;
        let observed = self.observed.clone();
        self.change(|records, restores, ctx| {
            let index = begin::begin(records, restores, request, &observed, ctx)?;
            Ok(restores.list[index].job.id)
        })
    }

    fn begin(&mut self, request: &BeginRestoreRequest) -> Result<u64, Fault> {
        let id = self.record_begin(request)?;
        self.restores.pending.clear();
        Ok(id)
    }

    fn report(&mut self, request: &UpdateRestoreRequest) -> Result<v1::Job, Fault> {
        let opens = update::opens_keyspaces(&self.restores, request);
        let readable_from = if opens { OPENING_VERSION } else { 0 };
        self.change(|records, restores, ctx| {
            update::update(&mut records.map, restores, request, readable_from, ctx)
        })
    }

    fn step(&mut self, id: u64, fence: u64, step: RestoreStep) -> Result<v1::Job, Fault> {
        self.report(&UpdateRestoreRequest { id, fence, step: step.into(), ..Default::default() })
    }

    /// Reports ten records, and the position `half`.
    fn progress(&mut self, id: u64, fence: u64) -> Result<v1::Job, Fault> {
        self.report(&UpdateRestoreRequest {
            id,
            fence,
            step: RestoreStep::Progress.into(),
            position: "half".into(),
            records_done: 10,
            ..Default::default()
        })
    }

    fn cancel(&mut self, id: u64) -> Option<v1::Job> {
        update::cancel(&mut self.restores, id, self.now_ms)
    }

    /// Closes under the fence 99, without confirming it.
    fn set_closed(&mut self, name: &str, closed: bool) -> Result<v1::Keyspace, Fault> {
        let request = v1::SetKeyspaceClosedRequest { name: name.to_owned(), closed };
        self.change(|records, restores, ctx| {
            update::set_closed(&mut records.map, restores, &request, (99, 0), ctx)
        })
    }

    fn keyspace(&self, name: &str) -> v1::Keyspace {
        named(&self.records.map, name).unwrap().clone()
    }

    fn job(&self, id: u64) -> v1::Job {
        self.restores.list.iter().find(|it| it.job.id == id).unwrap().shown(self.now_ms)
    }

    fn state(&self) -> (v1::ShardMap, Restores) {
        (self.records.map.clone(), self.restores.clone())
    }
}

/// Builds a keyspace as the backup has it.
fn wanted(name: &str) -> v1::Keyspace {
    v1::Keyspace {
        id: 77,
        name: name.to_owned(),
        entity_rule: Some(EntityRule::Whole.into()),
        history_ms: BACKUP_HISTORY_MS,
        ..Default::default()
    }
}

fn request(names: &[&str], fence: u64) -> BeginRestoreRequest {
    BeginRestoreRequest {
        url: "s3://backups/main".to_owned(),
        version: HybridTime::at_ms(TAKEN_MS).0,
        fingerprint: "main".into(),
        keyspaces: names.iter().copied().map(wanted).collect(),
        fence,
        ..Default::default()
    }
}

/// Builds a request for other work than [`request`].
fn other_request(names: &[&str], fence: u64) -> BeginRestoreRequest {
    BeginRestoreRequest { fingerprint: format!("other {fence}").into(), ..request(names, fence) }
}

fn in_place(names: &[&str], fence: u64) -> BeginRestoreRequest {
    BeginRestoreRequest { in_place: true, ..request(names, fence) }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Fault>, reason: Reason, text: &str) {
    let fault = result.unwrap_err();
    assert!(fault.reason == reason && fault.message.contains(text), "{fault}");
}
