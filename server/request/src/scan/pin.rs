//! Pins a long scan's version on its shards, and renews the pins.
//!
//! The first pin is taken when the version's age reaches half of the keyspace's retention; most
//! scans finish sooner. A pin lasts a minute and is renewed with 30 s left, so an abandoned scan
//! leaves nothing behind. Pins end ten minutes after the version; the scan then fails with
//! `VERSION_GONE` once the GC threshold passes it.

use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::history::{PIN_MS_MAX, RETENTION_MS_MIN};
use coracle_raft::clock::HybridTime;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::stream::{Pins, PinsFactory};
use crate::context::RequestContext;
use crate::error::mismatched;
use crate::fix_version::FAN_OUT_MAX;
use crate::router::Router;

/// Requested duration of a pin.
const PIN_MS: u64 = 60_000;
/// Remaining time at which a pin is renewed: many times the latency of renewing.
const RENEW_MS: u64 = 30_000;
/// Margin below the maximum pin lifetime, because this node's clock may lead a shard's by the
/// maximum clock difference.
const MARGIN_MS: u64 = 1_000;
/// Retry delay after a failed pin.
const RETRY_MS: u64 = 1_000;

/// Pin state of a multi-shard scan.
#[derive(Debug, Default)]
struct PinState {
    /// Earliest pin expiry across the shards; 0 if not pinned.
    until_ms: u64,
    /// Earliest time of the next attempt.
    not_before_ms: u64,
}

impl PinState {
    /// Returns whether a pin or renewal is due. `now_ms` is the node's time, `retention_ms` the
    /// keyspace's current retention.
    fn is_due(&self, version: u64, retention_ms: u64, now_ms: u64) -> bool {
        let version_ms = HybridTime(version).ms();
        let half_ms = retention_ms.max(RETENTION_MS_MIN) / 2;
        now_ms >= self.not_before_ms
            && now_ms >= version_ms.saturating_add(half_ms)
            && now_ms.saturating_add(RENEW_MS) >= self.until_ms
            && self.until_ms < pin_limit_ms(version)
    }

    /// Pins a keyspace's version on `shards` if that is due. `VERSION_GONE` means that the scan
    /// cannot continue; on `STALE_ROUTE` the caller starts over with new pin state. Other errors
    /// are retried shortly while the scan continues.
    async fn renew(
        &mut self,
        router: &Arc<Router>,
        shards: &[v1::Route],
        keyspace: &str,
        version: u64,
        ctx: &RequestContext,
    ) -> Result<(), Fault> {
        let map = router.current_map()?;
        let retention_ms = map.requested_keyspace(keyspace).map_or(0, |(it, _)| it.history_ms);
        let now_ms = router.now_ms();
        if !self.is_due(version, retention_ms, now_ms) {
            return Ok(());
        }
        let until_ms = now_ms.saturating_add(PIN_MS).min(pin_limit_ms(version));
        if until_ms <= now_ms {
            return Ok(());
        }
        let pin = |route: v1::Route| {
            let keyspace = keyspace.to_owned();
            let route = Some(route);
            let request = v1::PinVersionRequest { route, keyspace, version, until_ms };
            async move {
                match router.execute(Operation::PinVersion(request), ctx).await? {
                    Answer::PinVersion(pinned) => Ok(pinned.until_ms),
                    _ => Err(mismatched()),
                }
            }
        };
        let responses = stream::iter(shards.iter().copied().map(pin)).buffer_unordered(FAN_OUT_MAX);
        let expiry = responses
            .try_fold(u64::MAX, |earliest, until_ms| async move { Ok(earliest.min(until_ms)) });
        match expiry.await {
            Ok(earliest) => self.until_ms = earliest,
            Err(fault) if matches!(fault.reason, Reason::VersionGone | Reason::StaleRoute) => {
                return Err(fault);
            }
            Err(fault) => {
                tracing::debug!(%fault, "failed to pin a scan's version");
                self.not_before_ms = now_ms + RETRY_MS;
            }
        }
        Ok(())
    }
}

/// Returns the factory that gives each scan its own pin state.
pub fn pins() -> PinsFactory {
    Arc::new(|| Box::new(PinState::default()))
}

impl Pins for PinState {
    fn pin_if_due<'a>(
        &'a mut self,
        router: &'a Arc<Router>,
        shards: &'a [v1::Route],
        keyspace: &'a str,
        version: u64,
        ctx: &'a RequestContext,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(self.renew(router, shards, keyspace, version, ctx))
    }
}

/// Returns the latest time until which `version` can be pinned.
fn pin_limit_ms(version: u64) -> u64 {
    HybridTime(version).ms().saturating_add(PIN_MS_MAX - MARGIN_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_MS: u64 = 1_000_000;

    fn due_from(state: &PinState, retention_ms: u64) -> Option<u64> {
        let version = HybridTime::at_ms(VERSION_MS).0;
        (0..800_000).find(|age_ms| state.is_due(version, retention_ms, VERSION_MS + age_ms))
    }

    #[test]
    fn version_is_pinned_at_half_of_its_history() {
        let state = PinState::default();
        assert_eq!(due_from(&state, 60_000), Some(30_000));
        assert_eq!(due_from(&state, 0), Some(RETENTION_MS_MIN / 2));
    }

    #[test]
    fn pin_is_renewed_before_it_ends_and_not_beyond_the_last() {
        let mut state = PinState { until_ms: VERSION_MS + 100_000, ..PinState::default() };
        assert_eq!(due_from(&state, 60_000), Some(100_000 - RENEW_MS));
        state.not_before_ms = VERSION_MS + 90_000;
        assert_eq!(due_from(&state, 60_000), Some(90_000));
        state.until_ms = VERSION_MS + PIN_MS_MAX - MARGIN_MS;
        assert_eq!(due_from(&state, 60_000), None);
    }
}
