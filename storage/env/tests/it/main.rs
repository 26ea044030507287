//! Tests the real and the faulty file system.

mod fs_faulty;
mod fs_real;
