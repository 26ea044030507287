//! Implements `coracle erase`: records the erasure, deletes the keys and their dead letters, and
//! names the day by which their values have left the disks.

use std::time::Duration;

use coracle_cli_base::args::{Erase, Global};
use coracle_cli_base::encoding::{escape, hex};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, DAY_MS, Output, count_of, date, timestamp};
use coracle_cli_base::world::now_ms;
use coracle_cli_base::{letters, prompt, rings};
use coracle_client::admin::access::Erasure;
use coracle_client::{Client, Consistency, ErrorKind, NodeId};
use coracle_proto::feed_keys::{QUEUES, SUBSCRIPTIONS, name_in};
use coracle_proto::formats;
use serde::Serialize;

use crate::delete_range::{Summary, delete_prefix};

use super::connection::{self, Connection, node_names};

/// Longest time for which a scan or a subscription keeps a deleted value: a week and some seconds.
const HELD_MAX: Duration = Duration::from_millis(7 * DAY_MS + 60_000);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ErasedView {
    #[serde(flatten)]
    deleted: Summary,
    /// `None` if the caller may not read the queues.
    dead_letters: Option<u64>,
    /// `None` if no node reported how soon it forgets.
    gone_by_ms: Option<u64>,
    /// `None` if each scheduled backup is continuous, and so knows of the erasure within seconds.
    bases_due_ms: Option<u64>,
    /// The backups from which a restore brings the keys back.
    unscheduled_backups: Vec<String>,
    unreached_nodes: Vec<NodeId>,
}

const COLUMNS: &[Column<Erasure>] = &[
    Column::text("ERASED", |erasure| date(erasure.erased_at_ms)),
    Column::text("KEYSPACE", |erasure| erasure.keyspace.clone()),
    Column::number("LENGTH", |erasure| erasure.prefix_length.to_string()),
    Column::text("SHA-256", |erasure| hex(&erasure.prefix_hash)),
    Column::number("ID", |erasure: &Erasure| erasure.keyspace_id.to_string()).wide(),
];

/// Runs `coracle erase`.
pub async fn run(erase: Erase, global: &Global, output: &Output) -> Result<(), Failure> {
    let Some(name) = erase.keyspace else { return list(global, output).await };
    let prefix = connection::decode(erase.encoding, "--prefix", erase.prefix.as_deref())?;
    if prefix.is_empty() {
        return Err(Failure::usage("--prefix is empty")
            .next("to delete all keys of a keyspace: coracle keyspace delete NAME"));
    }
    if !erase.yes {
        let what =
            format!("this erases all keys with prefix \"{}\" in keyspace {name}", escape(&prefix));
        prompt::confirm_keyspace(&name, &what, "pass --yes", output).await?;
    }
    let Connection { client, access } = Connection::open(global).await?;
    let map = client.admin().diagnosis().map_with_wire().await;
    let (map, wire) = map.map_err(|error| Failure::call("read the shard map", &error))?;
    let Some(keyspace) = map.keyspaces.iter().find(|keyspace| keyspace.name == name) else {
        let failure = Failure::failed(format!("keyspace {name:?} does not exist"));
        return Err(failure.next("coracle keyspace ls"));
    };
    // The record comes first, so that no deletion is missing from it.
    let recorded = access.record_erasure(&name, prefix.clone()).await;
    let recorded = recorded.map_err(|error| Failure::change("record the erasure", &error))?;
    let incomplete = |failure: Failure| Failure {
        what: format!("the erasure is recorded, but not complete: {}", failure.what),
        ..failure
    };
    let deleted = delete_prefix(&client, &name, prefix.clone(), erase.resume, output).await;
    let deleted = deleted.map_err(incomplete)?;
    let is_finalized = wire.active_version >= formats::SAFE_DEFAULTS;
    let (dead_letters, queues) =
        erase_letters(&client, &name, &prefix, is_finalized).await.map_err(incomplete)?;
    if dead_letters.is_none() && is_finalized {
        let erased = access.erase_letters(&name, prefix).await;
        erased.map_err(|error| incomplete(letters_failure(&error)))?;
    }
    let copies = map.keyspaces.iter().filter(|it| dead_letters != Some(0) && it.name == queues);
    let history = copies.map(|it| it.history).fold(keyspace.history, Duration::max);
    let view = ErasedView {
        deleted,
        dead_letters,
        gone_by_ms: gone_by_ms(now_ms(), recorded.forget_after, history),
        bases_due_ms: recorded.bases_due_ms,
        unscheduled_backups: recorded.unscheduled_backups,
        unreached_nodes: recorded.unreached_nodes,
    };
    output.item("Erased", &view, || text(&view))?;
    if dead_letters.is_none() && !is_finalized {
        let what = "until the upgrade is finalized, dead letters may keep the erased values";
        let next = "let a principal with admin on * rerun the command";
        return Err(Failure::new(Exit::Denied, what).next(next));
    }
    if view.unreached_nodes.is_empty() {
        return Ok(());
    }
    let nodes = node_names(&view.unreached_nodes);
    let what = format!("the values may stay longer on {nodes}: unreachable,");
    Err(Failure::new(Exit::Unhealthy, what).next(
        "start or upgrade these nodes and rerun the command; wipe a disk only after \
         `coracle node gone` has accepted its node",
    ))
}

fn text(view: &ErasedView) -> String {
    let letters = view.dead_letters.filter(|it| *it > 0).map(|it| count_of(it, "dead letter"));
    let letters = letters.map(|it| format!(", and {it}")).unwrap_or_default();
    let gone = view.gone_by_ms.map(|at| format!("; the values leave the disks by {}", day(at)));
    let bases = view.bases_due_ms.map(|at| {
        format!("; scheduled backups leave them out from their base at {}", timestamp(at))
    });
    let (gone, bases) = (gone.unwrap_or_default(), bases.unwrap_or_default());
    let kept = view.unscheduled_backups.iter().map(|name| {
        format!("\na restore of backup {name} brings them back until: coracle backup now {name}")
    });
    format!("{}{letters}{gone}{bases}{}", view.deleted.text(), kept.collect::<String>())
}

/// Deletes the dead letters of a prefix. Returns their number, and the keyspace that held them. The
/// number is `None` if the caller may not, so that a node must delete them.
async fn erase_letters(
    client: &Client,
    keyspace: &str,
    prefix: &[u8],
    is_finalized: bool,
) -> Result<(Option<u64>, String), Failure> {
    let all = rings::list(client).await?;
    let Some(ring) = rings::of_keyspace(&all, keyspace) else {
        return Ok((Some(0), String::new()));
    };
    let [queues, subscriptions] = [QUEUES, SUBSCRIPTIONS].map(|base| name_in(base, &ring.name));
    if !ring.keyspaces.contains(&queues) {
        return Ok((Some(0), queues));
    }
    let store = client.keyspace(&queues).with_consistency(Consistency::Linearizable);
    match letters::erase(&store, |it| it.keyspace == keyspace && it.key.starts_with(prefix)).await {
        Ok(deleted) => Ok((Some(deleted), queues)),
        Err(error) if error.kind() != ErrorKind::NotAllowed => Err(letters_failure(&error)),
        // No node could delete them yet, and a ring without subscriptions makes none.
        Err(_) if !is_finalized && !ring.keyspaces.contains(&subscriptions) => {
            Ok((Some(0), queues))
        }
        Err(_) => Ok((None, queues)),
    }
}

fn letters_failure(error: &coracle_client::Error) -> Failure {
    Failure::call("delete the dead letters", error).next("rerun the command")
}

/// Returns the time by which values that are deleted now have left the disks.
fn gone_by_ms(now_ms: u64, forget_after: Duration, history: Duration) -> Option<u64> {
    let wait_ms = forget_after.saturating_add(history.max(HELD_MAX)).as_millis() as u64;
    (!forget_after.is_zero()).then(|| now_ms.saturating_add(wait_ms))
}

/// Formats the first day that starts no earlier than `at_ms`.
fn day(at_ms: u64) -> String {
    format!("{} (UTC)", date(at_ms.saturating_add(DAY_MS - 1)))
}

async fn list(global: &Global, output: &Output) -> Result<(), Failure> {
    let connection = Connection::open(global).await?;
    let (mut erasures, mut resume_token) = (Vec::new(), None);
    loop {
        let page = connection.access.erasures(resume_token).await;
        let page = page.map_err(|error| Failure::change("list the erasures", &error))?;
        erasures.extend(page.erasures);
        resume_token = page.resume_token;
        if resume_token.is_none() {
            break;
        }
    }
    erasures.sort_by_key(|erasure| erasure.erased_at_ms);
    output.list("ErasureList", COLUMNS, &erasures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_named_day_is_never_too_early() {
        let days = |count: u64| Duration::from_millis(count * DAY_MS);
        let named = |now, forget, history| gone_by_ms(now, days(forget), days(history)).map(day);
        assert_eq!(named(0, 30, 8).unwrap(), "1970-02-08 (UTC)");
        assert_eq!(named(1, 30, 8).unwrap(), "1970-02-09 (UTC)");
        assert_eq!(named(0, 1, 1).unwrap(), "1970-01-10 (UTC)", "a scan may last a week");
        assert_eq!(named(0, 0, 7), None);
    }
}
