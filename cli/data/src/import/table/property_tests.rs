//! Tests that any table, written as CSV or TSV the way spreadsheets and Python's `csv` do, imports
//! to its own bytes or is refused with the line.
//!
//! TSV with Unix line ends is imported only with selected columns here. Without them it is also a
//! valid export, and is read as one.

use coracle_cli_base::export_file::Position;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::import::record::Records;

/// Number of tables. Each takes about a millisecond.
const SEEDS: u64 = 3_000;

/// Parts of cells. Most mean something in one of the formats.
const PIECES: &[&str] = &[
    "a", "b", "Zoë", "7", " ", ",", ";", "\t", "|", "\"", "\n", "\r\n", "\r", "\\", "\\t", "\\x41",
    "{", "[", "c0,c1", "c0;c1", "c0\tc1",
];

/// The way in which the flags select the columns.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Flags {
    None,
    Names,
    Numbers,
    NumbersAfterHeader,
}

/// A written table, and what it must import to.
#[derive(Debug)]
struct Sheet {
    text: String,
    name: &'static str,
    delimiter: u8,
    table: Table,
    /// The first line, key and value of each row.
    records: Vec<(u64, String, String)>,
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).unwrap()
}

fn sheet(rng: &mut StdRng) -> Sheet {
    let flags = pick(rng, &[Flags::None, Flags::Names, Flags::Numbers, Flags::NumbersAfterHeader]);
    let delimiter = pick(rng, &[",", ";", "\t"]);
    let is_bare_tsv = flags == Flags::None && delimiter == "\t";
    let line_end = if is_bare_tsv { "\r\n" } else { pick(rng, &["\n", "\r\n", "\r\r\n"]) };
    let quotes_all = rng.random_bool(0.2);
    let write = |cells: &[String]| {
        let field = |cell: &String| match quotes_all
            || cell.contains(['"', '\r', '\n'])
            || cell.contains(delimiter)
        {
            true => format!("\"{}\"", cell.replace('"', "\"\"")),
            false => cell.clone(),
        };
        cells.iter().map(field).collect::<Vec<_>>().join(delimiter) + line_end
    };
    let (width, key, value) = match flags {
        Flags::None => (2, 0, 1),
        _ => pick(rng, &[(2, 0, 1), (2, 1, 0), (3, 0, 1), (3, 2, 0), (4, 1, 3)]),
    };
    let mut text = pick(rng, &["", "\u{feff}"]).to_owned();
    match flags {
        Flags::None if !is_bare_tsv => text += &write(&["key".to_owned(), "value".to_owned()]),
        Flags::None | Flags::Numbers => {}
        _ => text += &write(&(0..width).map(|at| format!("c{at}")).collect::<Vec<_>>()),
    }
    let mut records = Vec::new();
    for _ in 0..rng.random_range(1..6) {
        let mut cell = || (0..rng.random_range(0..4)).map(|_| pick(rng, PIECES)).collect();
        let cells: Vec<String> = (0..width).map(|_| cell()).collect();
        // A row of empty cells is skipped. In the export format, its quotes make it a bad record.
        if cells.iter().any(|cell| !cell.is_empty()) || (is_bare_tsv && quotes_all) {
            let line = text.matches('\n').count() as u64 + 1;
            records.push((line, cells[key].clone(), cells[value].clone()));
        }
        text += &write(&cells);
    }
    if records.len() > 1 && rng.random_bool(0.2) {
        text.truncate(text.len() - line_end.len());
    }
    let column = |at: usize| match flags {
        Flags::None => None,
        Flags::Names => Some(Column::Name(format!("c{at}"))),
        _ => Some(Column::Number(at + 1)),
    };
    let skip_header = flags == Flags::NumbersAfterHeader;
    let (key_column, value_column) = (column(key), column(value));
    let escapes = Some(Escapes::Off);
    let table = Table { key_column, value_column, skip_header, escapes, ..Table::default() };
    let name = if delimiter == "\t" { "a.tsv" } else { "a.csv" };
    Sheet { text, name, delimiter: delimiter.as_bytes()[0], table, records }
}

/// Detects the layout like a user who adds the flag that an error asks for.
fn detect(sheet: &Sheet) -> Result<Layout, String> {
    let (text, name) = (sheet.text.as_bytes(), Path::new(sheet.name));
    let explicit = Table { delimiter: Some(sheet.delimiter), ..sheet.table.clone() };
    match detect_layout(text, name, None, &sheet.table) {
        Err(why) if why.contains("pass --delimiter") => detect_layout(text, name, None, &explicit),
        Err(why) if why.contains("pass --format csv") => {
            detect_layout(text, name, Some(RecordFormat::Csv), &explicit)
        }
        detected => detected,
    }
}

#[test]
fn any_table_imports_to_its_own_bytes_or_is_refused_with_the_line() {
    let (mut imported, mut refused) = (0, 0);
    for seed in 0..SEEDS {
        let sheet = sheet(&mut StdRng::seed_from_u64(seed));
        let layout = match detect(&sheet) {
            Ok(layout) => layout,
            // Blank rows alone do not show their delimiter.
            Err(_) if sheet.records.is_empty() => continue,
            Err(why) => panic!("seed {seed}: {why}: {sheet:?}"),
        };
        let accept = Accept { cut_off: true, ..Accept::default() };
        let layout = Layout { accept, ..layout };
        let mut found = Records::new(sheet.text.as_bytes(), layout, Position::default());
        let is_whole = sheet.records.iter().all(|(line, key, value)| {
            let parsed = found.next().unwrap_or_else(|| panic!("seed {seed}: {sheet:?}")).unwrap();
            assert_eq!(parsed.line, *line, "seed {seed}: {sheet:?}");
            let Ok(record) = parsed.record else { return false };
            assert!(
                record.key == *key && record.value == *value,
                "seed {seed}: {record:?} {sheet:?}"
            );
            true
        });
        if is_whole {
            imported += 1;
            assert!(found.next().is_none(), "seed {seed}: {sheet:?}");
        } else {
            refused += 1;
            assert_eq!(layout.format, RecordFormat::Tsv, "seed {seed}: {sheet:?}");
        }
    }
    assert!(imported > SEEDS / 2 && refused > 0, "{imported} imported, {refused} refused");
}
