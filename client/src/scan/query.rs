//! Turns a scan into the query of an index, by the values and bounds of its fields. The nodes check
//! and compare them.

use bytes::Bytes;
use coracle_proto::v1;
use coracle_proto::v1::field_value::Kind;

use super::Scan;

/// The value of an index's field. Values of different types are never equal: the text `"17"` does
/// not find the number 17.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum FieldValue {
    /// A JSON string without its escapes, a part of a key, or an entity.
    Text(Bytes),
    /// A decimal number as in JSON, such as `-1.5e3`, or a part of a key that has 20 digits.
    Number(String),
    /// True or false.
    Bool(bool),
}

/// The values of an index's first fields: `()` for none, one value, a tuple, an array or a vector.
pub trait FieldValues {
    /// Returns them in the order of the fields.
    fn into_values(self) -> Vec<FieldValue>;
}

impl Scan {
    /// Keeps the keys whose next field, after those with a value, is above `value`. Like every
    /// bound, it matches only values of its own type, and needs [`Index::scan`](crate::Index::scan).
    pub fn gt(mut self, value: impl Into<FieldValue>) -> Scan {
        self.query().lower = Some(value.into().bound(true));
        self
    }

    /// Like [`Scan::gt`], which it replaces, but includes `value`.
    pub fn gte(mut self, value: impl Into<FieldValue>) -> Scan {
        self.query().lower = Some(value.into().bound(false));
        self
    }

    /// Keeps the keys whose next field is below `value`. See [`Scan::gt`].
    pub fn lt(mut self, value: impl Into<FieldValue>) -> Scan {
        self.query().upper = Some(value.into().bound(true));
        self
    }

    /// Like [`Scan::lt`], which it replaces, but includes `value`.
    pub fn lte(mut self, value: impl Into<FieldValue>) -> Scan {
        self.query().upper = Some(value.into().bound(false));
        self
    }

    /// Returns the query. That of a plain scan has no name, and is refused when the scan begins.
    fn query(&mut self) -> &mut v1::IndexQuery {
        self.request.index.get_or_insert_default()
    }
}

impl FieldValue {
    pub(crate) fn into_wire(self) -> v1::FieldValue {
        let kind = match self {
            FieldValue::Text(text) => Kind::Text(text),
            FieldValue::Number(decimal) => Kind::Number(decimal),
            FieldValue::Bool(flag) => Kind::Boolean(flag),
        };
        v1::FieldValue { kind: Some(kind) }
    }

    fn bound(self, exclusive: bool) -> v1::FieldBound {
        v1::FieldBound { value: Some(self.into_wire()), exclusive }
    }
}

/// Makes each type convertible to a [`FieldValue`], and usable as the value of the first field.
macro_rules! field_values {
    ($($($type:ty),+ => $convert:expr;)+) => {$($(
        impl From<$type> for FieldValue {
            fn from(value: $type) -> FieldValue {
                let convert: fn($type) -> FieldValue = $convert;
                convert(value)
            }
        }

        impl FieldValues for $type {
            fn into_values(self) -> Vec<FieldValue> {
                vec![self.into()]
            }
        }
    )+)+};
}

field_values! {
    &str, &String => |text| FieldValue::Text(Bytes::copy_from_slice(text.as_bytes()));
    &[u8] => |text| FieldValue::Text(Bytes::copy_from_slice(text));
    String => |text| FieldValue::Text(text.into());
    Bytes => FieldValue::Text;
    bool => FieldValue::Bool;
    // `Debug` writes the shortest decimal that gives the same float, as JSON's encoders do.
    i8, i16, i32, i64, i128, isize, u8, u16, u32, u64, u128, usize, f32, f64
        => |number| FieldValue::Number(format!("{number:?}"));
}

/// A vector of bytes is one text, but only as a value: as [`FieldValues`] it would be ambiguous.
impl From<Vec<u8>> for FieldValue {
    fn from(text: Vec<u8>) -> FieldValue {
        FieldValue::Text(text.into())
    }
}

impl FieldValues for FieldValue {
    fn into_values(self) -> Vec<FieldValue> {
        vec![self]
    }
}

impl FieldValues for Vec<FieldValue> {
    fn into_values(self) -> Vec<FieldValue> {
        self
    }
}

impl<T: Into<FieldValue>, const N: usize> FieldValues for [T; N] {
    fn into_values(self) -> Vec<FieldValue> {
        self.map(Into::into).into()
    }
}

/// Makes each tuple usable as the values of the first fields.
macro_rules! tuples {
    ($(($($type:ident $position:tt),*))+) => {$(
        impl<$($type: Into<FieldValue>),*> FieldValues for ($($type,)*) {
            fn into_values(self) -> Vec<FieldValue> {
                vec![$(self.$position.into()),*]
            }
        }
    )+};
}

tuples!(() (A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3));
