//! Runs the examples against the fake cluster. Users copy them, so they must work.

use std::fmt::Debug;
use std::time::Duration;

use coracle_client::subscription::NewSubscription;
use coracle_client::testing::FakeCluster;

#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/cache.rs"]
mod cache;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/lock.rs"]
mod lock;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/mailer.rs"]
mod mailer;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/paging.rs"]
mod paging;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/presence.rs"]
mod presence;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/search_index.rs"]
mod search_index;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/session.rs"]
mod session;
#[allow(dead_code, reason = "its main is for a real cluster")]
#[path = "../../examples/thumbnails.rs"]
mod thumbnails;

#[tokio::test(start_paused = true)]
async fn lock_fences_off_a_former_holder() {
    let fake = FakeCluster::start();
    finish(lock::run(&fake.client().await)).await;
}

#[tokio::test(start_paused = true)]
async fn session_is_handed_over_between_processes() {
    let fake = FakeCluster::start();
    // Without the session mark, these replicas would return old values.
    for node in fake.nodes() {
        fake.hold_back(node, Duration::from_millis(100));
    }
    session::run(&fake.client().await, &fake.client().await).await.expect("the example succeeds");
}

#[tokio::test(start_paused = true)]
async fn paging_shows_one_state_on_all_pages() {
    let fake = FakeCluster::start();
    paging::run(&fake.client().await, &fake.client().await).await.expect("the example succeeds");
}

#[tokio::test(start_paused = true)]
async fn cache_renders_once_per_version_and_shows_edits() {
    let fake = FakeCluster::start();
    finish(cache::run(|| fake.client_builder())).await;
}

#[tokio::test(start_paused = true)]
async fn mailer_survives_the_death_of_a_member() {
    let fake = FakeCluster::start();
    finish(mailer::run(&fake.client().await)).await;
}

#[tokio::test(start_paused = true)]
async fn mailer_ends_at_a_gap() {
    let (fake, keep) = (FakeCluster::start(), Duration::from_secs(600));
    let kv = fake.client().await;
    let new = NewSubscription::new("default").keep(keep);
    kv.subscribe("example-mailer").create(new).await.expect("create succeeds");
    kv.put("order/1", "ada@example.org").await.expect("put succeeds");
    fake.advance(2 * keep);
    kv.put("order/2", "bob@example.org").await.expect("put succeeds");
    let ended = tokio::time::timeout(keep, mailer::serve(&kv, async |_, _| true)).await;
    let error = ended.expect("the member ends").expect_err("changes are lost");
    assert!(error.to_string().contains("coracle subscription seek"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn thumbnails_are_retried_and_dead_tasks_listed() {
    let fake = FakeCluster::start();
    finish(thumbnails::run(&fake.client().await)).await;
}

#[tokio::test(start_paused = true)]
async fn search_index_follows_resumes_and_rebuilds() {
    let fake = FakeCluster::start();
    finish(search_index::run(&fake.client().await, async |pause| fake.advance(pause))).await;
}

#[tokio::test(start_paused = true)]
async fn presence_reports_an_expiry_and_no_renewed_key() {
    let fake = FakeCluster::start();
    finish(presence::run(&fake.client().await)).await;
}

/// Runs an example that would wait for ever for a missing change.
async fn finish(example: impl Future<Output = Result<(), impl Debug>>) {
    let ended = tokio::time::timeout(Duration::from_secs(60), example).await;
    ended.expect("the example ends in time").expect("the example succeeds");
}
