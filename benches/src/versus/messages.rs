//! Runs the posts, reactions and pages of a team chat, on Coracle or PostgreSQL. Every user is a
//! member of every channel, and all share one workspace.

mod postgres_chat;

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, KeyValue, Operation};
use futures_util::future::{FutureExt, try_join, try_join_all};
use serde_json::Value;

use super::callers::{self, label};
use super::variant::{Link, NOT_ON_ETCD};
use crate::failure::Failure;
use crate::tally::Tally;

const USERS: i64 = 64;
const CHANNELS: i64 = 32;
/// Messages with which each channel begins. They are one page.
const MESSAGES: i64 = 50;
/// Reactions to those messages, each to another one.
const REACTIONS: i64 = 10;
/// Reactions that a page reads from Coracle. It would leave out further ones, but a turn has none.
const PAGE_REACTIONS_MAX: usize = 500;
const TEXT: &str = "Shall we move the review to Thursday afternoon? \
    Most of the team is away until Wednesday night, I think.";
/// Time after which a message expires, together with its reactions.
const RETENTION: Duration = Duration::from_secs(90 * 86_400);

/// The keyspaces. Each user, workspace and channel is an entity.
const PROFILES: &str = "users";
const COUNTERS: &str = "workspaces";
const CHAT: &str = "channels";

/// What a user does.
#[derive(Clone, Copy, Debug)]
pub(super) enum Act {
    /// Checks the membership, appends a numbered message, and counts it for its author.
    Post,
    /// Adds a reaction, if the message and the membership exist.
    React,
    /// Reads a page of messages, their reactions and their authors' names.
    Page,
}

/// The subjects of one act.
#[derive(Clone, Copy)]
struct Call {
    channel: i64,
    user: i64,
    /// The message of a reaction.
    number: i64,
}

/// Creates the users and the channels with their first messages and reactions.
pub(super) async fn open(links: &[Link]) -> Result<(), Failure> {
    match &links[0] {
        Link::Coracle(client) => create(client).await.map_err(Failure::of("create the chat"))?,
        Link::Etcd(_) => return Err(Failure::new(NOT_ON_ETCD)),
        Link::Postgres(connection) => postgres_chat::create(connection).await?,
    }
    let fill = |(channel, link): (i64, Link)| async move {
        for number in 1..=MESSAGES {
            let call = Call { channel, user: (2 * channel + number) % USERS, number };
            Act::Post.send(link.clone(), call).await?;
            if number % (MESSAGES / REACTIONS) == 0 {
                Act::React.send(link.clone(), call).await?;
            }
        }
        Ok::<(), String>(())
    };
    let filled = try_join_all((0..CHANNELS).zip(links.iter().cycle().cloned()).map(fill)).await;
    filled.map(drop).map_err(Failure::of("write the first messages"))
}

impl Act {
    /// Repeats the act with [`callers::run`].
    pub(super) async fn run(
        self,
        links: &[Link],
        callers: usize,
        window: Duration,
        tally: &mut Tally,
    ) -> Result<u64, Failure> {
        let each = links.iter().cycle().take(callers).cloned().map(|link| {
            move || {
                let [channel, user, before] =
                    [CHANNELS, USERS, MESSAGES].map(|count| rand::random_range(0..count));
                self.send(link.clone(), Call { channel, user, number: before + 1 }).boxed()
            }
        });
        callers::run(each.collect(), window, tally).await
    }

    async fn send(self, link: Link, call: Call) -> Result<(), String> {
        let is_right = match (&link, self) {
            (Link::Coracle(client), Act::Post) => post(client, call).await.map_err(label)?,
            (Link::Coracle(client), Act::React) => react(client, call).await.map_err(label)?,
            (Link::Coracle(client), Act::Page) => page(client, call).await.map_err(label)?,
            (Link::Etcd(_), _) => return Err(NOT_ON_ETCD.to_owned()),
            (Link::Postgres(connection), _) => postgres_chat::send(connection, self, call).await?,
        };
        if is_right { Ok(()) } else { Err("wrong: a part of the chat is missing".to_owned()) }
    }
}

async fn create(client: &Client) -> Result<(), Error> {
    for name in [PROFILES, COUNTERS, CHAT] {
        let entity_rule = EntityRule::Delimiter(b'/');
        let new = NewKeyspace { entity_rule, ..NewKeyspace::new(name) };
        client.admin().create_keyspace(new).await?;
    }
    let (profiles, chat) = (client.keyspace(PROFILES), client.keyspace(CHAT));
    chat.create_index("wrote", ["$.author"]).matching("*/msg/*").await?;
    chat.create_index("reacted", ["key[4]"]).matching("*/react/*/*/*").await?;
    let sign_up = |user: i64| profiles.put(user.to_string(), format!("user {user}")).into_future();
    try_join_all((0..USERS).map(sign_up)).await?;
    for channel in 0..CHANNELS {
        let join = |user| Operation::put(member(channel, user), "0");
        chat.batch((0..USERS).map(join)).await.map(drop)?;
    }
    Ok(())
}

/// Returns whether the post was applied.
async fn post(client: &Client, Call { channel, user, .. }: Call) -> Result<bool, Error> {
    let body = format!(r#"{{"author":{user},"text":"{TEXT}"}}"#);
    let batch = client.keyspace(CHAT).batch([
        Operation::append(format!("{channel}/msg/"), body, format!("{channel}/last"))
            .ttl(RETENTION),
        Operation::check(member(channel, user)).if_present(),
        Operation::increment(format!("acme/posts/{user}"), 1).keyspace(COUNTERS),
    ]);
    Ok(batch.await?.applied.is_some())
}

/// Returns whether the reaction was applied.
async fn react(client: &Client, Call { channel, user, number }: Call) -> Result<bool, Error> {
    let (chat, message) = (client.keyspace(CHAT), numbered(channel, "msg", number));
    let Some(found) = chat.get(message.clone()).await? else { return Ok(false) };
    let reaction = format!("{}/{}/{user}", numbered(channel, "react", number), new_emoji());
    let batch = chat.batch([
        Operation::check(message).if_present(),
        Operation::check(member(channel, user)).if_present(),
        Operation::put(reaction, "").expires_at_ms(found.expires_at_ms).if_absent(),
    ]);
    Ok(batch.await?.applied.is_some())
}

/// Returns whether the page is complete. It takes two round trips, because the messages name their
/// authors and bound the reactions.
async fn page(client: &Client, Call { channel, .. }: Call) -> Result<bool, Error> {
    let chat = client.keyspace(CHAT);
    let scan = |kind| chat.scan(numbered(channel, kind, 1)..numbered(channel, kind, MESSAGES + 1));
    let messages = scan("msg").reverse().list(MESSAGES as usize, None).await?.entries;
    let author = |message: &KeyValue| {
        serde_json::from_slice::<Value>(&message.value).unwrap_or_default()["author"].to_string()
    };
    let authors: Vec<String> = messages.iter().map(author).collect();
    let names = client.keyspace(PROFILES).multi_get(authors).into_future();
    let reactions = scan("react").list(PAGE_REACTIONS_MAX, None);
    let (names, reactions) = try_join(names, reactions).await?;
    Ok(is_complete(names.iter().flatten().count(), reactions.entries.len()))
}

/// Returns whether a page has all its messages with their authors' names, and all reactions.
fn is_complete(named: usize, reactions: usize) -> bool {
    named == MESSAGES as usize && reactions >= REACTIONS as usize
}

/// Returns an emoji's name that no reaction has yet.
fn new_emoji() -> String {
    format!("{:x}", rand::random::<u64>())
}

fn member(channel: i64, user: i64) -> String {
    format!("{channel}/member/{user}")
}

/// Returns a key whose number has the form of an append's.
fn numbered(channel: i64, kind: &str, number: i64) -> String {
    format!("{channel}/{kind}/{number:020}")
}
