//! Serializes the fields whose JSON form differs from their type.
//!
//! `coracle -o json` prints the types that derive `Serialize`, so their names, order and forms are
//! released, and a new field appears there too.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use serde::Serializer;

/// Writes a value as it is displayed.
pub(crate) fn text<S: Serializer>(value: &impl Display, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(value)
}

/// Writes two hex digits per byte.
pub(crate) fn hex<S: Serializer>(bytes: &Bytes, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&format_args!("{bytes:x}"))
}

/// Writes a ring position as 16 hex digits, since many readers round large numbers.
pub(crate) fn position<S: Serializer>(at: &u64, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&format_args!("{at:016x}"))
}

/// Writes whole microseconds.
pub(crate) fn micros<S: Serializer>(span: &Duration, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_u64(span.as_micros() as u64)
}

/// Writes and reads whole milliseconds.
pub(crate) mod millis {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(span: &Duration, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_u64(span.as_millis() as u64)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Duration, D::Error> {
        u64::deserialize(input).map(Duration::from_millis)
    }
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;
    use crate::admin::access::Erasure;
    use crate::admin::{
        NodeUpgrade, OperationMove, OperationState, Plan, PlannedMove, PlannedTransfer, ShardSplit,
        SlowStage, SplitStep,
    };
    use crate::topology::{NodeId, ReplicaId, ShardId};

    fn json(value: &impl Serialize) -> String {
        serde_json::to_string(value).unwrap()
    }

    #[test]
    fn renamed_and_converted_fields_are_pinned() {
        let (shard, from, to) = (ShardId(1), Some(NodeId(2)), None);
        let plan = Plan {
            moves: vec![PlannedMove { shard, from, to, bytes: 3 }],
            transfers: vec![PlannedTransfer { shard, from, to }],
            estimate: Duration::from_secs(4),
            ..Plan::default()
        };
        let expected = concat!(
            r#"{"clusterId":"","epoch":0,"#,
            r#""moves":[{"shard":1,"fromNode":2,"toNode":null,"bytes":3}],"#,
            r#""transfers":[{"shard":1,"fromNode":2,"toNode":null}],"#,
            r#""nodes":[],"movesMin":0,"bytes":0,"estimateMs":4000,"stalled":[]}"#
        );
        assert_eq!(json(&plan), expected);
        let moved = OperationMove {
            shard,
            from,
            from_replica: Some(ReplicaId(5)),
            to,
            to_replica: None,
            bytes: 3,
            state: OperationState::Done,
            message: String::new(),
            attempts: 1,
        };
        let expected = concat!(
            r#"{"shard":1,"fromNode":2,"fromReplica":5,"toNode":null,"toReplica":null,"bytes":3,"#,
            r#""state":"done","message":"","attempts":1}"#
        );
        assert_eq!(json(&moved), expected);
        let (step, replicas) = (SplitStep::Plan, vec![ReplicaId(5)]);
        assert_eq!(
            json(&ShardSplit { shard, at: 255, step, child: None, replicas, automatic: true }),
            r#"{"shard":1,"at":"00000000000000ff","step":"plan","child":null,"automatic":true}"#
        );
        let stage = SlowStage { name: String::new(), node: from, took: Duration::from_millis(1) };
        assert_eq!(json(&stage), r#"{"name":"","node":2,"tookUs":1000}"#);
        let (node, newest_version) = (NodeId(2), Some(3));
        assert_eq!(
            json(&NodeUpgrade { node, newest_version, marked_version: None, obstacle: None }),
            r#"{"id":2,"newestVersion":3,"markedVersion":null,"obstacle":null}"#
        );
        let erasure = Erasure {
            keyspace: String::new(),
            keyspace_id: 1,
            prefix_length: 2,
            prefix_hash: Bytes::from_static(&[0, 0xab]),
            erased_at_ms: 3,
        };
        assert_eq!(
            json(&erasure),
            r#"{"keyspace":"","keyspaceId":1,"prefixLength":2,"prefixHash":"00ab","erasedAtMs":3}"#
        );
    }
}
