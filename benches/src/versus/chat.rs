//! Runs the calls of a chat on JSON documents, with and without an index by author and time.
//!
//! Each channel is an entity. It has as many documents as each author, whose documents lie in
//! different channels, and so on all shards.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, Keyspace, Listing, Operation};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};

use super::callers::{self, label};
use crate::failure::Failure;
use crate::tally::Tally;

/// Callers, by default.
pub(super) const CALLERS: usize = 32;

const KEYSPACE: &str = "chat";
const INDEX: &str = "by-author";
/// Documents of a channel, which one batch preloads.
const CHANNEL_KEYS: u64 = 100;
/// Batches of the preload in flight.
const FILLERS: usize = 16;
/// Channels that get messages.
const BUSY_CHANNELS: u64 = 32;
/// Keys of a list or a query.
const PAGE_KEYS: usize = 20;
/// Text that gives a document about 100 bytes.
const TEXT: &str = "Shall we move the review to Thursday afternoon?";

/// A load of the chat.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chat {
    pub(super) action: Action,
    /// Preloaded documents, which are rounded up to whole channels.
    pub(super) keys: u64,
    pub(super) callers: usize,
}

/// What each caller repeats.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Action {
    /// Overwrites a document, in a keyspace without an index.
    Put,
    /// Overwrites a document, and so moves its entry in the index.
    IndexedPut,
    /// Appends a numbered message, which gets an entry in the index.
    Append,
    /// Lists the last documents of a channel, in a keyspace without an index.
    List,
    /// Queries the last documents of an author.
    Query,
}

impl Chat {
    /// Creates the keyspace, the index if the load has one, and the documents.
    pub(super) async fn open(self, client: &Client) -> Result<(), Error> {
        let entity_rule = EntityRule::Delimiter(b'/');
        let new = NewKeyspace { entity_rule, ..NewKeyspace::new(KEYSPACE) };
        client.admin().create_keyspace(new).await?;
        let chat = client.keyspace(KEYSPACE);
        if !matches!(self.action, Action::Put | Action::List) {
            chat.create_index(INDEX, ["$.author", "$.sent_at"]).await?;
        }
        let put = |number| Operation::put(key(number), document(number % self.channels()));
        let firsts = (0..self.channels()).map(|channel| channel * CHANNEL_KEYS);
        let batches = firsts.map(|at| chat.batch((at..at + CHANNEL_KEYS).map(put)).into_future());
        stream::iter(batches).buffer_unordered(FILLERS).map_ok(drop).try_collect().await
    }

    /// Repeats the action with [`callers::run`].
    pub(super) async fn run(
        self,
        clients: &[Client],
        window: Duration,
        tally: &mut Tally,
    ) -> Result<u64, Failure> {
        let each = clients.iter().cycle().take(self.callers).map(|client| {
            let chat = client.keyspace(KEYSPACE);
            move || self.call(chat.clone()).boxed()
        });
        callers::run(each.collect(), window, tally).await
    }

    async fn call(self, chat: Keyspace) -> Result<(), String> {
        let number = rand::random_range(0..self.channels() * CHANNEL_KEYS);
        let (channel, author) = (number / CHANNEL_KEYS, number % self.channels());
        match self.action {
            Action::Put | Action::IndexedPut => {
                chat.put(key(number), document(author)).await.map(drop).map_err(label)
            }
            Action::Append => {
                let busy = number % BUSY_CHANNELS;
                let (prefix, counter) = (format!("c{busy}/msg/"), format!("c{busy}/last"));
                chat.append(prefix, document(author), counter).await.map(drop).map_err(label)
            }
            Action::List => {
                let scan = chat.scan(..).prefix(format!("c{channel}/doc/"));
                check_page(scan.reverse().list(PAGE_KEYS, None).await, "")
            }
            Action::Query => {
                let query = chat.index(INDEX).scan(format!("user-{author}"));
                check_page(query.reverse().list(PAGE_KEYS, None).await, &start_of(author))
            }
        }
    }

    /// Returns the number of channels, which is also that of the authors.
    fn channels(self) -> u64 {
        self.keys.div_ceil(CHANNEL_KEYS)
    }
}

/// Fails unless the page is full, and all its documents begin with `start`.
fn check_page(page: Result<Listing, Error>, start: &str) -> Result<(), String> {
    let entries = page.map_err(label)?.entries;
    match entries.iter().filter(|it| it.value.starts_with(start.as_bytes())).count() {
        PAGE_KEYS => Ok(()),
        _ => Err("wrong: a page lacks documents, or has those of another author".to_owned()),
    }
}

fn key(number: u64) -> String {
    format!("c{}/doc/{number:012}", number / CHANNEL_KEYS)
}

fn start_of(author: u64) -> String {
    format!(r#"{{"author":"user-{author}","#)
}

fn document(author: u64) -> String {
    let sent_at = 1_700_000_000_000 + u64::from(rand::random::<u32>());
    format!(r#"{}"sent_at":{sent_at},"text":"{TEXT}"}}"#, start_of(author))
}
