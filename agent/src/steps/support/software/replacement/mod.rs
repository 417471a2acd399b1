//! Replaces one tree of files by another: the list of operations, and how they are done and undone.

pub(in crate::steps) mod operations;
pub(in crate::steps) mod plan;

#[cfg(test)]
mod tests;
