//! Tests which watches the registry accepts, advances and wakes, and which reads it requests.

use futures_util::FutureExt;
use prost::Message;

use super::*;

const MIDDLE: u64 = 1 << 63;

/// Returns the map of a cluster with one shard.
fn map() -> ShardMap {
    let shard = |id| v1::Shard {
        id,
        epoch: 1,
        replicas: vec![v1::Replica { id: 10 + id, node: 1, role: 1, ..Default::default() }],
        ..Default::default()
    };
    let (cluster_id, shards) = ("c".to_owned(), vec![shard(0), shard(1)]);
    let map = v1::ShardMap { cluster_id, epoch: 1, shards, ..Default::default() };
    ShardMap::from_proto(&map).unwrap()
}

/// Returns a registry whose frontier is at version 10.
fn registry() -> Registry {
    Registry { frontier: ArcMap::new(vec![(Span::RING, 10)]), ..Registry::default() }
}

/// Adds a watch after version 10, of the keys from `start` on.
fn add(registry: &mut Registry, keyspace: u32, start: &'static str) -> WatchId {
    let selection = Selection { keyspace, start: start.into(), ..Selection::default() };
    registry.add(selection, &ArcMap::new(vec![(Span::RING, 10)]), Instant::now()).unwrap().0
}

/// Books a poll of keyspace 1, from version 10 to 20, in which `m` changed at version 15.
fn book(registry: &mut Registry, end: u64) {
    let asked = peer::ShardCursor { shard: 1, start: 0, end: 0, after: 10 };
    let keys = vec![peer::ChangedKey { keyspace: 1, key: "m".into(), version: 15 }];
    let answer = peer::PolledShard { end, upto: 20, keys, ..Default::default() };
    registry.book(Asked { keyspaces: &[1], newest: registry.newest() }, &asked, &answer);
}

fn versions(registry: &Registry, id: WatchId) -> Vec<u64> {
    let complete = registry.outlets[&id].cursors.complete(&registry.frontier);
    complete.iter().map(|(_, version)| *version).collect()
}

#[test]
fn an_answer_advances_only_unchanged_ranges_of_the_keyspaces_that_were_asked() {
    let mut registry = registry();
    let watches = [(1, "a"), (1, "n"), (2, "n")].map(|it| add(&mut registry, it.0, it.1));
    book(&mut registry, 0);
    assert_eq!(watches.map(|id| versions(&registry, id)[0]), [14, 20, 10]);
}

#[test]
fn an_answer_does_not_advance_a_range_that_its_poll_lacked() {
    let mut registry = registry();
    let old = add(&mut registry, 1, "a");
    let selections = Asked { keyspaces: &[1], newest: registry.newest() };
    let watches = [old, add(&mut registry, 1, "a"), add(&mut registry, 1, "b")];
    let asked = peer::ShardCursor { shard: 1, start: 0, end: 0, after: 10 };
    registry.book(selections, &asked, &peer::PolledShard { upto: 20, ..Default::default() });
    assert_eq!(watches.map(|id| versions(&registry, id)[0]), [20, 20, 10]);
}

#[test]
fn a_watch_of_one_entity_concerns_only_the_polls_of_its_position() {
    let (mut registry, now) = (registry(), Instant::now());
    let before = registry.newest();
    let selection = Selection { keyspace: 1, position: Some(MIDDLE), ..Selection::default() };
    let id = registry.add(selection, &ArcMap::new(vec![(Span::RING, 10)]), now).unwrap().0;
    for (start, end, has_it) in [(0, MIDDLE, false), (MIDDLE, 0, true)] {
        let cursors = [peer::ShardCursor { shard: 1, start, end, after: 10 }];
        assert_eq!(registry.is_watched(Span::new(start, end)), has_it);
        assert_eq!(registry.has_newer(before, &cursors), has_it);
        assert_eq!(registry.ranges(&cursors).unwrap().ranges.len(), usize::from(has_it));
    }

    // It still takes the page that a poll brings for the whole shard.
    registry.take(id, map().default_ring(), now);
    let from = peer::ShardCursor { shard: 1, start: 0, end: 0, after: 10 };
    registry.attach(registry.read_selections(now).0[0], &from, page(), now);
    book(&mut registry, 0);
    assert!(registry.serve_marked(map().default_ring()).1.is_empty());
    assert!(registry.take(id, map().default_ring(), now).response.is_some());
    registry.remove(id);
    assert!(!registry.is_watched(Span::RING) && registry.by_position.is_empty());
}

#[test]
fn an_answer_advances_only_the_arc_that_it_names() {
    let mut registry = registry();
    let id = add(&mut registry, 1, "n");
    book(&mut registry, MIDDLE);
    assert_eq!(versions(&registry, id), [20, 10]);
}

#[test]
fn equal_watches_share_one_read_and_idle_ones_make_none() {
    let (mut registry, map, now) = (registry(), map(), Instant::now());
    let watches = ["a", "a", "n"].map(|start| add(&mut registry, 1, start));
    book(&mut registry, 0);
    let reads: Vec<_> =
        watches.iter().flat_map(|id| registry.take(*id, map.default_ring(), now).reads).collect();
    assert_eq!(reads.len(), 1);
    let answer = peer::ChangesResponse { upto: 25, ..Default::default() };
    registry.finish(&reads[0].query, Page::decode(&reads[0].query, answer), now);
    for id in &watches[..2] {
        assert!(registry.take(*id, map.default_ring(), now).reads.is_empty());
        assert_eq!(versions(&registry, *id), [25]);
    }
    watches.into_iter().for_each(|id| registry.remove(id));
    assert!(registry.keyspaces.is_empty() && registry.selection_ids.is_empty());
}

fn is_woken(registry: &Registry, id: WatchId) -> bool {
    registry.outlets[&id].signal.wake.notified().now_or_never().is_some()
}

/// Returns a page up to version 20, with the change of [`book`].
fn page() -> peer::ChangesResponse {
    let change = v1::Change { key: "m".into(), version: 15, ..Default::default() };
    let changes = vec![Bytes::from(change.encode_to_vec())];
    peer::ChangesResponse { changes, upto: 20, ..Default::default() }
}

#[test]
fn a_waiting_reader_wakes_only_with_its_page_and_a_stopped_one_causes_no_read() {
    let (mut registry, map, now) = (registry(), map(), Instant::now());
    let [waiting, _stopped] = ["a", "b"].map(|start| add(&mut registry, 1, start));
    assert!(registry.take(waiting, map.default_ring(), now).response.is_none());
    let (_, selections) = registry.read_selections(now + Duration::from_secs(60));
    assert!(selections.len() == 1 && selections[0].start == "a", "{selections:?}");
    book(&mut registry, 0);
    let (marked, reads) = registry.serve_marked(map.default_ring());
    assert_eq!((marked, reads.len(), is_woken(&registry, waiting)), (2, 1, false));
    registry.finish(&reads[0].query, Page::decode(&reads[0].query, page()), now);
    assert!(is_woken(&registry, waiting));
}

#[test]
fn an_attached_page_replaces_the_read_only_if_it_leaves_no_gap() {
    for (after, reads, version) in [(10, 0, 20), (15, 1, 14)] {
        let (mut registry, map, now) = (registry(), map(), Instant::now());
        let id = add(&mut registry, 1, "a");
        registry.take(id, map.default_ring(), now);
        let from = peer::ShardCursor { shard: 1, start: 0, end: 0, after };
        let (selections, _) = registry.read_selections(now);
        registry.attach(selections[0], &from, page(), now);
        book(&mut registry, 0);
        assert_eq!(registry.serve_marked(map.default_ring()).1.len(), reads);
        assert_eq!(is_woken(&registry, id), reads == 0);
        assert_eq!(registry.take(id, map.default_ring(), now).response.is_some(), reads == 0);
        assert_eq!(versions(&registry, id), [version]);
    }
}

#[test]
fn only_the_first_of_a_line_is_marked_and_the_next_is_told_when_it_leaves() {
    let (mut registry, map, now) = (registry(), map(), Instant::now());
    let selection = Selection { keyspace: 1, in_line: true, ..Selection::default() };
    let start = ArcMap::new(vec![(Span::RING, 10)]);
    let added = [(); 3].map(|()| registry.add(selection.clone(), &start, now).unwrap());
    assert_eq!(added.each_ref().map(|it| it.2.is_queued), [false, true, true]);
    let [first, second, third] = added.map(|it| it.0);
    book(&mut registry, 0);
    assert_eq!(registry.serve_marked(map.default_ring()).0, 1);
    registry.remove(first);
    assert_eq!([second, third].map(|id| is_woken(&registry, id)), [true, false]);
    let (response, _) = registry.take(second, map.default_ring(), now).response.unwrap();
    assert!(!response.is_queued);
    [third, second].into_iter().for_each(|id| registry.remove(id));
    assert!(registry.selections.is_empty() && registry.lines.is_empty());
}

#[test]
fn polls_bring_no_pages_for_a_watch_of_some_arcs() {
    let (mut registry, now) = (registry(), Instant::now());
    let (low, high) = ((Span::new(0, MIDDLE), 10), (Span::new(MIDDLE, 0), 11));
    for (arcs, count) in [(vec![low], 0), (vec![low, high], 1)] {
        registry.add(Selection::default(), &ArcMap::new(arcs), now).unwrap();
        assert_eq!(registry.read_selections(now).0.len(), count);
    }
}

#[test]
fn a_node_that_is_cut_off_ends_its_watches_and_refuses_new_ones_for_a_time() {
    for (is_lost, later) in [(false, Duration::ZERO), (true, REFUSAL_MAX)] {
        let (mut registry, now) = (registry(), Instant::now());
        let id = add(&mut registry, 1, "a");
        let signal = registry.outlets[&id].signal.clone();
        assert!(registry.cut_off(ShardId(1), now));
        assert_eq!(signal.ended.get().unwrap().reason, Reason::NoQuorum);
        assert!(!registry.cut_off(ShardId(1), now + REFUSAL_MAX / 2), "it is not prolonged");
        registry.review_cut_off(|_| true, now + REFUSAL_MAX / 2);
        assert_eq!(registry.check_room().unwrap_err().reason, Reason::NoQuorum);
        assert!(!registry.reset_if_empty(), "polls must notice the repair");
        registry.review_cut_off(|_| is_lost, now + later);
        assert!(registry.check_room().is_ok() && registry.reset_if_empty());
    }
}

#[test]
fn a_full_node_refuses_watches_until_one_ends() {
    let mut registry = registry();
    let watches: Vec<_> = (0..WATCHES_MAX).map(|_| add(&mut registry, 1, "a")).collect();
    let full = registry.check_room().unwrap_err();
    assert_eq!(
        (full.reason, full.text(metadata::LIMIT)),
        (Reason::Overloaded, Some("WATCHES_MAX"))
    );
    registry.remove(watches[0]);
    assert_eq!(registry.check_room(), Ok(()));
}
