//! Decides what a call may do in a cluster with several rings.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, NodeId, ShardMap};
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, RingAction, Role};

/// Refuses to read a backup of keyspaces whose ring does not include this node.
pub(super) fn check_load(
    map: &ShardMap,
    node: NodeId,
    request: &v1::LoadRequest,
) -> Result<(), Fault> {
    let targets = request.keyspaces.iter().map(|it| KeyspaceId(it.target_id));
    let mut rings = targets.filter_map(|id| map.keyspace_by_id(id)).map(|it| map.ring(it.ring));
    let Some(ring) = rings.find(|ring| !ring.includes(node)) else { return Ok(()) };
    let regions: Vec<&str> = ring.layout().iter().map(|it| it.region.as_str()).collect();
    let message = format!(
        "n{} is outside the ring {}, and reads none of its backups: send the load to a node in {}",
        node.0,
        ring.name(),
        regions.join(", ")
    );
    Err(Fault::new(Reason::NotAllowed, message))
}

/// Returns the role that a `SetRing` needs. Only an administrator decides where keys may lie.
pub(super) fn role_to_set(map: Option<&ShardMap>, request: &v1::SetRingRequest) -> Role {
    let adds_region = |map: &ShardMap| {
        let current = map.ring_named(&request.ring).map(|ring| ring.layout()).unwrap_or_default();
        let is_new = |region: &String| current.iter().all(|it| it.region != *region);
        request.layout.as_ref().is_some_and(|asked| {
            let reading = asked.read_replicas.iter().filter(|it| it.read_replicas > 0);
            asked.regions.iter().chain(reading.map(|it| &it.region)).any(is_new)
        })
    };
    if request.validate_only {
        Role::Monitor
    } else if request.action != i32::from(RingAction::Set)
        || map.is_some_and(|map| map.has_rings() && adds_region(map))
    {
        Role::Admin
    } else {
        Role::Operate
    }
}

/// Warns if a change grants a prefix, which thereby leaves its ring.
pub(super) fn prefix_warning(map: &ShardMap, change: &Change) -> Option<String> {
    let Change::Grant(grants) = change else { return None };
    (map.has_rings() && grants.grants.iter().any(|it| !it.prefix.is_empty())).then(|| {
        "the nodes of all rings store a granted prefix, so it should name no person".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::own_rings::tests::{one_ring, two_rings};

    #[test]
    fn only_a_rings_nodes_load_its_keyspaces() {
        let keyspaces = vec![v1::LoadKeyspace { target_id: 2, ..Default::default() }];
        let request = v1::LoadRequest { keyspaces, ..Default::default() };
        assert_eq!(check_load(&two_rings(), NodeId(4), &request), Ok(()));
        let refused = check_load(&two_rings(), NodeId(1), &request).unwrap_err();
        assert!(refused.message.ends_with("to a node in iad"), "{refused}");
    }

    #[test]
    fn creating_removing_and_widening_a_ring_need_an_administrator() {
        let set = |region: &str, (reader, read_replicas): (&str, u32)| {
            let reader = v1::RegionReplicas { region: reader.into(), voters: 0, read_replicas };
            let (regions, read_replicas) = (vec![region.to_owned()], vec![reader]);
            let layout = Some(v1::LayoutOptions { regions, read_replicas, ..Default::default() });
            v1::SetRingRequest { ring: "us".to_owned(), layout, ..Default::default() }
        };
        let same = set("iad", ("fra", 0));
        let with =
            |action: RingAction| v1::SetRingRequest { action: action.into(), ..same.clone() };
        for (request, with_one, with_two) in [
            (same.clone(), Role::Operate, Role::Operate),
            (set("fra", ("fra", 0)), Role::Operate, Role::Admin),
            (set("iad", ("fra", 1)), Role::Operate, Role::Admin),
            (with(RingAction::Create), Role::Admin, Role::Admin),
            (with(RingAction::Remove), Role::Admin, Role::Admin),
        ] {
            let roles = [one_ring(), two_rings()].map(|map| role_to_set(Some(&map), &request));
            assert_eq!(roles, [with_one, with_two], "{request:?}");
            let dry = v1::SetRingRequest { validate_only: true, ..request };
            assert_eq!(role_to_set(Some(&two_rings()), &dry), Role::Monitor);
        }
    }

    #[test]
    fn a_granted_prefix_gets_a_warning_only_with_several_rings() {
        let grants = |prefix: &'static str| v1::Grants {
            grants: vec![v1::Grant { prefix: prefix.into(), ..Default::default() }],
        };
        assert!(prefix_warning(&two_rings(), &Change::Grant(grants("ann/"))).is_some());
        assert_eq!(prefix_warning(&two_rings(), &Change::Grant(grants(""))), None);
        assert_eq!(prefix_warning(&two_rings(), &Change::Revoke(grants("ann/"))), None);
        assert_eq!(prefix_warning(&one_ring(), &Change::Grant(grants("ann/"))), None);
    }
}
