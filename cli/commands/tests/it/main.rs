//! Compares the help and the output of commands with golden files, and parses the manual's
//! commands.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod golden;
mod help;
mod manual;
mod rendering;
