//! Packages: the vendor's file names, and how far each one is on its way to the hosts.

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
    /// As it stands in file names.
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

/// Reads a package's name; none if it is no such name. Whatever has one is a plain file name: it leads
/// nowhere.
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

/// Reads the name of a download. Browsers and file managers add to it, as in `… (1).zip` or `… - 副本.ZIP`. An addition
/// with a word of its own may name another build, and is not guessed at.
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
    There,
    /// So much of it is there.
    Coming {
        /// How many bytes are there.
        bytes: u64,
    },
    /// It does not come before a person has mended something.
    Stuck {
        /// What, in a person's words.
        why: String,
    },
    /// It is for another kind of processor.
    OtherPlatform,
    /// The host runs this version, a newer one or another build.
    NotNeeded,
    /// Nobody has said yet.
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
    /// How far it is.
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
    /// Its number.
    pub id: u64,
    /// Bytes that it has; none if it did not answer.
    pub bytes: Option<u64>,
    /// Why it does not have all of it; empty if it has, or is just fetching it.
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
    /// How far it is.
    #[serde(flatten)]
    pub arrival: TransferState,
}
