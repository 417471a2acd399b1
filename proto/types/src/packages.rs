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

/// Parses a package's file name; `None` if it is not one. A name that parses is a plain file name,
/// so it allows no path traversal.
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

/// Parses the name of a download. Browsers and file managers add suffixes, as in `… (1).zip` or `…
/// - 副本.ZIP`. A suffix with any other word may name another build, and is rejected.
pub fn parse_download_name(name: &str) -> Option<(Platform, DdbVersion)> {
    parse_name(&without_download_suffix(name)?)
}

fn without_download_suffix(name: &str) -> Option<String> {
    let (stem, _) = name.rsplit_once('.').filter(|(_, end)| end.eq_ignore_ascii_case("zip"))?;
    let (stem, suffix) = stem.split_once([' ', '(', '（']).unwrap_or((stem, ""));
    let suffix = suffix.to_ascii_lowercase().replace("copy", "");
    (!suffix.contains(|it: char| it.is_ascii_alphabetic())).then(|| format!("{stem}.zip"))
}

/// What the name of a plugin archive says: `arrow-Linux-X86-3.00.2-3.00.2.1-JIT.zip` has the
/// plugin, the platform, the server's release, the plugin's own version, and perhaps the server's
/// build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginArchiveName {
    /// The file name: a plain one, which allows no path traversal.
    pub file: String,
    pub plugin: String,
    pub platform: Platform,
    /// The release and build of the server that it is for.
    pub server: DdbVersion,
    /// The plugin's own version.
    pub numbers: Vec<u16>,
}

impl PluginArchiveName {
    pub fn parse(file: &str) -> Option<Self> {
        let parts: Vec<&str> = file.strip_suffix(".zip")?.split('-').collect();
        let ([plugin, "Linux", platform, release, version], build) = parts.split_first_chunk()?
        else {
            return None;
        };

        let platform = match *platform {
            "X86" => Platform::Linux64,
            "ARM64" => Platform::Arm64,
            _ => return None,
        };
        let server = match build {
            [] => (*release).to_owned(),
            [build @ ("JIT" | "ABI")] => format!("{release}_{build}"),
            _ => return None,
        };

        let parse_numbers = |text: &str| -> Option<Vec<u16>> {
            let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
            text.split('.').map(|part| part.parse().ok().filter(|_| is_digits(part))).collect()
        };
        let is_word = plugin.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_word || !(1..=64).contains(&plugin.len()) || parse_numbers(release)?.len() != 3 {
            return None;
        }

        Some(Self {
            file: file.to_owned(),
            plugin: (*plugin).to_owned(),
            platform,
            server: server.parse().ok()?,
            numbers: parse_numbers(version).filter(|numbers| (3..=5).contains(&numbers.len()))?,
        })
    }

    /// Parses the name of a download, as [`parse_download_name`] does.
    pub fn parse_download(name: &str) -> Option<Self> {
        Self::parse(&without_download_suffix(name)?)
    }

    /// Whether a server of this version can load it.
    pub fn fits(&self, platform: Platform, server: &DdbVersion) -> bool {
        self.platform == platform
            && self.server.release() == server.release()
            && self.server.has_same_variant(server)
    }

    /// The name of an archive that fits, with `…` for the plugin's own version.
    pub fn pattern(plugin: &str, platform: Platform, server: &DdbVersion) -> String {
        let cpu = if platform == Platform::Arm64 { "ARM64" } else { "X86" };
        let [major, minor, release] = server.release();
        let build = server.variant();
        let build = if build.is_empty() { String::new() } else { format!("-{build}") };
        format!("{plugin}-Linux-{cpu}-{major}.{minor:02}.{release}-…{build}.zip")
    }
}

/// Whether a directory may hold the plugin that a node reports by this name, as `amdQuote401` holds
/// `amdQuote`.
pub fn is_plugin_dir(dir: &str, name: &str) -> bool {
    dir.get(..name.len()).is_some_and(|it| it.eq_ignore_ascii_case(name))
}

/// Parses the name of anything that can be added: a package, or a plugin archive.
pub fn parse_added_name(name: &str) -> Option<(Platform, DdbVersion)> {
    parse_name(name).or_else(|| PluginArchiveName::parse(name).map(|it| (it.platform, it.server)))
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
    /// The host runs a newer version, or another build.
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
    pub transfer_state: TransferState,
}

/// A package that was added, as `grayfin package list` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageInfo {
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
    /// No cluster runs it, could be upgraded to it, or needs it for its way back.
    #[serde(default)]
    pub unused: bool,
    /// The clusters whose rollback would need it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rollback_for: Vec<ClusterId>,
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
    pub transfer_state: TransferState,
}
