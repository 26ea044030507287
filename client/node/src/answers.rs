//! Encodes the bridge's answers in the shapes that `lib/results.js` and `lib/errors.js` declare.

use coracle_bridge::{Answer, Failure, Grant, OperationOutcome, Reply, Stats, Value, WriteResult};

use crate::encoding::{Encode, SAFE_INTEGER_MAX, Writer};

/// Appends a call's number, whether it succeeded, and its answer or failure.
pub(crate) fn reply((id, result): &Reply, out: &mut Writer) {
    id.encode(out);
    result.is_ok().encode(out);
    match result {
        Ok(answer) => answer.encode(out),
        Err(failure) => failure.encode(out),
    }
}

/// Returns an integer as a number if that is exact, else as text.
pub(crate) fn exact(number: u64) -> Value {
    if number <= SAFE_INTEGER_MAX { Value::Count(number) } else { Value::Text(number.to_string()) }
}

impl Encode for Answer {
    fn encode(&self, out: &mut Writer) {
        match self {
            Answer::Done => out.null(),
            Answer::Read(read) => read.entry.encode(out),
            Answer::Entries(entries) => entries.encode(out),
            Answer::Items(items) => items.encode(out),
            // Only an increment or append has a counter, and outside a batch it has no condition.
            Answer::Write(WriteResult { counter: Some(counter), .. }) => counter.encode(out),
            Answer::Write(write) => out.record(&[
                ("applied", &write.is_applied()),
                ("version", &write.version),
                ("mark", &write.mark),
                ("current", &write.current),
            ]),
            Answer::Batch(batch, mark, expiries) => out.record(&[
                ("applied", &batch.applied.is_some()),
                ("version", &batch.applied),
                ("mark", mark),
                ("results", &batch.results.iter().zip(expiries).collect::<Vec<_>>()),
            ]),
            Answer::Page(page) => out.record(&[
                ("items", &page.entries),
                ("version", &page.version),
                ("resumeToken", &(!page.is_last).then(|| page.resume_token.clone())),
            ]),
            Answer::Deleted(progress) => out.record(&[
                ("deleted", &progress.deleted),
                ("version", &progress.version),
                ("resumeToken", &(!progress.done).then(|| progress.resume_token.clone())),
            ]),
            Answer::SessionMark(mark) => mark.encode(out),
            Answer::Stats(stats) => stats.encode(out),
            Answer::ServerTime(ms) => ms.encode(out),
            Answer::Acquired(grant) => grant.encode(out),
            Answer::Leader(value) => value.encode(out),
            Answer::Begun(number) => number.encode(out),
            Answer::Lost(flag) | Answer::Released(flag) => flag.encode(out),
            Answer::Finished(appended) => {
                let numbers = appended.as_ref().map(|all| all.iter().copied().map(exact));
                numbers.map(Vec::from_iter).encode(out);
            }
            Answer::Value(value) => value.encode(out),
        }
    }
}

impl Encode for Value {
    fn encode(&self, out: &mut Writer) {
        match self {
            Value::Null => out.null(),
            Value::Flag(flag) => flag.encode(out),
            Value::Count(count) => count.encode(out),
            Value::Counter(counter) => counter.encode(out),
            Value::Version(version) => version.encode(out),
            Value::Duration(span) => span.encode(out),
            Value::Text(text) => text.encode(out),
            Value::Bytes(bytes) => bytes.encode(out),
            Value::Entry(entry) => entry.encode(out),
            Value::Item(item) => item.encode(out),
            Value::List(items) => items.encode(out),
            Value::Record(fields) => {
                let fields = fields.iter().map(|(name, value)| (*name, value as &dyn Encode));
                out.record(&fields.collect::<Vec<_>>());
            }
        }
    }
}

impl Encode for Grant {
    fn encode(&self, out: &mut Writer) {
        out.record(&[
            ("number", &self.number),
            ("token", &self.token),
            ("key", &self.key),
            ("value", &self.value),
        ]);
    }
}

impl Encode for (&OperationOutcome, &Option<u64>) {
    fn encode(&self, out: &mut Writer) {
        let (result, expiry) = *self;
        out.record(&[
            ("conditionFailed", &result.condition_failed),
            ("current", &result.current),
            ("valueLeftOut", &result.value_left_out),
            ("counter", &result.counter),
            ("expiresAtMs", expiry),
        ]);
    }
}

impl Encode for Stats {
    fn encode(&self, out: &mut Writer) {
        out.record(&[
            ("calls", &self.calls),
            ("requests", &self.requests),
            ("nearest", &self.nearest),
            ("movedOn", &self.moved_on),
            ("hedges", &self.hedges),
            ("hedgesWon", &self.hedges_won),
            ("queuedMs", &self.queued),
        ]);
    }
}

impl Encode for Failure {
    fn encode(&self, out: &mut Writer) {
        out.record(&[
            ("kind", &self.kind),
            ("message", &self.message),
            ("outcome", &self.outcome.to_owned()),
            ("retryable", &self.retryable),
            ("reason", &self.reason),
            ("retryAfterMs", &self.retry_after),
            ("limit", &self.limit),
            ("key", &self.key),
            ("shard", &self.shard),
            ("node", &self.node),
            ("attempts", &u64::from(self.attempts)),
            ("requestId", &self.request_id),
        ]);
    }
}
