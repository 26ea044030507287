//! Reads the pages that accompany a poll's answer, so that watches need no read of their own.
//!
//! They come from the view of the changed keys, and each equals the answer to a `ChangesRequest`.
//! Any page may be left out: its watches then read it, and also learn of any error.

use coracle_proto::peer::{ChangesRequest, ChangesResponse};
use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_raft::change_log::{ChangeQuery, ChangedKeys, KeyQuery, read_few_changes};
use coracle_raft::state_machine::ReadView;
use prost::Message;

use super::leader::{encode_page, position};

/// Selections in a poll. Each one that has changed costs a seek in the log; the watches of further
/// ones read their pages.
pub(super) const SELECTIONS_MAX: usize = 16;
/// Changed keys of an arc up to which it gets pages. More mean load, under which watches read
/// larger pages at their own pace.
const KEYS_MAX: usize = 16;
/// Bytes of an arc's pages. They take about as long to send as the round trip that they save.
const BYTES_MAX: usize = 64 << 10;
/// Bytes of values read for an arc's pages, including those that are not sent. The poll's answer
/// waits for them, so beyond it the remaining pages are left out.
const LOADED_BYTES_MAX: usize = 64 << 10;

/// The changes of one selection on one arc of a poll.
#[derive(Clone, Debug, PartialEq)]
pub struct AttachedPage {
    /// The index of the arc among the poll's cursors.
    pub cursor: usize,
    /// The index of the selection.
    pub selection: usize,
    /// The version above which the page begins.
    pub after: u64,
    /// The page.
    pub page: ChangesResponse,
}

/// Reads the pages of the selections that contain a changed key. `cursor` is the arc's index in the
/// poll. Blocks.
pub(super) fn read(
    view: &ReadView,
    map: &ShardMap,
    selections: &[ChangesRequest],
    cursor: usize,
    query: &KeyQuery,
    changed: &ChangedKeys,
) -> Vec<AttachedPage> {
    let mut pages = Vec::new();
    if changed.keys.len() > KEYS_MAX {
        return pages;
    }
    let position_of = |keyspace: u32, key: &[u8]| position(map, keyspace, key);
    let mut bytes_left = BYTES_MAX.min(query.bytes_max / 2);
    let mut loads_left = LOADED_BYTES_MAX;
    for (selection, wanted) in selections.iter().enumerate().take(SELECTIONS_MAX) {
        let keyspace = map.keyspace_by_id(KeyspaceId(wanted.keyspace));
        let is_readable = keyspace.is_some_and(|keyspace| keyspace.readable_from <= query.after);
        if !is_readable || !changed.keys.iter().any(|(id, key, _)| contains(wanted, *id, key)) {
            continue;
        }
        let page_query = ChangeQuery {
            keyspace: wanted.keyspace,
            arc: query.arc,
            after: query.after,
            start: wanted.start.clone(),
            end: wanted.end.clone(),
            keys_only: wanted.keys_only,
            with_before: wanted.with_before,
            fixed: query.fixed,
            ..ChangeQuery::default()
        };
        let page = read_few_changes(view, &page_query, &position_of, &mut loads_left);
        let Some(page) = page.map(encode_page) else { break };
        let Some(rest) = bytes_left.checked_sub(page.encoded_len()) else { break };
        bytes_left = rest;
        pages.push(AttachedPage { cursor, selection, after: query.after, page });
    }
    pages
}

fn contains(selection: &ChangesRequest, keyspace: u32, key: &[u8]) -> bool {
    let (start, end): (&[u8], &[u8]) = (&selection.start, &selection.end);
    keyspace == selection.keyspace && key >= start && (end.is_empty() || key < end)
}
