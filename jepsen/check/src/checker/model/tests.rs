//! Tests the model's checker with one right history, and with that history broken in many ways.

use super::*;
use crate::checker::FINAL_READ;
use crate::history::calls::call;
use crate::history::model::Bounds;

type History = Vec<Call<ModelOp>>;

/// The indexes of the calls in [`history`].
const KEEP: usize = 1;
const BOUNDED: usize = 2;
const REFUSAL: usize = 3;
const TOUCH: usize = 4;
const BACKWARDS: usize = 5;
const READ: usize = 6;
const CLEAR: usize = 7;
const FINAL: usize = 8;

const fn at_ms(ms: u64) -> u64 {
    ms << COUNTER_BITS
}

fn entry(value: &str, written_ms: u64, expires_at_ms: Option<u64>) -> Entry {
    Entry { value: Some(value.to_owned()), version: at_ms(written_ms), expires_at_ms }
}

fn step(key: &str, change: Change) -> Step {
    Step { key: key.to_owned(), condition: None, change }
}

fn put(key: &str, value: &str, ttl: Ttl) -> Step {
    step(key, Change::Put(value.to_owned(), ttl))
}

fn add(by: i64) -> Step {
    step("a/n", Change::IncrementKeepTtl { by, ttl_ms: None, within: Some([0, 5]) })
}

fn batch(steps: Vec<Step>, reply: Reply) -> ModelOp {
    ModelOp::Batch { steps, reply: Some(reply) }
}

fn scan(query: Query, ms: u64, entries: &[(&str, Entry)]) -> ModelOp {
    let entries = entries.iter().map(|(key, entry)| ((*key).to_owned(), entry.clone())).collect();
    ModelOp::Scan { query, versions: vec![at_ms(ms); 2], entries, is_complete: true }
}

/// Returns calls that follow each other, 10 µs apart.
fn history() -> History {
    let plain = StepResult::default;
    let counted = StepResult { counter: 4, ..plain() };
    let fetched = StepResult { current: Some(entry("x", 10, Some(110))), ..plain() };
    let failed = |current| vec![StepResult { failed: true, current: Some(current), counter: 0 }];
    let (y, n, z) = (entry("y", 20, Some(110)), entry("4", 10, None), entry("z", 30, Some(80)));
    let first = vec![put("a/1", "x", Ttl::Set(Some(100))), add(4), put("b/", "z", Ttl::Set(None))];
    let keep = vec![put("a/1", "y", Ttl::Keep(Some(500))), step("a/1", Change::Get)];
    let if_x = Some(Condition::Value("x".to_owned()));
    let backwards = Query { reverse: true, limit: Some(2), ..Query::default() };
    let bounds = Bounds { start: "a/2".to_owned(), end: None, prefix: "a/".to_owned() };
    let acts = [
        batch(first, Reply::Applied(at_ms(10), vec![plain(), counted, plain()])),
        batch(keep, Reply::Applied(at_ms(20), vec![plain(), fetched])),
        batch(vec![add(2)], Reply::Refused(failed(n.clone()))),
        batch(
            vec![Step { condition: if_x, ..step("a/1", Change::Delete) }],
            Reply::Refused(failed(y.clone())),
        ),
        batch(vec![step("b/", Change::Touch(Some(50)))], Reply::Applied(at_ms(30), vec![plain()])),
        scan(backwards, 40, &[("b/", z), ("a/n", n)]),
        ModelOp::Get { at: ReadAt::Newest, found: vec![("a/1".to_owned(), Some(y.clone()))] },
        ModelOp::DeleteRange { bounds, version: at_ms(50), deleted: 1 },
        scan(Query::default(), 80, &[("a/1", y)]),
    ];
    (0..).zip(acts).map(|(at, act)| call(0, [at * 10, at * 10 + 5], CallEnd::Ok, act)).collect()
}

/// Returns the rules that the history violates after a change.
fn broken(change: impl FnOnce(&mut History)) -> Vec<&'static str> {
    let mut calls = history();
    change(&mut calls);
    check(&calls).iter().map(|violation| violation.rule).collect()
}

fn reply(calls: &mut History, at: usize) -> &mut Reply {
    let ModelOp::Batch { reply: Some(reply), .. } = &mut calls[at].act else { panic!("a batch") };
    reply
}

fn results(calls: &mut History, at: usize) -> &mut Vec<StepResult> {
    let (Reply::Applied(_, results) | Reply::Refused(results)) = reply(calls, at) else {
        panic!("results")
    };
    results
}

fn current(calls: &mut History, at: usize) -> &mut Entry {
    results(calls, at).last_mut().unwrap().current.as_mut().unwrap()
}

fn entries(calls: &mut History, at: usize) -> &mut Vec<(String, Entry)> {
    let ModelOp::Scan { entries, .. } = &mut calls[at].act else { panic!("a scan") };
    entries
}

fn get(calls: &mut History, at: ReadAt, entry: Option<Entry>) {
    calls[READ].act = ModelOp::Get { at, found: vec![("a/1".to_owned(), entry)] };
}

#[test]
fn right_history_passes_and_needs_its_final_scan() {
    assert_eq!(check(&history()), []);
    assert_eq!(broken(|calls| calls.truncate(FINAL)), [FINAL_READ]);
    assert_eq!(broken(|calls| calls[READ].act = ModelOp::Error("gone".to_owned())), [ERROR]);
}

#[test]
fn every_field_of_a_result_counts() {
    assert_eq!(broken(|calls| results(calls, 0)[1].counter = 0), [APPLIED]);
    assert_eq!(broken(|calls| results(calls, KEEP)[1].current = None), [APPLIED]);
    assert_eq!(broken(|calls| results(calls, KEEP).push(StepResult::default())), [APPLIED]);
    assert_eq!(broken(|calls| current(calls, KEEP).expires_at_ms = None), [APPLIED]);
    assert_eq!(broken(|calls| current(calls, BOUNDED).value = None), [REFUSED]);
    assert_eq!(broken(|calls| current(calls, REFUSAL).expires_at_ms = None), [REFUSED]);
    assert_eq!(broken(|calls| results(calls, REFUSAL)[0].failed = false), [REFUSED]);
    assert_eq!(broken(|calls| *reply(calls, BOUNDED) = Reply::Invalid), [REFUSED]);
    let miscount = |calls: &mut History| {
        let ModelOp::DeleteRange { deleted, .. } = &mut calls[CLEAR].act else { panic!("a range") };
        *deleted = 0;
    };
    assert_eq!(broken(miscount), [APPLIED]);
}

#[test]
fn write_must_not_pass_its_bound_or_condition() {
    let applied =
        |counter| Reply::Applied(at_ms(25), vec![StepResult { counter, ..<_>::default() }]);
    assert_eq!(broken(|calls| *reply(calls, BOUNDED) = applied(6)), [APPLIED]);
    assert_eq!(broken(|calls| *reply(calls, REFUSAL) = applied(0)), [APPLIED]);
}

#[test]
fn refusal_shows_a_state_during_its_call() {
    let absent = |calls: &mut History| results(calls, REFUSAL)[0].current = None;
    assert_eq!(broken(absent), [REFUSED]);
    let early = |calls: &mut History| {
        absent(calls);
        calls[REFUSAL].began_us = 0;
    };
    assert_eq!(broken(early), [""; 0]);
}

#[test]
fn refusal_over_two_entities_may_lack_values_but_not_its_failure() {
    let wider = |calls: &mut History| {
        current(calls, BOUNDED).value = None;
        results(calls, BOUNDED).push(StepResult::default());
        let ModelOp::Batch { steps, .. } = &mut calls[BOUNDED].act else { panic!("a batch") };
        steps.push(step("b/", Change::Delete));
    };
    assert_eq!(broken(wider), [""; 0]);
    let without_failure = |calls: &mut History| {
        wider(calls);
        results(calls, BOUNDED)[0] = StepResult::default();
    };
    assert_eq!(broken(without_failure), [REFUSED]);
}

#[test]
fn ttls_are_exact() {
    assert_eq!(broken(|calls| entries(calls, FINAL)[0].1.expires_at_ms = Some(120)), [SCAN]);
    let expired = ("b/".to_owned(), entry("z", 30, Some(80)));
    assert_eq!(broken(|calls| entries(calls, FINAL).push(expired)), [SCAN]);
    assert_eq!(broken(|calls| get(calls, ReadAt::Newest, None)), [GET], "it expires later");
}

#[test]
fn scan_has_each_key_once_in_order_up_to_its_limit() {
    let beyond = ("a/1".to_owned(), entry("y", 20, Some(110)));
    assert_eq!(broken(|calls| entries(calls, BACKWARDS).truncate(1)), [SCAN]);
    assert_eq!(broken(|calls| entries(calls, BACKWARDS).reverse()), [SCAN]);
    assert_eq!(broken(|calls| entries(calls, BACKWARDS).push(beyond.clone())), [SCAN]);
    assert_eq!(broken(|calls| entries(calls, BACKWARDS)[1] = beyond.clone()), [SCAN]);
    assert_eq!(broken(|calls| entries(calls, FINAL).push(beyond.clone())), [SCAN]);
    assert_eq!(broken(|calls| entries(calls, FINAL).clear()), [LOST]);
}

#[test]
fn versions_follow_real_time_and_a_scan_has_one() {
    let pages = |ms: [u64; 2]| {
        broken(|calls| {
            let ModelOp::Scan { versions, .. } = &mut calls[BACKWARDS].act else {
                panic!("a scan")
            };
            *versions = ms.map(at_ms).into();
        })
    };
    assert_eq!(pages([40, 41]), [ONE_VERSION]);
    assert_eq!(pages([29, 29]), [REAL_TIME]);
    assert_eq!(pages([50, 50])[0], REAL_TIME, "a later write has the scan's version");
    assert_eq!(broken(|calls| calls[TOUCH].began_us = 58)[0], REAL_TIME);
}

#[test]
fn get_is_as_new_as_it_asks() {
    let old = |at| broken(|calls| get(calls, at, Some(entry("x", 10, Some(110)))));
    assert_eq!(old(ReadAt::Newest), [GET]);
    assert_eq!(old(ReadAt::Since(at_ms(20))), [GET]);
    assert_eq!(old(ReadAt::Version(at_ms(20))), [GET]);
    assert_eq!(old(ReadAt::Version(at_ms(20) - 1)), [""; 0]);
    assert_eq!(old(ReadAt::Since(0)), [""; 0]);
}

#[test]
fn unknown_write_may_be_seen_but_excuses_nothing_earlier_or_elsewhere() {
    let lose_answer = |calls: &mut History, end| {
        let ModelOp::Batch { reply, .. } = &mut calls[KEEP].act else { panic!("a batch") };
        *reply = None;
        calls[KEEP].end = end;
    };
    let unknown = |change: fn(&mut History)| {
        broken(|calls| {
            lose_answer(calls, CallEnd::Unknown);
            change(calls);
        })
    };
    assert_eq!(unknown(|_| ()), [""; 0]);
    assert_eq!(unknown(|calls| results(calls, 0)[1].counter = 0), [APPLIED]);
    assert_eq!(unknown(|calls| drop(entries(calls, BACKWARDS).remove(0))), [SCAN]);
    assert_eq!(broken(|calls| lose_answer(calls, CallEnd::Fail)), [REFUSED, GET, SCAN]);
}

#[test]
fn scan_contains_a_write_that_only_a_get_has_shown() {
    let written = Reply::Applied(at_ms(10), vec![StepResult::default()]);
    let found = vec![("a/1".to_owned(), Some(entry("x", 10, None)))];
    let calls = [
        call(1, [0, 100], CallEnd::Ok, batch(vec![put("a/1", "x", Ttl::Set(None))], written)),
        call(2, [10, 20], CallEnd::Ok, ModelOp::Get { at: ReadAt::Since(0), found }),
        call(0, [30, 40], CallEnd::Ok, scan(Query::default(), 5, &[])),
    ];
    assert_eq!(check(&calls).iter().map(|it| it.rule).collect::<Vec<_>>(), [REAL_TIME]);
}
