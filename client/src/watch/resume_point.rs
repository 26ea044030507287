//! Tracks how far a watch has come on each arc, and builds the request that resumes it there.

use coracle_proto::feed::ARCS_MAX;
use coracle_proto::v1::{self, ArcVersion};

/// The whole ring, without a version of its own.
const RING: ArcVersion = ArcVersion { start: 0, end: 0, version: 0 };

/// The point up to which a watch has received every change.
pub(super) struct ResumePoint {
    /// The last request, with the highest resolved version as `after_version`.
    request: v1::WatchRequest,
    /// The arcs that a response last listed as ahead.
    ahead: Vec<ArcVersion>,
}

impl ResumePoint {
    pub(super) fn new(request: v1::WatchRequest) -> ResumePoint {
        ResumePoint { request, ahead: Vec::new() }
    }

    /// Records a response. Returns whether it shows any progress.
    pub(super) fn advance(&mut self, response: &v1::WatchResponse) -> bool {
        let is_higher = response.resolved_version > self.request.after_version;
        if is_higher {
            self.request.after_version = response.resolved_version;
        }
        let has_new_arcs = !response.arcs.is_empty() && response.arcs != self.ahead;
        if has_new_arcs {
            self.ahead.clone_from(&response.arcs);
        }
        is_higher || has_new_arcs || !response.changes.is_empty()
    }

    /// Returns the request that continues after the last response.
    pub(super) fn request(&mut self) -> v1::WatchRequest {
        let ahead = std::mem::take(&mut self.ahead);
        if !ahead.is_empty() {
            let watched =
                if self.request.arcs.is_empty() { &[RING][..] } else { &self.request.arcs };
            let arcs = overlay(watched, &ahead, self.request.after_version);
            // Beyond the limit the old arcs remain: changes come again, and none is missing.
            if arcs.len() <= ARCS_MAX {
                self.request.arcs = if arcs == [RING] { Vec::new() } else { arcs };
            }
        }
        self.request.clone()
    }
}

/// Returns the positions of `watched`, each at the higher of its versions there and in `ahead`.
/// Versions up to `resolved` become 0, so that their arcs join.
fn overlay(watched: &[ArcVersion], ahead: &[ArcVersion], resolved: u64) -> Vec<ArcVersion> {
    let mut arcs: Vec<ArcVersion> = Vec::new();
    let mut push = |start: u128, end: u128, version: u64| {
        if start >= end {
            return;
        }
        let version = if version > resolved { version } else { 0 };
        // The cast turns 2^64 into 0, as on the wire.
        match arcs.last_mut() {
            Some(last) if end_of(last) == start && last.version == version => last.end = end as u64,
            _ => arcs.push(ArcVersion { start: start as u64, end: end as u64, version }),
        }
    };
    for arc in watched {
        let (mut at, end) = (u128::from(arc.start), end_of(arc));
        let first = ahead.partition_point(|other| end_of(other) <= at);
        for other in ahead[first..].iter().take_while(|other| u128::from(other.start) < end) {
            let (from, to) = (at.max(other.start.into()), end.min(end_of(other)));
            push(at, from, arc.version);
            push(from, to, arc.version.max(other.version));
            at = from.max(to);
        }
        push(at, end, arc.version);
    }
    arcs
}

fn end_of(arc: &ArcVersion) -> u128 {
    u128::from(arc.end.wrapping_sub(1)) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arcs(arcs: &[(u64, u64, u64)]) -> Vec<ArcVersion> {
        arcs.iter().map(|&(start, end, version)| ArcVersion { start, end, version }).collect()
    }

    fn response(resolved_version: u64, ahead: &[(u64, u64, u64)]) -> v1::WatchResponse {
        v1::WatchResponse { resolved_version, arcs: arcs(ahead), ..Default::default() }
    }

    #[test]
    fn whole_ring_resumes_with_the_arcs_that_are_ahead() {
        let mut point = ResumePoint::new(v1::WatchRequest::default());
        assert!(point.advance(&response(10, &[(5, 7, 90), (9, 0, 80)])));
        assert!(!point.advance(&response(10, &[(5, 7, 90), (9, 0, 80)])));
        let request = point.request();
        assert_eq!(request.after_version, 10);
        assert_eq!(request.arcs, arcs(&[(0, 5, 0), (5, 7, 90), (7, 9, 0), (9, 0, 80)]));

        point.advance(&response(20, &[(5, 7, 95)]));
        point.advance(&response(100, &[]));
        let request = point.request();
        assert_eq!((request.after_version, request.arcs), (100, Vec::new()));
    }

    #[test]
    fn arcs_never_widen_and_their_versions_never_fall() {
        let watched = arcs(&[(2, 6, 50), (8, 12, 20)]);
        let mut point = ResumePoint::new(v1::WatchRequest { arcs: watched, ..Default::default() });
        point.advance(&response(20, &[(0, 4, 40), (5, 10, 70), (12, 0, 99)]));
        assert_eq!(point.request().arcs, arcs(&[(2, 5, 50), (5, 6, 70), (8, 10, 70), (10, 12, 0)]));
    }

    #[test]
    fn too_many_arcs_resume_from_the_resolved_version() {
        let ahead: Vec<_> = (0..ARCS_MAX as u64).map(|at| (2 * at, 2 * at + 1, 90)).collect();
        let mut point = ResumePoint::new(v1::WatchRequest::default());
        point.advance(&response(10, &ahead));
        assert_eq!(point.request(), v1::WatchRequest { after_version: 10, ..Default::default() });
    }
}
