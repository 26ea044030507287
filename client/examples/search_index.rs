//! Keeps a search index in step with a keyspace, and rebuilds it from a snapshot when it must.
//!
//! The indexer collects changes, and applies them when a resolved version covers them. The index
//! then equals a scan at that version, so a process that saves both can resume there. If the
//! keyspace's history no longer reaches back that far, the watch fails with `VersionGone`, and the
//! indexer starts again from a snapshot. The old index answers until the new one is complete.
//!
//! ```sh
//! cargo run -p coracle-client --example search_index                      # in memory
//! cargo run -p coracle-client --example search_index -- 127.0.0.1:7401    # a cluster
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, Entry, Error, ErrorKind, Event, Keyspace, Version, WatchStream};
use futures_util::TryStreamExt;

const KEYSPACE: &str = "example-articles";

/// Short, to show a rebuild. Give a real keyspace more than its indexer's longest outage.
const HISTORY: Duration = Duration::from_secs(5);

/// An inverted index. A service saves it, with its version, in one atomic write.
#[derive(Default)]
struct Index {
    /// Version of the state that the index reflects; `None` before the first snapshot.
    version: Option<Version>,
    articles: BTreeMap<String, Entry>,
    /// Pairs of a word and the key of an article that contains it.
    words: BTreeSet<(String, String)>,
}

impl Index {
    fn apply(&mut self, key: String, entry: Option<Entry>) {
        let pairs = |entry: &Entry| -> Vec<(String, String)> {
            let text = String::from_utf8_lossy(&entry.value).to_lowercase();
            text.split_whitespace().map(|word| (word.to_owned(), key.clone())).collect()
        };
        for pair in self.articles.remove(&key).iter().flat_map(&pairs) {
            self.words.remove(&pair);
        }
        if let Some(entry) = entry {
            self.words.extend(pairs(&entry));
            // A copy, because the value shares the buffer of a whole response.
            self.articles.insert(key, Entry { value: entry.value.to_vec().into(), ..entry });
        }
    }

    fn search(&self, word: &str) -> Vec<&str> {
        // Expiry is no change, so the reader checks it. A version begins with milliseconds.
        let now_ms = self.version.map_or(0, |version| version.0 >> 16);
        let is_live = |key: &&str| self.articles[*key].expires_at_ms.is_none_or(|at| at > now_ms);
        let pairs = self.words.range((word.to_owned(), String::new())..);
        let keys = pairs.take_while(|(found, _)| found == word).map(|(_, key)| key.as_str());
        keys.filter(is_live).collect()
    }
}

/// An index with the watch that updates it.
struct Indexer {
    articles: Keyspace,
    index: Index,
    feed: WatchStream,
    /// Changes above the index's version. One that comes again replaces itself.
    pending: BTreeMap<(Version, String), Option<Entry>>,
    /// Whether `pending` begins with a snapshot, which replaces the index.
    is_rebuilding: bool,
}

impl Indexer {
    /// Continues a saved index, or builds one if it is new.
    fn start(articles: Keyspace, index: Index) -> Indexer {
        let feed = watch(&articles, index.version);
        Indexer { articles, index, feed, pending: BTreeMap::new(), is_rebuilding: false }
    }

    /// Advances the index to the next resolved version. A service calls this in a loop.
    async fn advance(&mut self) -> Result<(), Error> {
        let resolved = loop {
            match self.feed.try_next().await {
                Ok(Some(Event::Resolved(version))) => break version,
                Ok(Some(Event::Change(change))) => {
                    let key = String::from_utf8_lossy(&change.key).into_owned();
                    self.pending.insert((change.version, key), change.entry);
                }
                Err(error) if error.kind() == ErrorKind::VersionGone => {
                    self.feed = watch(&self.articles, None);
                    self.pending.clear();
                    self.is_rebuilding = true;
                }
                Err(error) => return Err(error),
                Ok(None) => unreachable!("a watch ends only after an error"),
            }
        };
        if std::mem::take(&mut self.is_rebuilding) {
            self.index = Index::default();
        }
        let later = self.pending.split_off(&(Version(resolved.0 + 1), String::new()));
        for ((_, key), entry) in std::mem::replace(&mut self.pending, later) {
            self.index.apply(key, entry);
        }
        self.index.version = Some(resolved);
        Ok(())
    }

    /// Advances until the index includes the write with this version.
    async fn reach(&mut self, version: Version) -> Result<&Index, Error> {
        while self.index.version < Some(version) {
            self.advance().await?;
        }
        Ok(&self.index)
    }
}

fn watch(articles: &Keyspace, after: Option<Version>) -> WatchStream {
    match after {
        Some(version) => articles.watch(..).after(version).stream(),
        None => articles.watch(..).with_snapshot().stream(),
    }
}

/// Runs the example. `pause` lets the given time pass.
pub(crate) async fn run(kv: &Client, pause: impl AsyncFn(Duration)) -> Result<(), Error> {
    let new = NewKeyspace { history: Some(HISTORY), ..NewKeyspace::new(KEYSPACE) };
    kv.admin().create_keyspace(new).await?;
    let articles = kv.keyspace(KEYSPACE);
    articles.put("boats", "A coracle is a round boat").await?;
    let written = articles.put("rivers", "The Severn is a river").await?;

    let mut indexer = Indexer::start(articles.clone(), Index::default());
    assert_eq!(indexer.reach(written.version).await?.search("boat"), ["boats"]);
    let written = articles.put("rivers", "A boat on the Severn").await?;
    let index = indexer.reach(written.version).await?;
    assert_eq!(index.search("boat"), ["boats", "rivers"]);
    assert!(index.search("river").is_empty(), "the old text has left the index");

    // The process restarts, and receives what it has missed.
    let saved = std::mem::take(&mut indexer.index);
    drop(indexer);
    let written = articles.put("boats", "A coracle is round").await?;
    let mut indexer = Indexer::start(articles.clone(), saved);
    assert_eq!(indexer.reach(written.version).await?.search("boat"), ["rivers"]);

    // It stays away for longer than the history, which forgets this deletion.
    let saved = std::mem::take(&mut indexer.index);
    drop(indexer);
    articles.delete("rivers").await?;
    pause(HISTORY * 2).await;
    let written = articles.put("boats", "A coracle is a small boat").await?;
    let resumed = watch(&articles, saved.version).try_for_each(async |_| Ok(())).await;
    assert_eq!(resumed.map_err(|error| error.kind()), Err(ErrorKind::VersionGone));
    let mut indexer = Indexer::start(articles, saved);
    assert_eq!(indexer.reach(written.version).await?.search("boat"), ["boats"]);
    println!("search_index: followed, resumed, and rebuilt from a snapshot");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    run(&client().await?, async |pause| tokio::time::sleep(pause).await).await
}
