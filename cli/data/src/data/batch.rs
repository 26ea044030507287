//! Implements `coracle batch`: parses one operation per argument or line, and applies them
//! atomically.

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use coracle_cli_base::args::{Batch, Encoding, Global, parse_expiry, parse_increment};
use coracle_cli_base::encoding::{self, Text};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_client::{BatchOutcome, Operation, Version};
use coracle_proto::units::parse_duration;
use serde::Serialize;

use super::kv_context::KvContext;

/// Maximum input size. It stops an endless pipe, and is far above the server's batch limit.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Syntax of an operation, for messages.
const SYNTAX: &str = "put KEY VALUE, delete KEY, increment KEY [BY], touch KEY --ttl TIME, \
                      append PREFIX VALUE --counter KEY, check KEY or push QUEUE BODY";

#[derive(Serialize)]
struct BatchView {
    version: String,
    shard: u64,
    node: u64,
    term: u64,
    index: u64,
    operations: Vec<OperationView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OperationView {
    operation: &'static str,
    key: Text,
    /// The new value of a counter, or the number of an append, as a string.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text>,
    /// The expiry of a counter, in a batch within one entity.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

/// A parsed operation, with its verb and key for messages.
#[derive(Debug)]
struct ParsedOp {
    verb: &'static str,
    key: Bytes,
    operation: Operation,
}

/// Runs `coracle batch`.
pub async fn batch(batch: Batch, global: &Global, output: &Output) -> Result<(), Failure> {
    // Parse before connecting, so that a malformed batch writes nothing.
    let encoding = batch.addressing.encoding.unwrap_or(Encoding::Utf8);
    let ops = match &*batch.operations {
        [one] if one == "-" => from_lines(&standard_input()?, encoding)?,
        all => {
            let numbered = all.iter().enumerate();
            let ops = numbered.map(|(at, text)| {
                let invalid = |error| Failure::usage(format!("operation {}: {error}", at + 1));
                parse_op(text, encoding).map_err(invalid)
            });
            ops.collect::<Result<Vec<_>, _>>()?
        }
    };
    let kv = KvContext::new(global, &batch.addressing, batch.session.file.as_deref()).await?;
    let operations = ops.iter().map(|op| op.operation.clone());
    let outcome = kv.keyspace.batch(operations).with_expiries().await;
    kv.save_session()?;
    let (outcome, expiries) = outcome.map_err(|error| Failure::call("apply the batch", &error))?;
    let Some(version) = outcome.applied else { return Err(condition_failure(&ops, &outcome)) };
    let view = view(&ops, &outcome, expiries, version);
    output.item("Batch", &view, || text(&ops, &outcome, version))
}

fn standard_input() -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let mut reader = std::io::stdin().lock().take(INPUT_BYTES_MAX + 1);
    let read = reader.read_to_end(&mut bytes);
    read.map_err(|error| Failure::io("read", "standard input", &error))?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(Failure::usage("standard input is too long for a batch")
            .next("coracle import writes any number of records, but not atomically"));
    }
    String::from_utf8(bytes).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        Failure::usage(format!("standard input, line {line}: invalid UTF-8"))
            .next("write keys and values with --encoding hex, base64 or escape")
    })
}

/// Parses one operation per line, skipping empty lines.
fn from_lines(text: &str, encoding: Encoding) -> Result<Vec<ParsedOp>, Failure> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    let ops = lines.map(|(at, line)| {
        let invalid = |error| Failure::usage(format!("standard input, line {}: {error}", at + 1));
        parse_op(line, encoding).map_err(invalid)
    });
    let ops: Vec<ParsedOp> = ops.collect::<Result<_, _>>()?;
    if ops.is_empty() {
        let what = format!("no operations on standard input: expected one per line, {SYNTAX}");
        return Err(Failure::usage(what));
    }
    Ok(ops)
}

/// A token of an operation. Only an unquoted token can be a flag.
#[derive(Debug, Eq, PartialEq)]
struct Token<'a> {
    text: &'a str,
    is_quoted: bool,
}

/// Splits an operation at whitespace. A token that starts with a quote extends to the matching
/// quote and is taken literally. Quotes elsewhere are ordinary characters.
fn tokenize(text: &str) -> Result<Vec<Token<'_>>, String> {
    let mut tokens = Vec::new();
    let mut rest = text.trim();
    while let Some(first) = rest.chars().next() {
        let is_quoted = matches!(first, '\'' | '"');
        let (token, after) = if is_quoted {
            let unclosed = || format!("the quote {first} before {:?} is not closed", &rest[1..]);
            let (token, after) = rest[1..].split_once(first).ok_or_else(unclosed)?;
            if after.starts_with(|next: char| !next.is_whitespace()) {
                return Err(format!(
                    "unexpected {after:?} after a closing {first}: add a space, or enclose \
                     the whole argument in the other kind of quotes"
                ));
            }
            (token, after)
        } else {
            rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()))
        };
        tokens.push(Token { text: token, is_quoted });
        rest = after.trim_start();
    }
    Ok(tokens)
}

/// Flags of an operation.
#[derive(Default)]
struct Flags<'a> {
    ttl: Option<Duration>,
    expires_at: Option<u64>,
    keep_ttl: bool,
    no_ttl: bool,
    delay: Option<Duration>,
    min: Option<i64>,
    max: Option<i64>,
    counter: Option<&'a str>,
    keyspace: Option<&'a str>,
    condition: Option<Condition<'a>>,
}

enum Condition<'a> {
    Absent,
    Present,
    Version(Version),
    Value(&'a str),
}

impl<'a> Flags<'a> {
    /// Consumes a flag and its value.
    fn consume(
        &mut self,
        flag: &'a str,
        tokens: &mut impl Iterator<Item = Token<'a>>,
    ) -> Result<(), String> {
        let (name, inline_value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let mut value = || {
            let value = inline_value.or_else(|| tokens.next().map(|token| token.text));
            value.ok_or_else(|| format!("{name} needs a value"))
        };
        match name {
            "--ttl" => {
                let ttl = parse_duration(value()?)?;
                if ttl.is_zero() {
                    return Err("--ttl is zero: omit it for a key that never expires".to_owned());
                }
                self.ttl = Some(ttl);
            }
            "--expires-at" => self.expires_at = Some(parse_expiry(value()?)?),
            "--keep-ttl" if inline_value.is_none() => self.keep_ttl = true,
            "--no-ttl" if inline_value.is_none() => self.no_ttl = true,
            "--delay" => self.delay = Some(parse_duration(value()?)?),
            "--min" => self.min = Some(parse_increment(value()?)?),
            "--max" => self.max = Some(parse_increment(value()?)?),
            "--counter" => self.counter = Some(value()?),
            "-k" | "--keyspace" => self.keyspace = Some(value()?),
            "--if-absent" if inline_value.is_none() => self.require(Condition::Absent)?,
            "--if-present" if inline_value.is_none() => self.require(Condition::Present)?,
            "--if-version" => {
                let text = value()?;
                let invalid = |_| format!("--if-version: {text:?} is not a version");
                self.require(Condition::Version(Version(text.parse().map_err(invalid)?)))?;
            }
            "--if-value" => self.require(Condition::Value(value()?))?,
            _ => {
                return Err(format!(
                    "unknown flag {flag:?}: expected -k, --ttl, --expires-at, --keep-ttl, --no-ttl, \
                     --min, --max, --counter, --delay, --if-absent, --if-present, --if-version or \
                     --if-value; quote keys and values that start with --"
                ));
            }
        }
        Ok(())
    }

    fn require(&mut self, condition: Condition<'a>) -> Result<(), String> {
        match self.condition.replace(condition) {
            None => Ok(()),
            Some(_) => Err("an operation accepts at most one condition".to_owned()),
        }
    }

    fn expires(&self) -> bool {
        self.ttl.is_some() || self.expires_at.is_some()
    }
}

/// Parses one operation.
fn parse_op(text: &str, encoding: Encoding) -> Result<ParsedOp, String> {
    let mut tokens = tokenize(text)?.into_iter();
    let verb = tokens.next().map_or("", |token| token.text);
    let (mut positional, mut flags) = (Vec::<&str>::new(), Flags::default());
    while let Some(token) = tokens.next() {
        // Where a key or value is due, `-k` is that key or value.
        let arguments = if matches!(verb, "put" | "append" | "push") { 2 } else { 1 };
        let is_keyspace = token.text == "-k" && positional.len() >= arguments;
        match !token.is_quoted && (token.text.starts_with("--") || is_keyspace) {
            true => flags.consume(token.text, &mut tokens)?,
            false => positional.push(token.text),
        }
    }
    let bytes = |text: &str| encoding::decode(encoding, text).map(Bytes::from);
    let (verb, key, operation) = match (verb, &*positional) {
        ("put", [key, value]) => {
            let key = bytes(key)?;
            let put = match flags.keep_ttl {
                true => Operation::put_keep_ttl(key.clone(), bytes(value)?),
                false => Operation::put(key.clone(), bytes(value)?),
            };
            ("put", key, put)
        }
        ("append", [prefix, value]) => {
            let counter = bytes(flags.counter.ok_or("append needs --counter KEY")?)?;
            let prefix = bytes(prefix)?;
            ("append", prefix.clone(), Operation::append(prefix, bytes(value)?, counter))
        }
        ("touch", [key]) if flags.expires() => {
            let key = bytes(key)?;
            ("touch", key.clone(), Operation::touch(key, flags.ttl))
        }
        ("delete", [key]) => {
            let key = bytes(key)?;
            ("delete", key.clone(), Operation::delete(key))
        }
        ("increment", [key, by @ ..]) if by.len() <= 1 => {
            let by = by.first().map_or(Ok(1), |by| parse_increment(by))?;
            let key = bytes(key)?;
            ("increment", key.clone(), Operation::increment(key, by))
        }
        ("check", [key]) if flags.condition.is_some() => {
            let key = bytes(key)?;
            ("check", key.clone(), Operation::check(key))
        }
        ("push", [queue, body]) => (
            "push",
            Bytes::copy_from_slice(queue.as_bytes()),
            Operation::push_after(*queue, bytes(body)?, flags.delay.unwrap_or_default()),
        ),
        ("check", [_]) => {
            return Err(
                "check needs --if-absent, --if-present, --if-version or --if-value".to_owned()
            );
        }
        _ => {
            return Err(format!(
                "{:?} is not an operation: expected {SYNTAX}; put arguments with spaces in quotes",
                text.trim()
            ));
        }
    };
    Ok(ParsedOp { verb, key, operation: with_flags(operation, verb, flags, encoding)? })
}

/// Applies the flags to an operation, and refuses those that do not fit its verb.
fn with_flags(
    mut operation: Operation,
    verb: &str,
    flags: Flags<'_>,
    encoding: Encoding,
) -> Result<Operation, String> {
    if verb == "push" && (flags.keyspace.is_some() || flags.condition.is_some()) {
        return Err("push takes no keyspace or condition".to_owned());
    }
    if verb != "push" && flags.delay.is_some() {
        return Err("--delay only applies to push".to_owned());
    }
    if verb != "append" && flags.counter.is_some() {
        return Err("--counter only applies to append".to_owned());
    }
    if let Some(keyspace) = flags.keyspace {
        // The cluster would take it for the keyspace `default`.
        if keyspace.is_empty() {
            return Err("--keyspace is empty: give it a value or leave it out; in a script, look \
                        for a variable that is not set"
                .to_owned());
        }
        operation = operation.keyspace(keyspace);
    }
    operation = with_expiry(operation, verb, &flags)?;
    if flags.min.is_some() || flags.max.is_some() {
        if verb != "increment" {
            return Err("--min and --max only apply to increment".to_owned());
        }
        operation = operation.within(flags.min.unwrap_or(i64::MIN)..=flags.max.unwrap_or(i64::MAX));
    }
    Ok(match flags.condition {
        None => operation,
        Some(Condition::Absent) => operation.if_absent(),
        Some(Condition::Present) => operation.if_present(),
        Some(Condition::Version(version)) => operation.if_version(version),
        Some(Condition::Value(value)) => operation.if_value(encoding::decode(encoding, value)?),
    })
}

/// Like [`with_flags`], for those that set, keep or remove an expiry.
fn with_expiry(
    mut operation: Operation,
    verb: &str,
    flags: &Flags<'_>,
) -> Result<Operation, String> {
    if flags.expires() && !matches!(verb, "put" | "increment" | "append" | "touch") {
        let flag = if flags.ttl.is_some() { "--ttl" } else { "--expires-at" };
        return Err(format!("{flag} only applies to put, increment, append and touch"));
    }
    operation = match (flags.ttl, flags.expires_at) {
        (Some(_), Some(_)) => return Err("give --ttl or --expires-at, not both".to_owned()),
        (Some(ttl), None) => operation.ttl(ttl),
        (None, expires_at) => operation.expires_at_ms(expires_at),
    };
    if flags.keep_ttl {
        if !matches!(verb, "put" | "increment") {
            return Err("--keep-ttl only applies to put and increment".to_owned());
        }
        operation = operation.keep_ttl();
    }
    if flags.no_ttl {
        let has_bounds = flags.min.is_some() || flags.max.is_some();
        if verb != "increment" || flags.expires() || flags.keep_ttl || has_bounds {
            return Err("--no-ttl only applies to an increment without --ttl, --expires-at, \
                        --keep-ttl, --min or --max"
                .to_owned());
        }
        operation = operation.clear_ttl();
    }
    Ok(operation)
}

fn view(
    ops: &[ParsedOp],
    outcome: &BatchOutcome,
    expiries: Vec<Option<u64>>,
    version: Version,
) -> BatchView {
    let results = ops.iter().zip(&outcome.results).zip(expiries);
    let operations = results.map(|((op, result), expires_at_ms)| OperationView {
        operation: op.verb,
        key: Text::of(&op.key),
        value: matches!(op.verb, "increment" | "append")
            .then(|| Text::Utf8(result.counter.to_string())),
        expires_at_ms,
    });
    BatchView {
        version: version.to_string(),
        shard: outcome.served.shard.0,
        node: outcome.served.node.0,
        term: outcome.served.term,
        index: outcome.served.index,
        operations: operations.collect(),
    }
}

fn text(ops: &[ParsedOp], outcome: &BatchOutcome, version: Version) -> String {
    let plural = if ops.len() == 1 { "" } else { "s" };
    let mut text = format!("{} operation{plural} applied, version {version}", ops.len());
    for (op, result) in ops.iter().zip(&outcome.results) {
        let (key, number) = (encoding::escape(&op.key), result.counter);
        match op.verb {
            "increment" => text.push_str(&format!("\n{key} is {number} now")),
            "append" => text.push_str(&format!("\nappended under {key} as number {number}")),
            _ => {}
        }
    }
    text
}

/// Builds the error that lists the failed conditions.
fn condition_failure(ops: &[ParsedOp], outcome: &BatchOutcome) -> Failure {
    let numbered = ops.iter().zip(&outcome.results).enumerate();
    let failed = numbered.filter(|(_, (_, result))| result.condition_failed);
    let failed = failed.map(|(at, (op, result))| {
        let current = match &result.current {
            _ if op.verb == "append" => "its counter is behind its keys".to_owned(),
            Some(entry) => format!("its version is {}", entry.version),
            None => "it does not exist".to_owned(),
        };
        let key = encoding::escape(&op.key);
        format!("operation {}, {} \"{key}\": {current}", at + 1, op.verb)
    });
    let failed: Vec<String> = failed.collect();
    let what = format!("nothing was changed: a condition failed ({})", failed.join("; "));
    Failure::new(Exit::Precondition, what).next("coracle get KEY -o json shows a key")
}

#[cfg(test)]
mod tests {
    use coracle_client::EntityRule;
    use coracle_client::testing::{FakeCluster, Refusal};

    use super::*;

    fn read(text: &str) -> Vec<ParsedOp> {
        from_lines(text, Encoding::Utf8).unwrap_or_else(|failure| panic!("{failure:?}"))
    }

    #[test]
    fn tokens_split_at_unquoted_whitespace() {
        let plain = |text| tokenize(text).map(|all| all.iter().map(|token| token.text).collect());
        let is = |text, expected: &[&str]| assert_eq!(plain(text), Ok(expected.to_vec()), "{text}");
        is(" put  a\tb ", &["put", "a", "b"]);
        is("put a 'b c' \"it's\" ''", &["put", "a", "b c", "it's", ""]);
        is("put a {\"b\":1} it's C:\\new", &["put", "a", "{\"b\":1}", "it's", "C:\\new"]);
        for invalid in ["put a 'b", "put 'a'b"] {
            assert!(tokenize(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parse_error_names_its_line() {
        for (line, why) in [
            ("put a", "put KEY VALUE"),
            ("put a b c", "in quotes"),
            ("rename a b", "not an operation"),
            ("put a b --if-abent", "--if-absent"),
            ("put a b --if-absent --if-value c", "one condition"),
            ("put a b --ttl", "needs a value"),
            ("put a b --ttl 5", "30s"),
            ("put a b --ttl 0s", "zero"),
            ("put a b --if-version x", "not a version"),
            ("delete a --ttl 5s", "--ttl only applies to put"),
            ("delete a --keep-ttl", "--keep-ttl only applies to put and increment"),
            ("delete a --expires-at 2030-01-01", "--expires-at only applies to put"),
            ("put a b --ttl 5s --expires-at 2030-01-01", "not both"),
            ("append a/ b", "needs --counter"),
            ("put a b --counter c", "only applies to append"),
            ("put a b --min 0", "only apply to increment"),
            ("put a b --delay 5s", "only applies to push"),
            ("increment a 1.5", "64-bit integer"),
            ("check a", "--if-version"),
            ("delete a -k", "needs a value"),
            ("delete a -k ''", "--keyspace is empty"),
            ("put a b --keyspace=", "--keyspace is empty"),
            ("push mails a --if-absent", "no keyspace or condition"),
        ] {
            let failure = from_lines(&format!("put a b\r\n\n{line}\n"), Encoding::Utf8);
            let failure = failure.expect_err(line);
            assert_eq!(failure.exit, Exit::Usage, "{line}");
            assert!(failure.what.starts_with("standard input, line 3: "), "{}", failure.what);
            assert!(failure.what.contains(why), "{}", failure.what);
        }
        assert!(from_lines("\n \n", Encoding::Utf8).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_shard_is_no_overload() {
        let cluster = FakeCluster::start();
        let client = cluster.client().await;
        for (cause, exit) in [("unavailable", Exit::Unreachable), ("locked", Exit::Overloaded)] {
            cluster.refuse(u64::MAX, Refusal::new("TRANSACTION_ABORTED").fact("cause", cause));
            let operations = read("put a 1\nput b 2").into_iter().map(|op| op.operation);
            let error = client.batch(operations).await.expect_err("every attempt is aborted");
            let failure = Failure::call("apply the batch", &error);
            assert_eq!((failure.exit, failure.next.is_some()), (exit, true), "{error}");
        }
    }

    #[tokio::test]
    async fn batch_is_atomic() {
        let cluster = FakeCluster::start();
        cluster.create_keyspace("orders", EntityRule::Delimiter(b'/'));
        let orders = cluster.client().await.keyspace("orders");
        let apply = async |text| {
            let ops = read(text);
            let operations = ops.iter().map(|op| op.operation.clone());
            let outcome = orders.batch(operations).await.expect("the batch is evaluated");
            (ops, outcome)
        };
        let first =
            "\u{feff}put 7/state 'to pay' --if-absent --ttl=1h\r\nincrement 7/events 41\r\n";
        let (ops, outcome) = apply(first).await;
        let version = outcome.applied.expect("the key was absent");
        let expected = format!("2 operations applied, version {version}\n7/events is 41 now");
        assert_eq!(text(&ops, &outcome, version), expected);

        let second = "increment 7/events\nput 7/state \"--if-absent\" --if-value 'to pay'\n\
                      check 7/x --if-absent";
        assert!(apply(second).await.1.applied.is_some());
        let state = orders.get("7/state").await.expect("get succeeds").expect("the key exists");
        assert_eq!(state.value, "--if-absent", "a quoted token is not a flag");

        let third = format!("delete 7/events\nput 7/state new --if-version {version}");
        let (ops, outcome) = apply(&third).await;
        let failure = condition_failure(&ops, &outcome);
        let named = format!("operation 2, put \"7/state\": its version is {}", state.version);
        assert!(failure.what.contains(&named), "{}", failure.what);
        assert_eq!(failure.exit, Exit::Precondition);
        let events = orders.get("7/events").await.expect("get succeeds").expect("the key exists");
        assert_eq!(events.value, "42");

        let hint = async |text| {
            let error = orders.batch(read(text).into_iter().map(|op| op.operation)).await;
            Failure::call("apply the batch", &error.expect_err(text)).next
        };
        assert_eq!(hint("push mails 7").await, None);
        assert!(hint("put a b -k order").await.is_some_and(|it| it.contains("keyspace create")));
        cluster.client().await.queue("mails").create().await.expect("create succeeds");
        assert_eq!(hint("push mail 7").await, None);
        let anywhere = "delete 7/events\nput -k paid -k default --if-absent\npush mails 7";
        assert!(apply(anywhere).await.1.applied.is_some());
        let client = cluster.client().await;
        assert!(client.get("-k").await.expect("get succeeds").is_some());
        assert_eq!(client.queue("mails").peek(9).await.expect("peek succeeds")[0].body, "7");
        assert!(apply("delete 7/state\npush mails 8 --delay 1h").await.1.applied.is_some());
        assert_eq!(client.queue("mails").info().await.expect("info succeeds").later, 1);
    }
}
