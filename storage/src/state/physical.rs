//! Represents physical keys in memory. `key` defines their layout.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

/// An inline key: its bytes, zero padding, and its length in the last byte. Fits all non-data keys
/// and user keys of up to 16 bytes.
type InlineKey = [u8; 32];
const INLINE_MAX: usize = size_of::<InlineKey>() - 1;

/// A physical key. Short keys are inline, so a map of thousands stores and compares them without
/// extra allocations.
#[derive(Clone)]
pub struct PhysicalKey(Repr);

#[derive(Clone)]
enum Repr {
    Inline(InlineKey),
    Heap(Bytes),
}

impl PhysicalKey {
    /// Builds a key of `len` bytes; `fill` writes into a zeroed buffer.
    pub(crate) fn build(len: usize, fill: impl FnOnce(&mut [u8])) -> PhysicalKey {
        if len > INLINE_MAX {
            let mut bytes = vec![0; len];
            fill(&mut bytes);
            return PhysicalKey(Repr::Heap(bytes.into()));
        }
        let mut inline = InlineKey::default();
        fill(&mut inline[..len]);
        inline[INLINE_MAX] = len as u8;
        PhysicalKey(Repr::Inline(inline))
    }
}

impl Deref for PhysicalKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline(inline) => &inline[..inline[INLINE_MAX] as usize],
            Repr::Heap(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for PhysicalKey {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for PhysicalKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for PhysicalKey {
    fn cmp(&self, other: &PhysicalKey) -> Ordering {
        match (&self.0, &other.0) {
            // Padding sorts lowest, and the length byte orders keys that differ only in trailing
            // zeros.
            (Repr::Inline(ours), Repr::Inline(theirs)) => sort_key(ours).cmp(&sort_key(theirs)),
            _ => self[..].cmp(&other[..]),
        }
    }
}

/// Converts an inline key to integers with the same order.
fn sort_key(inline: &InlineKey) -> [u128; 2] {
    let (halves, _) = inline.as_chunks();
    [u128::from_be_bytes(halves[0]), u128::from_be_bytes(halves[1])]
}

impl PartialOrd for PhysicalKey {
    fn partial_cmp(&self, other: &PhysicalKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PhysicalKey {
    fn eq(&self, other: &PhysicalKey) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for PhysicalKey {}

impl fmt::Debug for PhysicalKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl From<&[u8]> for PhysicalKey {
    fn from(bytes: &[u8]) -> PhysicalKey {
        PhysicalKey::build(bytes.len(), |key| key.copy_from_slice(bytes))
    }
}

impl From<Bytes> for PhysicalKey {
    fn from(bytes: Bytes) -> PhysicalKey {
        if bytes.len() > INLINE_MAX { PhysicalKey(Repr::Heap(bytes)) } else { bytes[..].into() }
    }
}

impl From<Vec<u8>> for PhysicalKey {
    fn from(bytes: Vec<u8>) -> PhysicalKey {
        Bytes::from(bytes).into()
    }
}

impl From<PhysicalKey> for Bytes {
    fn from(key: PhysicalKey) -> Bytes {
        match key.0 {
            Repr::Inline(_) => Bytes::copy_from_slice(&key),
            Repr::Heap(bytes) => bytes,
        }
    }
}

impl From<PhysicalKey> for Vec<u8> {
    fn from(key: PhysicalKey) -> Vec<u8> {
        key.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates zero-heavy keys on both sides of the inline limit.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let tail = prop::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(0xff)], 0..5);
        (0..INLINE_MAX + 2, tail).prop_map(|(zeros, tail)| [vec![0; zeros], tail].concat())
    }

    proptest! {
        #[test]
        fn keys_round_trip_and_sort_bytewise(a in bytes(), b in bytes()) {
            let (key, other) = (PhysicalKey::from(&a[..]), PhysicalKey::from(b.clone()));
            prop_assert_eq!(&key[..], &a[..]);
            prop_assert_eq!(&Bytes::from(key.clone())[..], &a[..]);
            prop_assert_eq!(key.cmp(&other), a.cmp(&b));
        }
    }
}
