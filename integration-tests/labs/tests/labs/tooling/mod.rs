//! The lab itself, the benchmarks and the trial.

pub(crate) mod bench;
pub(crate) mod lab;
pub(crate) mod scale;
pub(crate) mod trial;
