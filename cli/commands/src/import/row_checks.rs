//! Finds the rows of a table that may not mean what is read from them. Such a row is refused if the
//! reading is surely wrong, and otherwise causes a warning.

use crate::args::RecordFormat;
use crate::encoding::escape;

use super::table::{Layout, Row};

/// Hint for importing a TSV file that a spreadsheet wrote.
const SHEET_HINT: &str = "for a spreadsheet file use --key-column 1 --value-column 2, plus \
    --skip-header if it has a header";

/// Labels of a row that sums up others, in lower case.
const TOTALS: &[&str] = &["total", "totals", "grand total", "subtotal", "sum"];

/// The subject of a warning. Each is reported once per run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Subject {
    Encoding,
    Escapes,
    Quotes,
    Width,
    Spaces,
    CutOff,
    Total,
}

/// Returns the warnings about a row, or the reason to refuse it. `has_line_end` is false only at
/// the end of a file.
pub(super) fn check(
    layout: &Layout,
    row: &Row,
    has_line_end: bool,
) -> Result<Vec<(Subject, String)>, String> {
    let mut warnings = Vec::new();
    if row.is_malformed {
        return Err("a field has text outside its quotes".to_owned());
    }
    if layout.format == RecordFormat::Tsv {
        for (column, field) in row.fields.iter().enumerate() {
            check_export_field(layout, column, field, &mut warnings)?;
        }
    }
    if let Some(label) = total_label(layout, row) {
        let what =
            format!("the row '{label}' is imported: delete its key if it sums up the others");
        warnings.push((Subject::Total, what));
    }
    let cells = layout.width_of(&row.fields);
    let is_cut = layout.reads(row.fields.len() - 1) && !row.ends_with_quote();
    if !has_line_end && (is_cut || cells < layout.width) {
        let what = "the last row has no line end: check that the file is not cut off";
        warnings.push((Subject::CutOff, what.to_owned()));
    }
    // Without selected columns, any other cell must be empty.
    if layout.explicit_columns && layout.width > 0 && cells != layout.width {
        let model = if layout.has_header { "header" } else { "first row" };
        let what = format!("the row has {cells} cells, but the {model} has {}", layout.width);
        let mut surplus = row.fields.iter().skip(layout.width);
        if layout.has_header && surplus.any(|field| !field.trim_ascii().is_empty()) {
            let delimiter = escape(&[layout.delimiter]);
            return Err(format!("{what}: put quotes around a value that contains '{delimiter}'"));
        }
        warnings.push((Subject::Width, format!("{what}: check such rows for shifted values")));
    }
    if let Some(at) = row.padded.iter().find(|at| [layout.key, layout.value].contains(at)) {
        let what = match layout.is_padded {
            true => "spaces around fields are removed, because the header has them too".to_owned(),
            false => {
                format!("spaces around a field are kept, as in '{}'", excerpt(&row.fields[*at]))
            }
        };
        warnings.push((Subject::Spaces, what));
    }
    Ok(warnings)
}

/// Returns the first filled cell of a spreadsheet's row, if that marks it as a sum.
fn total_label(layout: &Layout, row: &Row) -> Option<String> {
    let first = row.fields.iter().map(|field| field.trim_ascii()).find(|it| !it.is_empty())?;
    let label = first.strip_suffix(b":").unwrap_or(first);
    let is_sheet = layout.format == RecordFormat::Csv || layout.is_from_windows;
    let is_total = TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total.as_bytes()));
    (is_sheet && is_total).then(|| excerpt(first))
}

/// Checks a field that is read in the export format, but would mean something else in a
/// spreadsheet. Refuses it in a file that cannot be an export, unless the format was explicit.
fn check_export_field(
    layout: &Layout,
    column: usize,
    field: &[u8],
    warnings: &mut Vec<(Subject, String)>,
) -> Result<(), String> {
    let is_foreign = layout.is_from_windows;
    let mut report = |subject, what: String, is_sure: bool| {
        if is_sure && !layout.explicit_format {
            return Err(format!("{what}; to read it as an export use --format tsv"));
        }
        warnings.push((subject, what));
        Ok(())
    };
    if std::str::from_utf8(field).is_err() {
        let what = format!("{} is not UTF-8: save the file as UTF-8", excerpt(field));
        report(Subject::Encoding, what, true)?;
    }
    if field.contains(&b'\\') && (is_foreign || is_windows_path(field)) {
        let text = excerpt(field).replace("\\\\", "\\");
        let what = format!("in tsv {text} has escapes, such as \\t for a tab; {SHEET_HINT}");
        report(Subject::Escapes, what, is_foreign)?;
    }
    if field.starts_with(b"\"") && (is_foreign || is_quoted_by_sheet(column, field)) {
        let text = excerpt(field);
        let what = format!("in tsv the quotes in {text} are part of the data; {SHEET_HINT}");
        report(Subject::Quotes, what, is_foreign)?;
    }
    Ok(())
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
