//! Tests plans with the checker on random clusters, with exhaustive search on small ones, and in
//! operator scenarios.
//!
//! Every random cluster has a seed; a failure names it. `CORACLE_SEED=17` runs only that one.

mod examples;
mod exhaustive;
mod mutants;
mod random;
mod regions;
mod worlds;

use super::check::check;
use super::*;
