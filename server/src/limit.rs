//! Enforces limits.
