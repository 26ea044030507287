//! Defines the keys that a scan of an index selects. The nodes check values and bounds.

use coracle_client::scan::Scan;
use coracle_client::{FieldValue, Keyspace};

use crate::failure::Failure;
use crate::settings::set;

/// A query of an index. Each bound applies to the field after those of `equal`.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The index's name.
    pub index: String,
    /// The values of the first fields.
    pub equal: Vec<FieldValue>,
    /// Exclusive lower bound.
    pub gt: Option<FieldValue>,
    /// Inclusive lower bound.
    pub gte: Option<FieldValue>,
    /// Exclusive upper bound.
    pub lt: Option<FieldValue>,
    /// Inclusive upper bound.
    pub lte: Option<FieldValue>,
    /// Whether it selects the keys that the index leaves out. It then has no values or bounds.
    pub left_out: bool,
}

impl Query {
    /// Refuses two bounds on one side, of which the Rust client would keep only the later.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let names = match self {
            Query { gt: Some(_), gte: Some(_), .. } => "gt and gte",
            Query { lt: Some(_), lte: Some(_), .. } => "lt and lte",
            _ => return Ok(()),
        };
        Err(Failure::invalid(format!("{names} exclude each other: give one")))
    }

    pub(crate) fn scan(self, keyspace: &Keyspace) -> Scan {
        let index = keyspace.index(self.index);
        let scan = if self.left_out { index.left_out() } else { index.scan(self.equal) };
        let scan = set(set(scan, self.gt, Scan::gt), self.gte, Scan::gte);
        set(set(scan, self.lt, Scan::lt), self.lte, Scan::lte)
    }
}
