//! Converts Python arguments. Errors name the argument, and never quote a value: it may be secret.

use std::time::Duration;

use bytes::Bytes;
use coracle_bridge::{
    ARGUMENTS, Condition, Consistency, FieldValue, Query, Range, Type, Value, Version, options,
};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyFloat, PyInt, PyMemoryView, PyString, PyTuple};

use crate::failure::{invalid, refused};

/// An argument of any type.
pub(crate) type Object<'py> = Bound<'py, PyAny>;

/// The start, end and prefix of a range.
pub(crate) type Bounds<'py> = (Object<'py>, Object<'py>, Object<'py>);

/// The index, leading values, bounds `gt`, `gte`, `lt` and `lte`, and `left_out` of a query.
pub(crate) type Selection<'py> = (Object<'py>, Vec<Object<'py>>, [Object<'py>; 4], bool);

/// The keyword of a condition and its argument.
pub(crate) type When<'py> = Option<(Bound<'py, PyString>, Object<'py>)>;

/// Converts an argument that may be `None`.
pub(crate) fn optional<T>(
    name: &str,
    object: &Object<'_>,
    convert: impl FnOnce(&str, &Object<'_>) -> PyResult<T>,
) -> PyResult<Option<T>> {
    if object.is_none() { Ok(None) } else { convert(name, object).map(Some) }
}

/// Copies text, as UTF-8, or bytes.
pub(crate) fn data(name: &str, object: &Object<'_>) -> PyResult<Bytes> {
    if let Ok(text) = object.cast::<PyString>() {
        let text = text.to_str().map_err(|_| {
            let message = format!("{name} has a lone surrogate, which UTF-8 lacks: pass bytes");
            invalid(object.py(), message)
        })?;
        Ok(Bytes::copy_from_slice(text.as_bytes()))
    } else if let Ok(bytes) = object.cast::<PyBytes>() {
        Ok(Bytes::copy_from_slice(bytes.as_bytes()))
    } else if let Ok(array) = object.cast::<PyByteArray>() {
        Ok(array.to_vec().into())
    } else if object.is_instance_of::<PyMemoryView>() {
        Ok(PyByteArray::from(object)?.to_vec().into())
    } else if object.is_none() {
        Err(wrong_type(name, "str or bytes", object))
    } else if object.is_instance_of::<PyInt>() || object.is_instance_of::<PyFloat>() {
        Err(advise(name, object, "convert it with str(), or count with increment"))
    } else if object.hasattr("expires_at_ms")? {
        Err(advise(name, object, "pass the entry's value, or its key"))
    } else {
        Err(advise(name, object, "encode it first, for example with json.dumps"))
    }
}

/// Copies a `str`.
pub(crate) fn text(name: &str, object: &Object<'_>) -> PyResult<String> {
    let text = object.cast::<PyString>().map_err(|_| wrong_type(name, "str", object))?;
    Ok(text.to_string_lossy().into_owned())
}

/// Copies text that may come as bytes, such as a PEM file or a cookie.
pub(crate) fn text_or_bytes(name: &str, object: &Object<'_>) -> PyResult<String> {
    match object.cast::<PyBytes>() {
        Ok(bytes) => Ok(String::from_utf8_lossy(bytes.as_bytes()).into_owned()),
        Err(_) => text(name, object),
    }
}

/// Converts a `bool`. Other objects are refused, because the text `"false"` is true.
pub(crate) fn flag(name: &str, object: &Object<'_>) -> PyResult<bool> {
    let flag = object.cast::<PyBool>().map_err(|_| wrong_type(name, "True or False", object))?;
    Ok(flag.is_true())
}

/// Converts an integer that fits `T`.
pub(crate) fn integer<T: TryFrom<i128>>(name: &str, object: &Object<'_>) -> PyResult<T> {
    let is_integer = object.is_instance_of::<PyInt>() || object.hasattr("__index__")?;
    if !is_integer || object.is_instance_of::<PyBool>() {
        return Err(wrong_type(name, "an int", object));
    }
    let number = object.extract::<i64>().map(i128::from);
    let number = number.or_else(|_| object.extract::<u64>().map(i128::from));
    number.ok().and_then(|number| T::try_from(number).ok()).ok_or_else(|| {
        let sign = if T::try_from(-1).is_ok() { "a signed" } else { "an unsigned" };
        let bits = size_of::<T>() * 8;
        invalid(
            object.py(),
            format!("{name} is out of range: it must fit {sign} {bits}-bit integer"),
        )
    })
}

/// Converts a version.
pub(crate) fn version(name: &str, object: &Object<'_>) -> PyResult<Version> {
    integer(name, object).map(Version)
}

/// Converts seconds or a `timedelta`.
pub(crate) fn duration(name: &str, object: &Object<'_>) -> PyResult<Duration> {
    let is_number = object.is_instance_of::<PyFloat>() || object.is_instance_of::<PyInt>();
    let seconds = match !is_number && object.hasattr("total_seconds")? {
        true => object.call_method0("total_seconds")?.extract::<f64>(),
        false => object.extract::<f64>(),
    };
    let seconds = seconds.ok().filter(|_| !object.is_instance_of::<PyBool>());
    let seconds = seconds.ok_or_else(|| wrong_type(name, "seconds or a timedelta", object))?;
    // The time until a moment may just have become negative.
    let seconds = if name == "delay" && seconds < 0.0 { 0.0 } else { seconds };
    options::seconds(name, seconds).map_err(|failure| refused(object.py(), failure))
}

/// Converts the two arguments that select a read's consistency.
pub(crate) fn consistency(
    name: &Object<'_>,
    max_staleness: &Object<'_>,
) -> PyResult<Option<Consistency>> {
    let level = optional("consistency", name, text)?;
    let max_staleness = optional("max_staleness", max_staleness, duration)?;
    options::consistency(level.as_deref(), max_staleness)
        .map_err(|failure| refused(name.py(), failure))
}

/// Converts what `_operations.condition` returns.
pub(crate) fn condition(when: When<'_>) -> PyResult<Option<Condition>> {
    let Some((keyword, argument)) = when else { return Ok(None) };
    Ok(Some(match keyword.to_str()? {
        "if_absent" => Condition::Absent,
        "if_present" => Condition::Present,
        name @ "if_version" => Condition::Version(version(name, &argument)?),
        name => Condition::Value(data(name, &argument)?),
    }))
}

/// Converts the bounds of a range.
pub(crate) fn range((start, end, prefix): &Bounds<'_>) -> PyResult<Range> {
    Ok(Range {
        start: optional("start", start, data)?.unwrap_or_default(),
        end: optional("end", end, data)?,
        prefix: optional("prefix", prefix, data)?.unwrap_or_default(),
    })
}

/// Converts a query.
pub(crate) fn query((index, equal, bounds, left_out): Selection<'_>) -> PyResult<Box<Query>> {
    let [gt, gte, lt, lte] = bounds.map(|bound| optional("a bound", &bound, field_value));
    Ok(Box::new(Query {
        index: text("the index's name", &index)?,
        equal: equal.iter().map(|it| field_value("a value", it)).collect::<PyResult<_>>()?,
        gt: gt?,
        gte: gte?,
        lt: lt?,
        lte: lte?,
        left_out,
    }))
}

/// Converts a value from `_indexes.py`, which passes a number as a tuple of its decimal text.
fn field_value(name: &str, object: &Object<'_>) -> PyResult<FieldValue> {
    if let Ok(number) = object.cast::<PyTuple>() {
        text(name, &number.get_item(0)?).map(FieldValue::Number)
    } else if object.is_instance_of::<PyBool>() {
        flag(name, object).map(FieldValue::Bool)
    } else {
        data(name, object).map(FieldValue::Text)
    }
}

/// Converts an argument of a call by name.
pub(crate) fn named(name: &str, object: &Object<'_>) -> PyResult<(&'static str, Value)> {
    let Some(&(name, _, kind)) = ARGUMENTS.iter().find(|(known, ..)| *known == name) else {
        return Err(PyTypeError::new_err(format!("no argument {name}: reinstall coracle-kv")));
    };
    let value = match kind {
        Type::Flag => Value::Flag(flag(name, object)?),
        Type::Count => Value::Count(integer(name, object)?),
        Type::Counter => Value::Counter(integer(name, object)?),
        Type::Version => Value::Version(version(name, object)?),
        Type::Duration => Value::Duration(duration(name, object)?),
        Type::Text => Value::Text(text(name, object)?),
        Type::Texts => {
            let items: Vec<Object<'_>> = object.extract()?;
            let name = format!("each of {name}");
            let texts = items.iter().map(|item| text(&name, item).map(Value::Text));
            Value::List(texts.collect::<PyResult<_>>()?)
        }
        Type::Bytes => Value::Bytes(data(name, object)?),
    };
    Ok((name, value))
}

/// Returns the error for an argument of another type.
pub(crate) fn wrong_type(name: &str, expected: &str, object: &Object<'_>) -> PyErr {
    PyTypeError::new_err(format!("{name} must be {expected}, not {}", type_name(object)))
}

fn advise(name: &str, object: &Object<'_>, advice: &str) -> PyErr {
    let found = type_name(object);
    PyTypeError::new_err(format!("{name} must be str or bytes, not {found}: {advice}"))
}

fn type_name(object: &Object<'_>) -> String {
    match object.get_type().name() {
        Ok(name) if !object.is_none() => name.to_string(),
        _ => "None".to_owned(),
    }
}
