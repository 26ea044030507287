//! Verifies JWTs.
