//! Defines and checks the limits that client and server share. Each states its reason and what
//! happens beyond it. Queue sizes and memory budgets are settings of one side and live there.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::v1;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

// --- keys and values ---------------------------------------------------------------------------

/// Minimum key size. An empty scan bound means unbounded, so a scan could not resume after an empty
/// key. Below it: `INVALID_ARGUMENT`.
pub const KEY_BYTES_MIN: usize = 1;

/// Maximum key size. A key is copied into every version, block index and resume token, so more than
/// a few hundred bytes belong in the value. Beyond: `TOO_LARGE`.
pub const KEY_BYTES_MAX: usize = 4 * KIB;

/// Maximum value size. A value passes through log, memory and network in one piece; 1 MiB delays
/// other requests by a few milliseconds. Beyond: `TOO_LARGE`; split it across keys of one entity.
pub const VALUE_BYTES_MAX: usize = MIB;

/// Maximum TTL. A hundred years keeps every expiry within a version's 48 bits of milliseconds.
/// Beyond: `TOO_LARGE`; 0 means no expiry.
pub const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Earliest absolute expiry, in 2001. A lower number is a time in seconds or a duration, and would
/// delete its key at once. Below it: `INVALID_ARGUMENT`; 0 means no expiry.
pub const EXPIRES_AT_MS_MIN: u64 = 1_000_000_000_000;

/// Latest absolute expiry, the end of the year 9999, which fits a version's 48 bits of
/// milliseconds. A time in microseconds exceeds it. Beyond: `TOO_LARGE`.
pub const EXPIRES_AT_MS_MAX: u64 = 253_402_300_799_999;

/// Digits of a number in a key, enough for any `u64`. An append's prefix must leave room for them.
pub const KEY_NUMBER_DIGITS: usize = 20;

// --- batches -----------------------------------------------------------------------------------

/// Minimum operations per batch. An empty batch has no entity to route by. Below it:
/// `INVALID_ARGUMENT`.
pub const BATCH_OPERATIONS_MIN: usize = 1;

/// Maximum operations per batch. Applying a batch blocks the shard's other writes; 1,000 operations
/// take about a millisecond. Beyond: `TOO_LARGE`.
pub const BATCH_OPERATIONS_MAX: usize = 1_000;

/// Maximum total of keys, values and compared values in a batch. A batch goes into one log entry,
/// which every voter must receive within its heartbeat timeout. Beyond: `TOO_LARGE`.
pub const BATCH_BYTES_MAX: usize = 4 * MIB;

/// Maximum touches per batch. Each writes a value again, so together they write no more than the
/// puts of a batch can. Beyond: `TOO_LARGE`.
pub const BATCH_TOUCHES_MAX: usize = BATCH_BYTES_MAX / VALUE_BYTES_MAX;

/// Maximum entities per `Commit`. Each costs two log entries, and stays locked until the slowest has
/// answered. It holds wherever the keys lie, so that no split makes a batch too large. Beyond:
/// `TOO_LARGE`, unless the request sets `one_shard`.
pub const COMMIT_ENTITIES_MAX: usize = 128;

/// Maximum total of current values returned for a batch's failed conditions. Without it, 1,000
/// small operations could fetch 1 GiB. Beyond: `value_left_out` replaces the value.
pub const BATCH_CURRENT_BYTES_MAX: usize = MIB;

/// Maximum keys per `BatchGet`, whose response waits for the slowest shard. Beyond: `TOO_LARGE`.
pub const BATCH_GET_KEYS_MAX: usize = 1_000;

/// Maximum total of values in a `BatchGet` response, which both sides hold in memory as one
/// message. Beyond: `TOO_LARGE`; request fewer keys, or scan.
pub const BATCH_GET_BYTES_MAX: usize = 4 * MIB;

// --- access ------------------------------------------------------------------------------------

/// Maximum size of the encoded policy, which is one value and goes to every node at each change.
/// Beyond: `TOO_LARGE`.
pub const POLICY_BYTES_MAX: usize = VALUE_BYTES_MAX;

/// Maximum grants. Every node indexes them all at each change of the policy. Beyond: `TOO_LARGE`;
/// grant to a principal with `*`.
pub const GRANTS_MAX: usize = 4_000;

/// Maximum tokens. Larger fleets should use JWTs, which need no record. Beyond: `TOO_LARGE`.
pub const TOKENS_MAX: usize = 1_000;

/// Maximum JWT issuers, whose keys the controller fetches. Beyond: `TOO_LARGE`.
pub const ISSUERS_MAX: usize = 16;

/// Maximum rate limits and quotas, which every node reports on each second. Beyond: `TOO_LARGE`.
pub const LIMITS_MAX: usize = 500;

/// Maximum size of a bearer token. It fits the 200 groups that Entra ID lists, and leaves 2 KiB of
/// a request's headers to the others. Beyond: `UNAUTHENTICATED`.
pub const TOKEN_BYTES_MAX: usize = 14 * KIB;

/// Maximum size of a principal, enough for any SPIFFE ID. Beyond: `INVALID_ARGUMENT`.
pub const PRINCIPAL_BYTES_MAX: usize = 2 * KIB + 64;

// --- scans -------------------------------------------------------------------------------------

/// Maximum total of keys and values per page: large enough to amortize a page's overhead, small
/// enough not to delay pipelines. The page ends there; a single larger entry gets its own page.
pub const SCAN_PAGE_BYTES: usize = MIB;

/// Maximum entries per page, since tiny entries use far more memory than their size. The page ends
/// there.
pub const SCAN_PAGE_ENTRIES: usize = 4_096;

// --- indexes -----------------------------------------------------------------------------------

/// Maximum indexes per keyspace. Each can add two records to every write. Beyond: `TOO_LARGE`.
pub const INDEXES_MAX: usize = 8;

/// Maximum indexes per cluster, since every shard map includes them all. Beyond: `TOO_LARGE`.
pub const CLUSTER_INDEXES_MAX: usize = 1_000;

/// Maximum fields per index, which bounds the size of an entry. Beyond: `TOO_LARGE`.
pub const INDEX_FIELDS_MAX: usize = 4;

/// Maximum size of a field, and of a `match`, in a definition. Beyond: `TOO_LARGE`.
pub const INDEX_PATTERN_BYTES_MAX: usize = 128;

/// Maximum members in a field's path, which is also the depth to which apply recurses in a value.
/// It skips other members at any depth. Beyond: `INVALID_ARGUMENT`.
pub const INDEX_DEPTH_MAX: usize = 8;

/// Bytes of a text that an entry holds, and by which it is ordered. Part of the stored format.
/// Beyond: a query reads every key with that beginning, and compares the whole text.
pub const INDEX_TEXT_BYTES: usize = 256;

/// Maximum significant digits of an indexed number; 256 bits have 78. Part of the stored format.
/// Beyond: the key is left out, and a query gets `INVALID_ARGUMENT`.
pub const INDEX_DIGITS_MAX: usize = 128;

/// Maximum power of ten of an indexed number's first digit, with either sign. An entry has 16 bits
/// for it. Beyond: as for [`INDEX_DIGITS_MAX`].
pub const INDEX_EXPONENT_MAX: i64 = 32_000;

/// Maximum size of an entry: the index's id, texts in which every byte is escaped, and the key.
pub const INDEX_ENTRY_BYTES_MAX: usize =
    4 + INDEX_FIELDS_MAX * (2 * INDEX_TEXT_BYTES + 2) + 1 + KEY_BYTES_MAX;

// --- delete-ranges -----------------------------------------------------------------------------

/// Maximum keys per atomic delete-range or step. One apply deletes them all and blocks the shard's
/// other writes; 10,000 take tens of milliseconds. Beyond: an atomic delete fails with `TOO_LARGE`
/// and changes nothing; a step ends.
pub const DELETE_RANGE_KEYS_MAX: usize = 10_000;

/// Default keys per step: a few milliseconds of apply. The next step continues from there.
pub const DELETE_RANGE_STEP_KEYS: usize = 1_000;

/// Maximum stored versions, tombstones included, that an atomic delete-range examines: about 100 ms
/// of apply. The leader counts its own before proposing. Beyond: `TOO_LARGE`; delete without
/// `atomic`, or wait for compaction.
pub const DELETE_RANGE_EXAMINED_MAX: usize = 131_072;

/// Maximum bytes of the live versions among those. Beyond: as for [`DELETE_RANGE_EXAMINED_MAX`].
pub const DELETE_RANGE_EXAMINED_BYTES_MAX: usize = 64 * MIB;

/// Maximum bytes of the deleted, expired and overwritten versions among those. Apply copies none of
/// them, but may have to read their blocks, which takes about a second. Beyond: as for
/// [`DELETE_RANGE_EXAMINED_MAX`].
pub const DELETE_RANGE_SKIPPED_BYTES_MAX: usize = 1024 * MIB;

/// Maximum active arcs in a delete token: four times the step concurrency, to allow for splits.
/// Beyond: adjacent arcs merge and resume from the lower key.
pub const DELETE_RANGE_ARCS_MAX: usize = 64;

// --- time --------------------------------------------------------------------------------------

/// Maximum time that a server spends on a request or scan page, so that it holds no memory for
/// callers that have long given up. Longer or missing deadlines are capped without an error.
pub const DEADLINE_MAX: Duration = Duration::from_secs(30);

/// Maximum offset of a leader's clock from the median of its peers, and of a request id's creation
/// time ahead of the leader. It bounds the error of versions and expiries. Beyond:
/// `CLOCK_OUT_OF_BOUND`; the leader assigns no timestamp and the request is not applied.
pub const CLOCK_BOUND: Duration = Duration::from_millis(500);

/// Default time for which old versions stay readable: enough for a typical scan.
pub const HISTORY_DEFAULT: Duration = Duration::from_secs(60);

/// Maximum history, one week. History multiplies the disk space of overwritten keys. Beyond:
/// `TOO_LARGE`.
pub const HISTORY_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

// --- pipelines and messages --------------------------------------------------------------------

/// Maximum operations in flight on a pipeline. Fills a fast link at normal latencies and bounds one
/// client's memory on a node. At the limit, the client waits and the node stops reading the stream.
pub const PIPELINE_IN_FLIGHT_MAX: usize = 1_024;

/// Header with which the caller of a pipeline promises to keep to the window in the responses, and
/// accepts messages without a response.
pub const PIPELINE_WINDOW_HEADER: &str = "coracle-window";

/// Bytes from which one read of a socket shows that a large message is arriving. They fit one
/// packet, and exceed pings, probes and their responses.
pub const PIPELINE_PROGRESS_BYTES: usize = KIB;

/// Pause between a node's reports that a message is arriving: a quarter of a client's attempt.
pub const PIPELINE_PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Size at which a pipeline message takes no more items. Batching amortizes overhead, but a large
/// message delays its first item.
pub const PIPELINE_FRAME_BYTES: usize = 256 * KIB;

/// Maximum forwarding hops. More than one would let stale maps create loops. Beyond: the caller
/// gets `NOT_LEADER` or `STALE_ROUTE`.
pub const FORWARD_HOPS_MAX: usize = 1;

/// Encoding overhead per operation, result or entry: tags, lengths, version, expiry, `Served`.
const PART_OVERHEAD_BYTES: usize = 192;

/// Encoding overhead per message: route, request id, tokens, tags, and on a pipeline the operations
/// batched before the largest.
const MESSAGE_OVERHEAD_BYTES: usize = 64 * KIB + SESSION_TOKEN_BYTES_MAX + PIPELINE_FRAME_BYTES;

/// Maximum encoded gRPC message on both sides, derived from the limits above. tonic's default of 4
/// MiB would reject a full batch. Beyond: `TOO_LARGE`, before the node reads the request.
pub const MESSAGE_BYTES_MAX: usize = MESSAGE_OVERHEAD_BYTES
    + max_of(&[
        BATCH_BYTES_MAX + BATCH_OPERATIONS_MAX * PART_OVERHEAD_BYTES,
        BATCH_CURRENT_BYTES_MAX + BATCH_OPERATIONS_MAX * PART_OVERHEAD_BYTES,
        BATCH_GET_KEYS_MAX * (KEY_BYTES_MAX + PART_OVERHEAD_BYTES),
        BATCH_GET_BYTES_MAX + BATCH_GET_KEYS_MAX * PART_OVERHEAD_BYTES,
        SCAN_PAGE_BYTES + SCAN_PAGE_ENTRIES * PART_OVERHEAD_BYTES,
        VALUE_BYTES_MAX + KEY_BYTES_MAX,
        SHARD_MAP_BYTES_MAX,
    ]);

// --- the cluster -------------------------------------------------------------------------------

/// Maximum bytes of a keyspace name, `[a-z0-9_-]`, which appears in every request, in metric labels
/// and on command lines. Beyond: `TOO_LARGE`.
pub const KEYSPACE_NAME_MAX: usize = 64;

/// Maximum keyspaces per cluster, since every shard map includes them all. Beyond: `TOO_LARGE`.
pub const KEYSPACES_MAX: usize = 1_000;

/// Maximum rings per cluster, including `default`, since each has its own rounds of planning and of
/// holding history. Beyond: `TOO_LARGE`.
pub const RINGS_MAX: usize = 16;

/// Maximum bytes of a ring's name, which is also part of the names of two keyspaces. Beyond:
/// `INVALID_ARGUMENT`.
pub const RING_NAME_MAX: usize = 32;

/// Maximum shards, excluding the meta group: dozens per node on a hundred nodes. Beyond: `init`
/// fails with `TOO_LARGE`, and shards are not split further.
pub const SHARDS_MAX: usize = 4_096;

/// Maximum replicas per shard, read replicas included, since the leader sends every entry to each.
/// Beyond: the map is rejected.
pub const REPLICAS_MAX: usize = 32;

/// Maximum read replicas per shard across all zones. The leader sends every entry to each, and a
/// map of [`SHARDS_MAX`] shards must fit into a message. Beyond: `TOO_LARGE`.
pub const LEARNERS_MAX: u32 = 8;

/// Maximum nodes per cluster, since each keeps four connections to every other. Beyond: the map is
/// rejected.
pub const NODES_MAX: usize = 1_000;

/// Maximum encoded shard map. Fits all shards with seven replicas each, plus a thousand nodes and
/// keyspaces with long names, and all indexes.
const SHARD_MAP_BYTES_MAX: usize = 4 * MIB;

// --- backups and restores ----------------------------------------------------------------------

/// Maximum size of a restore's fingerprint: room for any common hash. Beyond: `TOO_LARGE`.
pub const RESTORE_FINGERPRINT_BYTES_MAX: usize = 64;

/// Maximum size of a restore's position, which every report writes to the meta group. Beyond:
/// `TOO_LARGE`.
pub const RESTORE_POSITION_BYTES_MAX: usize = 4 * KIB;

/// Maximum size of a restore's message, which every listing of operations includes. Beyond:
/// `TOO_LARGE`.
pub const RESTORE_MESSAGE_BYTES_MAX: usize = KIB;

// --- tokens and errors -------------------------------------------------------------------------

/// Maximum shards in a session token: as many as a cluster can have. Beyond: the token demands
/// linearizable reads, which is always safe.
pub const SESSION_SHARDS_MAX: usize = SHARDS_MAX;

/// Maximum encoded session token: 24 bytes per shard plus framing. Beyond: `TOO_LARGE`.
pub const SESSION_TOKEN_BYTES_MAX: usize = SESSION_SHARDS_MAX * 24 + 32;

/// Maximum encoded scan token: one key or entry of an index, plus framing. Beyond: `TOO_LARGE`.
pub const SCAN_TOKEN_BYTES_MAX: usize = INDEX_ENTRY_BYTES_MAX + 64;

/// Maximum encoded delete token: each open arc with its key, plus framing. Beyond: `TOO_LARGE`.
pub const DELETE_TOKEN_BYTES_MAX: usize = DELETE_RANGE_ARCS_MAX * (KEY_BYTES_MAX + 24) + 72;

/// Maximum error message. It appears three times in the trailers, which HTTP/2 peers commonly limit
/// to 16 KiB. Beyond: truncated.
pub const FAULT_MESSAGE_BYTES_MAX: usize = 512;

/// Maximum error metadata, names and values together; see [`FAULT_MESSAGE_BYTES_MAX`]. Beyond: the
/// remaining entries in name order are dropped, except the outcome.
pub const FAULT_METADATA_BYTES_MAX: usize = 2 * KIB;

/// Maximum size of the shard that a merge absorbs; a larger one is refused. Neither shard serves
/// during the copy, which takes a few seconds on a disk of 100 MB/s.
pub const MERGE_BYTES_MAX: u64 = 256 << 20;

/// Reads of a key that cost a leader as much as one write, in decisions about splits.
pub const READS_PER_WRITE: u64 = 4;

const fn max_of(sizes: &[usize]) -> usize {
    let mut largest = 0;
    let mut i = 0;
    while i < sizes.len() {
        if sizes[i] > largest {
            largest = sizes[i];
        }
        i += 1;
    }
    largest
}

// --- checks ------------------------------------------------------------------------------------

/// A violated limit, with enough detail for the caller to act on.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
pub struct LimitError {
    /// Name of the constant in this module.
    pub limit: &'static str,
    /// The request field, such as `key` or `operations`.
    pub field: &'static str,
    /// The unit, such as `bytes`, `keys` or `ms`.
    pub unit: &'static str,
    /// The allowed minimum.
    pub min: u64,
    /// The allowed maximum.
    pub max: u64,
    /// The actual value.
    pub got: u64,
    /// The whole message, if the field is wrong whatever its size. Only `field` is then set.
    pub mistake: Option<&'static str>,
}

impl fmt::Display for LimitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LimitError { limit, field, unit, min, max, got, mistake } = self;
        match mistake {
            Some(mistake) => f.write_str(mistake),
            None => write!(f, "{field} has {got} {unit}, must have {min} to {max} ({limit})"),
        }
    }
}

impl LimitError {
    /// Returns true above the maximum, false below the minimum.
    pub fn is_too_large(&self) -> bool {
        self.got > self.max
    }
}

/// An invalid keyspace name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyspaceNameError {
    /// Empty or too long.
    #[error(transparent)]
    Length(#[from] LimitError),
    /// A byte outside `[a-z0-9_-]`.
    #[error(
        "keyspace name has {byte:#04x} at byte {at}; use only a-z, 0-9, _ and - (KEYSPACE_NAME)"
    )]
    Byte {
        /// Offset of the byte.
        at: usize,
        /// The byte.
        byte: u8,
    },
}

/// Checks the size of a key.
pub fn check_key(key: &[u8]) -> Result<(), LimitError> {
    let limit = if key.is_empty() { "KEY_BYTES_MIN" } else { "KEY_BYTES_MAX" };
    check(limit, "key", "bytes", key.len(), KEY_BYTES_MIN, KEY_BYTES_MAX)
}

/// Checks a range bound or prefix, which unlike a key may be empty.
pub fn check_bound(field: &'static str, bound: &[u8]) -> Result<(), LimitError> {
    check("KEY_BYTES_MAX", field, "bytes", bound.len(), 0, KEY_BYTES_MAX)
}

/// Checks the size of a value, which may be empty.
pub fn check_value(value: &[u8]) -> Result<(), LimitError> {
    check("VALUE_BYTES_MAX", "value", "bytes", value.len(), 0, VALUE_BYTES_MAX)
}

/// Checks a TTL; 0 means no expiry.
pub fn check_ttl(ttl_ms: u64) -> Result<(), LimitError> {
    check_ms("TTL_MAX", "ttl_ms", ttl_ms, TTL_MAX)
}

/// Checks a write's TTL and absolute expiry, of which at most one may differ from 0.
pub fn check_expiry(ttl_ms: u64, expires_at_ms: u64) -> Result<(), LimitError> {
    let field = "expires_at_ms";
    match expires_at_ms {
        0 => check_ttl(ttl_ms),
        _ if ttl_ms != 0 => mistake(field, "a write has a TTL and an absolute expiry: give one"),
        1..EXPIRES_AT_MS_MIN => mistake(
            field,
            "the absolute expiry is below 10^12, and so looks like seconds or a duration: give \
             milliseconds since 1970",
        ),
        EXPIRES_AT_MS_MIN..=EXPIRES_AT_MS_MAX => Ok(()),
        got => {
            let (limit, min, max) = ("EXPIRES_AT_MS_MAX", EXPIRES_AT_MS_MIN, EXPIRES_AT_MS_MAX);
            Err(LimitError { limit, field, unit: "ms", min, max, got, mistake: None })
        }
    }
}

/// Returns an operation's `ttl_ms` and `expires_at_ms`, which are 0 for a kind without them.
pub fn expiry_of(operation: &v1::Operation) -> (u64, u64) {
    use v1::operation::Kind;
    match &operation.kind {
        Some(Kind::Put(it) | Kind::PutKeepTtl(it)) => (it.ttl_ms, it.expires_at_ms),
        Some(Kind::IncrementKeepTtl(it)) => (it.ttl_ms, it.expires_at_ms),
        Some(Kind::IncrementWithin(it)) => (it.ttl_ms, it.expires_at_ms),
        Some(Kind::Touch(it)) => (it.ttl_ms, it.expires_at_ms),
        Some(Kind::Append(it)) => (it.ttl_ms, it.expires_at_ms),
        Some(Kind::Delete(_) | Kind::Check(_) | Kind::Get(_))
        | Some(Kind::Increment(_) | Kind::IncrementClearTtl(_))
        | None => (0, 0),
    }
}

/// Checks a keyspace's history; 0 means that only the newest version is readable.
pub fn check_history(history_ms: u64) -> Result<(), LimitError> {
    check_ms("HISTORY_MAX", "history_ms", history_ms, HISTORY_MAX)
}

/// Checks a condition's compared value against the value limit.
pub fn check_condition(condition: Option<&v1::Condition>) -> Result<(), LimitError> {
    let bytes = compared_bytes(condition);
    check("VALUE_BYTES_MAX", "condition.if_value", "bytes", bytes, 0, VALUE_BYTES_MAX)
}

/// Checks all limits of a put.
pub fn check_put(request: &v1::PutRequest) -> Result<(), LimitError> {
    check_key(&request.key)?;
    check_value(&request.value)?;
    check_expiry(request.ttl_ms, request.expires_at_ms)?;
    check_condition(request.condition.as_ref())
}

/// Checks all limits of a delete.
pub fn check_delete(request: &v1::DeleteRequest) -> Result<(), LimitError> {
    check_key(&request.key)?;
    check_condition(request.condition.as_ref())
}

/// Checks all limits of a batch, but not that its keys share an entity (see [`crate::entity`]).
pub fn check_batch(operations: &[v1::Operation]) -> Result<(), LimitError> {
    check_operation_count(operations.len())?;
    check_touches(operations.iter())?;
    // No overflow: at most 1,000 parts, each checked before it is added.
    let bytes = operations.iter().map(check_operation).sum::<Result<usize, _>>()?;
    check("BATCH_BYTES_MAX", "operations", "bytes", bytes, 0, BATCH_BYTES_MAX)
}

/// Checks all limits of a `Commit` but the number of its entities, which depends on the keyspaces.
pub fn check_commit(items: &[v1::CommitItem]) -> Result<(), LimitError> {
    check_operation_count(items.len())?;
    check_touches(items.iter().filter_map(|item| match &item.kind {
        Some(v1::commit_item::Kind::Operation(operation)) => Some(operation),
        _ => None,
    }))?;
    let mut bytes = 0;
    for item in items {
        match &item.kind {
            Some(v1::commit_item::Kind::Operation(operation)) => {
                bytes += check_operation(operation)?;
            }
            Some(v1::commit_item::Kind::RangeCheck(range)) => {
                check_bound("start", &range.start)?;
                check_bound("end", &range.end)?;
                check_bound("prefix", &range.prefix)?;
                let keys = range.keys as usize;
                check("DELETE_RANGE_KEYS_MAX", "keys", "keys", keys, 0, DELETE_RANGE_KEYS_MAX)?;
                bytes += range.start.len() + range.end.len() + range.prefix.len();
            }
            None => {}
        }
    }
    check("BATCH_BYTES_MAX", "operations", "bytes", bytes, 0, BATCH_BYTES_MAX)
}

/// Checks the number of entities in a `Commit`.
pub fn check_commit_entities(count: usize) -> Result<(), LimitError> {
    check("COMMIT_ENTITIES_MAX", "operations", "entities", count, 0, COMMIT_ENTITIES_MAX)
}

fn check_operation_count(count: usize) -> Result<(), LimitError> {
    let limit = if count == 0 { "BATCH_OPERATIONS_MIN" } else { "BATCH_OPERATIONS_MAX" };
    let (min, max) = (BATCH_OPERATIONS_MIN, BATCH_OPERATIONS_MAX);
    check(limit, "operations", "operations", count, min, max)
}

fn check_touches<'a>(
    operations: impl Iterator<Item = &'a v1::Operation>,
) -> Result<(), LimitError> {
    let touches = operations.filter(|it| matches!(it.kind, Some(v1::operation::Kind::Touch(_))));
    check("BATCH_TOUCHES_MAX", "operations", "touches", touches.count(), 0, BATCH_TOUCHES_MAX)
}

/// Checks one operation of a batch, and returns the bytes that count towards the batch's limit.
fn check_operation(operation: &v1::Operation) -> Result<usize, LimitError> {
    check_key(&operation.key)?;
    check_condition(operation.condition.as_ref())?;
    let mut bytes = operation.key.len() + compared_bytes(operation.condition.as_ref());
    match &operation.kind {
        Some(v1::operation::Kind::Put(put) | v1::operation::Kind::PutKeepTtl(put)) => {
            check_value(&put.value)?;
            bytes += put.value.len();
        }
        Some(v1::operation::Kind::Append(append)) => {
            check_append(operation, append)?;
            bytes += KEY_NUMBER_DIGITS + append.counter.len() + append.value.len();
        }
        _ => {}
    }
    let (ttl_ms, expires_at_ms) = expiry_of(operation);
    check_expiry(ttl_ms, expires_at_ms)?;
    Ok(bytes)
}

fn check_append(operation: &v1::Operation, append: &v1::AppendOperation) -> Result<(), LimitError> {
    let (prefix, counter) = (&operation.key[..], &append.counter[..]);
    let prefix_max = KEY_BYTES_MAX - KEY_NUMBER_DIGITS;
    check("KEY_BYTES_MAX", "prefix", "bytes", prefix.len(), KEY_BYTES_MIN, prefix_max)?;
    check_key(counter).map_err(|error| LimitError { field: "counter", ..error })?;
    check_value(&append.value)?;
    if operation.condition.is_some() {
        return mistake("condition", "an append takes no condition: add a check to its batch");
    }
    let is_number =
        |rest: &[u8]| rest.len() == KEY_NUMBER_DIGITS && rest.iter().all(u8::is_ascii_digit);
    if counter.strip_prefix(prefix).is_some_and(is_number) {
        return mistake("counter", "an append's counter is one of its numbered keys: use another");
    }
    Ok(())
}

/// Checks the keys of a `BatchGet`. An empty list is allowed.
pub fn check_batch_get(keys: &[Bytes]) -> Result<(), LimitError> {
    check("BATCH_GET_KEYS_MAX", "keys", "keys", keys.len(), 0, BATCH_GET_KEYS_MAX)?;
    keys.iter().try_for_each(|key| check_key(key))
}

/// Checks the total size of the values in a `BatchGet` response.
pub fn check_batch_get_answer(bytes: usize) -> Result<(), LimitError> {
    check("BATCH_GET_BYTES_MAX", "values", "bytes", bytes, 0, BATCH_GET_BYTES_MAX)
}

/// Checks all limits of a scan.
pub fn check_scan(request: &v1::ScanRequest) -> Result<(), LimitError> {
    check_bound("start", &request.start)?;
    check_bound("end", &request.end)?;
    check_bound("prefix", &request.prefix)?;
    if let Some(query) = &request.index {
        check_query(query)?;
    }
    let (token_bytes, max) = (request.resume_token.len(), SCAN_TOKEN_BYTES_MAX);
    check("SCAN_TOKEN_BYTES_MAX", "resume_token", "bytes", token_bytes, 0, max)
}

/// Checks the sizes in a query, which goes to every shard.
fn check_query(query: &v1::IndexQuery) -> Result<(), LimitError> {
    check("KEYSPACE_NAME_MAX", "index.name", "bytes", query.name.len(), 1, KEYSPACE_NAME_MAX)?;
    let bytes = prost::Message::encoded_len(query);
    check("VALUE_BYTES_MAX", "index", "bytes", bytes, 0, VALUE_BYTES_MAX)
}

/// Checks all limits of a delete-range, except the number of keys in the range.
pub fn check_delete_range(request: &v1::DeleteRangeRequest) -> Result<(), LimitError> {
    check_bound("start", &request.start)?;
    check_bound("end", &request.end)?;
    check_bound("prefix", &request.prefix)?;
    let (token_bytes, max) = (request.resume_token.len(), DELETE_TOKEN_BYTES_MAX);
    check("DELETE_TOKEN_BYTES_MAX", "resume_token", "bytes", token_bytes, 0, max)
}

/// Checks the options of a read.
pub fn check_read(read: Option<&v1::ReadOptions>) -> Result<(), LimitError> {
    let token_bytes = read.map_or(0, |read| read.session.len());
    let max = SESSION_TOKEN_BYTES_MAX;
    check("SESSION_TOKEN_BYTES_MAX", "read.session", "bytes", token_bytes, 0, max)
}

/// Checks a keyspace name. Rejects the empty name that requests use for `default`.
pub fn check_keyspace_name(name: &str) -> Result<(), KeyspaceNameError> {
    let len = name.len();
    check("KEYSPACE_NAME_MAX", "keyspace", "bytes", len, 1, KEYSPACE_NAME_MAX)?;
    let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    match name.bytes().enumerate().find(|(_, byte)| !allowed(*byte)) {
        Some((at, byte)) => Err(KeyspaceNameError::Byte { at, byte }),
        None => Ok(()),
    }
}

/// Checks the shard count of `init`; 0 means the default.
pub fn check_shards(shards: u32) -> Result<(), LimitError> {
    check("SHARDS_MAX", "shards", "shards", shards as usize, 0, SHARDS_MAX)
}

/// Checks the requested read replicas per shard, summed over all zones.
pub fn check_learners(learners: u64) -> Result<(), LimitError> {
    let got = usize::try_from(learners).unwrap_or(usize::MAX);
    check("LEARNERS_MAX", "learners", "read replicas", got, 0, LEARNERS_MAX as usize)
}

/// Checks the sizes in a request that begins a restore.
pub fn check_begin_restore(request: &v1::BeginRestoreRequest) -> Result<(), LimitError> {
    let (bytes, max) = (request.fingerprint.len(), RESTORE_FINGERPRINT_BYTES_MAX);
    check("RESTORE_FINGERPRINT_BYTES_MAX", "fingerprint", "bytes", bytes, 0, max)?;
    // One more for `default`.
    let (count, max) = (request.keyspaces.len(), KEYSPACES_MAX + 1);
    check("KEYSPACES_MAX", "keyspaces", "keyspaces", count, 0, max)
}

/// Checks the sizes in a restore's report.
pub fn check_update_restore(request: &v1::UpdateRestoreRequest) -> Result<(), LimitError> {
    let (bytes, max) = (request.position.len(), RESTORE_POSITION_BYTES_MAX);
    check("RESTORE_POSITION_BYTES_MAX", "position", "bytes", bytes, 0, max)?;
    let (bytes, max) = (request.message.len(), RESTORE_MESSAGE_BYTES_MAX);
    check("RESTORE_MESSAGE_BYTES_MAX", "message", "bytes", bytes, 0, max)
}

/// Returns the server's timeout for a request, given the requested one, if any.
pub fn deadline(requested: Option<Duration>) -> Duration {
    requested.map_or(DEADLINE_MAX, |requested| requested.min(DEADLINE_MAX))
}

fn compared_bytes(condition: Option<&v1::Condition>) -> usize {
    match condition.and_then(|condition| condition.kind.as_ref()) {
        Some(v1::condition::Kind::IfValue(value)) => value.len(),
        _ => 0,
    }
}

fn check_ms(
    limit: &'static str,
    field: &'static str,
    got: u64,
    max: Duration,
) -> Result<(), LimitError> {
    let max = max.as_millis() as u64;
    if got <= max {
        return Ok(());
    }
    Err(LimitError { limit, field, unit: "ms", min: 0, max, got, mistake: None })
}

fn mistake(field: &'static str, message: &'static str) -> Result<(), LimitError> {
    Err(LimitError { field, mistake: Some(message), ..LimitError::default() })
}

pub(crate) fn check(
    limit: &'static str,
    field: &'static str,
    unit: &'static str,
    got: usize,
    min: usize,
    max: usize,
) -> Result<(), LimitError> {
    if (min..=max).contains(&got) {
        return Ok(());
    }
    let (min, max, got) = (min as u64, max as u64, got as u64);
    Err(LimitError { limit, field, unit, min, max, got, mistake: None })
}
