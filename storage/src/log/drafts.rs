//! Turns queued operations into the records of a batch, which the `writer` encodes.

use coracle_storage_env::mutant::Mutant;

use super::index::OpSeq;
use super::queue::{Change, PendingBatch, Rewrite};
use super::record::{Draft, Kind};

/// A record to encode into a batch.
pub(crate) struct NewRecord<'a> {
    pub(crate) draft: Draft<'a>,
    pub(crate) seq: OpSeq,
}

/// Returns the records of a batch, in order.
pub(crate) fn batch_records(pending: &PendingBatch, mutant: Option<Mutant>) -> Vec<NewRecord<'_>> {
    let mut records = Vec::new();
    for op in &pending.ops {
        let draft =
            |kind, index, body| Draft { kind, rewritten: false, replica: op.replica, index, body };
        let mut add = |draft| records.push(NewRecord { draft, seq: op.seq });
        match &op.change {
            Change::Create => add(draft(Kind::Create, 0, (&[], &[]))),
            Change::Destroy => add(draft(Kind::Destroy, 0, (&[], &[]))),
            Change::Forget => add(draft(Kind::Forget, 0, (&[], &[]))),
            Change::Append(entries) => {
                for entry in entries {
                    add(draft(Kind::Entry, entry.index, (&entry.id, &entry.payload)));
                }
            }
            Change::Vote(_)
                if mutant == Some(Mutant::ForgetsVotes) || Mutant::ForgetsVotes.enabled() => {}
            Change::Vote(vote) => add(draft(Kind::Vote, 0, (vote, &[]))),
            Change::Truncate(_)
                if mutant == Some(Mutant::ForgetsTruncations)
                    || Mutant::ForgetsTruncations.enabled() => {}
            Change::Truncate(from) => add(draft(Kind::Truncate, *from, (&[], &[]))),
            Change::Purge(index, id) => add(draft(Kind::Purge, *index, (id, &[]))),
            Change::Damaged(why) => add(draft(Kind::Damaged, 0, (why, &[]))),
            Change::Rewrite(rewrites) => records.extend(rewrites.iter().filter_map(copied_record)),
            Change::Barrier | Change::Probe | Change::Roll => {}
        }
    }
    for (replica, committed, seq) in &pending.committed {
        let draft = Draft {
            kind: Kind::Committed,
            rewritten: false,
            replica: *replica,
            index: 0,
            body: (committed, &[]),
        };
        records.push(NewRecord { draft, seq: *seq });
    }
    records
}

fn copied_record(rewrite: &Rewrite) -> Option<NewRecord<'_>> {
    let body = rewrite.body.as_ref()?;
    let draft = Draft {
        kind: rewrite.kind,
        rewritten: true,
        replica: rewrite.replica,
        index: rewrite.index,
        body: (body, &[]),
    };
    Some(NewRecord { draft, seq: rewrite.seq })
}
