//! Tests what a real controller refuses once its cluster is retired.

use coracle_proto::reason::Reason;
use peer::access_call::Kind as Call;
use v1::ClusterRole;
use v1::change_policy_request::Change;

use super::*;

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
        assert!(refusal.error.contains("is retired"), "{refusal:?}");
        assert_eq!(refusal.reason, Reason::Conflict.as_str());
    }
    assert!(controller.records.list_erasures(Bytes::new()).await.unwrap().erasures.is_empty());
}
