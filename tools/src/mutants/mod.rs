//! Injects known bugs (mutants) into a copy of the product to check that the simulator or a test
//! finds each of them.
//!
//! A mutant is a [`patch`] in `tools/mutants` that names its [`killer`]. [`build`] maintains the
//! copy, [`switch`] combines all mutants in its sources, and [`programs`] compiles it. [`search`]
//! picks the seeds or tests, [`trial`] runs them, and [`report`] formats the results.

pub mod build;
pub mod killer;
pub mod patch;
pub mod programs;
pub mod report;
pub mod search;
pub mod switch;
pub mod trial;
