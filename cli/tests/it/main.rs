//! Lists the modules of this crate's single integration test binary.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod access;
mod cert;
mod chart;
mod deploy;
mod e2e;
#[allow(dead_code, reason = "the tests of `commands` use the rest")]
#[path = "../../commands/tests/it/golden.rs"]
mod golden;
mod offline;
mod upgrade;
