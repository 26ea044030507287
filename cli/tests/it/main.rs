//! Lists the modules of this crate's single integration test binary.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod deploy;
mod e2e;
mod help;
mod lone;
mod pictures;
mod upgrade;
mod workspace;
