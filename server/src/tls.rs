//! Encrypts connections.
