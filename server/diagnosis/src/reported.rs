//! Turns the problems and warnings that nodes report about themselves into findings, and compares
//! the nodes' versions.

use std::collections::BTreeMap;

use coracle_proto::v1::{NodeProblem, ProblemCause, Severity};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::remedy;
use super::text::node_list;
use super::view::View;

/// Minor versions by which nodes may differ, as they do during an upgrade.
const MINOR_VERSIONS_APART_MAX: u64 = 1;

/// Adds the findings that nodes report.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let mut shared: BTreeMap<(Problem, &str), (&NodeProblem, Vec<u64>)> = BTreeMap::new();
    for (node, status) in view.reports() {
        // A warning about distance is mere information, which the rules on measurements add.
        let warnings = status.warnings.iter().filter(|it| it.name != Problem::NetworkSlow.name());
        for reported in status.problems.iter().chain(warnings) {
            let NodeProblem { name, detail, next, shards, .. } = reported;
            match Problem::from_name(name) {
                // Other rules weigh these against the other nodes' reports.
                Some(Problem::Isolated | Problem::WritesRefused) => {}
                Some(
                    problem @ (Problem::CredentialExpiring
                    | Problem::IssuerUnreachable
                    | Problem::BackupLate
                    | Problem::BackupUnverified
                    | Problem::BackupPartial
                    | Problem::BackupBehind
                    | Problem::BackupGap
                    | Problem::RingWithoutBackup
                    | Problem::StandbyBehind
                    | Problem::RestorePaused
                    | Problem::ScaleStalled
                    | Problem::SubscriptionStalled
                    | Problem::SubscriptionLate
                    | Problem::SubscriptionGap
                    | Problem::SubscriptionNotHeld
                    | Problem::DeadLetters
                    | Problem::QueueLate
                    | Problem::DeadTasks
                    | Problem::QuotaExceeded),
                ) => {
                    let entry = shared.entry((problem, detail.as_str()));
                    entry.or_insert((reported, Vec::new())).1.push(node);
                }
                Some(problem) if findings.has(problem, node) => {}
                Some(problem) => {
                    findings.add(remedy::for_report(view, problem, node, reported).shards(shards));
                }
                None => {
                    findings.add(Draft::unknown(name, node, detail).advice(next).shards(shards))
                }
            }
        }
    }
    for ((problem, _), (reported, nodes)) in shared {
        findings.add(of_cluster(view, problem, reported, &nodes));
    }
    if let Some(draft) = version_mismatch(view) {
        findings.add(draft);
    }
}

/// Builds one finding for what many nodes may report alike, such as their shared certificate.
fn of_cluster(view: &View<'_>, problem: Problem, reported: &NodeProblem, nodes: &[u64]) -> Draft {
    let NodeProblem { detail, next, .. } = reported;
    let draft = Draft::new(problem, CLUSTER, detail);
    let is_outdated = reported.cause() == ProblemCause::StandbyOutdated;
    match problem {
        Problem::IssuerUnreachable => draft.advice("make the issuer reachable from every node"),
        Problem::BackupLate => {
            draft.advice("remove the cause that coracle backup status shows; the backup retries")
        }
        Problem::BackupUnverified => {
            match next.strip_prefix("coracle backup verify ").filter(|url| is_shell_word(url)) {
                Some(url) => draft
                    .command(format!("coracle backup verify {url}"))
                    .advice("the result counts within 5 min, or after coracle backup status"),
                None => draft.advice("run coracle backup verify with the backup's URL"),
            }
        }
        Problem::BackupPartial => draft.advice(format!(
            "finish the restore, or delete or open its keyspaces; then run {next}"
        )),
        Problem::BackupBehind => {
            draft.advice("remove the cause that coracle backup status shows; the deltas catch up")
        }
        Problem::BackupGap => {
            draft.advice("wait for the next base, whose progress coracle backup status shows")
        }
        Problem::RingWithoutBackup => {
            draft.advice(format!("choose a bucket in its regions: {next}"))
        }
        Problem::StandbyBehind if is_outdated => draft.advice(
            "it gets no more writes, whatever its follower does; see coracle standby status",
        ),
        Problem::StandbyBehind => draft.advice(
            "keep coracle standby follow running, and check the primary's backup; see coracle \
             standby status",
        ),
        Problem::QuotaExceeded => draft
            .advice("delete keys, or raise --stored with coracle limit set; see coracle limit ls"),
        Problem::ScaleStalled => draft.advice("remove the limit that coracle scale status shows"),
        // Only the operator knows whether the restore is still wanted.
        Problem::RestorePaused => {
            draft.advice(format!("run the same coracle restore again, or give it up: {next}"))
        }
        _ => match feed_advice(problem, detail) {
            Some(advice) if view.has_rings() => {
                draft.advice(format!("{advice}. Select the ring with -k and one of its keyspaces"))
            }
            Some(advice) => draft.advice(advice),
            None => {
                Draft::new(problem, CLUSTER, format!("{detail} (seen by {})", node_list(nodes)))
                    .advice(format!("renew it: {next}"))
            }
        },
    }
}

/// Returns the advice for a problem of a subscription or queue. None has a command, because seeking
/// and purging lose work. The detail begins with the kind and the name, as in `queue mail has`.
fn feed_advice(problem: Problem, detail: &str) -> Option<String> {
    let name = detail.split(' ').nth(1).filter(|name| is_shell_word(name)).unwrap_or("NAME");
    let advice = match problem {
        Problem::SubscriptionStalled => {
            "start members, or mend the handler that fails or hangs; see coracle subscription ls"
        }
        Problem::SubscriptionLate => {
            "start or add members, or remove the subscription if it is unused; see coracle \
             subscription ls"
        }
        Problem::SubscriptionGap => {
            "stop its members, run coracle subscription seek NAME --now, and then rebuild what \
             they maintain; see coracle doctor --explain subscription_gap"
        }
        Problem::SubscriptionNotHeld => {
            "if its keyspace is gone, remove it and create it again; see coracle doctor --explain \
             subscription_not_held"
        }
        Problem::DeadLetters => {
            "mend what made its members fail, then run coracle subscription redeliver NAME; \
             coracle subscription dead NAME lists the changes"
        }
        Problem::QueueLate => {
            "start or add workers, or purge the queue if it is unused; see coracle queue ls"
        }
        Problem::DeadTasks => {
            "mend what made its workers fail, then run coracle queue retry NAME --all; coracle \
             queue dead NAME lists the tasks"
        }
        _ => return None,
    };
    Some(advice.replace("NAME", name))
}

/// Returns whether a shell passes `text` on unchanged, as one argument that is not a flag.
fn is_shell_word(text: &str) -> bool {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/:._-".contains(char);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(is_plain)
}

/// Returns the version of each member, by its own report or else by a peer's. The map's versions
/// can be out of date.
fn running_versions<'a>(view: &View<'a>) -> BTreeMap<u64, &'a str> {
    let peers = view.reports().flat_map(|(_, status)| &status.peers);
    let by_peers = peers.map(|peer| (peer.node, peer.version.as_str()));
    let own = view.reports().filter_map(|(id, it)| Some((id, it.node.as_ref()?.version.as_str())));
    let mut versions = BTreeMap::new();
    for (node, version) in by_peers.chain(own) {
        if view.members.contains_key(&node) && !version.is_empty() {
            versions.insert(node, version);
        }
    }
    versions
}

fn version_mismatch(view: &View<'_>) -> Option<Draft> {
    let mut versions: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (node, version) in running_versions(view) {
        versions.entry(version).or_default().push(node);
    }
    if versions.len() < 2 {
        return None;
    }
    let groups =
        versions.iter().map(|(version, nodes)| format!("{version} on {}", node_list(nodes)));
    let draft =
        Draft::new(Problem::VersionMismatch, CLUSTER, groups.collect::<Vec<_>>().join("; "));
    let numbers = || versions.keys().filter_map(|version| major_and_minor(version));
    let is_too_far = numbers().min().zip(numbers().max()).is_some_and(|(oldest, newest)| {
        oldest.0 == newest.0 && newest.1 - oldest.1 > MINOR_VERSIONS_APART_MAX
    });
    Some(match is_too_far {
        true => draft
            .severity(Severity::Warning)
            .advice("upgrade the oldest nodes first, by one minor version at a time"),
        false => draft.advice("finish the upgrade, one node at a time"),
    })
}

fn major_and_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
