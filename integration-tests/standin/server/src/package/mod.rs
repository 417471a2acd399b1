//! The simulated server's package: what its zip holds and how a binary knows its version.
//!
//! Everything here is made by us and only behaves like the vendor's package. [`Builder`] creates zips and installed
//! trees of a [`Release`] from one compiled binary, to which [`trailer`] adds the version; [`license`] is the licence
//! file; [`unzip`] serves hosts that lack that tool. The scripts of `clusterDemo` are in `scripts/`.

mod build;
mod files;
mod library;
pub mod license;
mod release;
pub mod trailer;
pub mod unzip;

pub use build::{Builder, Error, write_executable};
pub use files::{BESIDE_SERVER, CLUSTER_SCRIPTS, Content, PROGRAM, PackageFile, calendar, files};
pub use library::shared_library;
pub use license::License;
pub use release::Release;
