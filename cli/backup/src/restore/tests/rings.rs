//! Tests which ring a restore fills, and where the command may run.

use coracle_backup::manifest::{Manifest, RingEntry};
use coracle_client::NodeId;
use coracle_client::testing::FakeCluster;

use super::fixture::{Fixture, keyspace, users};

fn of_ring(name: &str, region: &str) -> Manifest {
    let ring = RingEntry { name: name.to_owned(), regions: vec![region.to_owned()] };
    Manifest { ring: Some(ring), ..Manifest::default() }
}

/// Starts a cluster with `default` on n1 to n3 in region `home`, and `us` on n4 to n6 in `us`.
fn two_rings() -> FakeCluster {
    FakeCluster::shape().nodes(6).ring("us", [4, 5, 6].map(NodeId)).start()
}

#[tokio::test(start_paused = true)]
async fn a_missing_ring_is_named_with_the_command_that_creates_it() {
    let fixture = Fixture::new().await;
    fixture.add_base_with(1, users(3, "a"), of_ring("us", "iad"));
    let failure = fixture.prepare("--all --region iad").await.err().unwrap();
    assert!(failure.next.unwrap().ends_with("coracle ring create us --regions iad"));
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_a_ring_is_restored_only_from_its_regions() {
    let fixture = Fixture::new().await;
    fixture.add_base_with(1, users(3, "a"), of_ring("default", "fra"));
    let failure = fixture.prepare("--all --region iad").await.err().unwrap();
    assert!(failure.next.unwrap().contains("--accept-abroad"));
    assert!(fixture.fences.borrow().is_empty());
    for flags in ["--all --region fra", "--all --region iad --accept-abroad"] {
        assert_eq!(fixture.prepare(flags).await.unwrap().plan.ring.regions, ["fra"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_without_a_ring_fills_default_unless_another_is_named() {
    let fixture = Fixture::on(two_rings()).await;
    fixture.add_base_with(1, users(3, "a"), Manifest::default());
    let ring = async |flags| fixture.prepare(flags).await.map(|it| it.plan.ring.name.clone()).ok();
    assert_eq!(ring("--all --region home").await.as_deref(), Some("default"));
    assert_eq!(ring("--all --region us").await, None);
    assert_eq!(ring("--all --region us --ring us").await.as_deref(), Some("us"));
    assert_eq!(ring("--all --region us --ring su").await, None);
}

#[tokio::test(start_paused = true)]
async fn in_place_the_queues_of_a_ring_are_skipped() {
    let fixture = Fixture::on(two_rings()).await;
    let rest = Manifest { keyspaces: vec![keyspace(8, "queues-us")], ..of_ring("us", "us") };
    fixture.add_base_with(1, users(3, "a"), rest);
    let plan = fixture.prepare("--all --in-place --region us").await.unwrap().plan;
    assert_eq!(plan.skipped(), ["queues-us"]);
    assert_eq!(plan.names(), ["orders", "users"]);
}

#[tokio::test(start_paused = true)]
async fn queues_and_subscriptions_become_those_of_the_ring_that_is_filled() {
    let fixture = Fixture::on(two_rings()).await;
    let keyspaces = vec![keyspace(8, "queues-us"), keyspace(9, "subscriptions-us")];
    fixture.add_base_with(1, users(3, "a"), Manifest { keyspaces, ..of_ring("us", "us") });
    for (flags, names) in [
        ("--all", "orders users queues-us subscriptions-us"),
        ("--all --ring default", "orders users queues subscriptions"),
        ("-k queues-us --ring default", "queues"),
        ("-k queues-us --ring default --as old", "old"),
    ] {
        let plan = fixture.prepare(&format!("{flags} --region us")).await.unwrap().plan;
        assert_eq!(plan.names().join(" "), names);
    }
    let failure = fixture.prepare("--all --ring default --region home").await.err().unwrap();
    assert!(failure.what.contains("ring us belong in us"), "{}", failure.what);
}
