//! Divides a pipeline's message into runs. Pure.

use std::collections::BTreeMap;

use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;

use crate::call::fields::{is_write, requested_keyspace, shard_of};
use crate::get::read::GET_BATCH_MAX;

/// Operations of a run; further ones begin another. It starts only once its pipeline has room for
/// all of them.
const RUN_MAX: usize = GET_BATCH_MAX;
/// Largest write that shares a run: a value of 8 KiB, with its key. A run's writes are answered
/// together, so they should fit one entry.
const WRITE_BYTES_MAX: usize = 9 << 10;

/// Groups the gets by shard and keyspace, and the writes also by timeout.
pub fn of(
    map: Option<&ShardMap>,
    message: Vec<v1::PipelineRequest>,
) -> Vec<Vec<v1::PipelineRequest>> {
    if message.len() == 1 {
        return vec![message];
    }
    let (mut open, mut sizes) = (BTreeMap::new(), Vec::new());
    let mut run_of = |request| {
        let joined = name_of_run(map, request).map(|name| open.entry(name).or_insert(sizes.len()));
        let run = joined.map_or(sizes.len(), |run| {
            if sizes.get(*run) == Some(&RUN_MAX) {
                *run = sizes.len();
            }
            *run
        });
        sizes.resize(sizes.len().max(run + 1), 0);
        sizes[run] += 1;
        run
    };
    let places: Vec<usize> = message.iter().map(&mut run_of).collect();
    let mut runs: Vec<Vec<_>> = sizes.into_iter().map(Vec::with_capacity).collect();
    places.into_iter().zip(message).for_each(|(run, request)| runs[run].push(request));
    runs
}

/// Returns what a request has in common with the others of its run, if it can share one.
fn name_of_run<'a>(
    map: Option<&ShardMap>,
    request: &'a v1::PipelineRequest,
) -> Option<(u64, Option<u64>, &'a str)> {
    let operation: &Operation = request.operation.as_ref()?;
    let shard = shard_of(map, operation)?;
    let timeout_ms = is_write(operation).then_some(request.timeout_ms);
    let fits = timeout_ms.is_none() || operation.encoded_len() <= WRITE_BYTES_MAX;
    fits.then_some((shard.0, timeout_ms, requested_keyspace(operation)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(shard: u64) -> Option<v1::Route> {
        Some(v1::Route { shard, shard_epoch: 1 })
    }

    fn put(shard: u64, keyspace: &str, bytes: usize) -> Operation {
        let (keyspace, value) = (keyspace.to_owned(), vec![0; bytes].into());
        Operation::Put(v1::PutRequest {
            route: route(shard),
            keyspace,
            value,
            ..Default::default()
        })
    }

    /// Returns the runs of operations with timeouts, as indexes.
    fn runs(message: Vec<(Operation, u64)>) -> Vec<Vec<u64>> {
        let request = |((operation, timeout_ms), id)| v1::PipelineRequest {
            id,
            timeout_ms,
            operation: Some(operation),
            ..Default::default()
        };
        let runs = of(None, message.into_iter().zip(0..).map(request).collect());
        runs.iter().map(|run| run.iter().map(|request| request.id).collect()).collect()
    }

    #[test]
    fn a_run_has_gets_or_any_writes_of_one_shard_and_keyspace() {
        let get = Operation::Get(v1::GetRequest { route: route(1), ..Default::default() });
        let message = vec![
            (put(1, "", 1), 50),
            (put(2, "", 1), 50),
            (put(1, "", 1), 51),
            (put(1, "other", 1), 50),
            (put(1, "", WRITE_BYTES_MAX), 50),
            (get.clone(), 50),
            (Operation::Delete(v1::DeleteRequest { route: route(1), ..Default::default() }), 50),
            (Operation::Write(v1::WriteRequest { route: route(1), ..Default::default() }), 50),
            (Operation::Commit(v1::CommitRequest { route: route(1), ..Default::default() }), 50),
            (put(1, "", 8 << 10), 50),
            (get, 51),
        ];
        let expected: [&[u64]; 7] = [&[0, 6, 7, 9], &[1], &[2], &[3], &[4], &[5, 10], &[8]];
        assert_eq!(runs(message), expected);
    }

    #[test]
    fn a_full_run_begins_another() {
        let sizes: Vec<usize> =
            runs(vec![(put(1, "", 1), 50); 2 * RUN_MAX + 1]).iter().map(Vec::len).collect();
        assert_eq!(sizes, [RUN_MAX, RUN_MAX, 1]);
    }
}
