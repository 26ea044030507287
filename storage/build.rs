//! Compiles the C++ of encrypted stores. Also adapts the crate to the RocksDB that `./x` has chosen:
//! it reads the library's version, and compiles the fault injection of the power cut tests, which
//! are left out without it.
#![allow(clippy::disallowed_methods, reason = "a build script is not part of a node")]

use std::path::{Path, PathBuf};
use std::{env, fs};

const ENCRYPTED_ENV: &str = "src/state/encrypted_env.cc";
const FAULT_ENV: &str = "tests/fault_env.cc";

fn main() {
    println!("cargo::rustc-check-cfg=cfg(fault_env)");
    compile_encrypted_env();
    if let Some(version) = folder("ROCKSDB_INCLUDE_DIR").and_then(|include| version(&include)) {
        println!("cargo::rustc-env=CORACLE_ROCKSDB_VERSION={version}");
    }
    if let Some(source) = folder("CORACLE_ROCKSDB_SOURCE") {
        compile_fault_env(&source);
    }
}

fn folder(variable: &str) -> Option<PathBuf> {
    println!("cargo::rerun-if-env-changed={variable}");
    env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn version(include: &Path) -> Option<String> {
    let header = fs::read_to_string(include.join("rocksdb/version.h")).ok()?;
    let part = |name| {
        let prefix = format!("#define ROCKSDB_{name} ");
        header.lines().find_map(|line| line.strip_prefix(&prefix))
    };
    Some([part("MAJOR")?, part("MINOR")?, part("PATCH")?].join("."))
}

/// Uses the headers that the binding has used, whether it built RocksDB or was given one.
fn compile_encrypted_env() {
    println!("cargo::rerun-if-changed={ENCRYPTED_ENV}");
    let mut build = cc::Build::new();
    // The binding links the C++ library.
    build.cpp(true).cpp_link_stdlib(None).std("c++20").warnings(false).define("NDEBUG", None);
    // The binding's own build has no type information, to which our subclasses would refer.
    build.flag("-fno-rtti").includes(env::var_os("DEP_ROCKSDB_INCLUDE"));
    build.file(ENCRYPTED_ENV).compile("coracle_encrypted_env");
}

/// `source` must be of the library's version, because its private headers lay out shared classes.
fn compile_fault_env(source: &Path) {
    println!("cargo::rerun-if-changed={FAULT_ENV}");
    println!("cargo::rustc-cfg=fault_env");
    let mut build = cc::Build::new();
    for name in ["NDEBUG", "OS_LINUX", "ROCKSDB_PLATFORM_POSIX", "ROCKSDB_LIB_IO_POSIX"] {
        build.define(name, None);
    }
    build.cpp(true).std("c++20").warnings(false).flags(["-include", "cstdint"]);
    build.include(source).include(source.join("include"));
    build.file(FAULT_ENV).compile("coracle_fault_env");
}
