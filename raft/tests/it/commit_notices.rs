//! Tests that a follower whose session reads wait asks its leader for the commit index. The unit
//! tests of `network/outgoing.rs` cover what the leader then sends.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::TestCluster;
use crate::learners::{soon, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_session_read_that_waits_asks_the_leader() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (_, follower) = cluster.follower().await;
    let asked = || cluster.net.read_indexes.load(Ordering::SeqCst);
    let applied = follower.read_local(0, soon(), |view| view.position.index).await;
    let applied = applied.expect("the replica runs");
    follower.read_local(applied, soon(), |_| ()).await.expect("the index is applied");
    assert_eq!(asked(), 0);

    let began = Instant::now();
    for _ in 0..20 {
        let deadline = Instant::now() + Duration::from_millis(5);
        follower.read_local(applied + 1_000, deadline, |_| ()).await.expect_err("no such entry");
    }
    until("the follower asks", || asked() > 0).await;
    let allowed = 2 + began.elapsed().as_secs() as usize;
    assert!(asked() <= allowed, "{} requests in {:?}", asked(), began.elapsed());
}
