//! Builds the bridge's calls and settings from the fields that `lib/checks.js` has checked.

use std::sync::Arc;

use bytes::Bytes;
use coracle_bridge::{
    self as bridge, ARGUMENTS, Acquire, Action, Call, Condition, Consistency, DeleteMode,
    DeleteRange, Failure, FieldValue, Kind, Named, Operation, Query, Range, ReadOptions, Scan,
    Secret, Settings, Step, TraceContext, Type, Version, WhenFull,
};

use crate::encoding::{Record, Value, malformed};

pub(crate) fn call(fields: &Record) -> Result<Call, Failure> {
    let kind = match fields.slice("kind").unwrap_or_default() {
        b"get" => Kind::Get(fields.bytes("key").unwrap_or_default(), read_options(fields)?),
        b"multiGet" => Kind::MultiGet(keys(fields)?, read_options(fields)?),
        b"put" | b"delete" | b"increment" | b"append" | b"touch" => Kind::Write(operation(fields)?),
        b"batch" => Kind::Batch(operations(fields)?),
        b"scanPage" => Kind::ScanPage(scan(fields)?),
        b"list" => Kind::List(scan(fields)?, fields.text("cursor"), read_options(fields)?),
        b"deleteRange" => Kind::DeleteRange(delete_range(fields, DeleteMode::Whole)),
        b"deleteStep" => Kind::DeleteRange(delete_range(fields, DeleteMode::Step)),
        b"lock" => Kind::Acquire(acquire(fields, true)),
        b"tryLock" => Kind::Acquire(acquire(fields, false)),
        b"waitLost" => Kind::WaitLost(number(fields)?),
        b"release" => Kind::Release(number(fields)?),
        b"leader" => Kind::Leader(fields.bytes("key").unwrap_or_default()),
        b"nextLeader" => {
            Kind::NextLeader(fields.bytes("key").unwrap_or_default(), fields.bytes("known"))
        }
        b"begin" => Kind::Begin,
        b"readIn" => Kind::ReadIn(step(fields)?, keys(fields)?),
        b"scanIn" => Kind::ScanIn(step(fields)?, scan(fields)?),
        b"finish" => {
            let has_failed = fields.flag("hasFailed").unwrap_or_default();
            Kind::Finish { step: step(fields)?, has_failed }
        }
        b"named" => Kind::Named(named(fields)?),
        b"connect" => Kind::Connect,
        b"sessionMark" => Kind::SessionMark,
        b"takeIn" => Kind::TakeIn(fields.bytes("mark").unwrap_or_default()),
        b"stats" => Kind::Stats,
        b"serverTime" => Kind::ServerTime,
        b"close" => Kind::Close,
        _ => return Err(malformed("the kind of a call")),
    };
    let is_named = fields.flag("isNamed").unwrap_or_default();
    let keyspace = fields.slice("keyspace").filter(|name| is_named || *name != b"default");
    let keyspace = keyspace.map(|name| Arc::from(String::from_utf8_lossy(name)));
    let trace = fields.text("traceparent").and_then(|text| TraceContext::parse(&text));
    Ok(Call { keyspace, timeout: fields.duration("timeoutMs"), trace, kind })
}

/// Builds the settings. The default consistency stays in JavaScript, where each keyspace has one.
pub(crate) fn settings(fields: &Record) -> Result<Settings, Failure> {
    let secret = |path, text| {
        let path = fields.text(path).map(|path| Secret::Path(path.into()));
        path.or_else(|| fields.text(text).map(Secret::Text))
    };
    let addresses = records(fields, "addressMap").map(|pair| {
        let pair = pair?;
        pair.text("from").zip(pair.text("to")).ok_or_else(|| malformed("addressMap"))
    });
    Ok(Settings {
        seeds: fields.text("seeds").unwrap_or_default(),
        name: fields.text("name"),
        credentials: secret("credentials", "credentialsPem"),
        node_name: fields.text("nodeName"),
        token: secret("tokenFile", "token"),
        operation_timeout: fields.duration("timeoutMs"),
        attempt_timeout: fields.duration("attemptTimeoutMs"),
        connect_timeout: fields.duration("connectTimeoutMs"),
        max_in_flight_per_node: fields.number("maxInFlightPerNode").map(|count| count as usize),
        when_full: (fields.slice("whenFull") == Some(b"refuse")).then_some(WhenFull::Refuse),
        zone: fields.text("zone"),
        region: fields.text("region"),
        hedge_reads: fields.flag("hedgeReads"),
        consistency: None,
        address_map: addresses.collect::<Result<_, _>>()?,
        idle_timeout: fields.duration("idleTimeoutMs"),
    })
}

fn named(fields: &Record) -> Result<Named, Failure> {
    let mut arguments = Vec::new();
    for &(name, field, kind) in ARGUMENTS {
        let value = match kind {
            Type::Flag => fields.flag(field).map(bridge::Value::Flag),
            Type::Count => fields.number(field).map(|count| bridge::Value::Count(count as u64)),
            Type::Counter => fields.decimal(field)?.map(bridge::Value::Counter),
            Type::Version => fields.decimal(field)?.map(Version).map(bridge::Value::Version),
            Type::Duration => fields.duration(field).map(bridge::Value::Duration),
            Type::Text => fields.text(field).map(bridge::Value::Text),
            Type::Texts => fields.get(field).map(|_| texts(fields, field)).transpose()?,
            Type::Bytes => fields.bytes(field).map(bridge::Value::Bytes),
        };
        arguments.extend(value.map(|value| (name, value)));
    }
    Ok(Named { call: fields.text("call").unwrap_or_default(), arguments })
}

fn texts(fields: &Record, name: &str) -> Result<bridge::Value, Failure> {
    let texts = fields.list(name).iter().map(|item| match item {
        Value::Bytes(text) => Ok(bridge::Value::Text(String::from_utf8_lossy(text).into_owned())),
        _ => Err(malformed(name)),
    });
    texts.collect::<Result<_, _>>().map(bridge::Value::List)
}

fn read_options(fields: &Record) -> Result<ReadOptions, Failure> {
    let consistency = match fields.slice("consistency") {
        None => fields.duration("maxStalenessMs").map(Consistency::Bounded),
        Some(b"linearizable") => Some(Consistency::Linearizable),
        Some(b"session") => Some(Consistency::Session),
        Some(b"any") => Some(Consistency::Any),
        Some(_) => return Err(malformed("consistency")),
    };
    Ok(ReadOptions {
        consistency,
        any_replica: fields.flag("anyReplica").unwrap_or_default(),
        at: fields.decimal("at")?.map(Version),
        after_write: fields.text("afterWrite"),
    })
}

fn keys(fields: &Record) -> Result<Vec<Bytes>, Failure> {
    let keys = fields.list("keys").iter().map(|key| match key {
        Value::Bytes(key) => Ok(Bytes::copy_from_slice(key)),
        _ => Err(malformed("a key")),
    });
    keys.collect()
}

fn acquire(fields: &Record, waits: bool) -> Acquire {
    let name = fields.bytes("key").unwrap_or_default();
    Acquire { name, ttl: fields.duration("ttlMs"), value: fields.bytes("value"), waits }
}

fn number(fields: &Record) -> Result<u64, Failure> {
    let number = fields.number("number").map(|number| number as u64);
    number.ok_or_else(|| malformed("the number of a lock or transaction"))
}

fn step(fields: &Record) -> Result<Step, Failure> {
    let skipped = fields.number("skipped").unwrap_or_default() as usize;
    Ok(Step { number: number(fields)?, skipped, writes: operations(fields)? })
}

fn operations(fields: &Record) -> Result<Vec<Operation>, Failure> {
    records(fields, "operations").map(|fields| operation(fields?)).collect()
}

fn operation(fields: &Record) -> Result<Operation, Failure> {
    let ttl = fields.duration("ttlMs");
    let action = match fields.slice("kind").unwrap_or_default() {
        b"put" if fields.flag("keepTtl") == Some(true) => {
            Action::PutKeepTtl { value: fields.bytes("value").unwrap_or_default(), ttl }
        }
        b"touch" => Action::Touch(ttl),
        b"put" => Action::Put { value: fields.bytes("value").unwrap_or_default(), ttl },
        b"delete" => Action::Delete,
        b"increment" => Action::Increment {
            by: fields.decimal("by")?.ok_or_else(|| malformed("an amount"))?,
            ttl,
            keep_ttl: fields.flag("keepTtl").unwrap_or(true),
            bounds: [fields.decimal("min")?, fields.decimal("max")?],
        },
        b"append" => Action::Append {
            counter: fields.bytes("counter").unwrap_or_default(),
            value: fields.bytes("value").unwrap_or_default(),
            ttl,
        },
        b"check" => Action::Check,
        b"push" => Action::Push(
            fields.bytes("value").unwrap_or_default(),
            fields.duration("delayMs").unwrap_or_default(),
        ),
        _ => return Err(malformed("the kind of an operation")),
    };
    let condition = Condition::one_of(
        fields.flag("ifAbsent").unwrap_or_default(),
        fields.decimal("ifVersion")?.map(Version),
        fields.bytes("ifValue"),
    )?;
    let is_present = fields.flag("ifPresent") == Some(true);
    let condition = condition.or(is_present.then_some(Condition::Present));
    let (keyspace, key) = (fields.text("inKeyspace"), fields.bytes("key").unwrap_or_default());
    let expires_at_ms = fields.number("expiresAtMs").map(|ms| ms as u64);
    Ok(Operation { keyspace, key, action, condition, expires_at_ms })
}

fn scan(fields: &Record) -> Result<Scan, Failure> {
    Ok(Scan {
        range: range(fields),
        query: fields.text("index").map(|index| query(index, fields)).transpose()?,
        limit: fields.number("limit").map(|keys| keys as u64),
        reverse: fields.flag("reverse").unwrap_or_default(),
        keys_only: fields.flag("keysOnly").unwrap_or_default(),
        at: fields.decimal("at")?.map(Version),
        page_bytes: fields.number("pageBytes").map(|bytes| bytes as u32),
        resume_token: fields.bytes("resume").unwrap_or_default(),
        to_end: fields.flag("toEnd").unwrap_or_default(),
    })
}

fn query(index: String, fields: &Record) -> Result<Box<Query>, Failure> {
    let bound = |name: &str| fields.get(name).map(field_value).transpose();
    Ok(Box::new(Query {
        index,
        equal: fields.list("equal").iter().map(field_value).collect::<Result<_, _>>()?,
        gt: bound("gt")?,
        gte: bound("gte")?,
        lt: bound("lt")?,
        lte: bound("lte")?,
        left_out: fields.flag("leftOut").unwrap_or_default(),
    }))
}

/// Converts a value of a query. A number comes as a record with its decimal text.
fn field_value(value: &Value) -> Result<FieldValue, Failure> {
    let value = match value {
        Value::Flag(flag) => Some(FieldValue::Bool(*flag)),
        Value::Bytes(text) => Some(FieldValue::Text(Bytes::copy_from_slice(text))),
        Value::Record(number) => number.text("decimal").map(FieldValue::Number),
        Value::Number(_) | Value::List(_) => None,
    };
    value.ok_or_else(|| malformed("a value of a query"))
}

fn delete_range(fields: &Record, stepwise: DeleteMode) -> DeleteRange {
    DeleteRange {
        range: range(fields),
        mode: if fields.flag("atomic") == Some(true) { DeleteMode::Atomic } else { stepwise },
        step_keys: fields.number("stepKeys").map(|keys| keys as u32),
        resume_token: fields.bytes("resume").unwrap_or_default(),
    }
}

fn range(fields: &Record) -> Range {
    Range {
        start: fields.bytes("start").unwrap_or_default(),
        end: fields.bytes("end"),
        prefix: fields.bytes("prefix").unwrap_or_default(),
    }
}

fn records<'a>(
    fields: &'a Record<'a>,
    name: &'static str,
) -> impl Iterator<Item = Result<&'a Record<'a>, Failure>> {
    fields.list(name).iter().map(move |item| match item {
        Value::Record(record) => Ok(record),
        _ => Err(malformed(name)),
    })
}
