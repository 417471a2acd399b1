//! DolphinDB packages: found, read through, checked and unpacked.
//!
//! # How a package's version is known
//! No documented way makes the vendor's binary tell its version without starting a node, so until
//! `join` the version is *claimed* by the file name. What the package itself shows can refute that:
//!
//! - most plugins in it name their version, and the first three numbers of it must be the
//!   server's, or the server would refuse to load it: another release in any of them refutes the claim;
//! - the binary is searched for texts that look like a version. If the claimed one is absent, while all
//!   plugins agree on one other version of four numbers that is there, the claim is refuted; each of these
//!   alone proves nothing.
//!
//! Nothing here proves the claim: that is done by `join`, where every node is asked.

mod arriving;
mod unpacked;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufRead as _, Read, Seek},
    path::{Component, Path, PathBuf},
};

use grayfin_proto::documents;
use grayfin_types::{
    Code, DdbVersion,
    packages::{Platform, file_name, parse_name},
};
use serde::Serialize;
use zip::ZipArchive;

use crate::{
    files::{self, BLOCK, Control, Disk, hash_file, open_file},
    process::launch::{c_library_in, leading_number, names_of},
};

pub use arriving::{Fetched, PackageToFetch, Part, Trouble};
pub use unpacked::{STAGE_PREFIX, Staged, Unpack, is_stage, own_folder, stage_place};

/// The top folder of every package.
pub const TOP: &str = "server";

/// The binary's name in every package; an installation may call it otherwise.
pub const BINARY: &str = "dolphindb";

/// Why a package cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It is not there.
    #[error(
        "no package `{file}` in `{}`: copy it there, or let the coordinator serve it",
        folder.display()
    )]
    Missing {
        /// Its name.
        file: String,
        /// Where it should be.
        folder: PathBuf,
    },
    /// It is damaged, hostile or no package of DolphinDB.
    #[error("the package `{}` is not usable: {why}", path.display())]
    Corrupt {
        /// The package's file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// What is inside is not what the name says.
    #[error("the package `{}` claims version {claimed}, but {evidence}", path.display())]
    WrongVersion {
        /// The package's file.
        path: PathBuf,
        /// What its name says.
        claimed: DdbVersion,
        /// What was found.
        evidence: String,
    },
    /// It is not the one that the plan names.
    #[error(
        "the package `{}` has SHA-256 {found}, but the plan says {expected}: copy the same file to every host",
        path.display()
    )]
    Differs {
        /// The package's file.
        path: PathBuf,
        /// What it has.
        found: String,
        /// What the plan says.
        expected: String,
    },
    /// A file could not be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
}

impl Error {
    /// Returns the code with a page of its own.
    pub fn code(&self) -> Code {
        match self {
            Self::Missing { .. } => Code::PackageMissing,
            Self::Corrupt { .. } => Code::PackageCorrupt,
            Self::WrongVersion { .. } => Code::PackageWrongVersion,
            Self::Differs { .. } => Code::PackageDiffers,
            Self::Files(e) if e.is_no_space() => Code::DiskTooSmall,
            Self::Files(files::Error::Stopped) => Code::Aborted,
            Self::Files(_) => Code::PackageCorrupt,
        }
    }
}

/// What packages this machine needs.
pub fn own_platform() -> Platform {
    if rustix::system::uname().machine().to_bytes() == b"aarch64" {
        Platform::Arm64
    } else {
        Platform::Linux64
    }
}

/// A package in a folder, known by its name alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageFile {
    /// Where it is.
    pub path: PathBuf,
    /// What its name claims.
    pub version: DdbVersion,
    /// What its name claims.
    pub platform: Platform,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// Lists the packages in a folder, oldest version first. Other files are passed over. A folder that is not there
/// has none: it is made with the first one that is fetched.
pub fn list(folder: &Path) -> Result<Vec<PackageFile>, Error> {
    let mut all = Vec::new();
    let at = |e: io::Error| files::Error::at("list", folder)(e);
    let entries = match fs::read_dir(folder) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(all),
        other => other.map_err(at)?,
    };
    for entry in entries {
        let entry = entry.map_err(at)?;
        let Some((platform, version)) = entry.file_name().to_str().and_then(parse_name) else {
            continue;
        };
        let path = entry.path();
        let metadata = match fs::metadata(&path) {
            // A link that leads nowhere is no package, and hides none.
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            found => found.map_err(files::Error::at("look at", &path))?,
        };
        if metadata.is_file() {
            all.push(PackageFile { path, version, platform, bytes: metadata.len() });
        }
    }
    all.sort_by(|a, b| a.version.cmp(&b.version));
    Ok(all)
}

/// Finds the package of a version for this machine.
pub fn find(folder: &Path, version: &DdbVersion) -> Result<PackageFile, Error> {
    let platform = own_platform();
    let file = file_name(version, platform);
    let path = folder.join(&file);
    match fs::metadata(&path) {
        Ok(metadata) if metadata.is_file() => {
            Ok(PackageFile { path, version: version.clone(), platform, bytes: metadata.len() })
        }
        Ok(_) => Err(Error::Corrupt { path, why: "it is not a regular file".to_owned() }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Err(Error::Missing { file, folder: folder.to_path_buf() })
        }
        Err(e) => Err(files::Error::at("look at", path)(e).into()),
    }
}

// ----
// Reading a package through without writing anything.

/// A real package has a few thousand entries.
const ENTRIES_MAX: usize = 200_000;
/// A real package is some hundred megabytes unpacked.
const UNPACKED_BYTES_MAX: u64 = 32 << 30;
/// A real package shrinks to a third; a bomb shrinks to a thousandth.
const RATIO_MAX: u64 = 100;
/// Below this many bytes the ratio says nothing: a few empty tables shrink very well.
const RATIO_FREE_BYTES: u64 = 64 << 20;
/// The longest path in a package.
const NAME_BYTES_MAX: usize = 1024;

/// What was found out about a package.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// SHA-256 of the file in hex.
    pub sha256: String,
    /// Bytes of all entries unpacked.
    pub unpacked_bytes: u64,
    /// Its plugins as `name version`; an unknown version is empty.
    pub plugins: Vec<(String, String)>,
}

/// What an entry is, once its name and kind are found harmless.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SafeEntry {
    /// Path below `server/`; empty for that folder itself.
    path: PathBuf,
    is_dir: bool,
    /// Permission bits, with set-uid and the like removed; none if the zip has none.
    mode: Option<u32>,
    bytes: u64,
}

/// Reads a package through: its SHA-256, every entry's name, kind and checksum, its size unpacked, and
/// what it shows about its version.
pub fn inspect(
    disk: &dyn Disk,
    path: &Path,
    claimed: &DdbVersion,
    control: &Control,
) -> Result<Inspection, Error> {
    let (sha256, bytes) = hash_file(disk, path, control)?;
    let mut archive = open_package(disk, path)?;
    let safe = check_entries(path, bytes, &mut archive)?;
    let mut hints = Hints::default();
    for (at, entry) in &safe {
        if entry.is_dir {
            continue;
        }
        let mut search = (entry.path == Path::new(BINARY)).then(Search::default);
        let (mut text, mut head) = (Vec::new(), Vec::new());
        let wants_text = entry.path.starts_with("plugins") && may_describe(&entry.path);
        read_entry(path, &mut archive, *at, entry, &mut |bytes| {
            if let Some(search) = &mut search {
                search.push(bytes);
                head.extend(bytes.iter().take(ELF_HEAD.saturating_sub(head.len())));
            }
            if wants_text && (text.len() as u64) < HEAD_BYTES {
                text.extend_from_slice(bytes);
            }
            Ok(control.advance(bytes.len() as u64)?)
        })?;
        if let Some(why) = for_another_processor(&head, own_platform()) {
            return Err(corrupt(path, why));
        }
        let plugin = Plugin::parse(&documents::decode(&text).text);
        hints.plugins.extend(plugin.map(Plugin::into_pair));
        if let Some(search) = search {
            hints.texts = search.finish();
        }
    }
    if let Some(evidence) = hints.against(claimed) {
        let (path, claimed) = (path.to_path_buf(), claimed.clone());
        return Err(Error::WrongVersion { path, claimed, evidence });
    }
    let unpacked_bytes = safe.values().map(|e| e.bytes).sum();
    Ok(Inspection { sha256, unpacked_bytes, plugins: hints.plugins })
}

/// A program names its processor in the last two of so many bytes.
const ELF_HEAD: usize = 20;

/// Says that a program with this beginning cannot run here, whatever its package is called.
fn for_another_processor(head: &[u8], own: Platform) -> Option<String> {
    let [0x7f, b'E', b'L', b'F', .., low, high] = *head.first_chunk::<ELF_HEAD>()? else {
        return None;
    };
    let name = |machine| match machine {
        62 => "x86-64",
        183 => "ARM64",
        258 => "LoongArch",
        _ => "other",
    };
    let needed = match own {
        Platform::Linux64 => 62,
        Platform::Arm64 => 183,
    };
    let found = u16::from_le_bytes([low, high]);
    (found != needed).then(|| {
        format!(
            "its program is for {} processors, and this host has {}: get the vendor's `{}` package, and do not rename it",
            name(found),
            name(needed),
            own.name()
        )
    })
}

/// Lists the paths below `server/` of all files in a package, from its directory alone.
pub fn list_names(disk: &dyn Disk, path: &Path) -> Result<BTreeSet<PathBuf>, Error> {
    let mut archive = open_package(disk, path)?;
    let bytes = fs::metadata(path).map_err(files::Error::at("look at", path))?.len();
    let safe = check_entries(path, bytes, &mut archive)?;
    Ok(safe.into_values().filter(|e| !e.is_dir).map(|e| e.path).collect())
}

/// Reads one file of a package, by its path below `server/`; none if there is none of at most `max` bytes.
pub fn read_file(
    disk: &dyn Disk,
    package: &Path,
    file: &str,
    max: u64,
) -> Result<Option<Vec<u8>>, Error> {
    let mut archive = open_package(disk, package)?;
    let mut entry = match archive.by_name(&format!("{TOP}/{file}")) {
        Ok(entry) => entry,
        Err(zip::result::ZipError::FileNotFound) => return Ok(None),
        Err(error) => return Err(corrupt(package, error.to_string())),
    };
    let mut bytes = Vec::new();
    let read = entry.by_ref().take(max + 1).read_to_end(&mut bytes);
    read.map_err(|error| corrupt(package, format!("`{file}` is damaged: {error}")))?;
    Ok((bytes.len() as u64 <= max).then_some(bytes))
}

fn open_package(disk: &dyn Disk, path: &Path) -> Result<ZipArchive<File>, Error> {
    let file = match disk.open_read(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let folder = path.parent().unwrap_or(path).to_path_buf();
            return Err(Error::Missing { file: name, folder });
        }
        Err(e) => return Err(files::Error::at("open", path)(e).into()),
    };
    ZipArchive::new(file).map_err(|e| corrupt(path, format!("it is not a readable zip: {e}")))
}

/// Checks names, kinds and sizes of all entries. Returns them by their number in the zip.
fn check_entries<R: Read + Seek>(
    path: &Path,
    package_bytes: u64,
    archive: &mut ZipArchive<R>,
) -> Result<BTreeMap<usize, SafeEntry>, Error> {
    if archive.len() > ENTRIES_MAX {
        return Err(corrupt(path, format!("it has more than {ENTRIES_MAX} entries")));
    }
    let mut safe: BTreeMap<usize, SafeEntry> = BTreeMap::new();
    let mut seen: BTreeMap<PathBuf, bool> = BTreeMap::new();
    let mut total = 0_u64;
    for at in 0..archive.len() {
        let raw = archive.by_index_raw(at).map_err(|e| corrupt(path, e.to_string()))?;
        let entry = check_entry(&raw).map_err(|why| corrupt(path, why))?;
        total = total.saturating_add(entry.bytes);
        let limit = package_bytes.saturating_mul(RATIO_MAX).saturating_add(RATIO_FREE_BYTES);
        if total > limit.min(UNPACKED_BYTES_MAX) {
            let why = format!("it would unpack to {total} bytes or more from {package_bytes}");
            return Err(corrupt(path, why));
        }
        match seen.insert(entry.path.clone(), entry.is_dir) {
            Some(true) if entry.is_dir => continue,
            None => {}
            Some(_) => {
                let name = entry.path.display().to_string();
                return Err(corrupt(path, format!("it has `{name}` twice")));
            }
        }
        safe.insert(at, entry);
    }
    for entry in safe.values() {
        // A file cannot be a folder for another one.
        let mut above = entry.path.ancestors().skip(1);
        if above.any(|folder| seen.get(folder) == Some(&false)) {
            let name = entry.path.display();
            return Err(corrupt(path, format!("`{name}` lies below a file")));
        }
    }
    if seen.get(Path::new(BINARY)) != Some(&false) {
        return Err(corrupt(path, format!("it has no `{TOP}/{BINARY}`")));
    }
    let overlap = archive.has_overlapping_files().map_err(|e| corrupt(path, e.to_string()))?;
    if overlap {
        return Err(corrupt(path, "its entries overlap".to_owned()));
    }
    Ok(safe)
}

fn check_entry<R: Read>(raw: &zip::read::ZipFile<'_, R>) -> Result<SafeEntry, String> {
    let shown: String = String::from_utf8_lossy(raw.name_raw()).chars().take(200).collect();
    let shown = shown.escape_default().to_string();
    if raw.encrypted() {
        return Err(format!("`{shown}` is encrypted"));
    }
    if raw.name_raw().len() > NAME_BYTES_MAX {
        return Err(format!("the name `{shown}…` is too long"));
    }
    let raw_name = raw.name_raw();
    let harmful =
        raw_name.first() == Some(&b'/') || raw_name.iter().any(|b| *b < 32 || *b == b'\\');
    let name = std::str::from_utf8(raw_name).map_err(|_| format!("`{shown}` is not UTF-8"))?;
    let path = raw.enclosed_name().filter(|_| !harmful && !name.contains(".."));
    let path = path.ok_or_else(|| format!("the name `{shown}` could lead out of the folder"))?;
    if !path.components().all(|c| matches!(c, Component::Normal(_))) {
        return Err(format!("the name `{shown}` is not plain"));
    }
    let kind = raw.unix_mode().map_or(0, |mode| mode & 0o170_000);
    let is_dir = raw.is_dir();
    let regular = matches!((kind, is_dir), (0, _) | (0o100_000, false) | (0o040_000, true));
    if raw.is_symlink() || !regular {
        return Err(format!("`{shown}` is neither a file nor a folder"));
    }
    let path = path.strip_prefix(TOP).map_err(|_| format!("`{shown}` is not below `{TOP}/`"))?;
    Ok(SafeEntry {
        path: path.to_path_buf(),
        is_dir,
        mode: raw.unix_mode().map(|mode| mode & 0o777).filter(|mode| *mode != 0),
        bytes: if is_dir { 0 } else { raw.size() },
    })
}

/// Reads an entry piece by piece; its checksum and its promised length are checked.
fn read_entry<R: Read + Seek>(
    path: &Path,
    archive: &mut ZipArchive<R>,
    at: usize,
    expected: &SafeEntry,
    take: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let name = expected.path.display().to_string();
    let damaged = |e: &dyn std::fmt::Display| corrupt(path, format!("`{name}` is damaged: {e}"));
    let mut file = archive.by_index(at).map_err(|e| damaged(&e))?;
    let mut buffer = vec![0; BLOCK];
    let mut length = 0_u64;
    loop {
        let count = file.read(&mut buffer).map_err(|e| damaged(&e))?;
        let Some(bytes) = buffer.get(..count).filter(|b| !b.is_empty()) else { break };
        length += bytes.len() as u64;
        if length > expected.bytes {
            return Err(damaged(&"it is longer than it says"));
        }
        take(bytes)?;
    }
    if length != expected.bytes {
        return Err(damaged(&"it is shorter than it says"));
    }
    Ok(())
}

fn corrupt(path: &Path, why: impl Into<String>) -> Error {
    Error::Corrupt { path: path.to_path_buf(), why: why.into() }
}

// ----
// What a package shows about its version.

/// More version-like texts than this in one binary say nothing.
const TEXTS_MAX: usize = 1000;

/// The longest text that can be a version: four numbers of four digits.
const TEXT_BYTES_MAX: usize = 19;

/// What was found in a package.
#[derive(Debug, Default)]
struct Hints {
    /// Plugins as `name version`; an unknown version is empty.
    plugins: Vec<(String, String)>,
    /// Texts in the binary that look like a version.
    texts: BTreeSet<String>,
}

impl Hints {
    /// Says why a package cannot have the version that its name claims; none if nothing speaks against it.
    fn against(&self, claimed: &DdbVersion) -> Option<String> {
        let versions: Vec<(&str, DdbVersion)> = self
            .plugins
            .iter()
            .filter_map(|(name, version)| Some((name.as_str(), version.parse().ok()?)))
            .collect();
        let other = versions.iter().find(|(_, version)| version.release() != claimed.release());
        if let Some((name, version)) = other {
            return Some(format!("its plugin `{name}` is for {version}"));
        }
        // The variant stands behind the date in what a server says of itself, not in the number.
        let claimed = number(claimed);
        let numbers: BTreeSet<String> = versions.iter().map(|(_, it)| number(it)).collect();
        let other = numbers.first().filter(|it| numbers.len() == 1 && **it != claimed)?;
        let is_other = other.split('.').count() == 4
            && self.texts.contains(other)
            && !self.texts.contains(&claimed);
        let count = versions.len();
        is_other.then(|| {
            format!(
                "its binary holds `{other}` and not `{claimed}`, and its {count} plugins are for {other}"
            )
        })
    }
}

/// A version without its variant.
fn number(version: &DdbVersion) -> String {
    let text = version.to_string();
    text.split('_').next().unwrap_or_default().to_owned()
}

/// Looks for version-like texts in bytes that come in pieces.
///
/// It jumps from point to point: binaries have hundreds of megabytes, and few of their bytes are
/// points between digits.
#[derive(Debug, Default)]
struct Search {
    found: BTreeSet<String>,
    /// The end of what came before, long enough for any text that is cut there.
    window: Vec<u8>,
    /// Something came before the window.
    cut_left: bool,
}

/// More than the longest text with a byte on either side.
const CARRY: usize = 2 * TEXT_BYTES_MAX + 2;

impl Search {
    fn push(&mut self, bytes: &[u8]) {
        self.window.extend_from_slice(bytes);
        self.scan(false);
        let surplus = self.window.len().saturating_sub(CARRY);
        self.cut_left |= surplus > 0;
        self.window.drain(..surplus);
    }

    fn finish(mut self) -> BTreeSet<String> {
        self.scan(true);
        self.found
    }

    fn scan(&mut self, at_end: bool) {
        let mut at = 0;
        loop {
            let mut rest = self.window.get(at..).unwrap_or_default();
            // Reading up to a byte is the quickest search that the standard library has.
            let Ok(count) = rest.skip_until(b'.') else { return };
            at += count;
            if count == 0 || self.window.get(at.saturating_sub(1)) != Some(&b'.') {
                return;
            }
            at = self.around(at - 1, at_end).max(at);
        }
    }

    /// Looks at the text around a point; returns where it ends.
    fn around(&mut self, point: usize, at_end: bool) -> usize {
        let part = |b: &u8| b.is_ascii_digit() || *b == b'.';
        let (left, right) = self.window.split_at(point);
        let before = left.iter().rev().take(TEXT_BYTES_MAX + 1).take_while(|b| part(b)).count();
        let after = right.iter().take(TEXT_BYTES_MAX + 1).take_while(|b| part(b)).count();
        let (begin, end) = (point - before, point + after);
        let cut = (begin == 0 && self.cut_left) || (end == self.window.len() && !at_end);
        // Dates look like versions, but for their year.
        let text = self.window.get(begin..end).filter(|_| !cut && before + after <= TEXT_BYTES_MAX);
        if let Some(text) = text.and_then(|bytes| std::str::from_utf8(bytes).ok())
            && self.found.len() < TEXTS_MAX
            && text.parse::<DdbVersion>().is_ok_and(|version| version.release()[0] < 100)
        {
            self.found.insert(text.to_owned());
        }
        end
    }
}

// ----
// Descriptions of plugins: what is installed, and what a package brings.
//
// A plugin's folder has a text file whose first line is `name,library,version`. Up to 2.00.8 it named
// no version, and it can have any name: only the first line tells it from other texts.

/// Of a description only the first line counts.
const HEAD_BYTES: u64 = 4096;
/// Longer names and versions are something else.
const WORD_MAX: usize = 64;

/// A plugin, as its description names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Plugin {
    /// What scripts call it.
    pub name: String,
    /// The version that it was made for, where that is written.
    pub version: Option<String>,
}

impl Plugin {
    /// Reads a description; none if the text is something else.
    pub fn parse(text: &str) -> Option<Self> {
        let first = text.lines().map(str::trim).find(|line| !line.is_empty())?;
        let mut fields = first.split(',').map(str::trim);
        let word = |text: &&str| !text.is_empty() && text.len() <= WORD_MAX;
        let name = fields.next().filter(word)?;
        fields.next().filter(|library| is_library(library))?;
        let version = fields.next().filter(word).map(str::to_owned);
        Some(Self { name: name.to_owned(), version })
    }

    /// Name and version as facts carry them; an unknown version is empty.
    pub fn into_pair(self) -> (String, String) {
        (self.name, self.version.unwrap_or_default())
    }
}

/// `libPluginZip.so`, `libx.so.1`: not the description for Windows that may lie beside it.
fn is_library(name: &str) -> bool {
    name.ends_with(".so") || name.contains(".so.")
}

/// Tells whether a file of this name can be a description.
fn may_describe(name: &Path) -> bool {
    name.extension().is_some_and(|it| it.eq_ignore_ascii_case("txt"))
}

/// Lists the plugins that are described in a folder. One that does not exist has none.
pub fn described_in(folder: &Path) -> Result<Vec<Plugin>, String> {
    let mut found = Vec::new();
    for file in entries(folder)?.into_iter().filter(|path| may_describe(path) && path.is_file()) {
        let head = head(&file).map_err(|error| format!("`{}`: {error}", file.display()))?;
        found.extend(Plugin::parse(&documents::decode(&head).text));
    }
    found.sort();
    found.dedup();
    Ok(found)
}

/// Lists the plugins of a `plugins` folder, where each has a folder of its own.
pub fn installed_in(folder: &Path) -> Result<Vec<Plugin>, String> {
    let mut found = Vec::new();
    for plugin in entries(folder)?.into_iter().filter(|path| path.is_dir()) {
        found.extend(described_in(&plugin)?);
    }
    Ok(found)
}

/// The beginning of a file: dictionaries and samples may lie beside a description.
fn head(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_file(path)?.take(HEAD_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn entries(folder: &Path) -> Result<Vec<PathBuf>, String> {
    match fs::read_dir(folder) {
        Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(format!("`{}`: {error}", folder.display())),
    }
}

// ----
// Whether this machine's C library is new enough for a package.
//
// The loader refuses a program that was made for a newer one. With the new version installed it would be too late to
// find that out: from its first start no way leads back.

/// Where systems keep it.
const PLACES: [&str; 4] = [
    "/lib64/libc.so.6",
    "/lib/x86_64-linux-gnu/libc.so.6",
    "/lib/aarch64-linux-gnu/libc.so.6",
    "/usr/lib/libc.so.6",
];

/// What stands in it before the second number of its version.
const SAYS: &[u8] = b"release version 2.";

/// Says what of a package needs a newer C library than this machine has: the program, or a library beside it that is
/// loaded with it. None if nothing does, or if that cannot be told.
pub fn too_old_for(staged: &Staged) -> Option<String> {
    let has = PLACES.iter().find_map(|place| version_of(&fs::read(place).ok()?))?;
    let all = staged.entries.iter().filter_map(|entry| entry.relative());
    let beside = all.filter(|path| path.parent() == Some(Path::new(TOP)));
    let named = |path: PathBuf| Some((path.file_name()?.to_str()?.to_owned(), path));
    let mut beside: BTreeMap<String, PathBuf> = beside.filter_map(named).collect();
    let mut loaded = vec![BINARY.to_owned()];
    let mut newest: Option<(u32, PathBuf)> = None;
    while let Some(name) = loaded.pop() {
        let Some(path) = beside.remove(&name) else { continue };
        let Ok(mut file) = File::open(staged.root.join(&path)) else { continue };
        let names = names_of(&mut file).unwrap_or_default();
        newest = newest.max(c_library_in(&names).map(|needed| (needed, path)));
        let words = names.split(|byte| *byte == 0).flat_map(std::str::from_utf8);
        loaded.extend(words.filter(|word| word.contains(".so")).map(str::to_owned));
    }
    let (needed, path) = newest?;
    let path = path.display();
    (needed > has).then(|| {
        format!(
            "`{path}` of the package needs the C library 2.{needed}, and this machine has 2.{has}"
        )
    })
}

/// Reads the second number of its version from the library.
fn version_of(library: &[u8]) -> Option<u32> {
    let at = library.windows(SAYS.len()).position(|words| words == SAYS)?;
    leading_number(library.get(at + SAYS.len()..)?)
}

#[cfg(test)]
mod tests;
