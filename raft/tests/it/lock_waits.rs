//! Tests how reads of a group of three wait for locks. Runs in virtual time.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::change_log::{ChangeQuery, read_changes};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Action, Entity, Step};
use coracle_raft::error::GroupError;
use coracle_raft::group::{Awaited, Group, LockScope};
use coracle_raft::lease::Timing;
use coracle_raft::locks::Lock;
use coracle_raft::state_machine::ReadView;
use tokio::time::{Instant, timeout};

use crate::commit_notices::Harness;
use crate::learners::soon;
use crate::virtual_host::put_request;

/// Many round trips, and far less than a lease.
const PAUSE: Duration = Duration::from_millis(50);

/// Prepares a put at a position, and returns its lock.
async fn prepare(leader: &Group, position: u64) -> Arc<Lock> {
    let mut write = put_request(100 + position);
    write.position = position;
    write.operations[0].key = position.to_string().into();
    let entity = write.entity();
    let action = Action::Prepare { home: Entity { position: 99, ..entity }, span_ms: 60_000 };
    leader.step(Step { write, action }, soon()).await.expect("a healthy group");
    leader.locks().on(entity).next().expect("the entity is locked").clone()
}

async fn resolve(leader: &Group, lock: &Lock, committed: u64) {
    let action = Action::Resolve { prepared: lock.version, committed };
    leader.step(Step::at(lock.entity, lock.id, action), soon()).await.expect("a healthy group");
}

fn only(entity: Entity) -> LockScope {
    LockScope::Entities([entity].into())
}

#[tokio::test(start_paused = true)]
async fn chosen_version_covers_a_batch_from_a_faster_clock() {
    let Harness { leader, follower, .. } = &Harness::start().await;
    for group in [leader, follower] {
        let lock = prepare(leader, group.replica().0).await;
        let committed = lock.version + HybridTime::at_ms(200).0;
        let scope = LockScope::Shard;
        let mut choosing = pin!(group.choose_version(None, &scope, soon()));
        timeout(PAUSE, &mut choosing).await.expect_err("it waits for the lock");
        resolve(leader, &lock, committed).await;
        assert!(choosing.await.expect("the lock is gone").version >= committed);
    }
}

#[tokio::test(start_paused = true)]
async fn read_at_a_version_waits_only_for_older_locks_in_its_scope() {
    let Harness { leader, .. } = &Harness::start().await;
    let older = prepare(leader, 1).await;
    let fixed = leader.fix_version(None).await.expect("fixing waits for no lock");
    let newer = prepare(leader, 2).await;
    let beside = leader.read_scope_at(fixed, only(newer.entity), soon(), |_| ());
    assert_eq!(timeout(PAUSE, beside).await, Ok(Ok(())));
    let mut whole = pin!(leader.read_at(fixed, soon(), |view| view.locks.len()));
    timeout(PAUSE, &mut whole).await.expect_err("it waits for the older lock");
    resolve(leader, &older, older.version + 1).await;
    assert_eq!(whole.await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn waits_end_after_two_leases_and_a_follower_defers_to_its_leader() {
    let Harness { leader, follower, .. } = &Harness::start().await;
    let lock = prepare(leader, 1).await;
    follower.read(soon(), |_| ()).await.expect("the follower has the lock");
    let (scope, awaited) = (only(lock.entity), Awaited::Writes(lock.version));
    assert_eq!(follower.await_release(&scope, awaited, soon()).await, Err(GroupError::TooStale));
    let began = Instant::now();
    assert_eq!(leader.await_release(&scope, awaited, soon()).await, Err(GroupError::Locked));
    assert!(began.elapsed() < Timing::default().lease() * 3, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn changes_end_below_the_oldest_write_lock_and_then_come_in_order() {
    let Harness { leader, .. } = &Harness::start().await;
    leader.start_change_log().await.expect("a healthy group");
    let after = leader.clock();
    let (slow, quick) = (prepare(leader, 1).await, prepare(leader, 2).await);
    let query = ChangeQuery { keyspace: slow.entity.keyspace, after, ..ChangeQuery::default() };
    let read = move |view: &ReadView| {
        let page = read_changes(view, &query, &|_, _| Some(1)).expect("a readable log");
        (page.changes.iter().map(|change| change.version).collect::<Vec<_>>(), page.upto)
    };
    resolve(leader, &quick, quick.version + 1).await;
    let capped = leader.read_local(0, soon(), read.clone()).await;
    assert_eq!(capped, Ok((Vec::new(), slow.version - 1)));
    resolve(leader, &slow, slow.version + 1).await;
    let (versions, _) = leader.read_local(0, soon(), read).await.expect("the replica runs");
    assert_eq!(versions, [slow.version + 1, quick.version + 1]);
}
