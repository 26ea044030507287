//! Lists a node's counters of queued and in-flight work, for leak checks.

use super::Node;

impl Node {
    /// Returns how many requests to other nodes have timed out.
    pub fn peer_timeouts(&self) -> u64 {
        self.ctx.transport.timeouts()
    }

    /// Returns the counters by name, for test harnesses. On an idle node each must return to zero;
    /// otherwise something leaks.
    pub fn in_flight(&self) -> Vec<(&'static str, u64)> {
        let [peer_requests, peer_bytes] = self.ctx.transport.in_flight();
        let mut counters = vec![
            ("connections of clients", u64::from(!self.listener.is_empty())),
            ("questions to other nodes", peer_requests),
            ("bytes of questions to other nodes", peer_bytes),
        ];
        if let Some(member) = self.ctx.member() {
            let admission = member.router.admission();
            let (requests, request_bytes) = admission.in_flight();
            counters.extend([
                ("requests", requests as u64),
                ("bytes of requests", request_bytes),
                ("open scans", admission.scans_open() as u64),
                ("bytes for the log", member.log.stats().queue_bytes),
            ]);
            counters.extend(member.host.in_flight());
        }
        counters
    }
}
