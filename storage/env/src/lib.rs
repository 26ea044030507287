//! Provides the env for files and threads, with real, faulty and virtual implementations, and the
//! failpoints and mutants that tests switch on. It must not know RocksDB, Raft or the network.

pub mod failpoint;
pub mod exec;
pub mod fs;
pub mod mutant;
mod replica;
pub mod testing;

pub use exec::{Exec, Job, RealExec, Task, Wake};
pub use failpoint::Failpoint;
pub use fs::{File, Fs, OpenMode, RealFs, Space};
pub use mutant::Mutant;
pub use replica::ReplicaId;
