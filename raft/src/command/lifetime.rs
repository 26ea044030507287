//! Defines when a written value expires.

/// Width of a version's logical counter.
pub(crate) const COUNTER_BITS: u32 = 16;
/// The highest millisecond that a version can represent.
const LAST_MS: u64 = u64::MAX >> COUNTER_BITS;

/// The expiry of a value whose version is not known yet.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// Milliseconds from its version; 0 means no expiry.
    Ttl(u64),
    /// The version at which it expires; 0 means no expiry. A write at or above it deletes its key.
    /// A command may hold this from active version 7.
    Until(u64),
}

impl Lifetime {
    /// No expiry.
    pub const FOREVER: Lifetime = Lifetime::Ttl(0);

    /// Converts the two fields of a request, of which at most one is not 0.
    pub fn new(ttl_ms: u64, expires_at_ms: u64) -> Lifetime {
        match expires_at_ms {
            0 => Lifetime::Ttl(ttl_ms),
            _ => Lifetime::Until(expires_at_ms.min(LAST_MS) << COUNTER_BITS),
        }
    }

    /// Returns the version at which a value written at `version` expires, or 0 for never.
    pub(crate) fn expiry(self, version: u64) -> u64 {
        match self {
            Lifetime::Ttl(0) => 0,
            Lifetime::Ttl(ttl_ms) => {
                (version >> COUNTER_BITS).saturating_add(ttl_ms).min(LAST_MS) << COUNTER_BITS
            }
            Lifetime::Until(expires_at) => expires_at,
        }
    }

    /// Returns whether a value written at `version` has expired already.
    pub(crate) fn is_over_at(self, version: u64) -> bool {
        matches!(self, Lifetime::Until(expires_at) if (1..=version).contains(&expires_at))
    }

    /// Returns the number that its encodings store beside its kind.
    pub(crate) fn number(self) -> u64 {
        let (Lifetime::Ttl(number) | Lifetime::Until(number)) = self;
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_to_live_ends_above_its_version_and_no_expiry_wraps() {
        let expiry = |ttl_ms, at_ms| Lifetime::new(ttl_ms, at_ms).expiry((5 << COUNTER_BITS) + 9);
        assert_eq!(expiry(0, 0), 0);
        assert_eq!([expiry(1, 0), expiry(0, 6)], [6 << COUNTER_BITS; 2]);
        assert_eq!([expiry(u64::MAX, 0), expiry(0, u64::MAX)], [LAST_MS << COUNTER_BITS; 2]);
    }
}
