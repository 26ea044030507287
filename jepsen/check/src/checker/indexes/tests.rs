//! Tests the model of queries, and that each rule notices its violation.

use super::*;
use crate::checker::FINAL_READ;
use crate::history::calls::call;

const FIRST: &str = r#"{"author":"b","rank":1}"#;
const SECOND: &str = r#"{"author":"a","rank":1}"#;

fn row(key: &str, value: &str, version: u64) -> Row {
    Row { key: key.to_owned(), value: value.to_owned(), version, expires_at_ms: None }
}

fn of_authors() -> Query {
    Query { index: "authors".to_owned(), ..Query::default() }
}

/// Returns a right answer after two appends, at the versions 5 and 6.
fn read() -> Read {
    let (one, two) =
        (row(&message_key("c0/", 1), FIRST, 5), row(&message_key("c0/", 2), SECOND, 6));
    let scanned = vec![row("c0/last", "2", 6), one.clone(), two.clone()];
    Read { query: of_authors(), version: 6, found: vec![two, one], scanned }
}

fn append(number: u64, version: u64) -> IndexOp {
    let message = Message { channel: "c0/".to_owned(), value: FIRST.to_owned(), number };
    IndexOp::Write(Write { keys: vec!["c0/last".to_owned()], messages: vec![message], version })
}

/// Checks calls that follow one another, and are followed by right final queries.
fn rules<const N: usize>(acts: [(CallEnd, IndexOp); N]) -> Vec<&'static str> {
    let finals = vec![(0, (CallEnd::Ok, IndexOp::Read(read()))); FINAL_QUERIES_MIN];
    let all = (0..).zip(acts.into_iter().map(|act| (1, act)).chain(finals));
    let calls: Vec<_> = all
        .map(|(at, (client, (end, act)))| call(client, [2 * at, 2 * at + 1], end, act))
        .collect();
    check(&calls).iter().map(|violation| violation.rule).collect()
}

fn rules_of_read(change: impl FnOnce(&mut Read)) -> Vec<&'static str> {
    let mut read = read();
    change(&mut read);
    rules([(CallEnd::Ok, append(1, 5)), (CallEnd::Ok, IndexOp::Read(read))])
}

#[test]
fn the_model_orders_numbers_by_value_and_keeps_types_apart() {
    let ranks = ["9007199254740993", "9007199254740992", "1e1", "2.0", "2", "\"3\"", "[]", "null"];
    let values = ranks.map(|rank| format!(r#"{{"author":"a","rank":{rank}}}"#));
    let rows = (0..).zip(&values).map(|(at, value)| row(&format!("e/{at}"), value, 1));
    let rows: Vec<Row> = rows.chain([row("e/8", "no JSON", 1)]).collect();
    let documents: Vec<Option<Value>> =
        rows.iter().map(|row| serde_json::from_str(&row.value).ok()).collect();
    let keys = |query: Query| -> String {
        let selected = query.select(rows.iter().zip(documents.iter().map(Option::as_ref)));
        selected.iter().map(|row| &row.key[2..]).collect()
    };
    assert_eq!(keys(of_authors()), "342105");
    assert_eq!(keys(Query { reverse: true, limit: Some(2), ..of_authors() }), "50");
    assert_eq!(keys(Query { left_out: true, ..of_authors() }), "68");
    let lower = Some(Bound { value: "2".to_owned(), is_exclusive: true });
    assert_eq!(keys(Query { equal: vec!["\"a\"".to_owned()], lower, ..of_authors() }), "210");
}

#[test]
fn wrong_stale_and_missing_answers_are_found() {
    assert_eq!(rules_of_read(|_| ()), [""; 0]);
    assert_eq!(rules_of_read(|read| read.found.reverse()), [EXACT]);
    assert_eq!(rules_of_read(|read| read.found.truncate(1)), [EXACT]);
    assert_eq!(rules_of_read(|read| read.version = 4), [FRESH]);
    assert_eq!(check(&[])[0].rule, FINAL_READ);

    let filled = || (CallEnd::Ok, IndexOp::Filled("authors".to_owned()));
    let drop = (CallEnd::Ok, IndexOp::Drop("authors".to_owned()));
    let refused = || (CallEnd::Fail, IndexOp::Refused(of_authors()));
    assert_eq!(rules([refused(), filled(), drop, refused()]), [""; 0]);
    assert_eq!(rules([filled(), refused()]), [ANSWERS]);
}

#[test]
fn gaps_and_lost_or_refused_appends_are_found() {
    assert_eq!(rules_of_read(|read| read.scanned[0].value = "3".to_owned()), [NO_GAPS]);
    let falls = |read: &mut Read| (read.scanned[2].version, read.found[0].version) = (4, 4);
    assert_eq!(rules_of_read(falls), [RISING]);
    assert_eq!(rules([(CallEnd::Ok, append(2, 5))]), [LOST]);
    assert_eq!(rules([(CallEnd::Fail, append(0, 0))]), [ONCE]);
    assert_eq!(rules([(CallEnd::Unknown, append(0, 0))]), [""; 0]);
    let follow = |after| IndexOp::Follow("c0/".to_owned(), after, vec![message_key("c0/", 2)]);
    assert_eq!(rules([(CallEnd::Ok, follow(1))]), [""; 0]);
    assert_eq!(rules([(CallEnd::Ok, follow(0))]), [FOLLOWER]);
}
