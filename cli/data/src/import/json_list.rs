//! Reads the dumps of etcd and Consul and the scans of DynamoDB, whose records are the objects of a
//! JSON list. It holds one object at a time, because a dump may be a single line of gigabytes.
//!
//! It also reads such objects without their list, as a file of bad records has them.

use std::io::{self, BufRead};

use bytes::Bytes;
use coracle_cli_base::args::{Accept, Encoding, RecordFormat};
use coracle_cli_base::encoding::{decode, escape};
use coracle_cli_base::export_file::Position;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::dynamodb::Attributes;
use super::json_head::{self, Nesting};
use super::record::{Lifetime, Parsed, RECORD_BYTES_MAX, Record, too_long};
use super::table::{BYTE_ORDER_MARK, Layout};

/// Bytes examined after a list. Counts and one key follow there, which take a few KiB at most.
const TAIL_BYTES_MAX: usize = 64 << 10;

/// An iterator over a dump's records.
pub(super) struct JsonList<R> {
    reader: R,
    format: RecordFormat,
    /// The attributes to read, if the dump is from DynamoDB.
    attributes: Option<Attributes>,
    position: Position,
    is_in_list: bool,
    /// Whether the store said that it has more keys than the last list.
    has_more: bool,
    accept: Accept,
}

/// A key in either dump, or etcd's answer if it found none.
#[derive(Deserialize)]
struct Pair {
    key: Option<String>,
    /// Base64. etcd omits an empty value.
    value: Option<String>,
    #[serde(default)]
    lease: i64,
    #[serde(default)]
    flags: u64,
    header: Option<IgnoredAny>,
}

impl<R: BufRead> JsonList<R> {
    /// Creates the iterator. `reader` must be at `position`: the start, or the end of a record.
    pub(super) fn new(
        reader: R,
        layout: Layout,
        attributes: Option<Attributes>,
        position: Position,
    ) -> JsonList<R> {
        let (format, is_in_list) = (layout.format, layout.is_list && position.offset > 0);
        let (has_more, accept) = (false, layout.accept);
        JsonList { reader, format, attributes, position, is_in_list, has_more, accept }
    }

    fn next_record(&mut self) -> io::Result<Option<Parsed>> {
        let is_filler = |byte: u8| {
            byte.is_ascii_whitespace() || byte == b',' || BYTE_ORDER_MARK.contains(&byte)
        };
        loop {
            match self.read_while(is_filler)? {
                None if self.is_in_list => return Err(cut_off()),
                None if self.has_more => {
                    return Err(invalid(match self.format {
                        RecordFormat::Etcd => {
                            "etcd has more keys than it holds: dump without --limit"
                        }
                        _ => {
                            "the table has more items than it holds: scan without --max-items, \
                              --limit and --no-paginate"
                        }
                    }));
                }
                None => return Ok(None),
                Some(b'[') if !self.is_in_list => {
                    self.skip_byte()?;
                    self.is_in_list = true;
                }
                Some(b']') => self.read_tail()?,
                Some(b'{') => {
                    if let Some(parsed) = self.read_object()? {
                        return Ok(Some(parsed));
                    }
                }
                Some(_) => {
                    let line = self.position.lines + 1;
                    return Err(invalid(&format!("line {line} is not part of a JSON dump")));
                }
            }
        }
    }

    /// Reads from the end of a list to the end of the object around it, if there is one.
    fn read_tail(&mut self) -> io::Result<()> {
        (self.is_in_list, self.has_more) = (false, false);
        self.skip_byte()?;
        let next = self.read_while(|byte| byte.is_ascii_whitespace())?;
        if self.format == RecordFormat::Consul || !matches!(next, Some(b',' | b'}')) {
            return Ok(());
        }
        let (mut tail, mut nesting) = (b"{".to_vec(), Nesting::in_object());
        self.read_while(|byte| {
            let is_inside = nesting.depth > 0;
            if is_inside {
                nesting.advance(byte);
                tail.extend((tail.len() < TAIL_BYTES_MAX).then_some(byte));
            }
            is_inside
        })?;
        self.has_more = json_head::members(&tail).iter().any(|(name, text)| {
            matches!(name.as_str(), "more" | "LastEvaluatedKey" | "NextToken")
                && !matches!(*text, b"false" | b"null")
        });
        if nesting.depth > 0 { Err(cut_off()) } else { Ok(()) }
    }

    /// Reads an object. Returns `None` for the one around a list, and stops before the list.
    fn read_object(&mut self) -> io::Result<Option<Parsed>> {
        let (line, start) = (self.position.lines + 1, self.position.offset);
        let may_hold_list = self.format != RecordFormat::Consul && !self.is_in_list;
        let (mut text, mut nesting) = (Vec::new(), Nesting::default());
        let mut is_complete = false;
        let next = self.read_while(|byte| {
            if is_complete || (may_hold_list && byte == b'[' && nesting.is_between_members()) {
                return false;
            }
            nesting.advance(byte);
            is_complete = nesting.depth == 0;
            if text.len() <= RECORD_BYTES_MAX {
                text.push(byte);
            }
            true
        })?;
        if !is_complete {
            return next.map(|_| None).ok_or_else(cut_off);
        }
        let end = self.position;
        let parsed = |record| Ok(Some(Parsed { line, start, end, record, warning: None }));
        if text.len() > RECORD_BYTES_MAX {
            return parsed(Err(too_long()));
        }
        if let Some(attributes) = &mut self.attributes {
            return parsed(attributes.parse_item(&text));
        }
        let pair = serde_json::from_slice::<Pair>(&text).map_err(|why| format!("not a key: {why}"));
        if pair.as_ref().is_ok_and(|pair| pair.header.is_some() && pair.key.is_none()) {
            self.has_more = false;
            return Ok(None);
        }
        parsed(pair.and_then(|pair| pair.into_record(self.format, self.accept)))
    }

    fn skip_byte(&mut self) -> io::Result<()> {
        let mut is_first = true;
        self.read_while(|_| std::mem::take(&mut is_first)).map(drop)
    }

    /// Consumes the bytes that `accept` accepts. Returns the next one, or `None` at the end.
    fn read_while(&mut self, mut accept: impl FnMut(u8) -> bool) -> io::Result<Option<u8>> {
        loop {
            let available = self.reader.fill_buf()?;
            let used = available.iter().take_while(|byte| accept(**byte)).count();
            let (accepted, next) = (&available[..used], available.get(used).copied());
            self.position.advance(accepted);
            self.position.lines += accepted.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.reader.consume(used);
            if next.is_some() || used == 0 {
                return Ok(next);
            }
        }
    }
}

impl<R: BufRead> Iterator for JsonList<R> {
    type Item = io::Result<Parsed>;

    fn next(&mut self) -> Option<io::Result<Parsed>> {
        self.next_record().transpose()
    }
}

impl Pair {
    fn into_record(self, format: RecordFormat, accept: Accept) -> Result<Record, String> {
        // The decoder's own message would quote the whole value.
        let base64 = |name: &str, text: &str| {
            decode(Encoding::Base64, text).map_err(|_| format!("the {name} is not base64"))
        };
        let key = self.key.ok_or("the record has no key")?;
        let key =
            if format == RecordFormat::Etcd { base64("key", &key)? } else { key.into_bytes() };
        if self.lease != 0 && !accept.leases {
            return Err(format!(
                "the key \"{}\" has a lease, whose end the dump lacks: to import it without \
                 expiry, pass --accept-leases",
                escape(&key)
            ));
        }
        if self.flags != 0 && !accept.flags {
            return Err(format!(
                "the key \"{}\" has flags, as Consul's locks do: to import it without its flags \
                 and its session, pass --accept-flags",
                escape(&key)
            ));
        }
        let value = base64("value", &self.value.unwrap_or_default())?;
        Ok(Record { key: Bytes::from(key), value: Bytes::from(value), lifetime: Lifetime::Forever })
    }
}

fn cut_off() -> io::Error {
    invalid("it ends in the middle of the dump: dump the keys again")
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
