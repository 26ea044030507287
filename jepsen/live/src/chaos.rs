//! Runs all workloads concurrently against real processes, injects faults through Linux, and checks
//! the histories. `run` runs a campaign, `replay` rechecks its histories, and `table` prints its
//! table of failovers.
//!
//! `run` needs root, and installs Debian's `iproute2` and `iptables`. Each node has its own network
//! namespace on one bridge, and a small loop-mounted ext4 file system. Only with the fault `clock`
//! do the nodes run under libfaketime. `run_cases` tests persistent problems instead of transient
//! faults, and `doctor` their diagnosis.

mod guard;
mod names;
mod target;
mod health;
mod probes;
mod fault;
pub(crate) mod workloads;
mod load;
mod journal;
mod injection;
mod test_run;
mod run;
mod table;
mod isolation;
mod cases;
pub mod doctor;

pub use cases::{CaseOptions, Suite, run_cases};
pub use run::{Options, run};
pub use table::{TableOptions, table};
pub use workloads::replay;
