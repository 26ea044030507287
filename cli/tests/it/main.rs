//! Lists the modules of this crate's single integration test binary.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod access;
mod cert;
mod chart;
mod deploy;
mod e2e;
mod help;
mod offline;
mod rendering;
mod upgrade;
mod workspace;
