//! OVERVIEW

pub(crate) mod membership;
pub(crate) mod reshape;
