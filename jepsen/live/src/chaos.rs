//! Runs all workloads concurrently against real processes, injects faults through Linux, and checks
//! the histories. `run` runs a campaign, `replay` rechecks its histories, and `table` writes the
//! failover page.
//!
//! Everything runs in private namespaces, so faults do not affect the rest of the machine, and the
//! kernel cleans up when the last process in them exits.
//!
//! `run` needs root, and installs Debian's `iproute2`, `iptables` and `libfaketime`. Each node has
//! its own network namespace on one bridge, and a small loop-mounted ext4 file system. `run_cases`
//! tests persistent problems instead of transient faults, and `doctor` their diagnosis.

mod shell;
mod tools;
mod guard;
mod net;
mod names;
mod disk;
mod clock;
mod testbed;
mod probes;
mod fault;
pub(crate) mod workloads;
mod load;
mod journal;
mod injection;
mod test_run;
mod run;
mod table;
mod cases;
pub mod doctor;

pub use cases::{CaseOptions, Suite, run_cases};
pub(crate) use disk::Disk;
pub use run::{Options, run};
pub use table::{TableOptions, table};
pub(crate) use tools::enter_for_disks;
pub use workloads::replay;
