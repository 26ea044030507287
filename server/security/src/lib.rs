//! Decides who a caller is, what it may do and how fast, and records it in the audit log. It must
//! not know how requests are served.

pub mod tls;
pub mod audit;
pub mod limit;
pub mod jwt;
pub mod access;
