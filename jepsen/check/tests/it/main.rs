//! Tests the checkers against good and bad histories.

mod feed_checkers;
mod witness;
mod search;
mod history_files;
