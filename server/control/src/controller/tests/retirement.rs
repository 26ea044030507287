//! Tests what a real controller refuses before a promotion, and once its cluster is retired.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use peer::access_call::Kind as Call;
use v1::ClusterRole;
use v1::change_policy_request::Change;
use v1::change_standby_request::Step;

use super::*;
use crate::api::Api;

/// The fence of the standby's follower.
const FENCE: u64 = 10;

/// Peers that execute every command, and whose certificates have the key `own` instead of `old`.
struct Certified;

impl ScriptedPeers for Certified {
    fn answer(&self, _: u64, command: Kind) -> Answered {
        let mut done = peer::CommandDone::default();
        if let Kind::AccessUpdate(_) = command {
            let (key_hash, previous_key_hash) = ("own".into(), "old".into());
            let usage = v1::NodeUsage { key_hash, previous_key_hash, ..Default::default() };
            let usage = usage.encode_to_vec().into();
            done.body = peer::AccessReport { usage, ..Default::default() }.encode_to_vec().into();
        }
        Ok(done)
    }
}

async fn start_standby() -> Leader {
    let role = ClusterRole::Standby.into();
    let map = v1::ShardMap { role, ..first_map() };
    let (controller, _) = start_with(map.clone(), Arc::new(Certified)).await;
    controller.map.update_from_proto(&map).expect("a valid map");
    controller
}

async fn perform(controller: &Leader, step: Step) -> Result<v1::ChangeStandbyResponse, Fault> {
    Api::new(controller)
        .change_standby(v1::ChangeStandbyRequest { fence: FENCE, step: Some(step) })
        .await
}

#[tokio::test]
async fn a_standby_adopts_no_revocation_of_its_own_nodes() {
    let controller = start_standby().await;
    let revoking = |key: &'static str| {
        let revoked = vec![v1::RevokedKey { key_hash: key.into(), ..Default::default() }];
        v1::Policy { revoked, ..Default::default() }
    };
    let check = |key| {
        Step::CheckOpen(v1::CheckOpenStep { policy: Some(revoking(key)), ..Default::default() })
    };
    perform(&controller, check("other")).await.unwrap();
    let refusal = perform(&controller, check("own")).await.unwrap_err();
    assert!(refusal.message.contains("n2 still uses this certificate"), "{refusal}");
    assert_eq!(perform(&controller, check("old")).await.unwrap_err().reason, Reason::NoQuorum);
    // The controller refuses the policy also without that check.
    controller.access.adopt_policy(revoking("own"), [].into()).await.unwrap_err();
    assert!(controller.records.load_policy().await.unwrap().0.revoked.is_empty());
}

#[tokio::test]
async fn only_the_follower_stores_a_state_and_a_late_one_replaces_none() {
    let controller = start_standby().await;
    let state = |version, size| v1::StoredState { version, state: vec![7; size].into() };
    let store = async |version, size| perform(&controller, Step::Store(state(version, size))).await;
    assert_eq!(store(5, 1).await.unwrap_err().reason, Reason::Conflict);
    // The fence is recorded, although no data plane confirms it.
    let hash_seed = first_map().hash_seed;
    let _ = perform(&controller, Step::Follow(v1::FollowStep { hash_seed, ..Default::default() }))
        .await;
    for (version, size) in [(5, 1), (7, 2), (6, 3)] {
        assert_eq!(store(version, size).await.unwrap().stored, None);
    }
    assert_eq!(store(8, (1 << 20) + 1).await.unwrap_err().reason, Reason::TooLarge);
    assert_eq!(perform(&controller, Step::Load(true)).await.unwrap().stored, Some(state(7, 2)));
}

#[tokio::test]
async fn a_retired_cluster_takes_no_change_that_its_successor_would_miss() {
    let role = ClusterRole::Retired.into();
    let (controller, _) = start(v1::ShardMap { role, ..first_map() }).await;
    let change = Some(Change::Mode(v1::AccessMode::Open.into()));
    let calls = [
        Call::ChangePolicy(v1::ChangePolicyRequest { change }.encode_to_vec().into()),
        Call::RecordErasure(v1::Erasure::default().encode_to_vec().into()),
    ];
    for call in calls {
        let call = peer::AccessCall { kind: Some(call), within_keyspace: 0 };
        let refusal = controller.access.handle_access_call(call).await.unwrap_err();
        assert!(refusal.message.contains("is retired"), "{refusal:?}");
        assert_eq!(refusal.reason, Reason::Conflict);
    }
    assert!(controller.records.list_erasures(Bytes::new()).await.unwrap().erasures.is_empty());
}
