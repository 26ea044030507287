//! Tests `check` on files that other clients write, starting from the manual's example.

use std::sync::atomic::{AtomicU32, Ordering};

use coracle_jepsen_check::replay;

const PAGE: &str = include_str!("../../../../docs/histories.md");

fn example() -> &'static str {
    let (_, rest) = PAGE.split_once("```json\n").expect("the page has an example");
    rest.split_once("```").expect("the example ends").0
}

fn check(content: impl AsRef<[u8]>) -> Result<bool, String> {
    static FILES: AtomicU32 = AtomicU32::new(0);
    let number = FILES.fetch_add(1, Ordering::Relaxed);
    let path = std::env::temp_dir().join(format!("history-{}-{number}", std::process::id()));
    std::fs::write(&path, content).expect("a scratch file");
    let verdict = replay::check(&path, None);
    std::fs::remove_file(&path).expect("the file exists");
    verdict
}

#[test]
fn a_history_without_positions_is_judged() {
    assert_eq!(check(example()), Ok(true));
    let refused_but_seen = example().replace(r#""info""#, r#""fail""#);
    assert_eq!(check(refused_but_seen), Ok(false));
    let lost = example().replace(r#"{"value":"y","version":"117858261563015168"}"#, "null");
    assert_eq!(check(lost), Ok(false));
}

#[test]
fn the_habits_of_other_writers_are_accepted() {
    let text = example();
    for variant in [
        format!("\u{feff}{text}"),
        text.replace('\n', "\r\n"),
        format!("\n{}", text.replace('\n', "\n \r\n")),
        text.trim_end().to_owned(),
        text.replace(r#""117858261546696704""#, "117858261546696704"),
    ] {
        assert_eq!(check(&variant), Ok(true), "{variant}");
    }
}

#[test]
fn a_bad_file_is_refused_with_its_place_and_remedy() {
    let text = example();
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let weak_read = text.replace(r#""get""#, r#""session_get""#);
    for (content, wanted) in [
        (text[..text.len() - 20].to_owned(), "line 6: it is cut off"),
        (format!("\n{{\n{text}"), "line 2: its JSON is incomplete"),
        (text.replace(r#""kind":"info","#, ""), "line 4: missing field `kind`, at column"),
        (text.replace(r#""seen""#, r#""entry""#), "line 6: unknown field `entry`"),
        (text.replace(r#""117858261546696704""#, "1.1e17"), "line 2: a version must be"),
        (text.replace(r#""call":3"#, r#""call":1"#), "line 5: call 1 begins twice"),
        (lines[1..].concat(), "line 1: call 1 ends, but has not begun"),
        (format!("{text}{}", lines[5]), "line 7: call 3 ends twice"),
        (text.replacen(r#""key":"a""#, r#""key":"b""#, 1), "line 2: call 1 ends with another key"),
        (text.replace(r#""info""#, r#""ok""#), "line 4: call 2 is `ok`: add its `answer`"),
        (text.replace(r#""read""#, r#""mismatch""#), "the answer of call 3 does not fit"),
        (text.replace(r#""y""#, r#""x""#), "calls 1 and 2 write the same value"),
        (weak_read.split_inclusive('\n').skip(4).collect(), "nothing to judge"),
        (String::new(), "nothing to judge"),
    ] {
        let why = check(&content).unwrap_err();
        assert!(why.contains(wanted), "{wanted:?} is not in {why:?}");
    }
    let utf16: Vec<u8> = "\u{feff}{}\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(check(utf16).unwrap_err().contains("line 1: it is not UTF-8"));
}
