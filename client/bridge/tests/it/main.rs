//! Tests the bridge as the two modules use it, against the in-memory cluster and local listeners.
//! Real forks need `unsafe`, so the Python package tests them.

mod harness;
mod calls;
mod settings;
mod lifecycle;
