//! Parses the records of the files that are imported. `table` splits rows into fields.

use std::io::{self, BufRead};
use std::time::Duration;

use bytes::Bytes;
use coracle_cli_base::args::RecordFormat;
use coracle_cli_base::encoding::{Text, escape, unescape};
use coracle_cli_base::export_file::{INCOMPLETE, Position};
use coracle_proto::limits::TTL_MAX;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::error::Category;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::cuts;
use super::row_checks::{self, Subject};
use super::table::{BYTE_ORDER_MARK, Layout, Row};

/// Maximum record size. Fits a key and a 1 MiB value with every byte escaped as `\u0000`. A longer
/// record is bad and is skipped without being buffered.
pub const RECORD_BYTES_MAX: usize = 8 << 20;

/// Lowest expiry time, in 2001. A lower number is in another unit. A higher one may have passed
/// since the export, so that the record is skipped and counted.
const EXPIRES_MS_MIN: u64 = 1_000_000_000_000;

/// Maximum age of an expiry time in a column that the user has selected. An older one suggests that
/// the column holds another time, such as that of the record's creation.
const EXPIRED_MS_MAX: u64 = 30 * 86_400_000;

/// A key and its value.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The expiry.
    pub lifetime: Lifetime,
}

/// The expiry of a record.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Lifetime {
    /// Never expires.
    #[default]
    Forever,
    /// Time to live, counted from the write.
    For(Duration),
    /// Absolute expiry time, in milliseconds since 1970.
    UntilMs(u64),
    /// Expired before it could be exported.
    Over,
}

impl Lifetime {
    /// Parses a field with milliseconds since 1970 or RFC 3339. An empty one means no expiry.
    pub(super) fn parse(text: &[u8]) -> Result<Lifetime, String> {
        let text = text.trim_ascii();
        if text.is_empty() {
            return Ok(Lifetime::Forever);
        }
        let text = escape(text);
        let date_ms = || {
            let time = OffsetDateTime::parse(&text, &Rfc3339).ok()?;
            u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()
        };
        text.parse().ok().or_else(date_ms).map(Lifetime::UntilMs).ok_or_else(|| {
            format!(
                "{text:?} is not a time: write a date with a zone, as in 2026-12-24T14:03:10Z, or \
                 milliseconds since 1970"
            )
        })
    }

    /// Returns whether the expiry time is older than `EXPIRED_MS_MAX`.
    pub(super) fn is_long_past(self, now_ms: u64) -> bool {
        matches!(self, Lifetime::UntilMs(ms) if ms < now_ms.saturating_sub(EXPIRED_MS_MAX))
    }

    /// Rejects an expiry time far in the past or future, which indicates the wrong unit or column.
    /// An export or a dump may have any age, since its format says where the expiry time is.
    pub fn check(self, now_ms: u64, format: RecordFormat, is_dump: bool) -> Result<(), String> {
        let Lifetime::UntilMs(ms) = self else { return Ok(()) };
        let has_wrong_unit = ms < EXPIRES_MS_MIN.min(now_ms);
        let is_past = has_wrong_unit || (!is_dump && self.is_long_past(now_ms));
        if !is_past && Duration::from_millis(ms.saturating_sub(now_ms)) <= TTL_MAX {
            return Ok(());
        }
        let when = if is_past { "have expired long ago" } else { "expire in over a hundred years" };
        if format == RecordFormat::Dynamodb {
            let cause = if is_past { "is not the time to live" } else { "is in milliseconds" };
            return Err(format!(
                "the item would {when}, at {} seconds since 1970; perhaps the attribute {cause}. \
                 To keep such items, save them with --skip-bad, and import that file without \
                 --expires-column",
                ms / 1_000
            ));
        }
        let advice = match (has_wrong_unit, is_past) {
            (true, _) => "multiply seconds by 1000",
            (false, true) => "check that --expires-column holds expiry times",
            (false, false) => "divide microseconds by 1000",
        };
        Err(format!("the record would {when}, at {ms} milliseconds since 1970; {advice}"))
    }
}

/// The result of parsing one record, with its location in the file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Parsed {
    /// The record's first line, starting at 1.
    pub line: u64,
    /// Byte offset of the record.
    pub start: u64,
    /// Start of the next record.
    pub end: Position,
    /// The record, or the parse error.
    pub record: Result<Record, String>,
    /// A warning about content that is imported as it is. Only the first record of its kind has it.
    pub warning: Option<String>,
}

/// A parser for a format with one record per line.
type LineParser = Box<dyn FnMut(&[u8]) -> Result<Record, String> + Send>;

/// An iterator over a file's records. Skips empty lines.
pub struct Records<R> {
    reader: R,
    layout: Layout,
    parse_line: LineParser,
    position: Position,
    line: Vec<u8>,
    /// The raw continuation lines of the current multi-line row.
    continued: Option<Vec<u8>>,
    /// Whether `line` ended with a newline, and not with the input.
    has_line_end: bool,
    /// The subjects of the warnings so far.
    warned: Vec<Subject>,
    /// Lines consumed by an unterminated quote. They are parsed again before reading continues.
    pushback: io::Cursor<Vec<u8>>,
}

/// The result of reading a line.
enum Line {
    /// The line is in the buffer, without its `\n`.
    Complete,
    /// The line is too long to buffer.
    TooLong,
    /// End of input.
    End,
}

impl<R: BufRead> Records<R> {
    /// Creates the iterator. `reader` must be at `position`.
    pub fn new(reader: R, layout: impl Into<Layout>, position: Position) -> Records<R> {
        let (layout, pushback) = (layout.into(), io::Cursor::default());
        Records {
            reader,
            layout,
            parse_line: Box::new(parse_ndjson),
            position,
            line: Vec::new(),
            continued: None,
            has_line_end: true,
            warned: Vec::new(),
            pushback,
        }
    }

    /// Parses each line with `parse` instead of as `ndjson`.
    pub(super) fn parsed_by(
        self,
        parse: impl FnMut(&[u8]) -> Result<Record, String> + Send + 'static,
    ) -> Records<R> {
        Records { parse_line: Box::new(parse), ..self }
    }

    /// Reads to the end without parsing, and fails if the input is cut off.
    pub(super) fn check_whole(mut self) -> io::Result<()> {
        while !matches!(self.read_line()?, Line::End) {}
        Ok(())
    }

    /// Reads the next line into the buffer. Fails where the input shows that it is cut off.
    fn read_line(&mut self) -> io::Result<Line> {
        self.line.clear();
        let mut has_input = false;
        let mut too_long = false;
        let is_first = self.position.offset == 0;
        loop {
            let from_pushback = !self.pushback.fill_buf()?.is_empty();
            let available =
                if from_pushback { self.pushback.fill_buf()? } else { self.reader.fill_buf()? };
            if available.is_empty() {
                break;
            }
            has_input = true;
            let end = available.iter().position(|byte| *byte == b'\n');
            self.has_line_end = end.is_some();
            let used = end.map_or(available.len(), |at| at + 1);
            let text = &available[..end.unwrap_or(used)];
            match self.line.len() + text.len() <= RECORD_BYTES_MAX {
                true => self.line.extend_from_slice(text),
                false => too_long = true,
            }
            self.position.advance(&available[..used]);
            if let Some(consumed) = &mut self.continued {
                consumed.extend_from_slice(&available[..used]);
                too_long |= consumed.len() > RECORD_BYTES_MAX;
            }
            if from_pushback {
                self.pushback.consume(used);
            } else {
                self.reader.consume(used);
            }
            // An oversized row is parsed again from its second line, so its end is not needed.
            if end.is_some() || (too_long && self.continued.is_some()) {
                break;
            }
        }
        let Layout { format, accept, .. } = self.layout;
        if !has_input {
            if !accept.cut_off {
                cuts::check_end(self.position.open_exports)?;
            }
            return Ok(Line::End);
        }
        self.position.lines += 1;
        if is_first && self.line.starts_with(BYTE_ORDER_MARK) {
            self.line.drain(..BYTE_ORDER_MARK.len());
        }
        self.position.open_exports += cuts::exports_begun(format, &self.line);
        if !accept.cut_off {
            cuts::check_line(format, &self.line, self.has_line_end)?;
        } else if self.line == INCOMPLETE.as_bytes() {
            self.line.clear();
        }
        Ok(if too_long { Line::TooLong } else { Line::Complete })
    }

    fn next_line_record(&mut self) -> io::Result<Option<Parsed>> {
        loop {
            let (line, start) = (self.position.lines + 1, self.position.offset);
            let record = match self.read_line()? {
                Line::End => return Ok(None),
                Line::TooLong => Err(too_long()),
                Line::Complete if self.line.iter().all(u8::is_ascii_whitespace) => continue,
                Line::Complete => (self.parse_line)(&self.line),
            };
            return Ok(Some(Parsed { line, start, end: self.position, record, warning: None }));
        }
    }

    fn next_row(&mut self) -> io::Result<Option<Parsed>> {
        loop {
            let (line, start) = (self.position.lines + 1, self.position.offset);
            let mut row = Row::new(self.layout.delimiter, self.layout.quoting());
            let mut warning = None;
            let record = match self.read_line()? {
                Line::End => return Ok(None),
                Line::TooLong => Err(too_long()),
                Line::Complete if line <= self.layout.lines_before => continue,
                Line::Complete if !row.parse_line(&self.line) && !self.read_rest(&mut row)? => {
                    Err(row_checks::bad_quotes("unterminated quote in a field", &self.layout, &row))
                }
                Line::Complete => {
                    if self.layout.is_padded {
                        row.trim();
                    }
                    if row.is_empty() {
                        continue;
                    }
                    row_checks::check(&self.layout, &row, self.has_line_end).and_then(|warnings| {
                        let record = parse_fields(&self.layout, &row.fields)?;
                        warning = self.first_of_their_kind(warnings);
                        Ok(record)
                    })
                }
            };
            return Ok(Some(Parsed { line, start, end: self.position, record, warning }));
        }
    }

    /// Joins the warnings whose subjects have not been reported yet.
    fn first_of_their_kind(&mut self, warnings: Vec<(Subject, String)>) -> Option<String> {
        let mut texts = Vec::new();
        for (subject, text) in warnings {
            if !self.warned.contains(&subject) {
                self.warned.push(subject);
                texts.push(text);
            }
        }
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    /// Reads a row's continuation lines. Returns `false` if the row is unterminated, in which case
    /// only its first line is consumed.
    fn read_rest(&mut self, row: &mut Row) -> io::Result<bool> {
        let first = self.position;
        self.continued = Some(Vec::new());
        let is_complete = loop {
            match self.read_line()? {
                Line::Complete if row.parse_line(&self.line) => break true,
                Line::Complete => {}
                Line::TooLong | Line::End => break false,
            }
        };
        let mut consumed = self.continued.take().unwrap_or_default();
        if !is_complete {
            self.position = first;
            let rest = self.pushback.fill_buf()?;
            consumed.extend_from_slice(rest);
            self.pushback = io::Cursor::new(consumed);
        }
        Ok(is_complete)
    }

    /// Reads a control record, which ends at the next empty line.
    fn next_package(&mut self) -> io::Result<Option<Parsed>> {
        let mut text = Vec::new();
        let mut first = None;
        let mut is_too_long = false;
        loop {
            let (line, start) = (self.position.lines + 1, self.position.offset);
            match self.read_line()? {
                Line::End if first.is_none() => return Ok(None),
                Line::End => break,
                Line::Complete if self.line.iter().all(u8::is_ascii_whitespace) => {
                    if first.is_some() {
                        break;
                    }
                    continue;
                }
                Line::Complete if text.len() + self.line.len() < RECORD_BYTES_MAX => {
                    text.extend_from_slice(self.line.strip_suffix(b"\r").unwrap_or(&self.line));
                    text.push(b'\n');
                }
                Line::Complete | Line::TooLong => is_too_long = true,
            }
            first.get_or_insert((line, start));
        }
        let record = if is_too_long { Err(too_long()) } else { parse_package(text) };
        Ok(first.map(|(line, start)| Parsed {
            line,
            start,
            end: self.position,
            record,
            warning: None,
        }))
    }
}

impl<R: BufRead> Iterator for Records<R> {
    type Item = io::Result<Parsed>;

    fn next(&mut self) -> Option<io::Result<Parsed>> {
        match self.layout.format {
            RecordFormat::Packages => self.next_package(),
            RecordFormat::Csv | RecordFormat::Tsv => self.next_row(),
            _ => self.next_line_record(),
        }
        .transpose()
    }
}

/// Returns the error for a record beyond [`RECORD_BYTES_MAX`].
pub(super) fn too_long() -> String {
    format!("the record is longer than {} MiB", RECORD_BYTES_MAX >> 20)
}

/// A key or value in JSON: a string, or a `utf8` or `base64` object.
#[derive(Deserialize)]
#[serde(untagged)]
enum JsonBytes {
    Plain(String),
    Object(Text),
}

impl JsonBytes {
    fn into_bytes(self) -> Result<Bytes, String> {
        match self {
            JsonBytes::Plain(text) => Ok(Bytes::from(text)),
            JsonBytes::Object(text) => text.into_bytes().map(Bytes::from),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NdjsonLine {
    key: serde_json::Value,
    value: serde_json::Value,
    ttl_ms: Option<u64>,
    // `coracle scan -o jsonl` prints this name, and a version, which an import cannot keep.
    #[serde(alias = "expiresAtMs")]
    expires_at_ms: Option<u64>,
    #[serde(rename = "version")]
    _version: Option<String>,
}

/// Parses a line that must be a JSON object.
pub(super) fn parse_json<T: DeserializeOwned>(line: &[u8]) -> Result<T, String> {
    if line.trim_ascii_start().starts_with(b"[") {
        return Err(
            "found an array, expected one record per line: jq -c '.[]' FILE | coracle import -"
                .to_owned(),
        );
    }
    if !line.trim_ascii_start().starts_with(b"{") {
        let prefix = escape(&line[..line.len().min(20)]);
        return Err(format!(
            "not a record: it starts with {prefix:?} instead of {{; --format csv reads a table"
        ));
    }
    serde_json::from_slice(line).map_err(|error| {
        let why = error.to_string();
        // The JSON parser sees one line at a time, so its line number is always 1.
        let (why, column) = why.split_once(" at line 1 column ").unwrap_or((&why, "0"));
        match error.classify() {
            Category::Eof => format!(
                "not a record: {why}. Each record must be on one line: jq -c . FILE | \
                 coracle import -"
            ),
            Category::Data => format!(
                "not a record: {why} at character {column}. Select other members with \
                 --key-column and --value-column, or name another store's dump with --format"
            ),
            _ => format!("not a record: {why} at character {column}"),
        }
    })
}

fn parse_ndjson(line: &[u8]) -> Result<Record, String> {
    let parsed: NdjsonLine = parse_json(line)?;
    let bytes = |name: &str, value: serde_json::Value| -> Result<Bytes, String> {
        // The untagged enum's own message names neither the field nor what is allowed.
        let encoded: JsonBytes = serde_json::from_value(value).map_err(|_| {
            format!("{name} must be a string, {{\"utf8\":\"…\"}} or {{\"base64\":\"…\"}}")
        })?;
        encoded.into_bytes().map_err(|error| format!("{name}: {error}"))
    };
    let lifetime = match (parsed.ttl_ms, parsed.expires_at_ms) {
        (None, None) => Lifetime::Forever,
        (Some(0), None) => return Err("ttl_ms is 0: omit it for no expiry".to_owned()),
        (Some(ms), None) => Lifetime::For(Duration::from_millis(ms)),
        (None, Some(ms)) => Lifetime::UntilMs(ms),
        (Some(_), Some(_)) => return Err("ttl_ms and expires_at_ms exclude each other".to_owned()),
    };
    Ok(Record { key: bytes("key", parsed.key)?, value: bytes("value", parsed.value)?, lifetime })
}

fn parse_fields(layout: &Layout, fields: &[Vec<u8>]) -> Result<Record, String> {
    let Layout { key, value, expires, .. } = *layout;
    let unknown =
        |(at, field): (usize, &Vec<u8>)| !layout.reads(at) && !field.trim_ascii().is_empty();
    if let Some(at) =
        fields.iter().enumerate().position(unknown).filter(|_| !layout.explicit_columns)
    {
        let column = at + 1;
        return Err(format!(
            "column {column} is neither key nor value: use --expires-column {column} if it \
             is the expiry time, or select columns with --key-column and --value-column"
        ));
    }
    let bytes = |name: &str, at: usize| -> Result<Bytes, String> {
        let field = fields.get(at).ok_or_else(|| {
            let row = match (layout.format, fields.len()) {
                (RecordFormat::Tsv, 1) => {
                    "the line has no tab; --format csv reads commas and semicolons".to_owned()
                }
                (_, len) => format!("expected in column {}, but the row has only {len}", at + 1),
            };
            format!("no {name}: {row}")
        })?;
        if layout.format == RecordFormat::Csv && std::str::from_utf8(field).is_err() {
            return Err(format!("the {name} is not UTF-8: save the file as CSV UTF-8"));
        }
        if !layout.has_escapes() {
            return Ok(Bytes::copy_from_slice(field));
        }
        let bytes = unescape(field).map(Bytes::from);
        bytes.map_err(|error| format!("{name}: {error}; --escapes off keeps backslashes"))
    };
    let expires = expires.and_then(|at| fields.get(at));
    let lifetime = expires.map_or(Ok(Lifetime::Forever), |text| Lifetime::parse(text))?;
    Ok(Record { key: bytes("key", key)?, value: bytes("value", value)?, lifetime })
}

fn parse_package(text: Vec<u8>) -> Result<Record, String> {
    let field = |name: &str| -> Result<String, String> {
        let line = text.split(|byte| *byte == b'\n').find_map(|line| {
            let (field, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
            // Continuation lines start with a space, so they never match a field name.
            field.eq_ignore_ascii_case(name.as_bytes()).then(|| value[1..].trim_ascii())
        });
        let value = line.filter(|value| !value.is_empty());
        let value = value.and_then(|value| std::str::from_utf8(value).ok());
        match value {
            None => Err(format!("the record has no field {name}")),
            // Two packages could get one key.
            Some(value) if value.contains('/') => Err(format!("the field {name} has a /")),
            Some(value) => Ok(value.to_owned()),
        }
    };
    let key = format!("{}/{}/{}", field("Package")?, field("Version")?, field("Architecture")?);
    Ok(Record { key: Bytes::from(key), value: Bytes::from(text), lifetime: Lifetime::Forever })
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_cli_base::export_file::write;

    fn read(layout: impl Into<Layout>, text: &[u8]) -> Vec<Parsed> {
        // A three-byte buffer puts buffer boundaries inside every token.
        let reader = io::BufReader::with_capacity(3, text);
        Records::new(reader, layout, Position::default()).map(Result::unwrap).collect()
    }

    fn record(key: &[u8], value: &[u8]) -> Record {
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Record { key, value, lifetime: Lifetime::Forever }
    }

    #[test]
    fn ndjson_in_all_its_forms() {
        let text = b"{\"key\":\"a\",\"value\":\"b\\n\"}\r\n\n\
            {\"key\":{\"utf8\":\"\xc3\xa4\"},\"value\":{\"base64\":\"/wA=\"}}\n\
            {\"key\":\"t\",\"value\":\"\",\"ttl_ms\":5}";
        let parsed = read(RecordFormat::Ndjson, text);
        assert_eq!(parsed[0].record, Ok(record(b"a", b"b\n")));
        assert_eq!(parsed[1].record, Ok(record("ä".as_bytes(), b"\xff\0")));
        let third = parsed[2].record.as_ref().unwrap();
        assert_eq!(third.lifetime, Lifetime::For(Duration::from_millis(5)));
        assert_eq!(parsed.iter().map(|item| item.line).collect::<Vec<_>>(), [1, 3, 4]);
        let end = parsed[2].end;
        assert_eq!((end.offset, end.lines), (text.len() as u64, 4));
        assert_eq!(end.crc, crc32fast::hash(text));
    }

    #[test]
    fn bad_lines_say_why_and_the_next_is_read() {
        for (line, why) in [
            ("{", "not a record"),
            ("[{\"key\":\"a\",\"value\":\"b\"}]", "found an array"),
            ("{\"key\":\"a\"}", "value"),
            ("{\"key\":1,\"value\":\"b\"}", "key must be"),
            ("{\"key\":\"a\",\"value\":{\"base64\":\"!\"}}", "value: "),
            ("{\"key\":\"a\",\"value\":\"b\",\"ttl\":1}", "ttl"),
            ("{\"key\":\"a\",\"value\":\"b\",\"ttl_ms\":0}", "ttl_ms"),
            ("{\"key\":\"a\",\"value\":\"b\",\"ttl_ms\":1,\"expires_at_ms\":1}", "exclude"),
        ] {
            let parsed = read(
                RecordFormat::Ndjson,
                format!("{line}\n{{\"key\":\"a\",\"value\":\"b\"}}\n").as_bytes(),
            );
            let error = parsed[0].record.as_ref().unwrap_err();
            assert!(error.contains(why), "{line}: {error}");
            assert_eq!((parsed.len(), &parsed[1].record), (2, &Ok(record(b"a", b"b"))));
        }
        for (line, why) in [
            ("a\n", "no value"),
            ("a\tb\t42\n", "--expires-column 3"),
            ("\\q\tb\n", "--escapes off"),
        ] {
            let parsed = read(RecordFormat::Tsv, line.as_bytes());
            let error = parsed[0].record.as_ref().unwrap_err();
            assert!(error.contains(why), "{line}: {error}");
        }
    }

    #[test]
    fn oversized_record_is_skipped() {
        let mut text = vec![b'x'; RECORD_BYTES_MAX + 1];
        text.extend(b"\na\tb\n");
        let reader = io::BufReader::new(&text[..]);
        let parsed: Vec<Parsed> = Records::new(reader, RecordFormat::Tsv, Position::default())
            .map(Result::unwrap)
            .collect();
        assert!(parsed[0].record.as_ref().unwrap_err().contains("longer"));
        assert_eq!(parsed[1].record, Ok(record(b"a", b"b")));
    }

    #[test]
    fn packages_are_control_records() {
        let text = b"\nPackage: bash\nVersion: 5.2-1\nArchitecture: amd64\nDescription: shell\n \
            Package: no\n\n\nPackage: x\nVersion: 1\n\nPackage: y\nVersion: 2\nArchitecture: all";
        let parsed = read(RecordFormat::Packages, text);
        assert_eq!(parsed.len(), 3);
        let bash = parsed[0].record.as_ref().unwrap();
        assert_eq!(bash.key, "bash/5.2-1/amd64");
        assert_eq!(
            bash.value,
            "Package: bash\nVersion: 5.2-1\nArchitecture: amd64\nDescription: shell\n Package: no\n"
        );
        assert_eq!(parsed[1].record, Err("the record has no field Architecture".to_owned()));
        assert_eq!(parsed[1].line, 9);
        assert_eq!(parsed[2].record.as_ref().unwrap().key, "y/2/all");
        assert_eq!(parsed[2].end.offset, text.len() as u64);
    }

    #[test]
    fn records_round_trip() {
        let all: Vec<u8> = (0..=255).collect();
        for format in [RecordFormat::Ndjson, RecordFormat::Tsv] {
            let mut text = write(format, &all, b"", None);
            text.push_str(&write(format, "ä\t".as_bytes(), &all, Some(7)));
            let layout = Layout { expires: Some(2), ..format.into() };
            let parsed = read(layout, text.as_bytes());
            assert_eq!(parsed[0].record, Ok(record(&all, b"")));
            let expected =
                Record { lifetime: Lifetime::UntilMs(7), ..record("ä\t".as_bytes(), &all) };
            assert_eq!(parsed[1].record, Ok(expected));
        }
    }

    #[test]
    fn reading_resumes_after_any_record() {
        let text = b"a\t1\n\nb\t2\nc\t3\n";
        let whole = read(RecordFormat::Tsv, text);
        for (at, item) in whole.iter().enumerate() {
            let rest = &text[item.end.offset as usize..];
            let again: Vec<Parsed> =
                Records::new(rest, RecordFormat::Tsv, item.end).map(Result::unwrap).collect();
            assert_eq!(again, whole[at + 1..]);
        }
    }

    #[test]
    fn quoted_rows_span_lines_and_an_open_quote_fails_one_line() {
        let text = b"\xef\xbb\xbfa,\"1,\r\n\"\"2\"\"\"\r\n,\r\nb,\"3\r\nc,4\r\n";
        let layout = Layout { delimiter: b',', ..RecordFormat::Csv.into() };
        let parsed = read(layout, text);
        assert_eq!(parsed[0].record, Ok(record(b"a", b"1,\r\n\"2\"")));
        assert!(parsed[1].record.as_ref().unwrap_err().contains("quote"), "{:?}", parsed[1]);
        assert_eq!(parsed[2].record, Ok(record(b"c", b"4")));
        assert_eq!(parsed.iter().map(|item| item.line).collect::<Vec<_>>(), [1, 4, 5]);
        assert_eq!(parsed[2].end.crc, crc32fast::hash(text));
    }

    #[test]
    fn a_time_long_past_or_far_ahead_is_refused() {
        let now = 1_800_000_000_000;
        let check = |ms| Lifetime::UntilMs(ms).check(now, RecordFormat::Ndjson, true);
        for (ms, why) in [(42, "seconds"), (now / 1_000, "seconds"), (now * 1_000, "microseconds")]
        {
            assert!(check(ms).unwrap_err().contains(&format!(" {why} by 1000")), "{ms}");
        }
        for ms in [
            EXPIRES_MS_MIN,
            now - 35 * 86_400_000,
            now - 1,
            now + 1,
            now + TTL_MAX.as_millis() as u64,
        ] {
            assert_eq!(check(ms), Ok(()));
        }
    }
}
