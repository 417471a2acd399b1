//! Packages: the vendor's file names, and the progress of their distribution to the hosts.

use serde::{Deserialize, Serialize};

use crate::{ClusterId, DdbVersion, HostId};

/// What a package runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platform {
    /// `Linux64`: x86.
    Linux64,
    /// `ARM64`.
    Arm64,
}

impl Platform {
    /// The spelling in file names.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Linux64 => "Linux64",
            Self::Arm64 => "ARM64",
        }
    }
}

/// The name of the package of a version.
pub fn file_name(version: &DdbVersion, platform: Platform) -> String {
    format!("DolphinDB_{}_V{version}.zip", platform.name())
}

/// Parses a package's file name; `None` if it is not one. A name that parses is a plain file name, so it allows no path
/// traversal.
pub fn parse_name(name: &str) -> Option<(Platform, DdbVersion)> {
    let rest = name.strip_prefix("DolphinDB_")?.strip_suffix(".zip")?;
    let (platform, version) = rest.split_once("_V")?;
    let platform = match platform {
        "Linux64" => Platform::Linux64,
        "ARM64" => Platform::Arm64,
        _ => return None,
    };
    Some((platform, version.parse().ok()?))
}

/// Parses the name of a download. Browsers and file managers add suffixes, as in `… (1).zip` or `… - 副本.ZIP`. A suffix
/// with any other word may name another build, and is rejected.
pub fn parse_download_name(name: &str) -> Option<(Platform, DdbVersion)> {
    let (stem, _) = name.rsplit_once('.').filter(|(_, end)| end.eq_ignore_ascii_case("zip"))?;
    let (stem, added) = stem.split_once([' ', '(', '（']).unwrap_or((stem, ""));
    if added.to_ascii_lowercase().replace("copy", "").contains(|it: char| it.is_ascii_alphabetic())
    {
        return None;
    }
    parse_name(&format!("{stem}.zip"))
}

/// The state of a package's download to a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "arrival")]
pub enum TransferState {
    /// A file of this name and size is there.
    #[serde(rename = "there")]
    Present,
    /// The download is in progress.
    #[serde(rename = "coming")]
    InTransit {
        /// The bytes received so far.
        bytes: u64,
    },
    /// The download is stuck until an operator fixes something.
    Stuck {
        /// A human-readable reason.
        why: String,
    },
    /// The package is for another CPU architecture.
    OtherPlatform,
    /// The host runs this version, a newer one or another build.
    NotNeeded,
    /// No status has been reported yet.
    #[serde(other)]
    Unknown,
}

/// A host agent's download status for one package and cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageTransfer {
    /// The installation's cluster.
    pub cluster: ClusterId,
    /// The package.
    pub file: String,
    /// The state of the download.
    #[serde(flatten)]
    pub arrival: TransferState,
}

/// A package that was added, as `grayfin package list` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageLine {
    /// File name.
    pub file: String,
    /// The version that the name claims.
    pub version: DdbVersion,
    /// Size in bytes.
    pub bytes: u64,
    /// SHA-256 in hex.
    pub sha256: String,
    /// Who added it.
    pub by: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
    /// Each coordinator.
    pub coordinators: Vec<CoordinatorCopy>,
    /// Each host, once for each of its clusters.
    pub hosts: Vec<HostCopy>,
}

/// A coordinator's copy of a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorCopy {
    /// The coordinator's id.
    pub id: u64,
    /// Bytes that it has; none if it did not answer.
    pub bytes: Option<u64>,
    /// Why its copy is incomplete; empty if it is complete or being fetched.
    pub why: String,
}

/// A host's copy of a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCopy {
    pub host: HostId,
    /// The installation's cluster.
    pub cluster: ClusterId,
    /// Its host agent is connected.
    pub connected: bool,
    /// The state of the download.
    #[serde(flatten)]
    pub arrival: TransferState,
}
