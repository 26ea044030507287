//! Defines the hash ring: positions, arcs, and the hash that places an entity.

use std::fmt;

use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

/// A point on the ring `0 ..= u64::MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Returns an entity's position: XXH3-64 with the cluster's seed over the keyspace id (4 bytes,
/// big-endian) followed by the entity. The function is frozen; the crate's README has test vectors
/// for other clients. It is not a keyed hash: a client that knows the seed can target one shard.
pub fn position(seed: u64, keyspace_id: u32, entity: &[u8]) -> Position {
    /// Limit of XXH3's short-input paths. Up to it, hashing a stack copy beats the streaming state,
    /// which is four times as large.
    const SHORT: usize = 240;
    /// A smaller buffer that fits most keys, since the buffer is zeroed on every call.
    const SHORTEST: usize = 64;
    let prefix = keyspace_id.to_be_bytes();
    let len = prefix.len() + entity.len();
    if len <= SHORTEST {
        return Position(hash_copy::<SHORTEST>(seed, prefix, entity));
    }
    if len <= SHORT {
        return Position(hash_copy::<SHORT>(seed, prefix, entity));
    }
    let mut hash = Xxh3::with_seed(seed);
    hash.update(&prefix);
    hash.update(entity);
    Position(hash.digest())
}

fn hash_copy<const CAPACITY: usize>(seed: u64, prefix: [u8; 4], entity: &[u8]) -> u64 {
    let (mut bytes, len) = ([0; CAPACITY], prefix.len() + entity.len());
    bytes[..prefix.len()].copy_from_slice(&prefix);
    bytes[prefix.len()..len].copy_from_slice(entity);
    xxh3_64_with_seed(&bytes[..len], seed)
}

/// A non-empty interval `[start, end)` of the ring. It does not wrap.
///
/// Invariants:
/// - `end = 0` means 2⁶⁴;
/// - with that reading, `start < end`. The whole ring is `[0, 0)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Arc {
    start: u64,
    end: u64,
}

impl Arc {
    /// The whole ring.
    pub const RING: Arc = Arc { start: 0, end: 0 };

    /// Returns `None` unless `start < end`, where `end = 0` means 2⁶⁴.
    pub fn new(start: u64, end: u64) -> Option<Arc> {
        (end == 0 || start < end).then_some(Arc { start, end })
    }

    /// Returns the first position.
    pub fn start(self) -> Position {
        Position(self.start)
    }

    /// Returns the exclusive end; 0 means 2⁶⁴.
    pub fn end(self) -> u64 {
        self.end
    }

    /// Returns the last position.
    pub fn last(self) -> Position {
        Position(self.end.wrapping_sub(1))
    }

    /// Returns whether the position lies in the arc.
    pub fn contains(self, position: Position) -> bool {
        (self.start..=self.end.wrapping_sub(1)).contains(&position.0)
    }

    /// Returns the number of positions, 1 to 2⁶⁴.
    pub fn length(self) -> u128 {
        u128::from(self.end.wrapping_sub(1) - self.start) + 1
    }

    /// Splits the arc so that the second part begins at `at`. `None` if either would be empty.
    pub fn split(self, at: Position) -> Option<(Arc, Arc)> {
        let inside = self.contains(at) && at.0 != self.start;
        inside.then_some((Arc { start: self.start, end: at.0 }, Arc { start: at.0, end: self.end }))
    }

    /// Returns the midpoint, or `None` for an arc of one position.
    pub fn middle(self) -> Option<Position> {
        let half = (self.length() / 2) as u64;
        (half > 0).then(|| Position(self.start + half))
    }
}

impl fmt::Display for Arc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.end {
            0 => write!(f, "[{:016x}, 2^64)", self.start),
            end => write!(f, "[{:016x}, {end:016x})", self.start),
        }
    }
}

/// Cuts the ring into `n` arcs whose lengths differ by at most one position, in ring order.
///
/// # Panics
/// If `n` is 0.
pub fn equal_arcs(n: u32) -> Vec<Arc> {
    assert!(n > 0, "the ring needs at least one arc");
    let n = u128::from(n);
    // The last boundary is 2^64, which wraps to its encoding, 0.
    let boundary = |i: u128| ((i << 64) / n) as u64;
    (0..n).map(|i| Arc { start: boundary(i), end: boundary(i + 1) }).collect()
}

/// The arcs do not tile the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TilingError {
    /// Nothing covers this position.
    #[error("no arc covers position {0}")]
    Gap(Position),
    /// At least two arcs cover this position.
    #[error("two arcs cover position {0}")]
    Overlap(Position),
}

/// Checks that the arcs, given in ring order, cover every position exactly once.
pub fn check_tiling(arcs: impl IntoIterator<Item = Arc>) -> Result<(), TilingError> {
    let mut covered: Option<Arc> = None;
    for arc in arcs {
        let next = match covered {
            None => 0,
            // Reached 2^64 already.
            Some(Arc { end: 0, .. }) => return Err(TilingError::Overlap(arc.start())),
            Some(previous) => previous.end,
        };
        if arc.start > next {
            return Err(TilingError::Gap(Position(next)));
        }
        if arc.start < next {
            return Err(TilingError::Overlap(arc.start()));
        }
        covered = Some(arc);
    }
    match covered {
        Some(Arc { end: 0, .. }) => Ok(()),
        last => Err(TilingError::Gap(Position(last.map_or(0, |arc| arc.end)))),
    }
}
