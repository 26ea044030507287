//! Words the advice for an empty node that a cluster claims. Its log, its probes, its errors and
//! all commands use these words, so none of them advises `init`.

use std::fmt;

use coracle_proto::v1;

/// The state of a claimed node, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimAdvice {
    /// What has happened.
    pub evidence: String,
    /// The next step, without `command`.
    pub advice: String,
    /// The command that admits the node; empty if the node asks by itself.
    pub command: String,
}

impl ClaimAdvice {
    /// Words the advice for a claim.
    pub fn of(claim: &v1::Claim) -> ClaimAdvice {
        let v1::Claim { cluster_id, member_address, peer_address, is_joining } = claim;
        let node = format!("the node at {peer_address} is empty");
        match is_joining {
            true => ClaimAdvice {
                evidence: format!("{node}, has found a cluster, {cluster_id}, and waits to join"),
                advice: format!(
                    "if it does not join, see its log and coracle doctor --endpoints \
                     {member_address}"
                ),
                command: String::new(),
            },
            false => ClaimAdvice {
                evidence: format!(
                    "{node}; cluster {cluster_id} dials it, but its seeds do not lead there"
                ),
                advice: "start it with its old data directory, or add it as a new node".to_owned(),
                command: format!("coracle node add {peer_address} --endpoints {member_address}"),
            },
        }
    }

    /// Returns the advice with its command.
    pub fn next(&self) -> String {
        match self.command.as_str() {
            "" => self.advice.clone(),
            command => format!("{}: {command}", self.advice),
        }
    }
}

impl fmt::Display for ClaimAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.evidence, self.next())
    }
}
