//! Tests format detection on files written by hand, on Windows and by spreadsheets.

use std::io::BufReader;

use coracle_cli_base::export_file::{Position, write};

use super::*;
use crate::import::record::{Lifetime, Records};

fn table(key: &str, value: &str) -> Table {
    let column = |text: &str| match text.parse() {
        Ok(number) => Some(Column::Number(number)),
        Err(_) if text.is_empty() => None,
        Err(_) => Some(Column::Name(text.to_owned())),
    };
    Table { key_column: column(key), value_column: column(value), ..Table::default() }
}

fn with_escapes(escapes: Escapes, table: Table) -> Table {
    Table { escapes: Some(escapes), ..table }
}

/// Returns `key=value` for each good record and the line number for each bad one.
fn read(name: &str, text: &[u8], table: &Table) -> Result<Vec<String>, String> {
    let layout = detect_layout(text, Path::new(name), None, table)?;
    let records = Records::new(BufReader::with_capacity(3, text), layout, Position::default());
    let lines = records.map(|parsed| {
        let parsed = parsed.expect("in-memory reads succeed");
        match parsed.record {
            Ok(record) => format!("{}={}", escape(&record.key), escape(&record.value)),
            Err(_) => format!("{}", parsed.line),
        }
    });
    Ok(lines.collect())
}

#[test]
fn table_variants_parse_identically() {
    let clean = "id,city,name\n1,\"Bonn, Rhein\",Ada\n2,Köln,C:\\temp\n";
    let semicolons = "id;city;name\r\n1;Bonn, Rhein;Ada\r\n2;Köln;C:\\temp\r\n";
    for (form, text) in [
        ("clean", clean.to_owned()),
        ("windows", clean.replace('\n', "\r\n")),
        ("mark", format!("\u{feff}{clean}")),
        ("semicolons", semicolons.to_owned()),
        ("tabs", semicolons.replace(';', "\t")),
        ("excel", format!("sep=;\r\n{semicolons}")),
        ("title", format!("People,,\n,,\n{clean}")),
        ("empty rows", clean.replace("Ada\n", "Ada\n\n,,\n")),
        ("all quoted", "\"id\",\"name\"\n\"1\",\"Ada\"\n\"2\",\"C:\\temp\"".to_owned()),
        ("spaces in the header", clean.replace("id,city", " id ,city")),
        ("capitals in the header", clean.replace("id,city,name", "ID,City,Name")),
        ("another order", "name,id\nAda,1\nC:\\temp,2\n".to_owned()),
    ] {
        let read =
            read("People.CSV", text.as_bytes(), &with_escapes(Escapes::Off, table("id", "name")));
        assert_eq!(read, Ok(vec!["1=Ada".to_owned(), "2=C:\\\\temp".to_owned()]), "{form}");
    }
}

#[test]
fn columns_by_number_and_by_their_usual_names() {
    let all = |text: &str| Ok(text.split(' ').map(str::to_owned).collect::<Vec<_>>());
    assert_eq!(read("a.csv", b"1;x;a\n2;y;b\n", &table("1", "3")), all("1=a 2=b"));
    assert_eq!(read("a.csv", b"value,key\na,1\nb,2\n", &Table::default()), all("1=a 2=b"));
    let skips = Table { skip_header: true, ..table("1", "2") };
    assert_eq!(read("a.csv", b"id,name\n1,a\n2,b\n", &skips), all("1=a 2=b"));
    assert_eq!(
        read("a.tsv", b"id\tname\t\n1\ta\t\n2\tb\t\n", &table("id", "name")),
        all("1=a 2=b")
    );
    // A single space is a valid key. A blank row is skipped.
    assert_eq!(
        read("a.tsv", b" \t\n\t\t\n \n2\tb\n", &Table::default()),
        Ok(vec![" =".to_owned(), "2=b".to_owned()])
    );
    // A third column is never implicitly read as an expiry time.
    assert_eq!(read("a.tsv", b"1\ta\n2\tb\t36\n", &Table::default()), all("1=a 2"));
}

#[test]
fn format_is_detected_from_content() {
    let none = Table::default();
    for (text, format) in [
        ("{\"key\":\"a\",\"value\":\"b\"}\n", RecordFormat::Ndjson),
        ("\u{feff}{\"key\":\"a\",\"value\":\"b\"}\n", RecordFormat::Ndjson),
        ("", RecordFormat::Ndjson),
        ("a\tb\n", RecordFormat::Tsv),
        ("key,value\na,b\n", RecordFormat::Csv),
    ] {
        for name in ["-", "a.txt", "a"] {
            let layout = detect_layout(text.as_bytes(), Path::new(name), None, &none);
            assert_eq!(layout.map(|layout| layout.format), Ok(format), "{name}: {text}");
        }
    }
    // An export to a `.csv` file contains NDJSON.
    let layout = detect_layout(b"{\"key\":\"a\",\"value\":\"b\"}", Path::new("a.csv"), None, &none);
    assert_eq!(layout.map(|layout| layout.format), Ok(RecordFormat::Ndjson));
    let layout = detect_layout(b"[Report]\nkey,value\na,b\n", Path::new("a.csv"), None, &none);
    assert_eq!(layout.map(|layout| layout.lines_before), Ok(2));
}

#[test]
fn errors_name_the_cause_and_the_flag() {
    for (name, text, key, why) in [
        ("a.tsv", &b"\xff\xfea\0\t\0"[..], "", "UTF-16"),
        ("a.tsv", b"a\0\t\0b\0", "", "UTF-16"),
        ("a.ndjson", b"\x1f\x8b\x08", "", "gunzip"),
        ("a.csv.xz", b"\xfd7zXZ\0\r1", "", "unxz"),
        ("a.csv.bz2", b"BZh91AY&SY\0", "", "bunzip2"),
        ("a.db", b"SQLite format 3\0", "", "binary file (sqlite)"),
        ("a.csv", b"PK\x03\x04", "", "workbook"),
        ("a.csv", b"id,name\n1,a\n", "", "line 1 has: id, name. Choose with --key-column"),
        ("a.csv", b"key,value,key\n1,a,2\n", "", "once each"),
        // The title has as many fields as the header, and the record has no empty field.
        ("a.csv", b"Report;;\n\nId;Name;\n1;a;b\n", "id", "line 3 has: Id, Name, ."),
        ("a.csv", b"Report;;\n\nId;Name;Town\n1;a;b\n", "", "line 3 has: Id, Name, Town."),
        ("a.csv", b"a;b,c\na;b,c\n", "1", "--delimiter"),
        ("a.txt", b"hello\n", "", "--format"),
        ("a.ndjson", b"{}", "1", "by name"),
        ("a.json", b"{\"header\":{},\"kvs\":[", "id", "read as etcd, which has no columns"),
        ("a.db", b"\0\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\xed\xda\x0c\xed\x02", "", "snapshot of etcd"),
        ("dump.rdb", b"REDIS0011\xfa\x09redis-ver", "", "snapshot of Redis"),
        ("a.csv", b"key,value\r1,a\r", "", "\\r alone"),
        ("a.csv", b"1,a\r2,\"b\nc\"\r", "1", "\\r alone"),
    ] {
        let chosen = if key == "1" { table("1", "2") } else { table(key, "") };
        let error = read(name, text, &chosen).unwrap_err();
        assert!(error.contains(why), "{name}: {error}");
    }
}

/// Returns the value of a table's last row, or the reason to refuse it.
fn last_value(text: &[u8], format: Option<RecordFormat>, table: &Table) -> Result<String, String> {
    let layout = detect_layout(text, Path::new("a.txt"), format, table).unwrap();
    let last = Records::new(text, layout, Position::default()).last().unwrap().unwrap();
    last.record.map(|record| String::from_utf8_lossy(&record.value).into_owned())
}

#[test]
fn a_backslash_that_can_be_read_both_ways_needs_the_flag() {
    let (tsv, csv) = (Some(RecordFormat::Tsv), Some(RecordFormat::Csv));
    for (text, format, on, off) in [
        ("a\t{\"b\":\"1\\n2\"}\n", None, "{\"b\":\"1\n2\"}", Some(r#"{"b":"1\n2"}"#)),
        ("a\t{\"b\":\"1\\n2\"}\n", tsv, "{\"b\":\"1\n2\"}", Some(r#"{"b":"1\n2"}"#)),
        ("a\tOFFICE\\tom\n", None, "OFFICE\tom", Some(r"OFFICE\tom")),
        ("a\tOFFICE\\tom\r\n", tsv, "OFFICE\tom", Some(r"OFFICE\tom")),
        ("a\tC:\\temp\n", tsv, "C:\temp", Some(r"C:\temp")),
        ("key,value\na,C:\\\\new\n", csv, r"C:\new", Some(r"C:\\new")),
        ("key,value\na,\"{\\\"b\\\":1,2}\"\n", None, r#"{"b":1,2}"#, None),
        ("key,value\na,\"5\\\"\"\n", None, "5\"", None),
    ] {
        let read =
            |escapes| last_value(text.as_bytes(), format, &Table { escapes, ..Table::default() });
        assert!(read(None).is_err_and(|why| why.contains("--escapes on")), "{text}");
        assert_eq!(read(Some(Escapes::On)).as_deref(), Ok(on), "{text}");
        assert_eq!(read(Some(Escapes::Off)).ok().as_deref(), off, "{text}");
    }
    for (text, format, value) in [
        ("a\t\\x3d1+1\n", None, "=1+1"),
        ("a\t1\\n2\n", tsv, "1\n2"),
        ("key,value\na,C:\\Users\n", None, r"C:\Users"),
    ] {
        assert_eq!(last_value(text.as_bytes(), format, &Table::default()).as_deref(), Ok(value));
    }
}

#[test]
fn spreadsheet_syntax_in_tsv_is_refused_unless_flags_keep_it() {
    let (tsv, off) = (Some(RecordFormat::Tsv), with_escapes(Escapes::Off, Table::default()));
    for (text, cause) in [
        (&b"a\tb\n\"c\"\t\"d\"\r\n"[..], "--key-column 1"),
        (b"\xef\xbb\xbfa\tb\nc\t\"{\"\"d\"\":1}\"\n", "--key-column 1"),
        (b"a\t\"Bonn, Rhein\"\n", "--key-column 1"),
        // Excel saves "Text (tab delimited)" in the Windows code page.
        (b"a\tM\xfcller\n", "UTF-8"),
    ] {
        for (format, table) in [(None, &Table::default()), (tsv, &Table::default()), (None, &off)] {
            let why = last_value(text, format, table).unwrap_err();
            assert!(why.contains(cause) && why.contains("--format tsv --escapes off"), "{why}");
        }
        assert!(last_value(text, tsv, &off).is_ok());
    }
    assert_eq!(last_value(b"b\t\"d\"\n", None, &Table::default()).as_deref(), Ok("\"d\""));
}

#[test]
fn exports_of_the_first_release_are_read() {
    let (none, on) = (Table::default(), with_escapes(Escapes::On, Table::default()));
    for (key, value) in [("\"a\"", "b"), ("\"a", "b"), ("a", "\"b"), ("a", "\"{\"\"b\"\":1}\"")] {
        let (line, expected) = (format!("{key}\t{value}\n"), Ok(vec![format!("{key}={value}")]));
        assert_eq!(read("a.tsv", line.as_bytes(), &on), expected);
        // A spreadsheet on Linux saves the same bytes.
        assert_eq!(read("a.tsv", line.as_bytes(), &none), Ok(vec!["1".to_owned()]));
        let line = write(RecordFormat::Tsv, key.as_bytes(), value.as_bytes(), None);
        assert_eq!(read("a.tsv", line.as_bytes(), &none), expected);
    }
    let ndjson = b"{\"key\":{\"utf8\":\"a\"},\"value\":{\"utf8\":\"b\"}}\n";
    for name in ["a.TSV", "a.csv", "a.txt", "-"] {
        assert_eq!(read(name, ndjson, &none), Ok(vec!["a=b".to_owned()]), "{name}");
    }
}

#[test]
fn a_spreadsheets_tsv_has_quotes_where_columns_are_chosen() {
    let text = b"id\tname\n\"1\"\t\"Ada\tL. \"\"A\"\"\"\n2\tC:\\Users\n";
    let expected = vec!["1=Ada\\tL. \"A\"".to_owned(), "2=C:\\\\Users".to_owned()];
    assert_eq!(read("a.tsv", text, &table("id", "name")), Ok(expected.clone()));
    let skips = Table { skip_header: true, ..Table::default() };
    assert_eq!(read("a.tsv", text, &skips), Ok(expected));
    let named = read("a.tsv", b"id;name\n1;a\n", &table("id", "name"));
    assert_eq!(named, Ok(vec!["1=a".to_owned()]), "the header overrides a wrong extension");
}

/// Returns `line: value`, followed by any warning, or `line: reason` for each record.
fn remarks(text: &str, table: &Table, accept: Accept) -> Vec<String> {
    let layout = detect_layout(text.as_bytes(), Path::new("a.csv"), None, table).unwrap();
    let layout = Layout { accept, ..layout };
    let records = Records::new(text.as_bytes(), layout, Position::default()).map(Result::unwrap);
    let remarks = records.map(|parsed| {
        let what = parsed.record.map_or_else(|why| why, |record| escape(&record.value));
        let warning = parsed.warning.map(|it| format!(" ({it})")).unwrap_or_default();
        format!("{}: {what}{warning}", parsed.line)
    });
    remarks.collect()
}

#[test]
fn a_row_of_another_width_or_without_an_end_is_refused() {
    let (names, numbers) = (table("id", "name"), table("1", "2"));
    let skips = Table { skip_header: true, ..numbers.clone() };
    let none = Accept::default();
    let all = Accept { uneven_rows: true, cut_off: true, ..none };
    let surplus = "2: the row has 4 cells, but the header has 3: put quotes around";
    for (text, table, refused, accepted) in [
        ("id,name,mail\n1,Lee, Ann,a@b\n", &names, surplus, surplus),
        ("id,name,mail\n1,Lee, Ann,a@b\n", &skips, surplus, surplus),
        ("id,name,mail\n1,Lee, Ann,\n", &names, "--accept-uneven-rows", "2: Lee"),
        ("id,name,mail\n1,a@b\n", &names, "--accept-uneven-rows", "2: a@b"),
        ("1,Bo\n2,Lee, Ann\n", &numbers, "but the first row has 2", "2: Lee"),
        ("id,name,mail\n1,A", &names, "--accept-cut-off", "2: A"),
        ("key,value\n1,A", &Table::default(), "--accept-cut-off", "2: A"),
    ] {
        let found = [none, all].map(|accept| remarks(text, table, accept).pop().unwrap());
        assert!(found[0].contains(refused) && found[1].starts_with(accepted), "{text}: {found:?}");
    }
    assert_eq!(remarks("id,name,mail\n1,A,a@", &names, none), ["2: A"]);
    assert_eq!(remarks("id,name\n1,\"A\"", &names, none), ["2: A"]);
    assert_eq!(remarks("People\n1,A,x\n", &skips, none), ["2: A"]);
    let expiring = Table { expires_column: Some(Column::Number(3)), ..numbers };
    assert_eq!(remarks("1,A\n2,B,7\n", &expiring, none), ["1: A", "2: B"]);
}

#[test]
fn spaces_are_removed_only_on_request_and_each_warning_comes_once() {
    let (names, none) = (table("id", "name"), Accept::default());
    let kept = remarks("id,name\n1, A\n2,B \n", &names, none);
    assert_eq!(kept, ["2:  A (spaces around a field are kept, as in ' A')", "3: B "]);
    let padded = "id, name\n1, A \n , \n2, \" B\"\n";
    assert!(remarks(padded, &names, none)[0].contains("--accept-trimming"));
    assert_eq!(remarks(padded, &names, Accept { trimming: true, ..none }), ["2: A", "4:  B"]);
}

#[test]
fn a_tsv_header_is_refused_and_a_title_causes_a_warning() {
    assert!(check_first_line(b"Key\tValue\na\t1\n").unwrap_err().contains("--skip-header"));
    let warning = check_first_line(b"Report\t\n\t\na\t1\nb\t2\n").unwrap();
    assert!(warning.unwrap().contains("--skip-header"));
    for text in ["", "key\tvalue\n", "a\t1\nb\t2\n", "a\t\nb\t\nc\t1\n"] {
        assert_eq!(check_first_line(text.as_bytes()), Ok(None));
    }
}

#[test]
fn a_row_of_totals_causes_a_warning() {
    for (text, warns) in [
        ("Total,,7", true),
        (" GRAND TOTAL: ,9,7", true),
        ("Totalizer,9,7", false),
        ("a,9,sum", false),
    ] {
        let found = remarks(
            &format!("name,id,pay\nAda,1,7\n{text}\n"),
            &table("id", "pay"),
            Accept::default(),
        );
        assert_eq!(found[1].contains("sums up the others"), warns, "{found:?}");
    }
}

#[test]
fn any_export_is_read_back_under_any_name() {
    let texts: [&[u8]; 18] = [
        b"a",
        b" ",
        b"{user}:1",
        b"[1]",
        b"7",
        b"{\"key\":\"a\",\"value\":\"b\"}",
        b"{\"Item\":{}}",
        b"{\"header\":{}}",
        b"\"a\",b",
        b"c,-1",
        b"sep=;",
        b"Total",
        b"PK\x03\x04",
        b"BZh9",
        b"%PDF",
        b"\xef\xbb\xbf",
        b"\xff\xfe\0",
        b"\r\n\t\\",
    ];
    let values = || texts.into_iter().chain([&b""[..]]);
    let pairs = texts.into_iter().flat_map(|key| values().map(move |value| (key, value)));
    for (key, value) in pairs {
        for format in [RecordFormat::Ndjson, RecordFormat::Tsv] {
            for expiry in [None, Some(1_500_000_000_000)] {
                let text = write(format, key, value, expiry).repeat(2);
                let has_column = format == RecordFormat::Tsv && expiry.is_some();
                let expires_column = has_column.then_some(Column::Number(3));
                let is_escaped = format == RecordFormat::Tsv && text.contains('\\');
                let escapes = is_escaped.then_some(Escapes::On);
                let flags = Table { expires_column, escapes, ..Table::default() };
                for name in ["-", "a.txt", "a.tsv", "a.json"].map(Path::new) {
                    let layout = detect_layout(text.as_bytes(), name, None, &flags).expect(&text);
                    assert_eq!(layout.format, format, "{text}");
                    let mut records = Records::new(text.as_bytes(), layout, Position::default());
                    let record = records.next().unwrap().unwrap().record.expect(&text);
                    let lifetime = expiry.map_or(Lifetime::Forever, Lifetime::UntilMs);
                    let found = (&record.key[..], &record.value[..], record.lifetime);
                    assert_eq!(found, (key, value, lifetime), "{text}");
                }
            }
        }
    }
    let spaced = read("-", b"{\"key\":\"a\",\t\"value\":\"b\"}\n", &Table::default());
    assert_eq!(spaced, Ok(vec!["a=b".to_owned()]));
}
