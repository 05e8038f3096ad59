//! Injects known bugs (mutants) into a copy of the product to check that the simulator finds each
//! of them.
//!
//! A mutant is a patch in `tools/mutants`, which [`patch`] reads and applies. [`build`] maintains
//! and compiles the copy, using [`switch`] to combine as many mutants as possible in one build.
//! [`trial`] runs the simulator or tests against the build, and [`report`] formats the results.

pub mod build;
pub mod patch;
pub mod report;
pub mod switch;
pub mod trial;
