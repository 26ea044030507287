//! Lists the benchmark modules in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

pub mod failure;
pub mod metrics;
pub mod process;
pub mod cluster;
pub mod schedule;
pub mod tally;
pub mod report;
pub mod results;
pub mod page;
pub mod workload;
pub mod answer_check;
pub mod peer;
pub mod binding;
pub mod load;
pub mod rounds;
pub mod idle;
pub mod overload;
pub mod loads;
pub mod scale;
pub mod backup;
pub mod clients;
pub mod watch;
pub mod versus;
pub mod report_run;
