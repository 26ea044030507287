//! Builds backups, plans and rings for tests.

use bytes::Bytes;
use coracle_proto::{formats, layout, peer, rings, v1};
use coracle_server_planner::testing;

use super::jobs::{self, Creation};
use super::settings::{ValidSettings, validate};
use crate::backup::record::{AttemptId, Backups};

/// The time at which [`created`] creates its backup.
pub(super) const NOW: u64 = 1_800_000_000_000;
/// A version of that time.
pub(super) const VERSION: u64 = NOW << 16;
/// The attempt that runs after [`created`].
pub(super) const FIRST: AttemptId = AttemptId { job: 7, attempt: 1 };
/// The id of the request in [`created`].
pub(super) const REQUEST: u64 = 99;
/// The id of the ring that [`add_ring`] adds.
pub(crate) const US: u64 = 1;

/// Gives all data shards to the new ring `us` in iad. Only n1 is in fra, where `default` gets s9.
pub(crate) fn add_ring(map: &mut v1::ShardMap) {
    let region = |name: &str, voters| {
        vec![v1::RegionReplicas { region: name.to_owned(), voters, read_replicas: 0 }]
    };
    map.active_version = formats::FLOOR;
    for node in &mut map.nodes {
        node.region = if node.id == 1 { "fra" } else { "iad" }.to_owned();
    }
    for shard in &mut map.shards {
        shard.ring = if shard.id == 0 { rings::DEFAULT } else { US };
        shard.replicas.retain(|replica| (replica.node == 1) == (shard.id == 0));
    }
    let replicas = vec![testing::voter(91, 1)];
    map.shards.insert(1, v1::Shard { id: 9, epoch: 1, replicas, ..Default::default() });
    layout::set(map, rings::DEFAULT, region("fra", 1));
    let (name, regions) = ("us".to_owned(), region("iad", 2));
    map.rings.push(v1::Ring { name, regions, id: US, ..Default::default() });
}

pub(super) fn keyspace(id: u32, name: &str) -> v1::Keyspace {
    v1::Keyspace { id, name: name.to_owned(), ..Default::default() }
}

/// Builds the settings of a backup below `s3://bucket/prod`.
pub(super) fn settings(name: &str, every_ms: u64) -> ValidSettings {
    let (name, url) = (name.to_owned(), "s3://bucket/prod".to_owned());
    validate(v1::BackupSettings { name, url, every_ms, ..Default::default() }).expect("valid")
}

/// Builds a record with the new backup `main`.
pub(super) fn created(every_ms: u64) -> Backups {
    let (mut backups, valid) = (Backups::default(), settings("main", every_ms));
    let creation = Creation { valid: &valid, request: REQUEST, created_ms: NOW };
    jobs::create(&mut backups, &creation, FIRST.job, NOW).expect("the first backup");
    backups
}

/// Builds a plan with s1 and s2 on n2, and s3 on n3. Each arc has 100 bytes.
pub(super) fn plan() -> peer::BasePlan {
    let arc =
        |shard, start, end, node| peer::BackupArc { shard, start, end, index: 5, node, bytes: 100 };
    peer::BasePlan {
        keyspaces: vec![Bytes::from_static(b"keyspace")],
        arcs: vec![arc(1, 0, 10, 2), arc(2, 10, 20, 2), arc(3, 20, 0, 3)],
        ..Default::default()
    }
}
