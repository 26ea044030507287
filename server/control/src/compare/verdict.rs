//! Decides from the replicas' hashes which of them differ.

use coracle_proto::peer::ReplicaHashes;
use coracle_proto::v1::{self, ReplicaVerdict};
use coracle_server_planner::record_set::is_voter;

/// A replica with its hashes, or the reason why it has none.
pub(super) type Answer<'a> = (&'a v1::Replica, Result<ReplicaHashes, String>);

/// Returns a verdict for each answer, in order. A replica differs only if at least two others
/// agree, and no other set of equal replicas is as large. Voters count first: read replicas may all
/// be copies of one wrong leader.
pub(super) fn judge(answers: &[Answer<'_>]) -> Vec<v1::ComparedReplica> {
    let hashed: Vec<(bool, &ReplicaHashes)> = answers
        .iter()
        .filter_map(|(replica, hashes)| Some((is_voter(replica), hashes.as_ref().ok()?)))
        .collect();
    let support = |hashes: &ReplicaHashes| {
        let equal = hashed.iter().filter(|(_, other)| *other == hashes);
        (equal.clone().filter(|(votes, _)| *votes).count(), equal.count())
    };
    let best = hashed.iter().map(|(_, hashes)| *hashes).max_by_key(|hashes| support(hashes));
    let is_clear = best.is_some_and(|best| {
        support(best).1 >= 2
            && hashed.iter().all(|(_, other)| *other == best || support(other) < support(best))
    });
    let mut judged = Vec::new();
    for (replica, hashes) in answers {
        let mut compared =
            v1::ComparedReplica { replica: replica.id, node: replica.node, ..Default::default() };
        match (hashes, best) {
            (Err(why), _) => compared.message.clone_from(why),
            (Ok(hashes), Some(best)) if hashed.len() > 1 => {
                let differing = hashes.slices.iter().zip(&best.slices).filter(|(a, b)| a != b);
                (compared.keys, compared.slices_differing) =
                    (hashes.keys, differing.count() as u32);
                compared.set_verdict(match (is_clear, hashes == best) {
                    (true, true) => ReplicaVerdict::Equal,
                    (true, false) => ReplicaVerdict::Differs,
                    (false, _) => ReplicaVerdict::Disputed,
                });
            }
            (Ok(_), _) => compared.message = "there is no other replica to compare with".to_owned(),
        }
        judged.push(compared);
    }
    judged
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges one replica for each letter: capitals vote, and `-` does not answer.
    fn verdicts(states: &str) -> String {
        let replica = |state: u8| {
            let is_learner = state.is_ascii_lowercase();
            let role = if is_learner { v1::ReplicaRole::Learner } else { v1::ReplicaRole::Voter };
            v1::Replica { role: role.into(), ..Default::default() }
        };
        let hashes = |state: u8| match state.to_ascii_uppercase() {
            b'-' => Err("down".to_owned()),
            state => Ok(ReplicaHashes { slices: vec![0, state.into()], keys: 1 }),
        };
        let replicas: Vec<v1::Replica> = states.bytes().map(replica).collect();
        let answers: Vec<Answer<'_>> = replicas.iter().zip(states.bytes().map(hashes)).collect();
        let sign = |compared: &v1::ComparedReplica| match compared.verdict() {
            ReplicaVerdict::Unspecified => '-',
            ReplicaVerdict::Equal => '=',
            ReplicaVerdict::Differs => '!',
            ReplicaVerdict::Disputed => '?',
        };
        judge(&answers).iter().map(sign).collect()
    }

    #[test]
    fn a_replica_differs_only_from_two_that_agree() {
        for (states, expected) in [
            ("AAA", "==="),
            ("AA-", "==-"),
            ("A--", "---"),
            ("ABA", "=!="),
            ("AB-", "??-"),
            ("ABC", "???"),
            ("ABa", "=!="),
            ("AABB-", "????-"),
            ("AABbb", "==!!!"),
        ] {
            assert_eq!(verdicts(states), expected, "{states}");
        }
    }
}
