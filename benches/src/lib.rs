//! Lists the benchmark modules in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

pub mod failure;
pub mod metrics;
pub mod process;
pub mod cluster;
pub mod secured;
pub mod schedule;
pub mod tally;
pub mod report;
pub mod chart;
pub mod workload;
pub mod answer_check;
pub mod peer;
pub mod binding;
pub mod load;
pub mod limit;
pub mod stages;
pub mod micro;
pub mod testbed;
pub mod results;
pub mod section;
pub mod rounds;
pub mod suite;
pub mod overload;
pub mod grow;
pub mod versus;
pub mod put_cost;
pub mod security;
mod interference;
pub mod tenants;
pub mod backup;
pub mod clients;
pub mod aims;
pub mod page;
pub mod report_run;
pub mod watch;
pub mod baseline;
