//! Replaces one tree of files by another: the list of operations, and how they are done and undone.

pub(super) mod operations;
pub(super) mod plan;

#[cfg(test)]
mod tests;
