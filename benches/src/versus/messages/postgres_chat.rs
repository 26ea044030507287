//! Runs the chat on PostgreSQL, with one statement for each act.
//!
//! The schema has only what Coracle's keys also give: messages and reactions by user, and the means
//! to delete old messages with their reactions. Nothing is deleted during a turn.

use super::{Act, CHANNELS, Call, MESSAGES, TEXT, USERS, is_complete, new_emoji};
use crate::failure::Failure;
use crate::peer::postgres_api::Connection;

/// The channel stays locked until the commit is replicated, so that its numbers have no gaps.
const POST: &str = "WITH head AS (
        UPDATE channels SET last = last + 1
        WHERE id = $1 AND EXISTS (SELECT FROM members WHERE channel = $1 AND member = $2)
        RETURNING id, last
    ), counted AS (
        INSERT INTO posts SELECT 'acme', $2, 1 FROM head
        ON CONFLICT (workspace, member) DO UPDATE SET count = posts.count + 1
    )
    INSERT INTO messages SELECT id, last, $2, $3::text FROM head RETURNING number";

const REACT: &str = "INSERT INTO reactions
    SELECT channel, number, $4::text, member FROM messages JOIN members USING (channel)
    WHERE channel = $1 AND number = $2 AND member = $3
    ON CONFLICT DO NOTHING RETURNING true";

/// Reads the reactions as one range, as on Coracle, instead of once for each message.
const PAGE: &str = "WITH page AS (
        SELECT number, author, text FROM messages
        WHERE channel = $1 AND number <= $2 ORDER BY number DESC LIMIT $2
    )
    SELECT true, number, text, (SELECT name FROM users WHERE id = author) FROM page
    UNION ALL SELECT false, number, emoji, member::text FROM reactions
    WHERE channel = $1 AND number BETWEEN (SELECT min(number) FROM page) AND $2";

/// Creates the tables, the users and the channels.
pub(super) async fn create(connection: &Connection) -> Result<(), Failure> {
    let create = format!(
        "CREATE TABLE users (id bigint PRIMARY KEY, name text);
        CREATE TABLE channels (id bigint PRIMARY KEY, last bigint) WITH (fillfactor = 50);
        CREATE TABLE members (channel bigint, member bigint, PRIMARY KEY (channel, member));
        CREATE TABLE posts (workspace text, member bigint, count bigint,
            PRIMARY KEY (workspace, member)) WITH (fillfactor = 50);
        CREATE TABLE messages (channel bigint, number bigint, author bigint, text text,
            sent timestamptz DEFAULT now(), PRIMARY KEY (channel, number));
        CREATE INDEX ON messages (author);
        CREATE INDEX ON messages USING brin (sent);
        CREATE TABLE reactions (channel bigint, number bigint, emoji text, member bigint,
            PRIMARY KEY (channel, number, emoji, member),
            FOREIGN KEY (channel, number) REFERENCES messages ON DELETE CASCADE);
        CREATE INDEX ON reactions (member);
        INSERT INTO users SELECT id, 'user ' || id FROM generate_series(0, {USERS} - 1) id;
        INSERT INTO channels SELECT generate_series(0, {CHANNELS} - 1), 0;
        INSERT INTO members SELECT channels.id, users.id FROM channels, users"
    );
    connection.execute(&create).await
}

/// Returns whether a write was applied, or a page is complete.
pub(super) async fn send(connection: &Connection, act: Act, call: Call) -> Result<bool, String> {
    let Call { channel, user, number } = call;
    let written = match act {
        Act::Post => connection.query(POST, &[&channel, &user, &TEXT]).await?,
        Act::React => connection.query(REACT, &[&channel, &number, &user, &new_emoji()]).await?,
        Act::Page => {
            let mut rows = connection.query(PAGE, &[&channel, &MESSAGES]).await?;
            rows.retain(|row| row.get::<_, Option<&str>>(3).is_some());
            let named = rows.iter().filter(|row| row.get::<_, bool>(0)).count();
            return Ok(is_complete(named, rows.len() - named));
        }
    };
    Ok(!written.is_empty())
}
