//! Puts a cache in front of a slow function, and bounds how long it can be wrong.
//!
//! The function renders a page's source. Its result is stored under the *version* of that source,
//! so a result never becomes wrong, and a slow renderer cannot overwrite a newer one. Only the
//! question "which version is current?" can be stale. A cached read answers it from memory, and
//! lacks no edit that is older than its bound.
//!
//! ```sh
//! cargo run -p coracle-client --example cache                      # in memory
//! cargo run -p coracle-client --example cache -- 127.0.0.1:7401    # a cluster
//! ```

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Builder, Client, Error, Keyspace};
use tokio::time::sleep;

/// A keyspace of its own, because a near cache hears of every change in it.
const KEYSPACE: &str = "example-pages";

/// Longest time for which a page may lack an edit.
const BOUND: Duration = Duration::from_secs(1);

/// Time after which a result is computed again. It removes the results of old versions.
const RESULT_TTL: Duration = Duration::from_secs(3_600);

/// Size of each process's near cache.
const CACHE_BYTES: usize = 16 << 20;

/// One process of a web service.
struct Site {
    kv: Client,
    pages: Keyspace,
    renderings: AtomicU32,
}

impl Site {
    async fn start(builder: Builder) -> Result<Site, Error> {
        let kv = builder.near_cache(CACHE_BYTES).connect().await?;
        Ok(Site { pages: kv.keyspace(KEYSPACE), kv, renderings: AtomicU32::new(0) })
    }

    /// Returns a page, usually without any request.
    async fn page(&self, name: &str) -> Result<Option<Bytes>, Error> {
        let Some(source) = self.pages.get(format!("source/{name}")).cached(BOUND).await? else {
            return Ok(None);
        };
        let key = format!("html/{name}/{}", source.version);
        if let Some(result) = self.pages.get(key.clone()).cached(BOUND).await? {
            return Ok(Some(result.value));
        }
        // Two processes may both get here. They store the same result.
        let html = self.render(&source.value).await;
        self.pages.put(key, html.clone()).ttl(RESULT_TTL).await?;
        Ok(Some(html))
    }

    /// The slow function.
    async fn render(&self, source: &[u8]) -> Bytes {
        self.renderings.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(200)).await;
        format!("<p>{}</p>", String::from_utf8_lossy(source)).into()
    }
}

/// Runs the example. Each client from `builder` stands for a process.
pub(crate) async fn run(builder: impl Fn() -> Builder) -> Result<(), Error> {
    let editor = builder().connect().await?;
    editor.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await?;
    let pages = editor.keyspace(KEYSPACE);
    pages.put("source/home", "Hello").await?;

    let site = Site::start(builder()).await?;
    for _ in 0..100 {
        assert_eq!(site.page("home").await?.expect("the page exists"), "<p>Hello</p>");
        sleep(Duration::from_millis(10)).await;
    }
    let stats = site.kv.cache_stats();
    assert!(stats.hits > stats.misses, "most reads need no request");

    // The editor does not need to know who caches the page.
    pages.put("source/home", "Goodbye").await?;
    sleep(BOUND).await;
    assert_eq!(site.page("home").await?.expect("the page exists"), "<p>Goodbye</p>");
    assert_eq!(site.renderings.load(Ordering::Relaxed), 2, "one rendering per version");

    let other = Site::start(builder()).await?;
    assert_eq!(other.page("home").await?.expect("the page exists"), "<p>Goodbye</p>");
    assert_eq!(other.renderings.load(Ordering::Relaxed), 0, "processes share their results");

    pages.delete("source/home").await?;
    sleep(BOUND).await;
    assert_eq!(site.page("home").await?, None);
    println!("cache: {} reads from memory, {} from the cluster", stats.hits, stats.misses);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let builder = || match std::env::args().nth(1) {
        Some(seeds) => Client::builder().seeds(seeds.split(',')),
        None => fake.client_builder(),
    };
    run(builder).await
}
