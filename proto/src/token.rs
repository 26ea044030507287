//! Encodes and decodes session tokens and the resume tokens of scans and delete-ranges (`delete`).
//! Tokens are opaque to applications.
//!
//! All share one frame: kind (1 byte), format (1 byte), body, and a CRC32 of the preceding bytes (4
//! bytes). Integers are big-endian. The CRC detects damage but not forgery, so a decoded token is
//! untrusted input and grants nothing that its bearer could not request directly.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::limits::{
    INDEX_ENTRY_BYTES_MAX, KEY_BYTES_MAX, SCAN_TOKEN_BYTES_MAX, SESSION_SHARDS_MAX,
    SESSION_TOKEN_BYTES_MAX,
};
use crate::reason::{Fault, Reason, metadata};
use crate::shard_map::{KeyspaceId, ShardId, ShardMap};
use crate::v1;

mod delete;

pub use delete::{ArcCursor, DeleteToken};

const FORMAT: u8 = 1;
const KIND_SESSION: u8 = b's';
const KIND_SCAN: u8 = b'c';
const KIND_DELETE: u8 = b'd';
const CRC_BYTES: usize = 4;
/// Lowest shard id that stands for a cluster in a session token. No real shard's id comes near it.
const CLUSTER_TAGS_FROM: u64 = 1 << 63;

/// A token that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is corrupt, truncated, forged or of another kind.
    #[error("token is damaged: {0}")]
    Damaged(&'static str),
    /// The token has a newer format.
    #[error("token has format {0}, this version reads {FORMAT}")]
    Format(u8),
    /// The token is for a scan with another keyspace, range, limit or direction.
    #[error("token belongs to another scan: {0} differs")]
    OtherScan(&'static str),
    /// The token is for a delete-range with another keyspace or range.
    #[error("token belongs to another delete-range: {0} differs")]
    OtherDelete(&'static str),
    /// The session has observed another cluster, whose log positions mean nothing here.
    #[error(
        "the session belongs to another cluster, such as the one that this cluster was restored \
         from: begin a new session"
    )]
    OtherCluster,
}

impl From<TokenError> for Fault {
    fn from(error: TokenError) -> Fault {
        Fault::invalid("token", error.to_string())
    }
}

/// Fails with `STALE_ROUTE` if a token's keyspace is newer than all that `map` has. In such a map,
/// the keyspace's name may still stand for a deleted one.
pub fn check_map_is_current(map: &ShardMap, keyspace: KeyspaceId) -> Result<(), Fault> {
    if map.keyspaces().any(|known| known.id >= keyspace) {
        return Ok(());
    }
    let message = "the token's keyspace is newer than this node's shard map: try another node";
    Err(Fault::new(Reason::StaleRoute, message).with(metadata::MAP_EPOCH, map.epoch()))
}

/// A shard's epoch and log index as a session observed them. Both only increase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Seen {
    /// The shard's epoch, which reveals later splits and merges.
    pub epoch: u64,
    /// Index of the last observed entry. Committed entries are final, so no term is needed.
    pub index: u64,
}

impl Seen {
    /// Returns the field-wise maximum.
    #[must_use]
    pub fn max(self, other: Seen) -> Seen {
        Seen { epoch: self.epoch.max(other.epoch), index: self.index.max(other.index) }
    }
}

/// A session read's requirement on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The session has not observed this shard.
    Nothing,
    /// The replica must have applied up to this position.
    Applied(Seen),
    /// The token has overflowed: read linearizably.
    Linearizable,
}

/// A client's observations: the minimum position for reads on each shard, and the highest version,
/// at which reads evaluate expiry. It only advances; services may pass it on and merge it.
///
/// An exported token names its cluster by a *tag*: an entry at epoch and index 0, whose shard id is
/// a hash of the cluster id. Releases that know no tags keep it and require nothing for it.
///
/// Invariant: `seen` has at most [`SESSION_SHARDS_MAX`] shards. On overflow, every shard requires
/// [`Need::Linearizable`], which is slower but always safe.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SessionToken {
    version: u64,
    overflowed: bool,
    seen: BTreeMap<ShardId, Seen>,
}

impl SessionToken {
    /// Records a response's position and the version that it wrote or read.
    pub fn observe(&mut self, shard: ShardId, seen: Seen, version: u64) {
        self.version = self.version.max(version);
        if self.overflowed {
            return;
        }
        let current = self.seen.entry(shard).or_default();
        *current = seen.max(*current);
        if self.seen.len() > SESSION_SHARDS_MAX {
            self.overflowed = true;
            self.seen.clear();
        }
    }

    /// Merges another token into this one.
    pub fn merge(&mut self, other: &SessionToken) {
        self.version = self.version.max(other.version);
        if other.overflowed {
            self.overflowed = true;
            self.seen.clear();
        }
        for (shard, seen) in &other.seen {
            self.observe(*shard, *seen, 0);
        }
    }

    /// Tags the token with the cluster that it has observed. A token without log positions is valid
    /// in every cluster, and gets no tag.
    pub fn tag(&mut self, cluster_id: &str) {
        if !self.seen.is_empty() {
            self.observe(cluster_tag(cluster_id), Seen::default(), 0);
        }
    }

    /// Checks that the token has no tag of another cluster.
    pub fn check_cluster(&self, cluster_id: &str) -> Result<(), TokenError> {
        let mut tags = self.seen.range(ShardId(CLUSTER_TAGS_FROM)..);
        match tags.all(|(tag, _)| *tag == cluster_tag(cluster_id)) {
            true => Ok(()),
            false => Err(TokenError::OtherCluster),
        }
    }

    /// Drops the observations of other clusters. If they were merged with this cluster's, the two
    /// cannot be separated, and the token overflows.
    pub fn drop_other_clusters(&mut self, cluster_id: &str) {
        if self.check_cluster(cluster_id).is_err() {
            let overflowed = self.seen.contains_key(&cluster_tag(cluster_id));
            let version = if overflowed { self.version } else { 0 };
            *self = SessionToken { version, overflowed, seen: BTreeMap::new() };
        }
    }

    /// Returns the requirement for a read of this shard.
    pub fn need(&self, shard: ShardId) -> Need {
        match self.seen.get(&shard) {
            _ if self.overflowed => Need::Linearizable,
            Some(seen) => Need::Applied(*seen),
            None => Need::Nothing,
        }
    }

    /// Returns the highest observed version, or 0.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether the shard list overflowed and was dropped.
    pub fn overflowed(&self) -> bool {
        self.overflowed
    }

    /// Returns all observed shards, followed by the tags.
    pub fn seen(&self) -> impl Iterator<Item = (ShardId, Seen)> + '_ {
        self.seen.iter().map(|(shard, seen)| (*shard, *seen))
    }

    /// Returns the subset that a read routed to `shard` by `map` must carry: that shard, and any
    /// observation newer than the map, since those shards may have held the key since. The shard's
    /// epoch in the map covers everything else.
    #[must_use]
    pub fn for_read(&self, shard: ShardId, map: &ShardMap) -> SessionToken {
        let seen = self.seen().filter(|(id, seen)| *id == shard || !map.covers(*id, seen.epoch));
        SessionToken { seen: seen.collect(), ..*self }
    }

    /// Encodes the token.
    pub fn encode(&self) -> Bytes {
        let mut out = begin_frame(KIND_SESSION, 9 + 24 * self.seen.len());
        out.put_u8(self.overflowed.into());
        out.put_u64(self.version);
        for (shard, seen) in &self.seen {
            out.put_u64(shard.0);
            out.put_u64(seen.epoch);
            out.put_u64(seen.index);
        }
        finish_frame(out, SESSION_TOKEN_BYTES_MAX)
    }

    /// Decodes the output of [`SessionToken::encode`]. Empty input is a new session. Never panics.
    pub fn decode(token: &[u8]) -> Result<SessionToken, TokenError> {
        if token.is_empty() {
            return Ok(SessionToken::default());
        }
        let mut body = open_frame(KIND_SESSION, token, SESSION_TOKEN_BYTES_MAX)?;
        let overflowed = body.flag()?;
        let version = body.u64()?;
        let mut seen = BTreeMap::new();
        while !body.0.is_empty() {
            let shard = ShardId(body.u64()?);
            let (epoch, index) = (body.u64()?, body.u64()?);
            if seen.last_key_value().is_some_and(|(last, _)| *last >= shard) {
                return Err(TokenError::Damaged("shards out of order"));
            }
            seen.insert(shard, Seen { epoch, index });
        }
        if seen.len() > SESSION_SHARDS_MAX || (overflowed && !seen.is_empty()) {
            return Err(TokenError::Damaged("too many shards"));
        }
        Ok(SessionToken { version, overflowed, seen })
    }
}

fn cluster_tag(cluster_id: &str) -> ShardId {
    ShardId(CLUSTER_TAGS_FROM | xxh3_64(cluster_id.as_bytes()))
}

/// Position of a scan after a page. Any node can resume from it at the same version, without gaps
/// or duplicates, even after a failover, split or move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanToken {
    /// The version at which the whole scan reads.
    pub version: u64,
    /// The scanned keyspace.
    pub keyspace: KeyspaceId,
    /// The last key that was delivered, or in a query its entry in the index; empty before the
    /// first.
    pub last_key: Bytes,
    /// Keys left under the scan's limit; `None` without a limit.
    pub remaining: Option<u64>,
    /// Whether the scan is in descending order.
    pub reverse: bool,
    /// Hash of range or query, limit and direction: see [`scan_digest`].
    pub digest: u64,
}

impl ScanToken {
    /// Returns the initial token of a scan.
    pub fn begin(request: &v1::ScanRequest, keyspace: KeyspaceId, version: u64) -> ScanToken {
        ScanToken {
            version,
            keyspace,
            last_key: Bytes::new(),
            remaining: (request.limit > 0).then_some(request.limit),
            reverse: request.reverse,
            digest: scan_digest(request),
        }
    }

    /// Returns the token after a page of `keys` keys that ends at `last`.
    #[must_use]
    pub fn advance(&self, last: Bytes, keys: u64) -> ScanToken {
        let remaining = self.remaining.map(|remaining| remaining.saturating_sub(keys));
        ScanToken { last_key: last, remaining, ..self.clone() }
    }

    /// Checks that the token belongs to this scan. The shard may differ, because a split can move
    /// the remaining keys.
    pub fn check(&self, request: &v1::ScanRequest, keyspace: KeyspaceId) -> Result<(), TokenError> {
        if self.keyspace != keyspace {
            return Err(TokenError::OtherScan("keyspace"));
        }
        if self.reverse != request.reverse {
            return Err(TokenError::OtherScan("direction"));
        }
        if self.digest != scan_digest(request) {
            let what = if request.index.is_some() { "query or limit" } else { "range or limit" };
            return Err(TokenError::OtherScan(what));
        }
        if request.index.is_none() && self.last_key.len() > KEY_BYTES_MAX {
            return Err(TokenError::Damaged("key too long"));
        }
        Ok(())
    }

    /// Encodes the token.
    ///
    /// # Panics
    /// If the last key exceeds the size limit of an index's entry.
    pub fn encode(&self) -> Bytes {
        assert!(self.last_key.len() <= INDEX_ENTRY_BYTES_MAX, "last key exceeds the longest entry");
        let mut out = begin_frame(KIND_SCAN, 31 + self.last_key.len());
        out.put_u8(self.reverse.into());
        out.put_u8(self.remaining.is_some().into());
        out.put_u64(self.remaining.unwrap_or(0));
        out.put_u64(self.version);
        out.put_u32(self.keyspace.0);
        out.put_u64(self.digest);
        out.extend_from_slice(&self.last_key);
        finish_frame(out, SCAN_TOKEN_BYTES_MAX)
    }

    /// Decodes the output of [`ScanToken::encode`]. Never panics.
    pub fn decode(token: &[u8]) -> Result<ScanToken, TokenError> {
        let mut body = open_frame(KIND_SCAN, token, SCAN_TOKEN_BYTES_MAX)?;
        let (reverse, limited) = (body.flag()?, body.flag()?);
        let remaining = body.u64()?;
        if !limited && remaining != 0 {
            return Err(TokenError::Damaged("remaining count without a limit"));
        }
        let (version, keyspace) = (body.u64()?, KeyspaceId(body.u32()?));
        let digest = body.u64()?;
        if body.0.len() > INDEX_ENTRY_BYTES_MAX {
            return Err(TokenError::Damaged("key too long"));
        }
        let (last_key, remaining) = (Bytes::copy_from_slice(body.0), limited.then_some(remaining));
        Ok(ScanToken { version, keyspace, last_key, remaining, reverse, digest })
    }
}

/// Hashes the parameters that must not change between pages: XXH3-64 over the length-prefixed
/// start, end and prefix, then limit and direction, and then the encoded query, if any.
pub fn scan_digest(request: &v1::ScanRequest) -> u64 {
    let mut hash = Xxh3::new();
    for bound in [&request.start, &request.end, &request.prefix] {
        hash.update(&(bound.len() as u64).to_be_bytes());
        hash.update(bound);
    }
    hash.update(&request.limit.to_be_bytes());
    hash.update(&[request.reverse.into()]);
    if let Some(query) = &request.index {
        // Only nodes set the id.
        let query = v1::IndexQuery { id: 0, ..v1::IndexQuery::clone(query) };
        hash.update(&query.encode_length_delimited_to_vec());
    }
    hash.digest()
}

fn begin_frame(kind: u8, body_bytes: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(2 + body_bytes + CRC_BYTES);
    out.put_u8(kind);
    out.put_u8(FORMAT);
    out
}

fn finish_frame(mut out: BytesMut, bytes_max: usize) -> Bytes {
    out.put_u32(crc32fast::hash(&out));
    assert!(out.len() <= bytes_max, "token exceeds the limit derived from its parts");
    out.freeze()
}

/// Checks the frame. Checks the format before the CRC, which a newer format may change.
fn open_frame(kind: u8, token: &[u8], bytes_max: usize) -> Result<Body<'_>, TokenError> {
    let [got, format, ..] = *token else {
        return Err(TokenError::Damaged("too short"));
    };
    if got != kind {
        return Err(TokenError::Damaged("wrong kind"));
    }
    if format != FORMAT {
        return Err(TokenError::Format(format));
    }
    if token.len() > bytes_max {
        return Err(TokenError::Damaged("too long"));
    }
    let (framed, crc) = token.split_last_chunk().ok_or(TokenError::Damaged("too short"))?;
    if crc32fast::hash(framed) != u32::from_be_bytes(*crc) {
        return Err(TokenError::Damaged("checksum does not match"));
    }
    // Fails if the token is so short that the CRC overlaps the header.
    framed.get(2..).map(Body).ok_or(TokenError::Damaged("too short"))
}

/// The unread bytes of a token's body.
struct Body<'a>(&'a [u8]);

impl Body<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], TokenError> {
        let (head, rest) = self.0.split_first_chunk().ok_or(TokenError::Damaged("too short"))?;
        self.0 = rest;
        Ok(*head)
    }

    fn u64(&mut self) -> Result<u64, TokenError> {
        self.take().map(u64::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32, TokenError> {
        self.take().map(u32::from_be_bytes)
    }

    /// Reads a boolean. Rejects values other than 0 and 1, which would not round-trip.
    fn flag(&mut self) -> Result<bool, TokenError> {
        match self.take()? {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(TokenError::Damaged("flag")),
        }
    }
}
