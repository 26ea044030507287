//! Detects whether `./x setup` has compiled RocksDB's fault-injection environment. The RocksDB
//! power-loss tests are built only if it has.

fn main() {
    println!("cargo:rustc-check-cfg=cfg(fault_env)");
    println!("cargo:rerun-if-env-changed=CORACLE_FAULT_ENV_DIR");
    let dir = std::env::var_os("CORACLE_FAULT_ENV_DIR").filter(|dir| !dir.is_empty());
    let Some(dir) = dir else { return };
    println!("cargo:rustc-cfg=fault_env");
    println!("cargo:rustc-link-search=native={}", dir.display());
    println!("cargo:rustc-link-lib=static=coracle_fault_env");
}
