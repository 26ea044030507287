//! Words the end of a run: what was restored, or why it stopped and what to do next.

use coracle_backup::Error as BucketError;
use coracle_cli_base::encoding::{Text, escape};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{count, count_of};
use coracle_cli_base::quote::printable;
use coracle_cli_base::source;
use coracle_client::admin::OperationId;
use coracle_proto::feed_keys::{SUBSCRIPTIONS, name_in};
use coracle_proto::layout::DEFAULT_RING;
use serde::Serialize;

use super::decide::Fate;
use super::indexes::Indexes;
use super::plan::Mode;
use super::position::Counts;
use super::stop::Stop;
use super::writer::Samples;

/// The result of a complete restore or dry run. The counts include earlier runs.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    /// `None` for a dry run.
    pub(super) operation: Option<u64>,
    pub(super) dry_run: bool,
    /// The base's version. A string, like all versions in JSON.
    pub(super) base: String,
    /// The version that was restored: the base's, or a later one from its deltas.
    pub(super) at: String,
    pub(super) keyspaces: Vec<String>,
    /// With `--all`, the keyspaces that the base's cluster had and the base lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) keyspaces_left_out: Vec<String>,
    /// The requested keyspaces that were deleted between the base and the moment's last delta.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) keyspaces_deleted: Vec<String>,
    /// With `--all` in place, the keyspaces that are restored only if they are named.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) keyspaces_skipped: Vec<String>,
    /// The subscriptions whose unacknowledged changes are lost.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) subscriptions: Vec<String>,
    #[serde(flatten)]
    pub(super) indexes: Indexes,
    /// The ring that was filled.
    #[serde(skip)]
    pub(super) ring: String,
    #[serde(flatten)]
    pub(super) counts: Counts,
    /// Changes of the deltas that deleted their key after the base was loaded.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) deletions_replayed: u64,
    pub(super) grants_added: usize,
    pub(super) grants_left_out: usize,
    /// Entries of the access policy besides grants.
    pub(super) policy_entries_added: usize,
    pub(super) policy_entries_left_out: usize,
    /// Whether keys were erased after the first run of a restore in place began.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) erased_meanwhile: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) samples: Vec<Sample>,
    pub(super) seconds: f64,
}

/// A key that a dry run would change.
#[derive(Debug, Serialize)]
pub(super) struct Sample {
    action: &'static str,
    keyspace: String,
    key: Text,
    #[serde(skip)]
    escaped: String,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Lists a dry run's keys.
pub(super) fn samples(samples: Samples) -> Vec<Sample> {
    let mut listed = Vec::new();
    for (fate, keys) in samples {
        let action = match fate {
            Fate::Reverted => "revert",
            Fate::Deleted => "delete",
            _ => "restore",
        };
        for (keyspace, key) in keys {
            listed.push(Sample { action, keyspace, key: Text::of(&key), escaped: escape(&key) });
        }
    }
    listed
}

/// Formats keyspaces for a sentence: `keyspace users`, `3 keyspaces`.
pub(super) fn keyspaces(names: &[String]) -> String {
    match names {
        [name] => format!("keyspace {name}"),
        _ => format!("{} keyspaces", names.len()),
    }
}

impl Summary {
    /// Formats the result.
    pub(super) fn text(&self) -> String {
        let (counts, would) = (&self.counts, if self.dry_run { " would be" } else { "" });
        let (records, target) = (count_of(counts.restored, "record"), keyspaces(&self.keyspaces));
        let mut text = format!("{records}{would} restored to {target}");
        let replayed = self.deletions_replayed;
        for (number, what) in [
            (counts.reverted, format!("{}{would} reverted", count_of(counts.reverted, "value"))),
            (counts.deleted, format!("{}{would} deleted", count_of(counts.deleted, "key"))),
            (replayed, format!("{} replayed", count_of(replayed, "deletion"))),
            (counts.unchanged, format!("{} already as in the backup", count(counts.unchanged))),
            (counts.changed, format!("{} kept", count_of(counts.changed, "changed value"))),
            (counts.kept, format!("{} written meanwhile and kept", count_of(counts.kept, "key"))),
            (counts.expired, format!("{} skipped", count_of(counts.expired, "expired record"))),
            (counts.erased, format!("{} left out", count_of(counts.erased, "erased record"))),
            (self.grants_added as u64, format!("{}{would} added", grants(self.grants_added))),
            (
                self.policy_entries_added as u64,
                format!("{}{would} added", access_settings(self.policy_entries_added)),
            ),
        ] {
            if number > 0 {
                text.push_str(&format!(", {what}"));
            }
        }
        for Sample { action, keyspace, escaped, .. } in &self.samples {
            text.push_str(&format!("\n  {action:<7} {keyspace} {escaped}"));
        }
        let listed = self.samples.len() as u64;
        let all = counts.restored + counts.reverted + counts.deleted;
        if listed > 0 && all > listed {
            text.push_str(&format!("\n  and {} more", count(all - listed)));
        }
        text
    }

    /// Returns advice that follows from the result.
    pub(super) fn notes(&self) -> Vec<String> {
        let counts = &self.counts;
        let live = counts.written() + counts.unchanged + counts.changed + counts.kept;
        let mut notes = Vec::new();
        if self.erased_meanwhile {
            notes.push(
                "warning: keys were erased during the restore, which may have brought some back: \
                 repeat the latest erasures of coracle erase --list"
                    .to_owned(),
            );
        }
        if !self.keyspaces_left_out.is_empty() {
            notes.push(printable(&format!(
                "warning: the backup leaves out keyspaces that its cluster had: {}",
                self.keyspaces_left_out.join(", ")
            )));
        }
        if counts.expired > 0 && live == 0 {
            notes.push(
                "all records have expired since the backup: --renew-ttl gives each the time to \
                 live that it had left"
                    .to_owned(),
            );
        }
        if counts.changed > 0 {
            notes.push("--exact also takes back changed values and deletes new keys".to_owned());
        }
        if self.grants_left_out > 0 {
            let grants = grants(self.grants_left_out);
            notes.push(format!("the backup has {grants} that only --with-grants restores"));
        }
        notes.extend(self.consequences());
        notes.extend(self.indexes.notes(self.dry_run));
        notes
    }

    /// Describes what the restore means for access and for the clients that went on working.
    fn consequences(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.policy_entries_left_out > 0 {
            notes.push(format!(
                "the backup has {}, such as tokens and limits, that only --with-grants restores",
                access_settings(self.policy_entries_left_out)
            ));
        }
        if !self.keyspaces_skipped.is_empty() {
            notes.push(format!(
                "skipped {}, where finished tasks and removed subscriptions would return; -k NAME \
                 restores one",
                self.keyspaces_skipped.join(" and ")
            ));
        }
        if !self.subscriptions.is_empty() {
            let flag = match self.ring.as_str() {
                "" | DEFAULT_RING => String::new(),
                ring => format!(" -k {}", name_in(SUBSCRIPTIONS, ring)),
            };
            notes.push(printable(&format!(
                "warning: a restore brings back no unacknowledged changes, so these subscriptions \
                 have a gap: {}. Stop their consumers, run coracle subscription seek NAME \
                 --now{flag} for each, and then catch them up by a scan",
                self.subscriptions.join(", ")
            )));
        }
        notes
    }
}

fn grants(number: usize) -> String {
    count_of(number as u64, "grant")
}

fn access_settings(number: usize) -> String {
    count_of(number as u64, "access setting")
}

/// A run that has stopped.
pub(super) struct Stopped<'a> {
    /// `None` for a dry run.
    pub(super) id: Option<OperationId>,
    pub(super) mode: Mode,
    pub(super) keyspaces: &'a [String],
    /// The flags that reach the same moment from the base before this one.
    pub(super) older: Option<&'a str>,
    /// The folder of the moment's deltas.
    pub(super) deltas: &'a str,
}

impl Stopped<'_> {
    /// Builds the error: the cause, the state that the keyspaces are in, and the next command.
    pub(super) fn failure(&self, stop: Stop) -> Failure {
        let mut failure = match stop {
            Stop::Superseded(why) => {
                let what = printable(&format!("this run was cancelled or taken over: {why}"));
                return Failure::new(Exit::Precondition, what).next("coracle operation ls");
            }
            Stop::Damaged(error) => {
                source::failure("read the backup", &error).next(self.after_damage(&error))
            }
            Stop::HistoryGone(failure) => {
                let cancel = self.id.map(|id| format!("coracle operation cancel {id}, and "));
                failure.next(format!(
                    "{}run the same command again. It then also brings back the keys that were \
                     deleted meanwhile",
                    cancel.unwrap_or_default()
                ))
            }
            Stop::Interrupted => self.continuable(Failure::new(Exit::Interrupted, "interrupted")),
            Stop::Failed(failure) | Stop::VersionGone(failure) => self.continuable(failure),
        };
        if let Some(id) = self.id {
            failure.what.push_str(&format!("; restore {id} is paused"));
            if self.mode == Mode::Closed {
                let verb = if self.keyspaces.len() == 1 { "stays" } else { "stay" };
                failure
                    .what
                    .push_str(&format!(", and {} {verb} closed", keyspaces(self.keyspaces)));
            }
        }
        failure
    }

    fn continuable(&self, mut failure: Failure) -> Failure {
        let Some(id) = self.id else { return failure };
        // The advice for a write with an unknown outcome is not needed: the next run checks it.
        let first = failure.next.take().filter(|_| failure.exit != Exit::Unknown);
        let first = first.map_or(String::new(), |first| format!("{first}; then "));
        failure.next(format!(
            "{first}run the same command to continue, or give up: coracle operation cancel {id}"
        ))
    }

    fn after_damage(&self, error: &BucketError) -> String {
        let repair = "put back a good copy of the object and run the same command";
        let cancel = self.id.map_or(String::new(), |id| format!("coracle operation cancel {id}, "));
        let replace =
            if self.id.is_some() && self.mode == Mode::Closed { "--replace " } else { "" };
        if let BucketError::Missing { object } | BucketError::Damaged { object, .. } = error
            && object.contains(self.deltas)
        {
            // An older base would need the same delta.
            return format!(
                "{repair}, unless --keep has pruned it meanwhile. Or use another moment that \
                 coracle backup ls shows: {cancel}restore with {replace}--at TIME"
            );
        }
        let Some(older) = self.older else { return format!("{repair}; there is no older base") };
        format!(
            "{repair}. Or use the base before it and the deltas since: {cancel}restore with \
             {replace}{older}"
        )
    }
}
