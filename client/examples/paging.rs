//! Pages through the comments of a post without gaps or duplicates, whichever process serves each
//! page.
//!
//! A cursor holds the last key, so any process serves the next page, however much later. Each page
//! reads the newest state.
//!
//! ```sh
//! cargo run -p coracle-client --example paging                      # in memory
//! cargo run -p coracle-client --example paging -- 127.0.0.1:7401    # a cluster
//! ```

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, EntityRule, Error, Keyspace};

const COMMENTS: usize = 60;
const PAGE_COMMENTS: usize = 25;

/// One page as the user receives it.
pub(crate) struct CommentPage {
    pub(crate) comments: Vec<String>,
    /// Cursor of the next page, if there is one.
    pub(crate) next: Option<String>,
}

/// Returns the page after `cursor`, or the first page if `cursor` is empty.
pub(crate) async fn page(kv: &Keyspace, post: u32, cursor: &str) -> Result<CommentPage, Error> {
    let page = kv.scan(..).prefix(format!("{post}/")).list(PAGE_COMMENTS, Some(cursor)).await?;
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    let comments = page.entries.iter().map(|entry| text(&entry.value)).collect();
    Ok(CommentPage { comments, next: page.cursor })
}

/// Runs the example with the clients of two processes, which take turns.
pub(crate) async fn run(one: &Client, other: &Client) -> Result<(), Error> {
    let rule = EntityRule::Delimiter(b'/');
    let new = NewKeyspace { entity_rule: rule, ..NewKeyspace::new("example-comments") };
    one.admin().create_keyspace(new).await?;
    let (one, other) = (one.keyspace("example-comments"), other.keyspace("example-comments"));
    let comment = |number: usize| format!("comment {number}");
    for number in 0..COMMENTS {
        one.put(format!("1/{number:04}"), comment(number)).await?;
    }

    let (mut shown, mut next, mut pages) = (Vec::new(), Some(String::new()), 0);
    while let Some(cursor) = next {
        let process = if pages % 2 == 0 { &one } else { &other };
        let found = page(process, 1, &cursor).await?;
        shown.extend(found.comments);
        next = found.next;
        pages += 1;
        // Unlike an offset, a cursor skips nothing when an earlier key goes.
        one.delete("1/0000").await?;
    }
    assert_eq!(shown, (0..COMMENTS).map(comment).collect::<Vec<_>>());
    println!("paging: {} comments on {pages} pages", shown.len());
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    run(&client().await?, &client().await?).await
}
