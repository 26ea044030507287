//! Reports credentials that end soon, and settings that undermine the policy: as warnings of
//! `coracle status`, and as metrics.

use coracle_proto::credentials::CertificateInfo;
use coracle_proto::v1::{self, AccessMode, NodeProblem, ProblemCause};

use super::state::Access;

/// Idle time after which a caller's credential is no longer watched.
const CALLER_IDLE_MS: u64 = 10 * 60 * 1_000;
/// Maximum callers named per node; `coracle usage` lists all.
const CALLER_WARNINGS_MAX: usize = 10;

/// The validity of a credential that has an end.
struct Life {
    /// `node`, `ca` or `client`.
    kind: &'static str,
    holder: String,
    starts_at_ms: u64,
    expires_at_ms: u64,
}

impl Life {
    /// Builds the warning, if at most a quarter of the life is left.
    fn warning(&self, now_ms: u64) -> Option<NodeProblem> {
        let left_ms = self.expires_at_ms.saturating_sub(now_ms);
        if left_ms > self.expires_at_ms.saturating_sub(self.starts_at_ms) / 4 {
            return None;
        }
        let when = match left_ms / 3_600_000 {
            _ if left_ms == 0 => "has expired".to_owned(),
            hours @ 0..48 => format!("expires within {} h", hours + 1),
            hours => format!("expires in {} days", hours / 24),
        };
        let next = match self.kind {
            "node" => "coracle cert node, then copy node.pem to every node",
            // The CAs of `coracle cert` have no end.
            "ca" => "get a new one from its issuer, and put it in tls.credentials or tls.client_ca",
            _ if self.holder.starts_with("token:") => "coracle access token new NAME",
            _ => "coracle cert client NAME, or have its issuer renew the certificate and its chain",
        };
        Some(warning("credential_expiring", format!("{} {when}", self.holder), next))
    }
}

fn warning(name: &str, detail: String, next: &str) -> NodeProblem {
    NodeProblem { name: name.to_owned(), detail, next: next.to_owned(), ..Default::default() }
}

fn insecure(cause: ProblemCause, detail: String, next: &str) -> NodeProblem {
    NodeProblem { cause: cause.into(), ..warning("insecure", detail, next) }
}

impl Access {
    /// Lists what needs attention on this node.
    pub fn warnings(&self) -> Vec<NodeProblem> {
        let now_ms = self.parts.clocks.cluster_ms();
        let lives = self.lives();
        let expiring = lives.iter().filter_map(|life| life.warning(now_ms));
        let mut warnings: Vec<_> = expiring.take(CALLER_WARNINGS_MAX).collect();
        let tls = self.parts.tls.as_ref().map(|tls| tls.status());
        if let Some(ca) = tls.as_ref().and_then(|tls| tls.shared_ca.as_ref()) {
            let detail = format!(
                "has the CA {ca} both in tls.client_ca and in tls.credentials, so a client with \
                 the node name can pose as a node"
            );
            let next = "give the nodes a CA of their own, and trust only that in tls.credentials";
            warnings.push(insecure(ProblemCause::SharedCa, detail, next));
        }
        if let Some(why) = tls.and_then(|tls| tls.rejected) {
            let detail = format!("keeps its previous credentials: {why}");
            warnings.push(warning("credentials_rejected", detail, "copy the right node.pem"));
        }
        if self.parts.protection.insecure && self.mode() == AccessMode::Enforced {
            let detail = "accepts plain text, so anyone can pose as a node".to_owned();
            warnings.push(insecure(
                ProblemCause::PlainText,
                detail,
                "restart it without --insecure",
            ));
        }
        if self.parts.protection.requires_tls()
            && self.has_policy()
            && self.mode() != AccessMode::Enforced
        {
            let detail = "the access mode is not enforced, so every credential may use all data";
            let next = "coracle access mode enforced";
            warnings.push(warning("grants_ignored", detail.to_owned(), next));
        }
        warnings
    }

    /// Updates the metrics that are computed at scrape time.
    pub fn collect_metrics(&self) {
        let metrics = &self.parts.metrics;
        let lost = self.parts.audit.lost();
        metrics.audit_lost.inc_by(lost.saturating_sub(metrics.audit_lost.get()));
        metrics.access_policy_revision.set(self.policy().revision as i64);
        metrics.limit_used.clear();
        for (limit, kind, used) in self.limits().used() {
            metrics.limit_used.with([limit.as_str(), kind]).set(used);
        }
        metrics.credentials_end.clear();
        let lives = self.lives();
        for kind in ["node", "ca", "client"] {
            let ends = lives.iter().filter(|life| life.kind == kind).map(|life| life.expires_at_ms);
            if let Some(end_ms) = ends.min() {
                metrics.credentials_end.with([kind]).set((end_ms / 1_000) as i64);
            }
        }
    }

    /// Lists the node's own credentials, then the certificates and tokens of recent callers. JWTs
    /// are short-lived by design.
    fn lives(&self) -> Vec<Life> {
        let own = |kind, holder: String, info: &CertificateInfo| {
            let (starts_at_ms, expires_at_ms) = (info.starts_at_ms, info.expires_at_ms?);
            Some(Life { kind, holder, starts_at_ms, expires_at_ms })
        };
        let mut lives = Vec::new();
        if let Some(tls) = self.parts.tls.as_ref().map(|tls| tls.status()) {
            lives.extend(own("node", "the node's certificate".to_owned(), &tls.certificate));
            let authorities = tls.cas_in_use.iter();
            lives.extend(authorities.filter_map(|it| own("ca", format!("CA {}", it.subject), it)));
        }
        for (caller, starts_at_ms) in self.usage.report() {
            let v1::CallerUsage { principal: holder, expires_at_ms, idle_ms, .. } = caller;
            if starts_at_ms > 0 && expires_at_ms > 0 && idle_ms < CALLER_IDLE_MS {
                lives.push(Life { kind: "client", holder, starts_at_ms, expires_at_ms });
            }
        }
        lives
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_begins_with_the_last_quarter() {
        const DAY_MS: u64 = 86_400_000;
        let holder = "token:ci".to_owned();
        let life =
            Life { kind: "client", holder, starts_at_ms: DAY_MS, expires_at_ms: 41 * DAY_MS };
        let at = |day: u64| life.warning(day * DAY_MS).map(|warning| warning.detail);
        assert_eq!(at(30), None);
        assert_eq!(at(31).unwrap(), "token:ci expires in 10 days");
        assert_eq!(at(40).unwrap(), "token:ci expires within 25 h");
        assert_eq!(at(42).unwrap(), "token:ci has expired");
    }
}
