//! Reads a scan that one page of one shard completes like a get: no leader fixes a version for it,
//! so it needs no log entry. The caller must have set `ignores_version`.
//!
//! 1. A get of no keys makes the replica as fresh as the caller's consistency requires.
//! 2. The read waits for the write locks that it finds, since their batches may be acknowledged.
//! 3. It reads at the group clock. That version covers all that is applied, and it is fixed
//!    already, because versions rise with the log.
//!
//! On a quiet shard the clock may be hours old, which has three consequences:
//!
//! - **Keys may have expired since.** The page stands if its keys outlive every leader's clock, and
//!   every version that readers may have fixed. Otherwise the leader fixes one, as for a get.
//! - **No page may follow.** Its keys could have expired too, and the next write would move the GC
//!   threshold past the version. So a scan that needs a second page begins again in the usual way.
//! - **The version suits no watch and no later read.** Hence a caller that sees it gets a new one.

use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_raft::types::Position;
use coracle_storage_env::Mutant;

use super::page::{Page, PageSpec, read_page};
use crate::call::error::ServeError;
use crate::get::consistency::Lookup;
use crate::get::read::{ReadResult, fix, look_up, may_have_passed};
use crate::route::feature::Replica;
use crate::route::place::Place;

/// Limit of a scan up to which all its keys are tried: that of a list of a thousand, with room for
/// its lookahead.
const LIMITED_ENTRIES_MAX: u64 = 1_024;
/// Entries that are tried for any other scan. If it has more, they are read twice.
const ENTRIES_MAX: usize = 128;
/// Bytes that are tried. A larger page costs more than a log entry does.
const BYTES_MAX: usize = 256 << 10;

/// A page that completes its scan.
pub(super) struct ShortRead {
    pub(super) page: Page,
    pub(super) position: Position,
    pub(super) staleness_ms: u64,
}

/// Returns `None` if the scan needs a fixed version. `freshness` has no keys.
pub(super) async fn read(
    at: &Replica<'_>,
    spec: &PageSpec,
    freshness: &Lookup,
) -> Result<Option<ShortRead>, ServeError> {
    let (group, deadline, now_ms) = (&*at.group, at.ctx.deadline, at.router.now_ms());
    let Place { keyspace, epoch, position, .. } = at.place;
    let fresh = match Mutant::ListsUnconfirmed.enabled() {
        true => ReadResult::default(),
        false => look_up(group, keyspace.0, freshness, now_ms, deadline).await?,
    };
    group.wait_for_index(fresh.position.index, deadline).await?;
    // A merge after this point would bring keys whose versions lie above the clock.
    let (_, descriptor) = group.threshold_and_descriptor(keyspace.0);
    if !descriptor.is_some_and(|descriptor| spec.is_served_by(&descriptor, epoch, position)) {
        return Ok(None);
    }
    let applied = group.applied_version(&spec.scope(position), deadline).await?;
    let limit = spec.token().remaining.filter(|limit| *limit <= LIMITED_ENTRIES_MAX);
    let spec = spec.shortened(limit.map_or(ENTRIES_MAX, |limit| limit as usize), BYTES_MAX);
    let (page, position) =
        match read_page(group, &spec, Some(applied), epoch, position, deadline).await {
            Ok((page, position)) if spec.ends_with(&page) => (page, position),
            Err(error @ ServeError::Group(_)) => return Err(error),
            // An error may be due to the old version. Otherwise the usual read reports it.
            _ => return Ok(None),
        };
    let expiry = first_expiry(page.entries()).filter(|_| !Mutant::ListsExpiredKeys.enabled());
    if let Some(expiry) = expiry {
        let trusted_now_ms = at.router.parts.clock.check().map_or(0, |()| now_ms);
        let is_certain =
            !may_have_passed(group, expiry, trusted_now_ms) && expiry > fresh.expiry_version;
        if !is_certain && expiry <= fix(group, None, deadline).await?.version {
            return Ok(None);
        }
    }
    Ok(Some(ShortRead { page, position, staleness_ms: fresh.staleness_ms(now_ms) }))
}

/// Returns a version before which none of the entries expires; `None` if none ever does.
fn first_expiry(entries: &[v1::KeyValue]) -> Option<u64> {
    let expiries = entries.iter().flat_map(|found| &found.entry).map(|entry| entry.expires_at_ms);
    expiries.filter(|ms| *ms > 0).min().map(|ms| HybridTime::at_ms(ms).0)
}
