//! Refuses the rows of a table that may not mean what is read from them, and names the flag that
//! settles the doubt. An odd row whose bytes are imported as they are causes a warning.

use coracle_cli_base::args::{Escapes, RecordFormat};
use coracle_cli_base::encoding::{escape, unescape, without_cell_escape};
use serde::de::IgnoredAny;

use super::table::{Layout, Row, is_from_redis};

/// The two readings of a backslash.
const ESCAPES_HINT: &str = "pass --escapes on if backslashes begin escapes, as in an export or in \
    Cassandra's CSV, or --escapes off if they are data";

/// Labels of a row that sums up others, in lower case.
const TOTALS: &[&str] = &["total", "totals", "grand total", "subtotal", "sum"];

/// The subject of a warning. Each is reported once per run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Subject {
    Spaces,
    Total,
}

/// Refuses a file for what its first bytes show.
pub(super) fn check_head(layout: &Layout, head: &[u8]) -> Result<(), String> {
    let is_undecided = layout.format == RecordFormat::Csv && layout.escapes.is_none();
    if is_undecided && is_from_redis(head) && (head.contains(&b'\\') || has(head, b"ERROR,\"")) {
        return Err(
            "it looks like a dump of redis-cli: pass --format redis and no columns. If it \
            is a table, pass --escapes on or off"
                .to_owned(),
        );
    }
    let lacks_values = has(head, b"\"key\"") && !has(head, b"\"value\"");
    if layout.format == RecordFormat::Etcd && lacks_values && !layout.accept.no_values {
        return Err(
            "its first keys have no values, as after --keys-only: dump without that flag, \
            or if the values are empty, pass --accept-no-values"
                .to_owned(),
        );
    }
    match layout.skipped_line.filter(|_| !layout.accept.titles) {
        Some(line) => Err(format!(
            "line {line} looks like a record, but the header is on line {}: to skip what is above \
             it, pass --accept-titles",
            layout.lines_before
        )),
        None => Ok(()),
    }
}

/// Returns the warnings about a row, or the reason to refuse it. `has_line_end` is false only at
/// the end of a file.
pub(super) fn check(
    layout: &Layout,
    row: &Row,
    has_line_end: bool,
) -> Result<Vec<(Subject, String)>, String> {
    if row.is_malformed {
        return Err(bad_quotes("a field has text outside its quotes", layout, row));
    }
    for (column, field) in row.fields.iter().enumerate().filter(|(at, _)| layout.reads(*at)) {
        if layout.format == RecordFormat::Tsv {
            check_export_field(layout, column, field)?;
        }
        if has_ambiguous_backslash(layout, field) {
            let text = excerpt(field).replace("\\\\", "\\");
            return Err(format!("'{text}' has a backslash: {ESCAPES_HINT}"));
        }
    }
    check_shape(layout, row, has_line_end)?;
    let mut warnings = Vec::new();
    if let Some(label) = total_label(layout, row) {
        let what =
            format!("the row '{label}' is imported: delete its key if it sums up the others");
        warnings.push((Subject::Total, what));
    }
    if let Some(at) = row.padded.iter().find(|at| [layout.key, layout.value].contains(at)) {
        if !layout.is_padded {
            let text = excerpt(&row.fields[*at]);
            warnings
                .push((Subject::Spaces, format!("spaces around a field are kept, as in '{text}'")));
        } else if !layout.accept.trimming {
            return Err("a field has spaces around it, as the header's do: remove them with \
                --accept-trimming, or keep them by quoting the field"
                .to_owned());
        }
    }
    Ok(warnings)
}

/// Returns the error for a row whose quotes do not match, which escapes may explain.
pub(super) fn bad_quotes(what: &str, layout: &Layout, row: &Row) -> String {
    match !layout.has_escapes() && row.fields.iter().any(|field| field.contains(&b'\\')) {
        true => format!("{what}; if \\\" stands for a quote, pass --escapes on"),
        false => what.to_owned(),
    }
}

/// Refuses a row that may be cut off, or whose values may be shifted.
fn check_shape(layout: &Layout, row: &Row, has_line_end: bool) -> Result<(), String> {
    let cells = layout.width_of(&row.fields);
    let is_cut = layout.reads(row.fields.len() - 1) && !row.ends_with_quote();
    if !has_line_end && (is_cut || cells < layout.width) && !layout.accept.cut_off {
        return Err("the last row has no line end, so the file may be cut off: if it is whole, \
            pass --accept-cut-off"
            .to_owned());
    }
    // Without selected columns, any other cell must be empty.
    if !layout.explicit_columns || layout.width == 0 || cells == layout.width {
        return Ok(());
    }
    let model = if layout.has_header { "header" } else { "first row" };
    let what = format!("the row has {cells} cells, but the {model} has {}", layout.width);
    let mut surplus = row.fields.iter().skip(layout.width);
    if layout.has_header && surplus.any(|field| !field.trim_ascii().is_empty()) {
        let delimiter = escape(&[layout.delimiter]);
        return Err(format!("{what}: put quotes around a value that contains '{delimiter}'"));
    }
    match layout.accept.uneven_rows {
        true => Ok(()),
        false => Err(format!("{what}: if no value is shifted, pass --accept-uneven-rows")),
    }
}

/// Returns whether a field has a backslash whose meaning the flags leave open.
fn has_ambiguous_backslash(layout: &Layout, field: &[u8]) -> bool {
    if layout.escapes.is_some() || !field.contains(&b'\\') {
        return false;
    }
    match layout.format {
        // This format has escapes, but people also pass it for other programs' tables.
        RecordFormat::Tsv if layout.explicit_format => {
            let is_json = serde_json::from_slice::<IgnoredAny>(field).is_ok();
            is_json || layout.is_from_windows || is_windows_path(field)
        }
        RecordFormat::Tsv => without_cell_escape(field).contains(&b'\\'),
        _ => unescape(field).is_ok() || has(field, b"\\\""),
    }
}

/// Returns the first filled cell of a spreadsheet's row, if that marks it as a sum.
fn total_label(layout: &Layout, row: &Row) -> Option<String> {
    let first = row.fields.iter().map(|field| field.trim_ascii()).find(|it| !it.is_empty())?;
    let label = first.strip_suffix(b":").unwrap_or(first);
    let is_sheet = layout.format == RecordFormat::Csv || layout.is_from_windows;
    let is_total = TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total.as_bytes()));
    (is_sheet && is_total).then(|| excerpt(first))
}

/// Refuses a field that is read in the export format, but would mean something else in a
/// spreadsheet.
fn check_export_field(layout: &Layout, column: usize, field: &[u8]) -> Result<(), String> {
    let keeps_bytes = match layout.escapes {
        Some(Escapes::On) => true,
        Some(Escapes::Off) => layout.explicit_format,
        None => false,
    };
    let is_quoted = || layout.is_from_windows || is_quoted_by_sheet(column, field);
    let why = match field {
        _ if keeps_bytes => return Ok(()),
        _ if std::str::from_utf8(field).is_err() => "is not UTF-8: save the file as UTF-8",
        [b'"', ..] if is_quoted() => {
            "is in quotes: for a spreadsheet's file, pass --key-column 1 --value-column 2, and \
             --skip-header if it has a header"
        }
        _ => return Ok(()),
    };
    Err(format!(
        "{} {why}. To keep its bytes, pass --escapes on for an export, and otherwise --format tsv \
         --escapes off",
        excerpt(field)
    ))
}

fn has(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

/// Returns whether a field begins like `C:\temp`, which an export writes as `C:\\temp`.
fn is_windows_path(field: &[u8]) -> bool {
    matches!(field, [drive, b':', b'\\', b'n' | b'r' | b't' | b'x', next, ..]
        if drive.is_ascii_alphabetic() && next.is_ascii_alphanumeric())
}

/// Returns whether a field that begins with a quote is typical of spreadsheets. Other such fields
/// are more likely JSON strings.
fn is_quoted_by_sheet(column: usize, field: &[u8]) -> bool {
    let is_unclosed = field.iter().filter(|byte| **byte == b'"').count() % 2 == 1;
    let inside = field[1..].strip_suffix(b"\"").unwrap_or_default();
    let is_doubled = inside.windows(2).any(|two| two == b"\"\"");
    is_unclosed || is_doubled || inside.contains(&b',') || (column == 0 && !inside.is_empty())
}

fn excerpt(field: &[u8]) -> String {
    escape(&field[..field.len().min(40)])
}
