//! What both command lines share: prompts, wrapping, and reading what people type.

pub mod command_line;
pub mod input;
