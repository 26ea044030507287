//! Decodes calls and encodes answers, so that many of them cross Node-API in one buffer.
//! `lib/encoding.js` is the other side. The format never leaves the process.
//!
//! A value is a tag byte and its content. Numbers are little-endian doubles. Text, bytes, lists and
//! records start with a 32-bit count; a record alternates names and values. An entry is its value,
//! version and expiry; a scanned one has its key before them.

use std::time::Duration;

use bytes::Bytes;
use coracle_bridge::{Entry, ErrorKind, Failure, KeyValue, Outcome, Version};

const NULL: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
const NUMBER: u8 = 3;
const TEXT: u8 = 4;
const BYTES: u8 = 5;
const LIST: u8 = 6;
const RECORD: u8 = 7;
const ENTRY: u8 = 8;
const KEY_VALUE: u8 = 9;

/// Largest integer that a JavaScript number holds exactly.
pub(crate) const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// A value from JavaScript, which has checked it. Text is kept as its UTF-8 bytes.
pub(crate) enum Value<'a> {
    Flag(bool),
    Number(f64),
    Bytes(&'a [u8]),
    List(Vec<Value<'a>>),
    Record(Record<'a>),
}

/// The fields of a JavaScript object. A getter returns `None` for an absent field.
pub(crate) struct Record<'a>(Vec<(&'a [u8], Value<'a>)>);

/// The unread rest of a buffer.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

/// A buffer for JavaScript.
#[derive(Default)]
pub(crate) struct Writer(pub(crate) Vec<u8>);

/// A value that JavaScript can read.
pub(crate) trait Encode {
    /// Appends exactly one value.
    fn encode(&self, out: &mut Writer);
}

/// Returns the error for input that this package's JavaScript never sends.
pub(crate) fn malformed(what: &str) -> Failure {
    let message = format!("the native module cannot read {what}: reinstall coracle-kv");
    Failure::new(ErrorKind::Internal, Outcome::NotApplied, message)
}

impl<'a> Reader<'a> {
    pub(crate) fn value(&mut self) -> Option<Value<'a>> {
        Some(match self.array()? {
            [FALSE] => Value::Flag(false),
            [TRUE] => Value::Flag(true),
            [NUMBER] => Value::Number(f64::from_le_bytes(self.array()?)),
            [TEXT | BYTES] => {
                let len = self.count()?;
                Value::Bytes(self.0.split_off(..len)?)
            }
            [LIST] => Value::List((0..self.count()?).map(|_| self.value()).collect::<Option<_>>()?),
            [RECORD] => {
                let fields = (0..self.count()?).map(|_| match self.value()? {
                    Value::Bytes(name) => Some((name, self.value()?)),
                    _ => None,
                });
                Value::Record(Record(fields.collect::<Option<_>>()?))
            }
            _ => return None,
        })
    }

    fn count(&mut self) -> Option<usize> {
        self.array().map(|bytes| u32::from_le_bytes(bytes) as usize)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }
}

impl<'a> Record<'a> {
    /// Decodes a buffer that holds one record.
    pub(crate) fn decode(buffer: &'a [u8]) -> Result<Record<'a>, Failure> {
        match Reader(buffer).value() {
            Some(Value::Record(record)) => Ok(record),
            _ => Err(malformed("a record")),
        }
    }

    pub(crate) fn flag(&self, name: &str) -> Option<bool> {
        if let Value::Flag(flag) = self.get(name)? { Some(*flag) } else { None }
    }

    pub(crate) fn number(&self, name: &str) -> Option<f64> {
        if let Value::Number(number) = self.get(name)? { Some(*number) } else { None }
    }

    /// Reads a number of milliseconds.
    pub(crate) fn duration(&self, name: &str) -> Option<Duration> {
        self.number(name).map(|ms| Duration::from_millis(ms as u64))
    }

    pub(crate) fn slice(&self, name: &str) -> Option<&'a [u8]> {
        if let Value::Bytes(bytes) = self.get(name)? { Some(*bytes) } else { None }
    }

    /// Copies the bytes, since JavaScript reuses the buffer.
    pub(crate) fn bytes(&self, name: &str) -> Option<Bytes> {
        self.slice(name).map(Bytes::copy_from_slice)
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.slice(name).map(|text| String::from_utf8_lossy(text).into_owned())
    }

    /// Reads an integer that travels as text, because a number would lose digits.
    pub(crate) fn decimal<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        self.text(name).map(|text| text.parse().map_err(|_| malformed(name))).transpose()
    }

    pub(crate) fn list(&self, name: &str) -> &[Value<'a>] {
        if let Some(Value::List(items)) = self.get(name) { items } else { &[] }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Value<'a>> {
        self.0.iter().find(|(found, _)| *found == name.as_bytes()).map(|(_, value)| value)
    }
}

impl Writer {
    pub(crate) fn null(&mut self) {
        self.0.push(NULL);
    }

    pub(crate) fn record(&mut self, fields: &[(&str, &dyn Encode)]) {
        self.header(RECORD, fields.len());
        for (name, value) in fields {
            self.bytes(TEXT, name.as_bytes());
            value.encode(self);
        }
    }

    fn bytes(&mut self, tag: u8, bytes: &[u8]) {
        self.header(tag, bytes.len());
        self.0.extend_from_slice(bytes);
    }

    fn header(&mut self, tag: u8, count: usize) {
        self.0.push(tag);
        self.0.extend_from_slice(&(count as u32).to_le_bytes());
    }
}

impl Encode for bool {
    fn encode(&self, out: &mut Writer) {
        out.0.push(if *self { TRUE } else { FALSE });
    }
}

impl Encode for f64 {
    fn encode(&self, out: &mut Writer) {
        out.0.push(NUMBER);
        out.0.extend_from_slice(&self.to_le_bytes());
    }
}

/// Counts and times, which stay far below 2⁵³.
impl Encode for u64 {
    fn encode(&self, out: &mut Writer) {
        (*self as f64).encode(out);
    }
}

/// A counter: a number if that is exact, else text.
impl Encode for i64 {
    fn encode(&self, out: &mut Writer) {
        match self.unsigned_abs() <= SAFE_INTEGER_MAX {
            true => (*self as f64).encode(out),
            false => self.to_string().encode(out),
        }
    }
}

/// Milliseconds.
impl Encode for Duration {
    fn encode(&self, out: &mut Writer) {
        (self.as_micros() as f64 / 1_000.0).encode(out);
    }
}

impl Encode for String {
    fn encode(&self, out: &mut Writer) {
        out.bytes(TEXT, self.as_bytes());
    }
}

impl Encode for Bytes {
    fn encode(&self, out: &mut Writer) {
        out.bytes(BYTES, self);
    }
}

impl Encode for Version {
    fn encode(&self, out: &mut Writer) {
        self.0.to_string().encode(out);
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Writer) {
        match self {
            Some(value) => value.encode(out),
            None => out.null(),
        }
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, out: &mut Writer) {
        out.header(LIST, self.len());
        self.iter().for_each(|item| item.encode(out));
    }
}

impl Encode for Entry {
    fn encode(&self, out: &mut Writer) {
        out.0.push(ENTRY);
        self.value.encode(out);
        self.version.encode(out);
        self.expires_at_ms.encode(out);
    }
}

impl Encode for KeyValue {
    fn encode(&self, out: &mut Writer) {
        out.0.push(KEY_VALUE);
        self.key.encode(out);
        self.value.encode(out);
        self.version.encode(out);
        self.expires_at_ms.encode(out);
    }
}
