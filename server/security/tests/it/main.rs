//! Tests the verification of JWTs and the fetching of their keys.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

mod jwt_fetch;
mod jwt_harness;
mod jwt_verify;
