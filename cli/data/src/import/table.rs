//! Detects a file's layout from its first bytes, and splits table rows into fields. Performs no
//! I/O.

use std::path::Path;

use coracle_cli_base::args::{Accept, Column, Escapes, RecordFormat, Table};
use coracle_cli_base::encoding::escape;
use serde::de::IgnoredAny;

use super::{json_head, redis_row};

/// The byte order mark that some programs prepend to UTF-8.
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Number of rows searched for a header, which may follow titles and notes.
pub const HEADER_ROWS_MAX: usize = 20;

/// Candidate CSV delimiters.
const DELIMITERS: &[u8] = b",;\t|";

/// The way in which a field can hold its delimiter or a quote.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Quoting {
    /// Quotes are data.
    None,
    /// A field may be in quotes, and then doubles its own.
    Doubled,
    /// Like `Doubled`, and a backslash may precede a quote or the delimiter.
    Escaped,
}

/// The layout of records in a file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Layout {
    /// The file format.
    pub format: RecordFormat,
    /// Lines before the first record, including the header.
    pub lines_before: u64,
    /// The field delimiter.
    pub delimiter: u8,
    /// Index of the key column, starting at 0.
    pub key: usize,
    /// Index of the value column.
    pub value: usize,
    /// Index of the expiry column.
    pub expires: Option<usize>,
    /// Whether columns were selected explicitly. If so, other columns are ignored; otherwise they
    /// must be empty.
    pub explicit_columns: bool,
    /// Whether the user specified the format.
    pub explicit_format: bool,
    /// The meaning of backslashes, if the user specified it.
    pub escapes: Option<Escapes>,
    /// The doubts that do not refuse a record.
    pub accept: Accept,
    /// The file has a byte order mark or Windows line ends, so it is not an export.
    pub is_from_windows: bool,
    /// Whether the records are the objects of a JSON list.
    pub is_list: bool,
    /// Cells of the header, or else of the first record; 0 if unknown.
    pub width: usize,
    /// Whether `width` is that of a header.
    pub has_header: bool,
    /// Whether the header has a space after each delimiter. If so, unquoted fields are trimmed.
    pub is_padded: bool,
    /// A line above the header that has a key and a value.
    pub skipped_line: Option<u64>,
}

impl From<RecordFormat> for Layout {
    fn from(format: RecordFormat) -> Layout {
        Layout {
            format,
            lines_before: 0,
            delimiter: b'\t',
            key: 0,
            value: 1,
            expires: None,
            explicit_columns: false,
            explicit_format: true,
            escapes: None,
            accept: Accept::default(),
            is_from_windows: false,
            is_list: false,
            width: 0,
            has_header: false,
            is_padded: false,
            skipped_line: None,
        }
    }
}

impl Layout {
    /// Returns whether the records are JSON objects that need not end with a line.
    pub fn has_objects(&self) -> bool {
        match self.format {
            RecordFormat::Etcd | RecordFormat::Consul => true,
            format => format == RecordFormat::Dynamodb && self.is_list,
        }
    }

    /// Returns whether a backslash begins an escape.
    pub fn has_escapes(&self) -> bool {
        self.escapes.map_or(self.format == RecordFormat::Tsv, |it| it == Escapes::On)
    }

    /// Returns the quoting of a table's fields.
    pub fn quoting(&self) -> Quoting {
        match self.format {
            RecordFormat::Csv if self.has_escapes() => Quoting::Escaped,
            RecordFormat::Csv => Quoting::Doubled,
            _ => Quoting::None,
        }
    }

    /// Returns whether a record is made from the column with this index.
    pub fn reads(&self, at: usize) -> bool {
        at == self.key || at == self.value || Some(at) == self.expires
    }

    /// Counts a row's cells, including a last column with the expiry time, which a row may omit.
    pub fn width_of(&self, fields: &[Vec<u8>]) -> usize {
        fields.len() + usize::from(self.expires == Some(fields.len()))
    }

    /// Returns a description that must match when an import resumes.
    pub fn name(&self) -> String {
        let format = format!("{:?}", self.format).to_lowercase();
        match (self.key, self.value, self.expires) {
            (0, 1, None) => format,
            (key, value, None) => format!("{format} (columns {}, {})", key + 1, value + 1),
            (key, value, Some(expires)) => {
                format!("{format} (columns {}, {}, {})", key + 1, value + 1, expires + 1)
            }
        }
    }
}

/// Detects the layout from the file's first bytes, its name and the flags.
pub fn detect_layout(
    head: &[u8],
    name: &Path,
    format: Option<RecordFormat>,
    table: &Table,
) -> Result<Layout, String> {
    reject_unsupported(head, format.is_some())?;
    let text = head.strip_prefix(BYTE_ORDER_MARK).unwrap_or(head);
    let explicit_format = format.is_some();
    let format = match format {
        Some(format) => format,
        None if is_tsv_export(name, text, table) => RecordFormat::Tsv,
        None if *table == Table::default() && is_from_redis(text) => RecordFormat::Redis,
        None => format_of(name, text, table)?,
    };
    let layout = match format {
        RecordFormat::Dynamodb => Ok(format.into()),
        // Such as an empty part of a DynamoDB export.
        RecordFormat::Ndjson if text.trim_ascii().is_empty() => Ok(format.into()),
        _ if table.sort_column.is_some() => Err("--sort-column is only for dynamodb".to_owned()),
        RecordFormat::Tsv if table.delimiter.is_some() => {
            Err("tsv is always tab-separated: --delimiter requires --format csv".to_owned())
        }
        RecordFormat::Csv => layout(text, format, true, table),
        RecordFormat::Tsv => layout(text, format, is_sheet(table, explicit_format), table),
        _ if *table == Table::default() => Ok(format.into()),
        RecordFormat::Ndjson if names_members(table) => Ok(format.into()),
        RecordFormat::Ndjson => {
            Err("it is read as JSON lines: select their members by name, without --skip-header, \
             --delimiter and --escapes. If it is a table, pass --format csv or tsv"
                .to_owned())
        }
        _ => Err(format!(
            "it is read as {}, which has no columns: omit the column options, or pass another \
             --format",
            Layout::from(format).name()
        )),
    };
    let is_from_windows = head.starts_with(BYTE_ORDER_MARK) || head.contains(&b'\r');
    let is_list = json_head::is_list(text);
    layout.map(|layout| Layout { explicit_format, is_from_windows, is_list, ..layout })
}

/// Returns whether the first lines are those of an export as TSV, whose keys may look like any other
/// format. A `.csv` file is a spreadsheet's, even with tabs.
fn is_tsv_export(name: &Path, text: &[u8], table: &Table) -> bool {
    let is_json = |text: &[u8]| serde_json::from_slice::<IgnoredAny>(text).is_ok();
    let is_record = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b'\t').take(4).collect();
        let has_shape = match fields[..] {
            [key, _] => !key.is_empty(),
            [key, _, time] => !key.is_empty() && time.iter().all(u8::is_ascii_digit),
            _ => false,
        };
        // JSON may have tabs between its tokens.
        let is_in_json = !fields[0].trim_ascii().is_empty() && !is_json(fields[0]) && is_json(line);
        has_shape && !line.contains(&b'\r') && !is_in_json
    };
    has_export_columns(table)
        && !name.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("csv"))
        && first_lines(text).all(is_record)
}

/// Returns whether the flags select no other columns than those of an export as TSV.
fn has_export_columns(table: &Table) -> bool {
    let expires_column = table.expires_column.clone().filter(|it| *it == Column::Number(3));
    *table == Table { expires_column, escapes: table.escapes, ..Table::default() }
}

/// Returns whether the expiry times are where an export as TSV has them.
pub(super) fn has_export_expiry(format: RecordFormat, table: &Table) -> bool {
    format == RecordFormat::Tsv && has_export_columns(table)
}

/// Returns the first lines without the last, which may be cut off, unless it is the only one.
fn first_lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(text, |end| &text[..end]);
    whole.split(|byte| *byte == b'\n').take(HEADER_ROWS_MAX)
}

/// Returns whether the flags can select members of JSON lines.
fn names_members(table: &Table) -> bool {
    let columns = [&table.key_column, &table.value_column, &table.expires_column];
    let has_numbers = columns.iter().any(|column| matches!(column, Some(Column::Number(_))));
    !has_numbers && !table.skip_header && table.delimiter.is_none() && table.escapes.is_none()
}

/// Returns whether the first lines are rows of `redis-cli --csv`.
pub fn is_from_redis(text: &[u8]) -> bool {
    redis_row::is_dump(first_lines(text).map(<[u8]>::trim_ascii))
}

/// Returns whether to read TSV in spreadsheet style, with quoting and without escapes. Selecting
/// columns implies this, because an export has only a key and a value.
fn is_sheet(table: &Table, explicit_format: bool) -> bool {
    let columns = [&table.key_column, &table.value_column, &table.expires_column];
    let has_names = columns.iter().any(|column| matches!(column, Some(Column::Name(_))));
    let explicit_columns = table.skip_header || columns[..2].iter().any(|column| column.is_some());
    has_names || (explicit_columns && !explicit_format)
}

/// Rejects known kinds of unsupported input with a specific message.
fn reject_unsupported(head: &[u8], explicit_format: bool) -> Result<(), String> {
    // Text may begin with a signature such as `BZh`.
    let is_binary = head.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    let compressed = |tool| Err(format!("it is compressed: {tool} -c FILE | coracle import -"));
    Err(match head {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 1..=255, ..] | [1..=255, 0, ..] => {
            "it is UTF-16: save it as UTF-8, or: iconv -f UTF-16 -t UTF-8 FILE | coracle import -"
        }
        // The magic number of etcd's database follows a page header of 16 bytes.
        _ if head.get(16..20) == Some(b"\xed\xda\x0c\xed") => {
            "it is a snapshot of etcd: dump the keys with etcdctl get, as docs/migrating.md shows"
        }
        [b'R', b'E', b'D', b'I', b'S', _, _, _, _, 0xfa | 0xfe, ..] => {
            "it is a snapshot of Redis: dump the keys with redis-cli, as docs/migrating.md shows"
        }
        _ => match infer::get(head).filter(|_| is_binary).map(|kind| kind.extension()) {
            Some("gz") => return compressed("gunzip"),
            Some("xz") => return compressed("unxz"),
            Some("bz2") => return compressed("bunzip2"),
            Some("zst") => return compressed("unzstd"),
            Some("zip" | "xlsx" | "xls" | "ods") => {
                "it is a workbook or a zip archive: save the sheet as CSV UTF-8"
            }
            Some(kind) if head.contains(&0) && !explicit_format => {
                return Err(format!("it is a binary file ({kind}): save its data as CSV UTF-8"));
            }
            _ if ends_lines_with_return(head) => {
                "its lines end with \\r alone: tr '\\r' '\\n' <FILE | coracle import -"
            }
            _ => return Ok(()),
        },
    }
    .to_owned())
}

/// Returns whether lines end with `\r` alone. A quoted field may hold a `\n` all the same.
fn ends_lines_with_return(head: &[u8]) -> bool {
    let is_bare = |two: &[u8]| two[0] == b'\r' && !matches!(two[1], b'\r' | b'\n');
    let mut before_quotes = head.windows(2).take_while(|two| !matches!(two[0], b'"' | b'\n'));
    before_quotes.any(is_bare) || (!head.contains(&b'\n') && head.windows(2).any(is_bare))
}

fn format_of(name: &Path, text: &[u8], table: &Table) -> Result<RecordFormat, String> {
    let extension = name.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let lines = || text.split(|byte| *byte == b'\n').take(HEADER_ROWS_MAX).map(<[u8]>::trim_ascii);
    let any_has = |bytes: &[u8]| lines().any(|line| line.iter().any(|byte| bytes.contains(byte)));
    let has_flags = *table != Table::default();
    // With column options, a later line that begins like JSON is part of a table.
    let candidates = if has_flags { 1 } else { HEADER_ROWS_MAX };
    let mut starts = lines().filter_map(<[u8]>::first).take(candidates);
    let is_json = starts.any(|byte| matches!(byte, b'{' | b'['));
    // The first key of a `.tsv` file may be any JSON. Only DynamoDB's dumps take column options.
    let fits = |format: &RecordFormat| {
        let may_be_own_lines = has_flags && !json_head::is_list(text);
        extension != "tsv" && (*format == RecordFormat::Dynamodb || !may_be_own_lines)
    };
    if let Some(format) = json_head::format_of(text).filter(fits) {
        return Ok(format);
    }
    match extension.as_str() {
        // The first release exports NDJSON to a name that ends in `.TSV`.
        "tsv" if text.starts_with(b"{\"key\":") && !text.contains(&b'\t') => {
            Ok(RecordFormat::Ndjson)
        }
        "tsv" => Ok(RecordFormat::Tsv),
        "ndjson" | "jsonl" | "json" => Ok(RecordFormat::Ndjson),
        "csv" if !text.trim_ascii_start().starts_with(b"{") => Ok(RecordFormat::Csv),
        _ if is_json || text.trim_ascii().is_empty() => Ok(RecordFormat::Ndjson),
        _ if any_has(b"\t") => Ok(RecordFormat::Tsv),
        _ if any_has(b",;|") => Ok(RecordFormat::Csv),
        _ => Err("cannot detect the format: pass --format ndjson, csv or tsv".to_owned()),
    }
}

/// Checks the first line of a TSV file that is read without a header. Refuses one that names the
/// columns, and returns a warning if it looks like a title, as a key with an empty value does too.
pub fn check_first_line(head: &[u8]) -> Result<Option<String>, String> {
    let text = head.strip_prefix(BYTE_ORDER_MARK).unwrap_or(head);
    let rows = rows(text, Quoting::None, b'\t');
    let Some(((line, first), rest)) = rows.split_first() else { return Ok(None) };
    let is = |at: usize, name: &str| {
        first.get(at).is_some_and(|field| field.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
    };
    if is(0, "key") && is(1, "value") && !rest.is_empty() {
        return Err(format!(
            "line {line} looks like a header: pass --skip-header, or if it is a record, \
             --key-column 1 --value-column 2"
        ));
    }
    let has_value = |row: &[Vec<u8>]| row.get(1).is_some_and(|value| !value.is_empty());
    let is_title =
        !has_value(first) && rest.len() > 1 && rest.iter().all(|(_, row)| has_value(row));
    let name = escape(&first[0]);
    let text = format!("line {line}, {name:?}, is read as a record; --skip-header skips it");
    Ok(is_title.then_some(text))
}

/// One of the first rows: its last line number and its fields.
type HeadRow = (u64, Vec<Vec<u8>>);

fn layout(
    text: &[u8],
    format: RecordFormat,
    has_quotes: bool,
    table: &Table,
) -> Result<Layout, String> {
    let is_csv = format == RecordFormat::Csv;
    let column = |selected: &Option<Column>, name: &str, number: usize| {
        let fallback = if is_csv { Column::Name(name.to_owned()) } else { Column::Number(number) };
        selected.clone().unwrap_or(fallback)
    };
    let key = column(&table.key_column, "key", 1);
    let value = column(&table.value_column, "value", 2);
    let columns: Vec<Column> =
        [key, value].into_iter().chain(table.expires_column.clone()).collect();
    // Excel may declare the delimiter in the first line.
    let separator = text.strip_prefix(b"sep=").and_then(|rest| rest.first()).filter(|_| is_csv);
    let has_names = columns.iter().any(|column| matches!(column, Column::Name(_)));
    let delimiters: &[u8] = match table.delimiter.as_ref().or(separator) {
        // Tolerate a wrong file extension if the header can be found.
        _ if !is_csv && has_names => b"\t,;|",
        _ if !is_csv => b"\t",
        Some(delimiter) => std::slice::from_ref(delimiter),
        None => DELIMITERS,
    };
    let lines_before = u64::from(separator.is_some());
    let format = if has_quotes { RecordFormat::Csv } else { format };
    let escapes = table.escapes;
    let fallback = Layout { delimiter: delimiters[0], lines_before, escapes, ..format.into() };
    let quoting = fallback.quoting();
    let rows_of = |delimiter: u8| -> Vec<HeadRow> {
        let rows = rows(text, quoting, delimiter).into_iter();
        rows.filter(|(line, _)| *line > lines_before).take(HEADER_ROWS_MAX).collect()
    };
    let mut tables: Vec<_> = delimiters.iter().map(|at| (*at, rows_of(*at))).collect();
    if tables.iter().all(|(_, rows)| rows.is_empty()) {
        return Ok(fallback);
    }
    let (delimiter, lines_before, indexes) = match has_names {
        true => find_header(&tables, &columns)?,
        false => {
            // A wrong delimiter finds quotes in the middle of fields, and rows inside values.
            let is_clean = |delimiter: u8| {
                parse_rows(text, quoting, delimiter).iter().all(|(_, row)| !row.has_stray_quote)
            };
            if tables.iter().any(|(delimiter, rows)| !rows.is_empty() && is_clean(*delimiter)) {
                tables.retain(|(delimiter, _)| is_clean(*delimiter));
            }
            let (delimiter, rows) = find_delimiter(&tables, &columns)?;
            let header = rows.first().filter(|_| table.skip_header).map(|(line, _)| *line);
            let indexes = columns.iter().filter_map(|column| column_index(column, &[])).collect();
            (delimiter, header.unwrap_or(lines_before), indexes)
        }
    };
    let explicit_columns = table.key_column.is_some() || table.value_column.is_some();
    let (key, value, expires) = (indexes[0], indexes[1], indexes.get(2).copied());
    let layout =
        Layout { delimiter, lines_before, key, value, expires, explicit_columns, ..fallback };
    Ok(with_shape(layout, &rows_of(delimiter)))
}

/// Adds what the first rows show of the table's shape.
fn with_shape(layout: Layout, rows: &[HeadRow]) -> Layout {
    let Layout { key, value, lines_before, .. } = layout;
    let is_filled = |fields: &[Vec<u8>]| {
        [key, value].iter().all(|at| fields.get(*at).is_some_and(|it| !it.trim_ascii().is_empty()))
    };
    let skipped = rows.iter().find(|(line, fields)| *line < lines_before && is_filled(fields));
    // `--skip-header` may skip a title, which has fewer cells than the table.
    let is_model =
        |(line, fields): &&HeadRow| *line >= lines_before && fields.len() > key.max(value);
    let Some((line, fields)) = rows.iter().find(is_model) else { return layout };
    let has_header = *line == lines_before;
    let is_spaced = fields.len() > 1 && fields[1..].iter().all(|name| name.starts_with(b" "));
    Layout {
        width: layout.width_of(fields),
        has_header,
        is_padded: has_header && is_spaced,
        skipped_line: skipped.map(|(line, _)| *line),
        ..layout
    }
}

/// Finds the header: the first row that has each name once.
fn find_header(
    tables: &[(u8, Vec<HeadRow>)],
    columns: &[Column],
) -> Result<(u8, u64, Vec<usize>), String> {
    let headers = tables.iter().filter_map(|(delimiter, rows)| {
        rows.iter().find_map(|(line, fields)| {
            let indexes: Option<Vec<usize>> =
                columns.iter().map(|column| column_index(column, fields)).collect();
            Some((*delimiter, *line, indexes?))
        })
    });
    // With another delimiter, a later value may look like a header too.
    if let Some(header) = headers.min_by_key(|(_, line, _)| *line) {
        return Ok(header);
    }
    let nearest = tables.iter().flat_map(|(_, rows)| rows).max_by_key(|(line, fields)| {
        let found = columns.iter().filter(|column| is_name_in(column, fields)).count();
        // A title has as many fields as the table, but most of them are empty.
        let filled = fields.iter().filter(|field| !field.trim_ascii().is_empty()).count();
        // On a tie prefer the first row, which is the most likely header.
        (found, filled, std::cmp::Reverse(*line))
    });
    let (line, fields) = nearest.expect("empty tables were handled earlier");
    let found: Vec<String> = fields.iter().take(12).map(|it| escape(it.trim_ascii())).collect();
    let names: Vec<&str> = columns
        .iter()
        .filter_map(|column| match column {
            Column::Name(name) => Some(name.as_str()),
            Column::Number(_) => None,
        })
        .collect();
    Err(format!(
        "no line has the columns {} once each; line {line} has: {}. Choose with --key-column and \
         --value-column, by name or, without a header, by number",
        names.join(", "),
        found.join(", ")
    ))
}

fn is_name_in(column: &Column, header: &[Vec<u8>]) -> bool {
    matches!(column, Column::Name(_)) && column_index(column, header).is_some()
}

/// Finds the delimiter with which the most rows have enough columns.
fn find_delimiter<'a>(
    tables: &'a [(u8, Vec<HeadRow>)],
    columns: &[Column],
) -> Result<(u8, &'a [HeadRow]), String> {
    // Rows that never expire may omit the expiry column.
    let width = columns.iter().take(2).filter_map(|column| column_index(column, &[])).max();
    let width = width.map_or(0, |last| last + 1);
    let fitting = |rows: &[HeadRow]| rows.iter().filter(|(_, row)| row.len() >= width).count();
    let most = tables.iter().map(|(_, rows)| fitting(rows)).max().unwrap_or(0);
    let mut best = tables.iter().filter(|(_, rows)| fitting(rows) == most);
    match (best.next(), best.next()) {
        (Some((delimiter, rows)), None) => Ok((*delimiter, rows)),
        _ if most == 0 => {
            Err(format!("no line has {width} columns; set the separator with --delimiter"))
        }
        _ => Err("the column separator is ambiguous: pass --delimiter".to_owned()),
    }
}

/// Returns a column's index. A name must match exactly one column; case only breaks ties.
fn column_index(column: &Column, header: &[Vec<u8>]) -> Option<usize> {
    match column {
        Column::Number(number) => Some(number - 1),
        Column::Name(name) => {
            let header: Vec<_> =
                header.iter().map(|field| String::from_utf8_lossy(field)).collect();
            let only = |is_match: &dyn Fn(&str) -> bool| {
                let mut indexes = (0..header.len()).filter(|at| is_match(header[*at].trim()));
                indexes.next().filter(|_| indexes.next().is_none())
            };
            let lower = name.trim().to_lowercase();
            only(&|field| field == name.trim())
                .or_else(|| only(&|field| field.to_lowercase() == lower))
        }
    }
}

/// Returns the fields of the first non-empty rows of a file.
fn rows(text: &[u8], quoting: Quoting, delimiter: u8) -> Vec<HeadRow> {
    let rows = parse_rows(text, quoting, delimiter).into_iter();
    rows.map(|(line, row)| (line, row.fields)).collect()
}

fn parse_rows(text: &[u8], quoting: Quoting, delimiter: u8) -> Vec<(u64, Row)> {
    let mut rows = Vec::new();
    let mut row = Row::new(delimiter, quoting);
    for (line, text) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        if !row.parse_line(text) {
            continue;
        }
        let complete = std::mem::replace(&mut row, Row::new(delimiter, quoting));
        if !complete.is_empty() {
            rows.push((line, complete));
        }
        if rows.len() > HEADER_ROWS_MAX {
            break;
        }
    }
    rows
}

/// A line-by-line parser of one row. A quoted field may span lines.
#[derive(Debug)]
pub struct Row {
    delimiter: u8,
    quoting: Quoting,
    state: FieldState,
    /// A field has text outside its quotes.
    pub(super) is_malformed: bool,
    /// A field has a quote, but is not simply a quoted one.
    has_stray_quote: bool,
    /// The fields without their quotes. There is at least one.
    pub(super) fields: Vec<Vec<u8>>,
    /// Indexes of the unquoted fields that begin or end with a space.
    pub(super) padded: Vec<usize>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum FieldState {
    /// Before the first byte that is not a space.
    Begin,
    Plain,
    Quoted,
    /// After a quote that either closes the field or starts an escaped quote.
    Quote,
    /// After a space that follows the closing quote.
    Closed,
}

impl Row {
    /// Creates an empty row.
    pub fn new(delimiter: u8, quoting: Quoting) -> Row {
        Row {
            delimiter,
            quoting,
            state: FieldState::Begin,
            is_malformed: false,
            has_stray_quote: false,
            fields: vec![Vec::new()],
            padded: Vec::new(),
        }
    }

    /// Parses a line without its `\n`. Returns `false` if the row continues on the next line.
    pub fn parse_line(&mut self, line: &[u8]) -> bool {
        // Python's `csv` on Windows may end a row with two `\r`.
        let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |last| last + 1);
        let (line, returns) = line.split_at(end);
        let mut field = self.fields.pop().unwrap_or_default();
        if self.quoting == Quoting::None {
            let fields = line.split(|byte| *byte == self.delimiter);
            self.fields.extend(fields.map(<[u8]>::to_vec));
            return true;
        }
        if self.state == FieldState::Quoted {
            field.push(b'\n');
        }
        let mut bytes = line.iter().copied();
        while let Some(byte) = bytes.next() {
            self.state = match (self.state, byte) {
                (state @ (FieldState::Begin | FieldState::Plain | FieldState::Quoted), b'\\')
                    if self.quoting == Quoting::Escaped =>
                {
                    // All other escapes stay for `unescape`.
                    match bytes.next() {
                        Some(next) if next == b'"' || next == self.delimiter => field.push(next),
                        next => field.extend(std::iter::once(byte).chain(next)),
                    }
                    if state == FieldState::Quoted { state } else { FieldState::Plain }
                }
                (FieldState::Begin, b'"') => {
                    field.clear();
                    FieldState::Quoted
                }
                (FieldState::Begin, b' ') => {
                    field.push(byte);
                    FieldState::Begin
                }
                (FieldState::Quoted, b'"') => FieldState::Quote,
                (FieldState::Quote, b'"') | (FieldState::Quoted, _) => {
                    field.push(byte);
                    FieldState::Quoted
                }
                _ if byte == self.delimiter => {
                    self.end_field(std::mem::take(&mut field));
                    FieldState::Begin
                }
                (FieldState::Quote | FieldState::Closed, b' ') => FieldState::Closed,
                (state, _) => {
                    self.is_malformed |= matches!(state, FieldState::Quote | FieldState::Closed);
                    self.has_stray_quote |= self.is_malformed || byte == b'"';
                    field.push(byte);
                    FieldState::Plain
                }
            };
        }
        if self.state == FieldState::Quoted {
            field.extend_from_slice(returns);
        }
        self.end_field(field);
        self.state != FieldState::Quoted
    }

    /// Finishes a field of a format with quoting.
    fn end_field(&mut self, field: Vec<u8>) {
        let is_unquoted = matches!(self.state, FieldState::Begin | FieldState::Plain);
        if is_unquoted && (field.starts_with(b" ") || field.ends_with(b" ")) {
            self.padded.push(self.fields.len());
        }
        self.fields.push(field);
    }

    /// Removes the spaces around unquoted fields.
    pub fn trim(&mut self) {
        for at in &self.padded {
            self.fields[*at] = self.fields[*at].trim_ascii().to_vec();
        }
    }

    /// Returns whether the last field is quoted, and so is known to be whole.
    pub fn ends_with_quote(&self) -> bool {
        matches!(self.state, FieldState::Quote | FieldState::Closed)
    }

    /// Returns whether the row is a blank line, or has only empty fields. A key may be a space.
    pub fn is_empty(&self) -> bool {
        match &self.fields[..] {
            [field] => field.trim_ascii().is_empty(),
            fields => fields.iter().all(Vec::is_empty),
        }
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod property_tests;
