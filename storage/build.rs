//! Checks what `./x setup` has compiled. The RocksDB power-loss tests are built only with its
//! fault-injection environment, and a release never links its unoptimized RocksDB.

use std::ffi::OsString;

fn main() {
    let unoptimized = variable("CORACLE_UNOPTIMIZED_ROCKSDB_DIR");
    let is_release = std::env::var("OPT_LEVEL").is_ok_and(|level| level == "3");
    if is_release && unoptimized.is_some() && unoptimized == variable("ROCKSDB_LIB_DIR") {
        println!("cargo::error=the RocksDB of ./x setup is not optimized: build with ./x release");
    }
    println!("cargo::rustc-check-cfg=cfg(fault_env)");
    let Some(dir) = variable("CORACLE_FAULT_ENV_DIR") else { return };
    println!("cargo::rustc-cfg=fault_env");
    println!("cargo::rustc-link-search=native={}", dir.display());
    println!("cargo::rustc-link-lib=static=coracle_fault_env");
}

/// Returns an environment variable unless it is empty, and reruns this script when it changes.
fn variable(name: &str) -> Option<OsString> {
    println!("cargo::rerun-if-env-changed={name}");
    std::env::var_os(name).filter(|value| !value.is_empty())
}
