//! Holds what a client does differently if its cluster spans regions.
//!
//! The shard map names the longest round trip between two nodes. A default timeout grows by a
//! number of these, and one that the user has set does not.

use std::time::Duration;

/// The longest round trip that a node accepts as its setting.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);

/// Round trips by which a leader's lease grows.
pub(crate) const ROUND_TRIPS_PER_LEASE: u32 = 6;

/// The variable that names the default region.
const REGION_VARIABLE: &str = "CORACLE_REGION";

/// The client's region, and the round trips by which its timeouts grow.
#[derive(Clone, Debug, Default)]
pub(crate) struct Distance {
    pub(crate) region: Option<String>,
    pub(crate) operation_round_trips: u32,
    pub(crate) attempt_round_trips: u32,
}

impl Distance {
    /// Returns the defaults. A call lasts ten leases, and an attempt more than the three round
    /// trips of a forwarded write.
    pub(crate) fn from_environment() -> Distance {
        Distance {
            region: std::env::var(REGION_VARIABLE).ok().filter(|region| !region.is_empty()),
            operation_round_trips: 10 * ROUND_TRIPS_PER_LEASE,
            attempt_round_trips: ROUND_TRIPS_PER_LEASE,
        }
    }
}
