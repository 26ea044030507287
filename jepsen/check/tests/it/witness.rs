//! Tests the witness checker with one bad history per kind of anomaly, and with valid histories
//! that look suspicious.

use coracle_jepsen_check::checker::witness;
use coracle_jepsen_check::history::{Action, History, Position, Recorder, Response, SeenValue};

/// A builder for the history of one key, with explicit entries and versions.
#[derive(Default)]
struct Script {
    recorder: Recorder,
}

impl Script {
    fn begin(&self, action: Action) -> u64 {
        self.recorder.invoke(0, 1, "k", &action)
    }

    fn end(&self, call: u64, answer: Response) {
        self.recorder.ok(0, call, answer);
    }

    fn end_unknown(&self, call: u64) {
        self.recorder.failed(0, call, true, "no answer".to_owned());
    }

    fn refuse(&self, call: u64) {
        self.recorder.failed(0, call, false, "refused".to_owned());
    }

    fn put(&self, value: &str, version: u64, index: u64) {
        let call = self.begin(put(value));
        self.end(call, written(version, index));
    }

    fn delete(&self, version: u64, index: u64) {
        let call = self.begin(Action::Delete);
        self.end(call, written(version, index));
    }

    fn get(&self, seen: Option<(&str, u64)>, index: u64) {
        let call = self.begin(Action::Get);
        self.end(call, read(seen, index));
    }

    fn history(&self) -> History {
        self.recorder.history()
    }

    /// Returns the violated rules, without repeats.
    fn rules(&self) -> Vec<&'static str> {
        let found = witness::check(&self.history());
        let mut rules: Vec<&str> = found.into_iter().map(|violation| violation.rule).collect();
        rules.dedup();
        rules
    }

    fn expect(&self, rule: &str) {
        let rules = self.rules();
        assert!(rules.iter().any(|found| found.contains(rule)), "{rule:?} is not among {rules:?}");
    }

    fn expect_none(&self) {
        assert_eq!(witness::check(&self.history()), [], "a valid history");
    }
}

fn put(value: &str) -> Action {
    Action::Put { value: value.to_owned() }
}

fn at(index: u64) -> Position {
    Position { shard: 1, term: 1, index, or_earlier: false }
}

fn written(version: u64, index: u64) -> Response {
    Response::Written { version, at: at(index) }
}

fn seen(seen: Option<(&str, u64)>) -> Option<SeenValue> {
    seen.map(|(value, version)| SeenValue { value: value.to_owned(), version })
}

fn read(found: Option<(&str, u64)>, index: u64) -> Response {
    Response::Read { seen: seen(found), at: at(index), age_ms: None }
}

#[test]
fn a_plain_history_is_good() {
    let script = Script::default();
    script.get(None, 0);
    script.put("a", 10, 1);
    script.get(Some(("a", 10)), 1);
    script.put("b", 20, 2);
    script.get(Some(("b", 20)), 5);
    script.delete(30, 6);
    script.get(None, 6);
    script.expect_none();
}

#[test]
fn a_stale_read_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.put("b", 20, 2);
    script.get(Some(("a", 10)), 1);
    script.expect("respects real time");
}

#[test]
fn a_read_that_is_older_than_an_earlier_read_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    let lost = script.begin(put("b"));
    script.get(Some(("b", 20)), 2);
    script.get(Some(("a", 10)), 1);
    script.end_unknown(lost);
    script.expect("respects real time");
}

#[test]
fn reads_during_a_write_may_differ() {
    let script = Script::default();
    script.put("a", 10, 1);
    let (writing, reading) = (script.begin(put("b")), script.begin(Action::Get));
    script.get(Some(("b", 20)), 2);
    script.end(reading, read(Some(("a", 10)), 1));
    script.end(writing, written(20, 2));
    script.expect_none();
}

#[test]
fn a_stale_read_within_its_own_entry_is_found() {
    let script = Script::default();
    let reading = script.begin(Action::Get);
    script.put("a", 10, 1);
    script.put("b", 20, 2);
    script.end(reading, read(Some(("a", 10)), 2));
    script.expect("the newest write up to its log position");
}

#[test]
fn a_lost_update_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    let cas = |value: &str| Action::PutIfVersion { value: value.to_owned(), version: 10 };
    let (one, other) = (script.begin(cas("b")), script.begin(cas("c")));
    script.end(one, written(20, 2));
    script.end(other, written(30, 3));
    script.expect("the preceding version");
}

#[test]
fn a_condition_that_held_and_was_refused_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    let call = script.begin(Action::PutIfVersion { value: "b".to_owned(), version: 10 });
    script.end(call, Response::Mismatch { seen: seen(Some(("a", 10))), at: at(2) });
    script.expect("the preceding version");
}

#[test]
fn two_creators_of_one_key_are_found() {
    let script = Script::default();
    let create = |value: &str| Action::PutIfAbsent { value: value.to_owned() };
    let (one, other) = (script.begin(create("a")), script.begin(create("b")));
    script.end(one, written(10, 1));
    script.end(other, written(20, 2));
    script.expect("the preceding version");
}

#[test]
fn a_creator_after_a_delete_of_unknown_outcome_is_good() {
    let script = Script::default();
    script.put("a", 10, 1);
    let deleting = script.begin(Action::Delete);
    script.end_unknown(deleting);
    let creating = script.begin(Action::PutIfAbsent { value: "b".to_owned() });
    script.end(creating, written(30, 3));
    script.expect_none();
}

#[test]
fn a_resurrected_delete_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.delete(20, 2);
    script.get(Some(("a", 10)), 3);
    script.expect("the newest write up to its log position");
    script.expect("respects real time");
}

#[test]
fn a_lost_write_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.get(None, 4);
    script.expect("an absent key was deleted, or never written");
}

#[test]
fn a_lost_write_is_found_when_the_log_was_lost_with_it() {
    let script = Script::default();
    script.put("a", 10, 3);
    script.get(None, 1);
    script.expect("respects real time");
}

#[test]
fn unknown_delete_explains_an_absent_key() {
    let script = Script::default();
    script.put("a", 10, 1);
    let deleting = script.begin(Action::Delete);
    script.get(None, 2);
    script.end_unknown(deleting);
    script.expect_none();
}

#[test]
fn a_delete_that_began_later_explains_nothing() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.get(None, 2);
    let deleting = script.begin(Action::Delete);
    script.end_unknown(deleting);
    script.expect("an absent key was deleted, or never written");
}

#[test]
fn a_write_that_is_applied_twice_is_found() {
    let script = Script::default();
    let lost = script.begin(put("a"));
    script.get(Some(("a", 10)), 1);
    script.put("b", 20, 2);
    script.get(Some(("a", 30)), 3);
    script.end_unknown(lost);
    script.expect("a write is applied once");
}

#[test]
fn reapplied_acknowledged_write_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.put("b", 20, 2);
    script.get(Some(("a", 30)), 3);
    script.expect("a write is applied once");
}

#[test]
fn a_delete_that_is_applied_twice_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.delete(20, 2);
    script.put("b", 30, 3);
    script.get(None, 4);
    script.expect("an absent key was deleted, or never written");
}

#[test]
fn versions_that_do_not_rise_are_found() {
    let script = Script::default();
    script.put("a", 20, 1);
    script.put("b", 10, 2);
    script.expect("versions rise with the log");
    script.expect("respects real time");
}

#[test]
fn a_version_that_is_given_twice_is_found() {
    let script = Script::default();
    let (one, other) = (script.begin(put("a")), script.begin(put("b")));
    script.end(one, written(10, 1));
    script.end(other, written(10, 1));
    script.expect("versions rise with the log");
}

#[test]
fn unwritten_value_is_found() {
    let script = Script::default();
    script.get(Some(("ghost", 10)), 1);
    script.expect("a read returns a value that was written");
}

#[test]
fn a_refused_write_that_is_seen_is_found() {
    let script = Script::default();
    let refused = script.begin(put("a"));
    script.refuse(refused);
    script.get(Some(("a", 10)), 1);
    script.expect("a write that was refused is never seen");
}

#[test]
fn visible_failed_write_is_detected() {
    let script = Script::default();
    script.put("a", 10, 1);
    let call = script.begin(Action::PutIfVersion { value: "b".to_owned(), version: 7 });
    script.end(call, Response::Mismatch { seen: seen(Some(("a", 10))), at: at(2) });
    script.get(Some(("b", 20)), 2);
    script.expect("a write that was refused is never seen");
}

#[test]
fn a_read_before_the_write_is_found() {
    let script = Script::default();
    script.get(Some(("a", 10)), 1);
    script.put("a", 10, 1);
    script.expect("no read returns what was not yet written");
}

#[test]
fn read_beyond_its_applied_index_is_found() {
    let script = Script::default();
    let reading = script.begin(Action::Get);
    script.put("a", 10, 5);
    script.end(reading, read(Some(("a", 10)), 4));
    script.expect("no read returns what was not yet written");
}

#[test]
fn an_unknown_write_may_stay_unseen() {
    let script = Script::default();
    script.put("a", 10, 1);
    let lost = script.begin(put("b"));
    script.end_unknown(lost);
    script.get(Some(("a", 10)), 9);
    script.expect_none();
}

#[test]
fn an_unknown_write_may_be_applied_late() {
    let script = Script::default();
    let lost = script.begin(put("b"));
    script.end_unknown(lost);
    script.put("a", 10, 1);
    script.get(Some(("a", 10)), 1);
    script.get(Some(("b", 20)), 4);
    script.expect_none();
}

#[test]
fn an_unknown_write_is_not_applied_before_it_began() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.put("c", 30, 3);
    let lost = script.begin(put("b"));
    let reading = script.begin(Action::Get);
    script.end_unknown(lost);
    script.end(reading, read(Some(("b", 20)), 2));
    script.expect("respects real time");
}

#[test]
fn condition_is_evaluated_inside_its_entry() {
    let script = Script::default();
    script.put("a", 10, 1);
    let cas = script.begin(Action::PutIfVersion { value: "c".to_owned(), version: 7 });
    let writing = script.begin(put("b"));
    script.end(writing, written(20, 2));
    script.end(cas, Response::Mismatch { seen: seen(Some(("a", 10))), at: at(2) });
    script.expect_none();
}

#[test]
fn a_history_is_read_back_as_it_was_written() {
    let script = Script::default();
    script.put("a", 10, 1);
    let lost = script.begin(Action::Delete);
    script.end_unknown(lost);
    script.get(None, 2);
    let mut lines = Vec::new();
    script.history().write(&mut lines).expect("writing to memory cannot fail");
    let text = String::from_utf8(lines.clone()).expect("JSON is text");
    assert_eq!(text.lines().count(), 6, "{text}");
    assert!(text.contains(r#""kind":"invoke""#) && text.contains(r#""do":"put""#), "{text}");
    assert_eq!(History::read(&mut &lines[..]).expect("a valid history"), script.history());
}

#[test]
fn a_session_read_may_be_behind_others_but_not_behind_its_own_client() {
    let script = Script::default();
    script.put("a", 10, 1);
    let other = |seen, index| {
        let call = script.recorder.invoke(0, 2, "k", &Action::SessionGet);
        script.end(call, read(seen, index));
    };
    script.put("b", 20, 2);
    other(Some(("a", 10)), 1);
    assert_eq!(script.rules(), Vec::<&str>::new(), "client 2 has not seen b");
    other(Some(("b", 20)), 2);
    other(Some(("a", 10)), 1);
    script.expect("not behind what its client has seen");
}

#[test]
fn session_read_returns_the_newest_write_at_its_position() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.put("b", 20, 2);
    let call = script.begin(Action::SessionGet);
    script.end(call, read(Some(("a", 10)), 2));
    script.expect("newest write up to its log position");
}

#[test]
fn a_bounded_read_may_be_behind_by_its_bound_and_no_more() {
    let script = Script::default();
    let at = |ms: u64, client, action: Action, answer: Response| {
        let call = script.recorder.invoke(ms * 1_000, client, "k", &action);
        script.recorder.ok(ms * 1_000 + 500, call, answer);
    };
    at(10, 1, put("a"), written(10, 1));
    at(100, 1, put("b"), written(20, 2));
    let bounded = |ms| Action::BoundedGet { ms };
    at(150, 2, bounded(100), read(Some(("a", 10)), 1));
    at(190, 2, bounded(100), read(None, 0));
    at(200, 2, bounded(100), read(Some(("b", 20)), 2));
    let absent = script.rules();
    assert!(
        absent.iter().any(|rule| rule.contains("misses nothing")),
        "a is 180 ms old: {absent:?}"
    );

    let script = Script::default();
    let at = |ms: u64, action: Action, answer: Response| {
        let call = script.recorder.invoke(ms * 1_000, 1, "k", &action);
        script.recorder.ok(ms * 1_000 + 500, call, answer);
    };
    at(10, put("a"), written(10, 1));
    at(100, put("b"), written(20, 2));
    at(200, bounded(100), read(Some(("a", 10)), 1));
    assert_eq!(script.rules(), Vec::<&str>::new(), "b was acknowledged 99.5 ms before");
    at(201, bounded(100), read(Some(("a", 10)), 1));
    script.expect("misses nothing older than its bound");
}

#[test]
fn understated_staleness_is_found() {
    // The first write is acknowledged at 100 ms, overwritten at 200 ms, and read at 300 ms.
    let rules = |action: Action, age_ms| {
        let script = Script::default();
        let ends = [("a", 10, 1, 100), ("b", 20, 2, 200)];
        for (value, version, index, ended_ms) in ends {
            let call = script.recorder.invoke(0, 1, "k", &put(value));
            script.recorder.ok(ended_ms * 1_000, call, written(version, index));
        }
        let call = script.recorder.invoke(300_000, 2, "k", &action);
        let answer =
            Response::Read { seen: seen(Some(("a", 10))), at: at(1), age_ms: Some(age_ms) };
        script.recorder.ok(300_000, call, answer);
        script.rules()
    };
    let staleness = "a read misses nothing older than its reported staleness";
    let bound = "a bounded read misses nothing older than its bound";
    for action in [Action::SessionGet, Action::BoundedGet { ms: 150 }] {
        assert_eq!(rules(action.clone(), 100), [""; 0]);
        assert_eq!(rules(action, 99), [staleness]);
    }
    assert_eq!(rules(Action::BoundedGet { ms: 150 }, 151), [bound], "staler than the bound");
}

#[test]
fn session_read_may_miss_concurrent_writes() {
    let script = Script::default();
    script.put("a", 10, 1);
    let read_first = script.begin(Action::SessionGet);
    script.put("b", 20, 2);
    let read_last = script.begin(Action::SessionGet);
    script.end(read_first, read(Some(("a", 10)), 1));
    script.expect_none();
    script.end(read_last, read(Some(("a", 10)), 1));
    script.expect("a session read is not behind");
}

#[test]
fn a_bounded_read_sees_nothing_that_is_not_yet_written() {
    let script = Script::default();
    let call = script.begin(Action::BoundedGet { ms: 1_000 });
    script.end(call, read(Some(("a", 10)), 1));
    script.put("a", 10, 1);
    script.expect("not yet written");
}

#[test]
fn replica_read_must_be_linearizable() {
    let script = Script::default();
    script.put("a", 10, 1);
    script.put("b", 20, 2);
    let call = script.begin(Action::ReplicaGet);
    script.end(call, read(Some(("a", 10)), 1));
    script.expect("respects real time");
}

#[test]
fn wrong_read_at_a_version_is_found() {
    let script = |at: u64, seen: Option<(&str, u64)>| {
        let script = Script::default();
        script.put("a", 10, 1);
        script.put("b", 20, 2);
        script.delete(30, 3);
        script.put("c", 40, 4);
        let call = script.begin(Action::GetAt { version: at });
        script.end(call, read(seen, 4));
        script
    };
    for (at, seen) in [(10, Some(("a", 10))), (19, Some(("a", 10))), (9, None), (35, None)] {
        script(at, seen).expect_none();
    }
    for (at, seen) in [
        (20, Some(("a", 10))),
        (15, None),
        (15, Some(("b", 20))),
        (35, Some(("b", 20))),
        (40, None),
    ] {
        script(at, seen).expect("a read at a version");
    }
}

#[test]
fn write_below_a_read_version_is_found() {
    let script = Script::default();
    script.put("a", 10, 1);
    let call = script.begin(Action::GetAt { version: 15 });
    script.end(call, read(Some(("a", 10)), 1));
    script.put("b", 14, 2);
    script.expect("a read at a version");
}

/// Returns the same response from another shard.
fn by(shard: u64, answer: Response) -> Response {
    let moved = |at: Position| Position { shard, ..at };
    match answer {
        Response::Read { seen, at, age_ms } => Response::Read { seen, at: moved(at), age_ms },
        Response::Written { version, at } => Response::Written { version, at: moved(at) },
        Response::Mismatch { seen, at } => Response::Mismatch { seen, at: moved(at) },
    }
}

impl Script {
    fn of_shard(&self, shard: u64, action: Action, answer: Response) {
        let call = self.begin(action);
        self.end(call, by(shard, answer));
    }
}

#[test]
fn key_may_move_between_shards() {
    let script = Script::default();
    script.put("a", 10, 50);
    script.of_shard(2, Action::Get, read(Some(("a", 10)), 1));
    script.of_shard(2, put("b"), written(20, 2));
    script.of_shard(2, Action::SessionGet, read(Some(("b", 20)), 2));
    script.of_shard(2, Action::Delete, written(30, 3));
    script.of_shard(3, Action::Get, read(None, 1));
    script.get(None, 60);
    script.put("c", 40, 61);
    script.get(Some(("c", 40)), 61);
    script.expect_none();
}

/// The shard merged before the retry arrived, and no longer knows the write's log position.
#[test]
fn retry_may_report_a_later_position() {
    let build = |or_earlier: bool| {
        let script = Script::default();
        let write = script.begin(put("a"));
        script.get(Some(("a", 10)), 72);
        script.end(write, Response::Written { version: 10, at: Position { or_earlier, ..at(73) } });
        script.get(Some(("a", 10)), 73);
        script
    };
    build(true).expect_none();
    build(false).expect("no read returns what was not yet written");
    let script = Script::default();
    script.put("a", 10, 60);
    let delete = script.begin(Action::Delete);
    script.get(None, 72);
    script.end(
        delete,
        Response::Written { version: 20, at: Position { or_earlier: true, ..at(73) } },
    );
    script.expect_none();
    // Such a delete does not explain the loss of a later write.
    script.put("b", 30, 74);
    script.get(None, 75);
    script.expect("an absent key was deleted, or never written");
}

#[test]
fn condition_without_an_exact_position_still_shows_a_write() {
    let build = |value: &str, expected: u64| {
        let script = Script::default();
        let put_if = |value: &str, version| Action::PutIfVersion { value: value.into(), version };
        script.put("a", 10, 50);
        script.end_unknown(script.begin(put("b")));
        let (seen, at) = (seen(Some((value, 20))), Position { or_earlier: true, ..at(60) });
        script.end(script.begin(put_if("c", 10)), Response::Mismatch { seen, at });
        script.end(script.begin(put_if("d", expected)), written(30, 61));
        script
    };
    build("b", 20).expect_none();
    build("b", 10).expect("a condition is evaluated against the preceding version");
    build("z", 20).expect("a read returns a value that was written");
}

/// The delete precedes the condition within one entry, which log positions cannot show.
#[test]
fn condition_may_see_a_delete_in_its_entry() {
    let build = |is_deleted: bool| {
        let script = Script::default();
        script.put("a", 10, 50);
        let delete = script.begin(Action::Delete);
        let condition = script.begin(Action::PutIfVersion { value: "b".to_owned(), version: 10 });
        if is_deleted {
            script.end(delete, by(2, written(30, 3)));
        } else {
            script.refuse(delete);
        }
        script.end(condition, by(2, Response::Mismatch { seen: None, at: at(3) }));
        script
    };
    build(true).expect_none();
    build(false).expect("respects real time");
}

#[test]
fn a_write_that_is_lost_in_a_split_is_found() {
    let script = Script::default();
    script.put("a", 10, 50);
    script.put("b", 20, 51);
    script.of_shard(2, Action::Get, read(Some(("a", 10)), 1));
    script.expect("respects real time");
    let script = Script::default();
    script.put("a", 10, 50);
    script.of_shard(2, Action::Get, read(None, 1));
    script.expect("respects real time");
}

#[test]
fn a_delete_that_is_lost_in_a_merge_is_found() {
    let script = Script::default();
    script.put("a", 10, 50);
    script.of_shard(2, Action::Get, read(Some(("a", 10)), 1));
    script.of_shard(2, Action::Delete, written(30, 3));
    script.get(Some(("a", 10)), 60);
    script.expect("respects real time");
}

#[test]
fn stale_read_in_a_child_shard_is_found() {
    let script = Script::default();
    script.put("a", 10, 50);
    script.put("b", 20, 51);
    let late = script.begin(Action::Get);
    script.of_shard(2, Action::Get, read(Some(("b", 20)), 1));
    script.end(late, by(2, read(Some(("a", 10)), 2)));
    script.expect("the newest write up to its log position");
}

#[test]
fn stale_session_read_after_a_split_is_found() {
    let script = Script::default();
    script.put("a", 10, 50);
    script.put("b", 20, 51);
    script.of_shard(2, Action::SessionGet, read(Some(("a", 10)), 1));
    script.expect("a session read is not behind");
}
