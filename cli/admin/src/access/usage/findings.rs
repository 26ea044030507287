//! Finds the nodes and callers that still use plain text or another CA, and chooses the next step
//! of a migration or rotation. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_client::admin::access::{CallerUsage, Mode, NodeUsage, Sha256, Usage};
use serde::Serialize;

use crate::access::connection::node_names;

/// How long a caller counts as active after its last request.
const RECENT: Duration = Duration::from_secs(600);

/// What the nodes' reports show. Callers are recent ones; the usual CA is the one that signed the
/// most nodes' certificates.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Findings {
    plain_text_callers: BTreeSet<String>,
    /// Nodes without credentials.
    plain_text_nodes: Vec<u64>,
    /// Nodes with `listen.insecure`.
    insecure_nodes: Vec<u64>,
    /// Callers whose certificates are not from the usual CA.
    other_ca_callers: BTreeSet<String>,
    /// Nodes whose certificates are not from the usual CA.
    other_ca_nodes: Vec<u64>,
    /// Nodes that lack the latest policy.
    behind_nodes: Vec<u64>,
    unreported_nodes: Vec<Unreported>,
    #[serde(skip)]
    has_tls: bool,
    /// Whether nodes trust several CAs for each other.
    #[serde(skip)]
    is_rotating: bool,
    /// Whether a caller depends on one of those CAs other than the usual one. Callers from
    /// `tls.client_ca` do not.
    #[serde(skip)]
    awaits_callers: bool,
}

#[derive(Debug, Serialize)]
struct Unreported {
    node: u64,
    error: String,
}

impl Findings {
    /// Evaluates the reports. `revision` is that of the policy, or 0.
    pub(super) fn of(usage: &Usage, revision: u64) -> Findings {
        let nodes = |matches: &dyn Fn(&NodeUsage) -> bool| -> Vec<u64> {
            usage.nodes.iter().filter(|(_, node)| matches(node)).map(|(id, _)| id.0).collect()
        };
        let callers = |matches: &dyn Fn(&CallerUsage) -> bool| -> BTreeSet<String> {
            let all = usage.nodes.values().flat_map(|node| &node.callers);
            let found = all.filter(|caller| caller.idle <= RECENT && matches(caller));
            found.map(|caller| caller.principal.clone()).collect()
        };
        let usual = usual_authority(usage);
        let other = |authority: Option<Sha256>| authority.filter(|_| authority != usual);
        let trusted: BTreeSet<Sha256> =
            usage.nodes.values().flat_map(|node| node.trusted.iter().copied()).collect();
        let awaited = callers(&|it| other(it.authority).is_some_and(|ca| trusted.contains(&ca)));
        let unreported = usage.unreported.iter();
        Findings {
            plain_text_callers: callers(&|caller| caller.plain_text),
            plain_text_nodes: nodes(&|node| node.key_hash.is_none()),
            insecure_nodes: nodes(&|node| node.insecure),
            other_ca_callers: callers(&|caller| other(caller.authority).is_some()),
            other_ca_nodes: nodes(&|node| other(node.authority).is_some()),
            behind_nodes: nodes(&|node| node.revision.unwrap_or(0) < revision),
            unreported_nodes: unreported
                .map(|(node, error)| Unreported { node: node.0, error: error.clone() })
                .collect(),
            has_tls: usage.nodes.values().any(|node| node.key_hash.is_some()),
            is_rotating: trusted.len() > 1,
            awaits_callers: !awaited.is_empty(),
        }
    }

    /// Returns one line per finding.
    pub(super) fn lines(&self) -> Vec<String> {
        let names = |callers: &BTreeSet<String>| Vec::from_iter(callers.clone()).join(", ");
        let lists = [
            ("nodes without credentials", node_names(&self.plain_text_nodes)),
            ("insecure nodes, which accept plain text", node_names(&self.insecure_nodes)),
            ("callers that still use plain text", names(&self.plain_text_callers)),
            ("nodes with another CA than most nodes", node_names(&self.other_ca_nodes)),
            ("callers with another CA than most nodes", names(&self.other_ca_callers)),
            ("nodes behind the latest policy", node_names(&self.behind_nodes)),
        ];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let unreported = self.unreported_nodes.iter();
        lists
            .map(|(what, list)| format!("! {what}: {list}"))
            .chain(unreported.map(|it| format!("! n{} did not report: {}", it.node, it.error)))
            .collect()
    }

    /// Returns the first step that remains. No step cuts off a node or a recent caller.
    pub(super) fn next_step(&self, mode: Option<Mode>) -> Option<String> {
        let restart =
            |nodes: &[u64], how| format!("restart {}, one at a time, {how}", node_names(nodes));
        Some(if !self.unreported_nodes.is_empty() {
            "start or upgrade the nodes that did not report; see coracle doctor".to_owned()
        } else if !self.plain_text_nodes.is_empty() {
            let first = if self.has_tls { "" } else { "coracle cert new HOST…, then " };
            let how = "with --credentials node.pem --insecure";
            format!("{first}{}", restart(&self.plain_text_nodes, how))
        } else if !self.plain_text_callers.is_empty() {
            "give the plain-text callers credentials: coracle cert client NAME".to_owned()
        } else if !self.insecure_nodes.is_empty() {
            restart(&self.insecure_nodes, "without --insecure (listen.insecure)")
        } else if !self.other_ca_nodes.is_empty() {
            "copy the newest node.pem to every node".to_owned()
        } else if self.awaits_callers {
            "renew the certificates from the old CA: coracle cert client NAME".to_owned()
        } else if self.is_rotating {
            "end trust in the old CA, unless a caller that is idle now needs it: coracle cert \
             rotate --finish"
                .to_owned()
        } else if mode == Some(Mode::Open) {
            "log the requests that lack a grant: coracle access mode observe".to_owned()
        } else if mode == Some(Mode::Observe) {
            "add the grants that the audit log shows as missing, then: coracle access mode enforced"
                .to_owned()
        } else {
            return None;
        })
    }
}

/// Returns the CA that signed the most nodes' certificates.
fn usual_authority(usage: &Usage) -> Option<Sha256> {
    let mut counts: BTreeMap<Sha256, usize> = BTreeMap::new();
    for authority in usage.nodes.values().filter_map(|node| node.authority) {
        *counts.entry(authority).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(authority, _)| authority)
}

#[cfg(test)]
mod tests {
    use coracle_client::NodeId;

    use super::*;

    const OLD: Sha256 = Sha256([1; 32]);
    const NEW: Sha256 = Sha256([2; 32]);
    const COMPANY: Sha256 = Sha256([3; 32]);

    /// Changes the reports of the given nodes.
    fn set(usage: &mut Usage, nodes: &[u64], change: impl Fn(&mut NodeUsage)) {
        for node in nodes {
            change(usage.nodes.entry(NodeId(*node)).or_default());
        }
    }

    fn signed_by(authority: Sha256, trusted: &[Sha256]) -> impl Fn(&mut NodeUsage) {
        move |node| {
            (node.key_hash, node.authority) = (Some(Sha256([9; 32])), Some(authority));
            node.trusted = trusted.to_vec();
        }
    }

    fn called_by(authority: Option<Sha256>, idle: Duration) -> impl Fn(&mut NodeUsage) {
        move |node| {
            let mut caller = CallerUsage::default();
            (caller.principal, caller.idle) = ("app".to_owned(), idle);
            (caller.plain_text, caller.authority) = (authority.is_none(), authority);
            node.callers = vec![caller];
        }
    }

    #[track_caller]
    fn assert_next(usage: &Usage, expected: &str) {
        let next = Findings::of(usage, 0).next_step(Some(Mode::Open)).unwrap();
        assert!(next.contains(expected), "{next}");
    }

    #[test]
    fn a_migration_is_guided_step_by_step() {
        let usage = &mut Usage::default();
        set(usage, &[1, 2, 3], |node| node.insecure = true);
        set(usage, &[2], called_by(None, RECENT));
        assert_next(usage, "cert new HOST…, then restart n1, n2, n3,");
        set(usage, &[1], signed_by(OLD, &[OLD]));
        assert_next(usage, "restart n2, n3, one at a time, with --credentials");
        set(usage, &[2, 3], signed_by(OLD, &[OLD]));
        assert_next(usage, "give the plain-text callers");
        set(usage, &[2], called_by(None, RECENT * 2));
        assert_next(usage, "without --insecure");
        set(usage, &[1, 2, 3], |node| node.insecure = false);
        assert_next(usage, "mode observe");
        let done = Findings::of(usage, 0);
        assert_eq!((done.lines().len(), done.next_step(Some(Mode::Enforced))), (0, None));
        assert_eq!(Findings::of(usage, 1).behind_nodes, [1, 2, 3]);
    }

    #[test]
    fn a_rotation_waits_for_nodes_and_callers_but_not_for_a_client_ca() {
        let usage = &mut Usage::default();
        set(usage, &[1], signed_by(OLD, &[OLD]));
        set(usage, &[2, 3], signed_by(NEW, &[OLD, NEW]));
        set(usage, &[3], called_by(Some(OLD), Duration::ZERO));
        let expected = [
            "! nodes with another CA than most nodes: n1",
            "! callers with another CA than most nodes: app",
        ];
        assert_eq!(Findings::of(usage, 0).lines(), expected);
        assert_next(usage, "copy the newest node.pem");
        set(usage, &[1], signed_by(NEW, &[OLD, NEW]));
        assert_next(usage, "renew the certificates");
        set(usage, &[3], called_by(Some(COMPANY), Duration::ZERO));
        assert_next(usage, "rotate --finish");
        usage.unreported.insert(NodeId(4), "no answer".to_owned());
        assert_next(usage, "did not report");
    }
}
