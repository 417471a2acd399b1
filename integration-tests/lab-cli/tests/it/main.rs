//! The lab's parts, and the package's scripts.

mod machine;
mod package_scripts;
mod trials;
