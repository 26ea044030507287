//! Holds what a comparison of replicas, or an operator, has said about a replica. The marks live in
//! memory; the controller records and repeats them.

use super::Group;

/// How a replica's keys compare with those of its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Agreement {
    /// No difference is known.
    #[default]
    Equal,
    /// The replicas differ, and it is unknown which one is wrong.
    Disputed,
    /// It differs from two others, and therefore gives up leading and serving reads.
    Differs,
}

/// The marks of one replica.
#[derive(Default)]
pub(super) struct ReplicaMarks {
    agreement: Agreement,
    pub(super) awaits_rebuild: bool,
}

impl Group {
    /// Returns the result of the latest comparison.
    pub fn agreement(&self) -> Agreement {
        self.marks.lock().agreement
    }

    /// Sets the result of the latest comparison.
    pub fn set_agreement(&self, agreement: Agreement) {
        self.marks.lock().agreement = agreement;
    }

    /// Returns whether the replica differs, and leaves its reads to the leader.
    pub fn defers_reads(&self) -> bool {
        !self.leads() && self.agreement() == Agreement::Differs
    }

    /// Makes the replica count as damaged until it stops.
    pub fn mark_for_rebuild(&self) {
        self.marks.lock().awaits_rebuild = true;
    }

    /// Returns whether the state is damaged or differs, so that the replica should neither lead nor
    /// be copied. It still votes, because its log is intact.
    pub fn is_suspect(&self) -> bool {
        self.is_damaged() || self.agreement() == Agreement::Differs
    }
}
