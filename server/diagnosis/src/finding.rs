//! Collects what the rules find, and links each finding to its cause.

use std::collections::BTreeMap;

use coracle_proto::v1::{self, Severity};

use super::problem::Problem;
use super::problem::Problem::{
    AddressUnreachable, AuditLost, CapacityLow, ClockSkew, CpuStarved, DiskFull, DiskSlow,
    Isolated, KeysLocked, LeaderFlapping, MemoryLow, NetworkSlow, NoLeader, NodeDown, OldCopy,
    OperationStuck, Overloaded, QuorumLost, RebalanceStalled, ReplicaDamaged, ReplicaLagging,
    ReplicaStalled, RoundFailing, UnderReplicated, WaitingForSpace, WritesRefused,
};

/// Stands for the cluster where a node id is expected. No member has this id.
pub(super) const CLUSTER: u64 = 0;

/// Characters of evidence or advice. Nodes supply parts of both, and 100 findings must fit in a
/// response.
const TEXT_MAX: usize = 1_000;

/// Returns the problems that can cause `problem`, the likeliest first. The relation has no cycle.
#[expect(clippy::too_many_lines, reason = "a table")]
pub(super) fn causes(problem: Problem) -> &'static [Problem] {
    match problem {
        QuorumLost | UnderReplicated => {
            &[NodeDown, OldCopy, Isolated, DiskFull, ReplicaDamaged, ReplicaLagging]
        }
        NoLeader => &[
            NodeDown,
            OldCopy,
            Isolated,
            DiskSlow,
            DiskFull,
            CpuStarved,
            NetworkSlow,
            ReplicaLagging,
        ],
        WritesRefused => &[
            DiskFull,
            ClockSkew,
            NodeDown,
            OldCopy,
            Isolated,
            DiskSlow,
            CpuStarved,
            ReplicaStalled,
            NetworkSlow,
        ],
        NodeDown => &[AddressUnreachable],
        Isolated => &[OldCopy, AddressUnreachable, NodeDown],
        KeysLocked => &[Isolated, ClockSkew, QuorumLost, NoLeader, WritesRefused],
        RoundFailing => &[Isolated, DiskFull, QuorumLost, NoLeader, WritesRefused],
        NetworkSlow => {
            &[AddressUnreachable, Isolated, DiskSlow, DiskFull, CpuStarved, ReplicaStalled]
        }
        ReplicaStalled => &[DiskFull, DiskSlow, ReplicaDamaged, CpuStarved],
        ReplicaLagging => &[
            NodeDown,
            AddressUnreachable,
            OldCopy,
            Isolated,
            DiskFull,
            WaitingForSpace,
            DiskSlow,
            CpuStarved,
            ReplicaDamaged,
            ReplicaStalled,
            NetworkSlow,
            MemoryLow,
            Overloaded,
        ],
        LeaderFlapping => &[
            Isolated,
            DiskSlow,
            DiskFull,
            CpuStarved,
            ReplicaStalled,
            ClockSkew,
            NetworkSlow,
            MemoryLow,
            Overloaded,
        ],
        Overloaded => &[DiskSlow, ReplicaStalled, CpuStarved, MemoryLow],
        ReplicaDamaged | AuditLost | WaitingForSpace => &[DiskFull],
        Problem::IndexStuck => {
            &[DiskFull, QuorumLost, NoLeader, WritesRefused, ClockSkew, ReplicaStalled]
        }
        RebalanceStalled => &[NodeDown, Isolated, DiskFull, CapacityLow],
        OperationStuck => &[
            NodeDown,
            Isolated,
            DiskFull,
            WaitingForSpace,
            DiskSlow,
            CpuStarved,
            ReplicaStalled,
            ClockSkew,
            RebalanceStalled,
        ],
        _ => &[],
    }
}

/// A finding that has not been linked to its cause yet.
#[derive(Clone, Debug)]
pub(super) struct Draft {
    /// `None` for a name that this version does not know.
    pub(super) problem: Option<Problem>,
    /// Whether it is expected, as during a restart, and so raises no alert.
    pub(super) is_quiet: bool,
    /// Whether its consequences are expected too.
    pub(super) excuses: bool,
    pub(super) finding: v1::Finding,
    node: u64,
    /// The nodes whose problems can explain it.
    suspects: Vec<u64>,
    /// The problems that can explain it, the likeliest first.
    causes: Vec<Problem>,
}

impl Draft {
    /// Starts a finding about a node or [`CLUSTER`], which is also its only suspect.
    pub(super) fn new(problem: Problem, node: u64, evidence: impl AsRef<str>) -> Draft {
        let draft = Draft::unknown(problem.name(), node, evidence.as_ref());
        let causes = causes(problem).to_vec();
        Draft { problem: Some(problem), causes, ..draft }.severity(problem.finding_severity())
    }

    /// Starts a warning under a name that a node reported.
    pub(super) fn unknown(name: &str, node: u64, evidence: &str) -> Draft {
        let finding = v1::Finding {
            problem: shorten(name),
            severity: Severity::Warning.into(),
            subject: if node == CLUSTER { String::new() } else { format!("n{node}") },
            evidence: shorten(evidence),
            ..v1::Finding::default()
        };
        let (suspects, causes) = (vec![node], Vec::new());
        Draft { problem: None, is_quiet: false, excuses: false, finding, node, suspects, causes }
    }

    pub(super) fn severity(mut self, severity: Severity) -> Draft {
        self.finding.severity = severity.into();
        self
    }

    pub(super) fn shards(mut self, shards: &[u64]) -> Draft {
        self.finding.shards = shards.to_vec();
        self.finding.shards.sort_unstable();
        self.finding.shards.dedup();
        self
    }

    pub(super) fn advice(mut self, advice: impl AsRef<str>) -> Draft {
        self.finding.advice = shorten(advice.as_ref());
        self
    }

    pub(super) fn command(mut self, command: String) -> Draft {
        self.finding.command = command;
        self
    }

    pub(super) fn quiet_if(self, is_quiet: bool) -> Draft {
        Draft { is_quiet, excuses: is_quiet, ..self }
    }

    /// Raises no alert itself, but lets its consequences raise one unless `excuses`.
    pub(super) fn quiet_excusing_if(self, excuses: bool) -> Draft {
        Draft { is_quiet: true, excuses, ..self }
    }

    pub(super) fn suspect(mut self, nodes: impl IntoIterator<Item = u64>) -> Draft {
        self.suspects.extend(nodes);
        self
    }

    /// Puts a problem of the whole cluster before its usual causes.
    pub(super) fn caused_by(mut self, problem: Problem) -> Draft {
        self.causes.insert(0, problem);
        self.suspect([CLUSTER])
    }

    /// Rules out usual causes of its problem that cannot explain this evidence.
    pub(super) fn not_caused_by(mut self, problems: &[Problem]) -> Draft {
        self.causes.retain(|cause| !problems.contains(cause));
        self
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

/// A cause and everything that follows from it, directly or not.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) cause: Draft,
    pub(super) consequences: Vec<Draft>,
}

/// The findings so far.
#[derive(Default)]
pub(super) struct Findings {
    drafts: Vec<Draft>,
    /// The position of each problem and node that needs action. Only those explain others.
    positions: BTreeMap<(Problem, u64), usize>,
}

impl Findings {
    pub(super) fn add(&mut self, draft: Draft) {
        let needs_action = draft.finding.severity() > Severity::Info;
        if let Some(problem) = draft.problem.filter(|_| needs_action) {
            self.positions.entry((problem, draft.node)).or_insert(self.drafts.len());
        }
        self.drafts.push(draft);
    }

    /// Adds a finding in place of mere information about the same problem and node.
    pub(super) fn raise(&mut self, draft: Draft) {
        let is_same = |other: &Draft| (other.problem, other.node) == (draft.problem, draft.node);
        match self.drafts.iter().position(is_same).zip(draft.problem) {
            Some((position, problem)) => {
                self.positions.insert((problem, draft.node), position);
                self.drafts[position] = draft;
            }
            None => self.add(draft),
        }
    }

    pub(super) fn has(&self, problem: Problem, node: u64) -> bool {
        self.positions.contains_key(&(problem, node))
    }

    /// Returns the suspect that best explains `problem`, if any does.
    pub(super) fn culprit(&self, problem: Problem, suspects: &[u64]) -> Option<u64> {
        self.cause(causes(problem), suspects).map(|position| self.drafts[position].node)
    }

    fn cause(&self, causes: &[Problem], suspects: &[u64]) -> Option<usize> {
        causes.iter().find_map(|cause| {
            suspects.iter().find_map(|node| self.positions.get(&(*cause, *node)).copied())
        })
    }

    fn root(&self, mut position: usize) -> usize {
        loop {
            let draft = &self.drafts[position];
            match self.cause(&draft.causes, &draft.suspects) {
                Some(cause) => position = cause,
                None => return position,
            }
        }
    }

    /// Groups the findings by their root cause.
    pub(super) fn into_groups(self) -> Vec<Group> {
        let roots: Vec<usize> = (0..self.drafts.len()).map(|at| self.root(at)).collect();
        let drafts = self.drafts.into_iter().enumerate();
        let (causes, consequences): (Vec<_>, Vec<_>) =
            drafts.partition(|(at, _)| roots[*at] == *at);
        let group = |(at, cause)| (at, Group { cause, consequences: Vec::new() });
        let mut groups: BTreeMap<usize, Group> = causes.into_iter().map(group).collect();
        for (at, draft) in consequences {
            if let Some(group) = groups.get_mut(&roots[at]) {
                group.consequences.push(draft);
            }
        }
        groups.into_values().collect()
    }
}
