//! Implements the key-value commands: put, get, increment, append, touch, batch, delete, scan and
//! index.

mod kv_context;
mod rows;
mod batch;
mod index;

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use coracle_cli_base::args::{
    Append, Delete, Encoding, Get, Global, Increment, Put, ReadLevel, Scan, Touch,
};
use coracle_cli_base::encoding::{self, Text, decode_argument};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, bytes};
use coracle_client::{
    Cas, Consistency, Entry, KeyValue, Keyspace, Operation, Replaced, Version, Written,
};
use futures_util::future::Either::{Left, Right};
use serde::Serialize;

pub use batch::batch;
pub use index::index;

use kv_context::KvContext;
use rows::{EntryView, Rows, print_scan, view};

/// Maximum size of a value read from a file or pipe. It stops an endless pipe, and is far above the
/// server's limit so that users normally see the server's error.
const VALUE_BYTES_MAX: u64 = 64 << 20;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WrittenView {
    key: Text,
    version: String,
    shard: u64,
    node: u64,
    term: u64,
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CounterView {
    /// The new value. A string, because JavaScript and jq cannot represent 64-bit integers exactly.
    value: Text,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(flatten)]
    written: WrittenView,
}

#[derive(Serialize)]
struct AppendedView {
    /// A string, like a counter's value.
    number: String,
    #[serde(flatten)]
    written: WrittenView,
}

#[derive(Serialize)]
struct ReplacedView {
    previous: Option<EntryView>,
    #[serde(flatten)]
    written: WrittenView,
}

impl WrittenView {
    fn of(key: &[u8], Written { version, served }: Written) -> WrittenView {
        WrittenView {
            key: Text::of(key),
            version: version.to_string(),
            shard: served.shard.0,
            node: served.node.0,
            term: served.term,
            index: served.index,
        }
    }
}

/// Runs `coracle put`.
pub async fn put(put: Put, global: &Global, output: &Output) -> Result<(), Failure> {
    // Read before connecting, so that an unreadable value writes nothing.
    let text = put.value.as_deref();
    let value = match read_value(text, put.is_literal, put.value_file.as_deref())? {
        Some(value) => value,
        None => decode_argument(&put.addressing, "VALUE", text.unwrap_or_default())?,
    };
    let kv = KvContext::new(global, &put.addressing, put.session.file.as_deref()).await?;
    let key = kv.bytes("KEY", &put.key)?;
    let mut call = kv.keyspace.put(key.clone(), value).expires_at_ms(put.expires_at);
    if let Some(ttl) = put.ttl {
        call = call.ttl(ttl);
    }
    if put.keep_ttl {
        call = call.keep_ttl();
    }
    let call = if put.if_absent {
        Left(call.if_absent())
    } else if put.if_present {
        Left(call.if_present())
    } else if let Some(version) = put.if_version {
        Left(call.if_version(Version(version)))
    } else if let Some(value) = &put.if_value {
        Left(call.if_value(kv.bytes("--if-value", value)?))
    } else {
        Right(call)
    };
    let what = format!("write {}", kv.quoted(&key));
    // In etcd, version 0 means that the key is absent.
    let advise = |failure: Failure| match (put.if_version, failure.exit) {
        (Some(0), Exit::Precondition) => failure.next("no key has version 0: use --if-absent"),
        _ => failure,
    };
    if put.replaced {
        let replaced = match call {
            Left(call) => call.replaced().await,
            Right(call) => call.replaced().await,
        };
        kv.save_session()?;
        kv.warn_if_passed(put.expires_at, output);
        let replaced = replaced.map_err(|error| Failure::call(what.as_str(), &error))?;
        let encoding = put.addressing.encoding;
        return report_replaced(&what, &key, replaced, encoding, output).map_err(advise);
    }
    let outcome = match call {
        Left(call) => call.await,
        Right(call) => call.await.map(Cas::Applied),
    };
    kv.save_session()?;
    kv.warn_if_passed(put.expires_at, output);
    report_write(&what, &key, outcome, "written", output).map_err(advise)
}

/// Runs `coracle increment`.
pub async fn increment(
    increment: Increment,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let file = increment.session.file.as_deref();
    let kv = KvContext::new(global, &increment.addressing, file).await?;
    let key = kv.bytes("KEY", &increment.key)?;
    if increment.ttl.is_some_and(|ttl| ttl.is_zero()) {
        return Err(Failure::usage("--ttl is zero: omit it for a key that never expires"));
    }
    let outcome = add(&kv.keyspace, key.clone(), &increment).await;
    kv.save_session()?;
    kv.warn_if_passed(increment.expires_at, output);
    let what = || format!("increment {}", kv.quoted(&key));
    let (sum, expires_at_ms) = outcome.map_err(|error| Failure::call(what(), &error))?;
    let Some((value, written)) = sum else {
        let mut why = format!("did not {}: the sum is out of bounds", what());
        if let Some((expires_at_ms, now_ms)) = expires_at_ms.zip(kv.keyspace.server_time_ms()) {
            let left_ms = expires_at_ms.saturating_sub(now_ms);
            why.push_str(&format!("; the counter expires in {} s", left_ms.div_ceil(1000)));
        }
        return Err(Failure::new(Exit::Precondition, why).next("coracle get KEY shows the counter"));
    };
    let (value, written) = (value.to_string(), WrittenView::of(&key, written));
    let view = CounterView { value: Text::Utf8(value.clone()), expires_at_ms, written };
    output.item("Counter", &view, || value)
}

/// Adds to a counter. Returns the sum and its write, unless it is out of bounds, and the expiry.
async fn add(
    keyspace: &Keyspace,
    key: Bytes,
    increment: &Increment,
) -> Result<(Option<(i64, Written)>, Option<u64>), coracle_client::Error> {
    // This is a rate limit, which must end even if a refund has created its key.
    let expires = increment.ttl.is_some() || increment.expires_at.is_some();
    if let (true, None, Some(max)) = (expires, increment.min, increment.max) {
        let mut call = keyspace.increment(key, increment.by).expires_at_ms(increment.expires_at);
        if let Some(ttl) = increment.ttl {
            call = call.ttl(ttl);
        }
        let counted = call.try_within(..=max).await?;
        return Ok((counted.counter.map(|it| (it.value, it.written)), counted.expires_at_ms));
    }
    let operation = Operation::increment(key, increment.by).expires_at_ms(increment.expires_at);
    let operation = match increment.ttl {
        Some(ttl) => operation.ttl(ttl),
        None if increment.no_ttl => operation.clear_ttl(),
        None => operation,
    };
    let operation = match (increment.min, increment.max) {
        (None, None) => operation,
        (min, max) => operation.within(min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX)),
    };
    let (mut outcome, mut expiries) = keyspace.batch([operation]).with_expiries().await?;
    let (result, served) = (outcome.results.pop().unwrap_or_default(), outcome.served);
    Ok(match outcome.applied {
        Some(version) => {
            (Some((result.counter, Written { version, served })), expiries.pop().flatten())
        }
        None => (None, result.current.and_then(|entry| entry.expires_at_ms)),
    })
}

/// Runs `coracle append`.
pub async fn append(append: Append, global: &Global, output: &Output) -> Result<(), Failure> {
    let text = append.value.as_deref();
    let value = match read_value(text, append.is_literal, append.value_file.as_deref())? {
        Some(value) => value,
        None => decode_argument(&append.addressing, "VALUE", text.unwrap_or_default())?,
    };
    let kv = KvContext::new(global, &append.addressing, append.session.file.as_deref()).await?;
    let prefix = kv.bytes("PREFIX", &append.prefix)?;
    let what = format!("append under {}", kv.quoted(&prefix));
    let mut call = kv.keyspace.append(prefix, value, kv.bytes("--counter", &append.counter)?);
    if let Some(ttl) = append.ttl {
        call = call.ttl(ttl);
    }
    let outcome = call.expires_at_ms(append.expires_at).await;
    kv.save_session()?;
    kv.warn_if_passed(append.expires_at, output);
    let appended = outcome.map_err(|error| Failure::call(what, &error))?;
    let written = WrittenView::of(&appended.key, appended.written);
    let view = AppendedView { number: appended.number.to_string(), written };
    output.item("Appended", &view, || view.number.clone())
}

/// Runs `coracle touch`.
pub async fn touch(touch: Touch, global: &Global, output: &Output) -> Result<(), Failure> {
    let kv = KvContext::new(global, &touch.addressing, touch.session.file.as_deref()).await?;
    let key = kv.bytes("KEY", &touch.key)?;
    let call = kv.keyspace.touch(key.clone(), touch.ttl).expires_at_ms(touch.expires_at);
    let outcome = call.await.transpose();
    kv.save_session()?;
    kv.warn_if_passed(touch.expires_at, output);
    let outcome = outcome.ok_or_else(|| kv.not_found(std::slice::from_ref(&key)))?;
    let what = format!("touch {}", kv.quoted(&key));
    report_write(&what, &key, outcome.map(Cas::Applied), "touched", output)
}

/// Runs `coracle delete`.
pub async fn delete(delete: Delete, global: &Global, output: &Output) -> Result<(), Failure> {
    let kv = KvContext::new(global, &delete.addressing, delete.session.file.as_deref()).await?;
    let key = kv.bytes("KEY", &delete.key)?;
    let is_conditional =
        delete.if_present || delete.if_version.is_some() || delete.if_value.is_some();
    let warn = || {
        kv.escape_hint(&key).into_iter().for_each(|hint| output.note(&format!("warning: {hint}")));
    };
    // A delete does not report whether the key existed, but a user who mistyped it needs to know.
    if output.is_json() {
        warn();
    } else if !is_conditional && !delete.replaced {
        let entry = kv.keyspace.get(key.clone()).await;
        let what = || format!("delete {}", kv.quoted(&key));
        if entry.map_err(|error| Failure::call(what(), &error))?.is_none() {
            kv.save_session()?;
            warn();
            let what = kv.not_found(std::slice::from_ref(&key)).what;
            return output.line(&format!("{what}: nothing to delete"));
        }
    }
    let call = kv.keyspace.delete(key.clone());
    let call = if delete.if_present {
        Left(call.if_present())
    } else if let Some(version) = delete.if_version {
        Left(call.if_version(Version(version)))
    } else if let Some(value) = &delete.if_value {
        Left(call.if_value(kv.bytes("--if-value", value)?))
    } else {
        Right(call)
    };
    let what = format!("delete {}", kv.quoted(&key));
    if delete.replaced {
        let replaced = match call {
            Left(call) => call.replaced().await,
            Right(call) => call.replaced().await,
        };
        kv.save_session()?;
        let replaced = replaced.map_err(|error| Failure::call(what.as_str(), &error))?;
        if replaced.previous.is_none() {
            return Err(kv.not_found(std::slice::from_ref(&key)));
        }
        return report_replaced(&what, &key, replaced, delete.addressing.encoding, output);
    }
    let outcome = match call {
        Left(call) => call.await,
        Right(call) => call.await.map(Cas::Applied),
    };
    kv.save_session()?;
    report_write(&what, &key, outcome, "deleted", output)
}

fn consistency(get: &Get) -> Result<Consistency, Failure> {
    Ok(match (get.consistency, get.max_staleness, &get.session.file) {
        (Some(ReadLevel::Bounded), Some(bound), _) => Consistency::Bounded(bound),
        (Some(ReadLevel::Bounded), None, _) => {
            return Err(Failure::usage("--consistency bounded needs --max-staleness"));
        }
        (_, Some(_), _) => {
            return Err(Failure::usage("--max-staleness requires --consistency bounded"));
        }
        (Some(ReadLevel::Session), None, _) | (None, None, Some(_)) => Consistency::Session,
        (Some(ReadLevel::Any), None, _) => Consistency::Any,
        (Some(ReadLevel::Linearizable), None, _) | (None, None, None) => Consistency::Linearizable,
    })
}

/// Runs `coracle get`.
pub async fn get(get: Get, global: &Global, output: &Output) -> Result<(), Failure> {
    let consistency = consistency(&get)?;
    let kv = KvContext::new(global, &get.addressing, get.session.file.as_deref()).await?;
    let [key] = &*get.keys else { return get_many(&get, consistency, &kv, output).await };
    let key = kv.bytes("KEY", key)?;
    let mut call = kv.keyspace.get(key.clone()).consistency(consistency);
    if let Some(version) = get.at {
        call = call.at(Version(version));
    }
    let entry = call.await;
    kv.save_session()?;
    let entry =
        entry.map_err(|error| Failure::call(format!("read {}", kv.quoted(&key)), &error))?;
    let entry = entry.ok_or_else(|| kv.not_found(std::slice::from_ref(&key)))?;
    let Entry { value, version, expires_at_ms } = entry;
    if output.is_json() {
        let view = view(KeyValue { key, value, version, expires_at_ms }, false);
        return output.item("Entry", &view, String::new);
    }
    print_value(&value, get.addressing.encoding, output)
}

fn print_value(value: &[u8], encoding: Option<Encoding>, output: &Output) -> Result<(), Failure> {
    match encoding {
        // Escape control characters on a terminal. A pipe gets the exact bytes.
        None if output.is_terminal() => output.line(&encoding::escape(value)),
        None => output.data(value),
        Some(encoding) => {
            output.data(&encoding::encode(encoding, value))?;
            output.data(b"\n")
        }
    }
}

/// Runs `coracle get` for several keys. Prints those that exist in scan format, in argument order.
async fn get_many(
    get: &Get,
    consistency: Consistency,
    kv: &KvContext<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let keys = get.keys.iter().map(|key| kv.bytes("KEY", key));
    let keys: Vec<Bytes> = keys.collect::<Result<_, _>>()?;
    let mut call = kv.keyspace.multi_get(keys.clone()).consistency(consistency);
    if let Some(version) = get.at {
        call = call.at(Version(version));
    }
    let results = call.each().await;
    kv.save_session()?;
    let mut found = Vec::with_capacity(keys.len());
    let mut absent = Vec::new();
    for (key, result) in keys.into_iter().zip(results) {
        // Fail before printing anything: partial output would look complete.
        let entry =
            result.map_err(|error| Failure::call(format!("read {}", kv.quoted(&key)), &error))?;
        match entry {
            Some(Entry { value, version, expires_at_ms }) => {
                found.push(KeyValue { key, value, version, expires_at_ms });
            }
            None => absent.push(key),
        }
    }
    let encoding = get.addressing.encoding.unwrap_or(Encoding::Escape);
    let mut rows = Rows::new(false, encoding, output);
    rows.begin()?;
    found.into_iter().try_for_each(|pair| rows.row(pair))?;
    rows.end()?;
    if absent.is_empty() { Ok(()) } else { Err(kv.not_found(&absent)) }
}

/// Runs `coracle scan`.
pub async fn scan(scan: Scan, global: &Global, output: &Output) -> Result<(), Failure> {
    let kv = KvContext::new(global, &scan.options.addressing, None).await?;
    let prefix = kv.bytes("--prefix", &scan.prefix)?;
    let start = kv.bytes("--start", &scan.start)?;
    let end = scan.end.as_deref().map(|end| kv.bytes("--end", end)).transpose()?;
    let call = match end {
        Some(end) => kv.keyspace.scan(start..end),
        None => kv.keyspace.scan(start..),
    };
    print_scan(call.prefix(prefix), "scan", &scan.options, output).await
}

/// Reads a value from the `file` of `--value-file`. Returns `None` if the argument `text` is the
/// value. Other programs take `-` and `@FILE` for sources, so those are refused unless `is_literal`.
pub(crate) fn read_value(
    text: Option<&str>,
    is_literal: bool,
    file: Option<&Path>,
) -> Result<Option<Bytes>, Failure> {
    let read = |name: &str, reader: &mut dyn Read| {
        let mut value = Vec::new();
        let mut reader = reader.take(VALUE_BYTES_MAX + 1);
        reader.read_to_end(&mut value).map_err(|error| Failure::io("read", name, &error))?;
        if value.len() as u64 > VALUE_BYTES_MAX {
            let limit = bytes(VALUE_BYTES_MAX);
            return Err(Failure::usage(format!("{name} exceeds {limit}: too large for a value")));
        }
        Ok(Some(Bytes::from(value)))
    };
    if !is_literal && text.is_some_and(|text| text == "-" || text.starts_with('@')) {
        let what =
            "nothing was written: a value that is - or starts with @ could mean a file or text";
        let next = "add --literal to store the text; --value-file FILE reads a file, and \
                    --value-file - standard input";
        return Err(Failure::usage(what).next(next));
    }
    let Some(path) = file else { return Ok(None) };
    if path == Path::new("-") {
        return read("standard input", &mut std::io::stdin().lock());
    }
    let mut file = std::fs::File::open(path).map_err(|error| Failure::io("read", path, &error))?;
    read(&path.display().to_string(), &mut file)
}

fn report_write(
    what: &str,
    key: &Bytes,
    outcome: Result<Cas, coracle_client::Error>,
    verb: &str,
    output: &Output,
) -> Result<(), Failure> {
    match outcome.map_err(|error| Failure::call(what, &error))? {
        Cas::Applied(written) => output.item("Written", &WrittenView::of(key, written), || {
            format!("{} {verb}, version {}", encoding::escape(key), written.version)
        }),
        Cas::Mismatch { current, .. } => Err(mismatch(what, current)),
    }
}

fn report_replaced(
    what: &str,
    key: &Bytes,
    Replaced { written, previous }: Replaced,
    encoding: Option<Encoding>,
    output: &Output,
) -> Result<(), Failure> {
    let Some(written) = written else { return Err(mismatch(what, previous)) };
    if !output.is_json() {
        return previous.map_or(Ok(()), |entry| print_value(&entry.value, encoding, output));
    }
    let previous = previous.map(|Entry { value, version, expires_at_ms }| {
        view(KeyValue { key: key.clone(), value, version, expires_at_ms }, false)
    });
    let replaced = ReplacedView { previous, written: WrittenView::of(key, written) };
    output.item("Replaced", &replaced, String::new)
}

fn mismatch(what: &str, current: Option<Entry>) -> Failure {
    let current = match current {
        Some(entry) => format!("its version is {}", entry.version),
        None => "it does not exist".to_owned(),
    };
    let text = format!("did not {what}: condition failed, {current}");
    Failure::new(Exit::Precondition, text).next("coracle get KEY -o json shows the key")
}
