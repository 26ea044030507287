//! Lists the integration test modules.

mod encryption;
mod log_calls;
mod log_crash;
mod log_damage;
mod log_failure;
mod log_format;
mod log_cleaner;
mod log_harness;
mod log_old_segments;
mod state_change_log;
mod state_checkpoint;
mod state_compactions;
mod state_dead_runs;
mod state_engine;
mod state_export;
mod state_filter;
mod state_model;
#[cfg(fault_env)]
mod state_power;
mod state_harness;
mod state_row_cache;
mod state_sweep;
mod state_versions;

#[cfg(not(fault_env))]
#[test]
fn state_power() {
    panic!("the tests of power cuts need RocksDB's private headers: run `./x setup` first");
}
