//! Stands for the target that a package needs. See `Cargo.toml`.

fn main() {}
