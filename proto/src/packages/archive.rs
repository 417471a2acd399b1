//! A package's zip, validated by the same code in `grayfin package add` and in the host agent.
//!
//! People repack the vendor's zip before they pass it on. So `server/` may be at any depth, names
//! may be GBK or have backslashes, and everything outside `server/` is skipped. A name or link that
//! could escape the directory is refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::File,
    io::Read,
    path::{Component, Path, PathBuf},
};

use encoding_rs::{Encoding, UTF_8};
// `zip` inflates with it; Cargo.toml chooses its features.
use flate2 as _;
use grayfin_types::{Code, DdbVersion};
use zip::{ZipArchive, read::ZipFile};

use crate::{
    packages::{Plugin, can_be_description},
    wire::documents,
};

/// The directory of a package that holds the software.
pub const TOP: &str = "server";

/// The binary's name in every package; an installation may call it otherwise.
pub const BINARY: &str = "dolphindb";

/// The script that every node runs first. It belongs to its version.
pub const INIT_SCRIPT: &str = "dolphindb.dos";

/// A real package has a few thousand entries.
const ENTRIES_MAX: usize = 200_000;
/// Directories in a package, also those that only a path implies. A real package has a few hundred.
const DIRS_MAX: usize = 20_000;
/// A real package is some hundred megabytes unpacked.
const UNPACKED_BYTES_MAX: u64 = 32 << 30;
/// A real package compresses to a third; a zip bomb to a thousandth.
const RATIO_MAX: u64 = 100;
/// Below this many bytes the ratio means nothing: a few empty tables compress very well.
const RATIO_FREE_BYTES: u64 = 64 << 20;
/// The longest path in a package, and the longest target of a link.
const NAME_BYTES_MAX: usize = 1024;
/// The longest name of one file or directory that Linux takes.
const COMPONENT_BYTES_MAX: usize = 255;
/// A larger text file is no plugin description.
const TEXT_BYTES_MAX: u64 = 1 << 20;
/// Entries are read in chunks of this size.
const BUFFER_BYTES: usize = 64 << 10;

/// Junk that the file managers of macOS and Windows leave in directories. Names that begin with
/// `._` are junk too.
const LITTER: [&str; 5] = ["__MACOSX", ".DS_Store", "Icon\r", "Thumbs.db", "desktop.ini"];

/// The file type's bits in a Unix mode, and their values.
const TYPE_BITS: u32 = 0o170_000;
const TYPE_FILE: u32 = 0o100_000;
const TYPE_FOLDER: u32 = 0o040_000;
const TYPE_LINK: u32 = 0o120_000;

/// The bit of an entry's flags that marks its name as UTF-8.
const UTF8_FLAG: u16 = 1 << 11;

/// Why a zip cannot serve as a package.
#[derive(Debug, thiserror::Error)]
pub enum InvalidPackage {
    /// The zip is corrupt, unsafe or not a DolphinDB package.
    #[error("the package `{}` is not usable: {why}", path.display())]
    Unusable {
        /// The package's file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The content does not match the version in the file name.
    #[error("the package `{}` claims version {claimed}, but {evidence}", path.display())]
    WrongVersion {
        /// The package's file.
        path: PathBuf,
        /// The version in its file name.
        claimed: DdbVersion,
        /// What was found.
        evidence: String,
    },
}

impl InvalidPackage {
    pub fn unusable(path: &Path, why: impl Into<String>) -> Self {
        Self::Unusable { path: path.to_path_buf(), why: why.into() }
    }

    fn why(self) -> String {
        match self {
            Self::Unusable { why, .. } | Self::WrongVersion { evidence: why, .. } => why,
        }
    }

    pub const fn code(&self) -> Code {
        match self {
            Self::Unusable { .. } => Code::PackageCorrupt,
            Self::WrongVersion { .. } => Code::PackageWrongVersion,
        }
    }
}

/// The type of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    Folder,
    /// A regular file.
    File,
    /// A symbolic link with its target, which stays inside `server/`.
    Link(PathBuf),
}

/// An entry whose name and type are safe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveEntry {
    /// The path relative to `server/`; empty for that directory itself.
    pub path: PathBuf,
    /// Its type.
    pub kind: EntryKind,
    /// Permission bits, without set-uid and without write access for group and others; none if the
    /// zip has none.
    pub mode: Option<u32>,
    /// Its size unpacked.
    pub bytes: u64,
    /// The CRC-32 of its content.
    pub crc32: u32,
    index: usize,
}

/// An open package with a valid directory. The contents are checked as they are read.
pub struct Archive {
    path: PathBuf,
    zip: ZipArchive<File>,
    entries: Vec<ArchiveEntry>,
    /// The files outside `server/`, by their full names, if the zip [is plain](Self::is_plain).
    outside: Option<Vec<ArchiveEntry>>,
    buffer: Vec<u8>,
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Archive {
    /// Reads and validates the directory of a zip. `path` names it in errors.
    pub fn open(file: File, path: &Path) -> Result<Self, InvalidPackage> {
        let archive = Self::open_below(file, path, |_, records| find_server_root(records))?;
        let is_binary =
            |it: &ArchiveEntry| it.path == Path::new(BINARY) && it.kind == EntryKind::File;
        if !archive.entries.iter().any(is_binary) {
            let why = format!("its `{TOP}/{BINARY}` is not a regular file");
            return Err(InvalidPackage::unusable(path, why));
        }
        Ok(archive)
    }

    /// The same for a plugin archive. Its entries are relative to the directory with the plugin's
    /// description.
    pub fn open_plugin(file: File, path: &Path) -> Result<Self, InvalidPackage> {
        Self::open_below(file, path, Self::find_plugin_root)
    }

    /// Finds the directory with the plugin's description file. The vendor does not document the
    /// layout, so that directory may be at any depth.
    fn find_plugin_root(&mut self, records: &[ZipRecord]) -> Result<PathBuf, String> {
        let mut roots = BTreeSet::new();
        for record in records.iter().filter(|it| !it.is_folder && !it.is_junk()) {
            if can_be_description(&record.path) && record.bytes <= TEXT_BYTES_MAX {
                let text = self.read_to_vec(&record.to_entry(&record.path)).map_err(|e| e.why())?;
                let plugin = Plugin::parse(&documents::decode(&text).text);
                if plugin.is_some()
                    && let Some(dir) = record.path.parent()
                {
                    roots.insert(dir);
                }
            }
        }

        let first = roots
            .first()
            .ok_or("it has no description of a plugin for Linux, such as `PluginODBC.txt`")?;
        match roots.iter().find(|root| !root.starts_with(first)) {
            None => Ok(first.to_path_buf()),
            Some(_) => Err("it holds several plugins: add the archive of each".to_owned()),
        }
    }

    /// Opens a zip, and validates the entries below the directory that `find_root` selects.
    fn open_below(
        file: File,
        path: &Path,
        find_root: impl FnOnce(&mut Self, &[ZipRecord]) -> Result<PathBuf, String>,
    ) -> Result<Self, InvalidPackage> {
        let unusable = |why: String| InvalidPackage::unusable(path, why);
        let packed_bytes = file.metadata().map_err(|e| unusable(e.to_string()))?.len();
        let zip = ZipArchive::new(file);
        let mut zip = zip.map_err(|e| unusable(format!("it is not a readable zip: {e}")))?;
        let records = read_records(&mut zip, packed_bytes).map_err(unusable)?;

        let mut archive = Self {
            path: path.to_path_buf(),
            zip,
            entries: Vec::new(),
            outside: None,
            buffer: Vec::with_capacity(BUFFER_BYTES),
        };
        let root = find_root(&mut archive, &records).map_err(unusable)?;
        // A zip is plain if every `unzip` extracts it as Grayfin does. Only then are the files
        // outside the root recorded.
        let is_plain = root == Path::new(TOP)
            && !archive.zip.has_duplicate_names()
            && records.iter().all(|record| record.is_plain(&root));
        archive.outside = is_plain.then(Vec::new);

        for record in records.iter().filter(|record| !record.is_junk()) {
            if let Ok(relative_path) = record.path.strip_prefix(&root) {
                let entry = archive.validate(record, relative_path)?;
                archive.entries.push(entry);
            } else if let Some(outside) = archive.outside.as_mut().filter(|_| !record.is_folder) {
                outside.push(record.to_entry(&record.path));
            }
        }

        check_tree(&archive.entries).map_err(unusable)?;
        Ok(archive)
    }

    /// Returns the path that it was opened by.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the entries under `server/`, in the order of the zip.
    pub fn entries(&self) -> &[ArchiveEntry] {
        &self.entries
    }

    /// Whether every `unzip` extracts the same `server/` as we do, which the vendor's upgrade
    /// script needs.
    pub const fn is_plain(&self) -> bool {
        self.outside.is_some()
    }

    /// The files outside `server/` that `unzip` would extract, and fail on if they are corrupt.
    pub(super) fn outside_entries(&self) -> &[ArchiveEntry] {
        self.outside.as_deref().unwrap_or_default()
    }

    /// Reads an entry chunk by chunk, and checks its checksum and length.
    pub fn read<E: From<InvalidPackage>>(
        &mut self,
        entry: &ArchiveEntry,
        on_chunk: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let name = entry.path.display();
        let damaged = |e: &dyn fmt::Display| {
            InvalidPackage::unusable(&self.path, format!("`{name}` is damaged: {e}"))
        };
        let mut file = self.zip.by_index(entry.index).map_err(|e| damaged(&e))?;

        let mut length = 0_u64;
        loop {
            // One read inflates about 8 KiB, and each chunk costs the caller a write and a hash call.
            self.buffer.clear();
            let mut chunk = file.by_ref().take(BUFFER_BYTES as u64);
            let count = chunk.read_to_end(&mut self.buffer).map_err(|e| damaged(&e))?;
            if count == 0 {
                break;
            }

            length += count as u64;
            if length > entry.bytes {
                return Err(damaged(&"it is longer than it says").into());
            }
            on_chunk(&self.buffer)?;
        }

        if length != entry.bytes {
            return Err(damaged(&"it is shorter than it says").into());
        }
        Ok(())
    }

    /// Reads a small entry into memory.
    pub fn read_to_vec(&mut self, entry: &ArchiveEntry) -> Result<Vec<u8>, InvalidPackage> {
        let mut content = Vec::new();
        self.read::<InvalidPackage>(entry, &mut |bytes| {
            content.extend_from_slice(bytes);
            Ok(())
        })?;
        Ok(content)
    }

    /// Validates a record under `server/`; `relative_path` is its path relative to that.
    fn validate(
        &mut self,
        record: &ZipRecord,
        relative_path: &Path,
    ) -> Result<ArchiveEntry, InvalidPackage> {
        let name = display_name(&record.name);
        let mut entry = record.to_entry(relative_path);
        let refuse = |why: String| Err(InvalidPackage::unusable(&self.path, why));
        if record.is_encrypted {
            return refuse(format!("`{name}` is encrypted"));
        }
        if record.name.contains(char::is_control) {
            return refuse(format!("the name `{name}` has a control character"));
        }
        if relative_path.iter().any(|part| part.len() > COMPONENT_BYTES_MAX) {
            return refuse(format!(
                "a part of the name `{name}…` has more than {COMPONENT_BYTES_MAX} bytes"
            ));
        }
        if record.is_file_or_dir() {
            return Ok(entry);
        }
        let is_link = record.file_type == TYPE_LINK && record.bytes <= NAME_BYTES_MAX as u64;
        if !is_link {
            return refuse(format!("`{name}` is neither a file nor a directory"));
        }

        // A link's content is its target.
        let target = decode_name(&self.read_to_vec(&entry)?, record.encoding);
        if target.contains(char::is_control)
            || !is_contained_link(relative_path, Path::new(&target))
        {
            let why = format!(
                "the link `{name}` to `{}` could lead out of the directory",
                display_name(&target)
            );
            return Err(InvalidPackage::unusable(&self.path, why));
        }
        entry.kind = EntryKind::Link(target.into());
        Ok(entry)
    }
}

/// Whether a link at a relative path stays inside the tree of that path. Its target may only go up
/// first and then down: `..` after a name may follow another link, and end anywhere.
pub fn is_contained_link(link: &Path, target: &Path) -> bool {
    let mut parts = target.components().filter(|part| *part != Component::CurDir).peekable();
    let levels_up = std::iter::from_fn(|| parts.next_if_eq(&Component::ParentDir)).count();
    !target.as_os_str().is_empty()
        && levels_up < link.components().count()
        && parts.all(|part| matches!(part, Component::Normal(_)))
}

/// A record of the zip's directory whose name does not escape the zip's root.
struct ZipRecord {
    index: usize,
    /// The decoded name, otherwise unchanged.
    name: String,
    path: PathBuf,
    encoding: &'static Encoding,
    is_folder: bool,
    is_encrypted: bool,
    /// The type's bits of its mode; 0 if the zip has none.
    file_type: u32,
    mode: Option<u32>,
    bytes: u64,
    crc32: u32,
}

impl ZipRecord {
    fn from_raw(
        index: usize,
        raw: &ZipFile<'_, File>,
        encoding: &'static Encoding,
    ) -> Result<Self, String> {
        // Decode before splitting: the second byte of a GBK character may be that of a backslash.
        let name = decode_name(raw.name_raw(), encoding);
        if raw.name_raw().len() > NAME_BYTES_MAX {
            return Err(format!("the name `{}…` is too long", display_name(&name)));
        }

        let separators = ['/', '\\'];
        let parts = || name.split(separators).filter(|part| !matches!(*part, "" | "."));
        let has_drive = parts().next().is_some_and(|first| matches!(first.as_bytes(), [_, b':']));
        if name.starts_with(separators) || has_drive || parts().any(|part| part == "..") {
            return Err(format!(
                "the name `{}` could lead out of the directory",
                display_name(&name)
            ));
        }

        let is_folder = name.ends_with(separators);
        Ok(Self {
            index,
            path: parts().collect(),
            encoding,
            is_folder,
            is_encrypted: raw.encrypted(),
            file_type: raw.unix_mode().map_or(0, |mode| mode & TYPE_BITS),
            mode: raw.unix_mode().map(|mode| mode & 0o777).filter(|mode| *mode != 0),
            bytes: if is_folder { 0 } else { raw.size() },
            crc32: raw.crc32(),
            name,
        })
    }

    /// Windows tools mark a directory by its name alone.
    const fn is_file_or_dir(&self) -> bool {
        matches!((self.file_type, self.is_folder), (0 | TYPE_FILE, _) | (TYPE_FOLDER, true))
    }

    fn is_junk(&self) -> bool {
        let mut parts = self.path.iter().filter_map(|part| part.to_str());
        parts.any(|part| part.starts_with("._") || LITTER.contains(&part))
    }

    /// Versions of `unzip` differ in how they treat any other names.
    fn is_plain(&self, root: &Path) -> bool {
        let is_canonical = self.path.as_os_str() == self.name.trim_end_matches('/');
        let is_printable = self.name.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
        let is_harmless = self.path.starts_with(root) || self.is_file_or_dir();
        // `unzip` ignores the umask.
        let is_world_writable =
            self.is_file_or_dir() && self.mode.is_some_and(|it| it & 0o002 != 0);
        is_canonical
            && is_printable
            && is_harmless
            && !is_world_writable
            && !self.is_encrypted
            && !self.is_junk()
    }

    fn to_entry(&self, path: &Path) -> ArchiveEntry {
        let kind = if self.is_folder { EntryKind::Folder } else { EntryKind::File };
        let Self { index, mode, bytes, crc32, .. } = *self;
        ArchiveEntry {
            path: path.to_path_buf(),
            kind,
            mode: mode.map(|it| it & !0o022),
            bytes,
            crc32,
            index,
        }
    }
}

/// Reads the directory, and checks the limits that hold for the whole zip.
fn read_records(zip: &mut ZipArchive<File>, packed_bytes: u64) -> Result<Vec<ZipRecord>, String> {
    if zip.len() > ENTRIES_MAX {
        return Err(format!("it has more than {ENTRIES_MAX} entries"));
    }

    let limit = packed_bytes.saturating_mul(RATIO_MAX).saturating_add(RATIO_FREE_BYTES);
    let unmarked_encoding = encoding_of_names(zip)?;
    let mut records = Vec::new();
    let mut total = 0_u64;
    for index in 0..zip.len() {
        let raw = zip.by_index_raw(index).map_err(|e| e.to_string())?;
        let encoding = if is_marked_utf8(&raw) { UTF_8 } else { unmarked_encoding };
        let record = ZipRecord::from_raw(index, &raw, encoding)?;
        total = total.saturating_add(record.bytes);
        if total > limit.min(UNPACKED_BYTES_MAX) {
            return Err(format!("it would unpack to {total} bytes or more from {packed_bytes}"));
        }
        records.push(record);
    }

    if zip.has_overlapping_files().map_err(|e| e.to_string())? {
        return Err("its entries overlap".to_owned());
    }
    Ok(records)
}

/// Finds `server/` by the binary in it. The error describes what the zip holds instead.
fn find_server_root(records: &[ZipRecord]) -> Result<PathBuf, String> {
    let binary = Path::new(TOP).join(BINARY);
    let files = || records.iter().filter(|it| !it.is_folder && !it.is_junk());
    let mut roots: Vec<&Path> =
        files().filter(|it| it.path.ends_with(&binary)).filter_map(|it| it.path.parent()).collect();
    roots.sort_by_key(|root| root.components().count());
    let Some(first) = roots.first() else {
        return Err(explain_missing_server(records, &binary));
    };

    // A root nested in another counts as part of the outer one's files.
    if let Some(second) = roots.iter().find(|root| !root.starts_with(first)) {
        return Err(format!(
            "it holds two servers, `{}` and `{}`",
            display_name(&first.to_string_lossy()),
            display_name(&second.to_string_lossy())
        ));
    }
    Ok(first.to_path_buf())
}

/// Describes what a zip holds instead of the server's `binary`.
fn explain_missing_server(records: &[ZipRecord], binary: &Path) -> String {
    let files = || records.iter().filter(|it| !it.is_folder && !it.is_junk());
    let find_name = |is_match: &dyn Fn(&Path) -> bool| {
        files().find(|it| is_match(&it.path)).map(|it| display_name(&it.name))
    };
    let is_zip = |path: &Path| path.extension().is_some_and(|it| it.eq_ignore_ascii_case("zip"));
    if let Some(name) = find_name(&|path| path.ends_with(binary.with_extension("exe"))) {
        format!("it holds `{name}`, so it is the package for Windows")
    } else if let Some(name) = find_name(&|path| path.ends_with(BINARY)) {
        format!("it was repacked without the directory `{TOP}/` around `{name}`")
    } else if let Some(name) = find_name(&is_zip) {
        format!("it is a zip around the zip `{name}`: unpack it, and use that one")
    } else {
        format!("it has no `{TOP}/{BINARY}`")
    }
}

/// Checks that the entries form a tree, so that nothing is ever written through a link.
fn check_tree(entries: &[ArchiveEntry]) -> Result<(), String> {
    let mut kinds: BTreeMap<&Path, &EntryKind> = BTreeMap::new();
    let mut dirs = BTreeSet::new();
    for entry in entries {
        let ancestors = entry.path.ancestors().skip(usize::from(entry.kind != EntryKind::Folder));
        for dir in ancestors {
            let is_new = dirs.insert(dir.as_os_str());
            if !is_new {
                break;
            }
        }
        if dirs.len() > DIRS_MAX {
            return Err(format!("it has more than {DIRS_MAX} directories"));
        }
        // Only a directory may be listed twice.
        let earlier = kinds.insert(&entry.path, &entry.kind);
        if earlier.is_some_and(|kind| *kind != EntryKind::Folder || *kind != entry.kind) {
            return Err(format!("it has `{}` twice", entry.path.display()));
        }
    }

    for entry in entries {
        let mut ancestor_kinds =
            entry.path.ancestors().skip(1).filter_map(|folder| kinds.get(folder));
        if ancestor_kinds.any(|kind| **kind != EntryKind::Folder) {
            return Err(format!("`{}` is below a file or a link", entry.path.display()));
        }
    }
    Ok(())
}

fn is_marked_utf8(raw: &ZipFile<'_, File>) -> bool {
    raw.flags().as_u16() & UTF8_FLAG != 0
}

/// Chinese Windows writes names in GBK without marking them. Some are valid UTF-8 too, so all
/// names are guessed together.
fn encoding_of_names(zip: &mut ZipArchive<File>) -> Result<&'static Encoding, String> {
    let mut names = Vec::new();
    for index in 0..zip.len() {
        let raw = zip.by_index_raw(index).map_err(|e| e.to_string())?;
        if !is_marked_utf8(&raw) && !raw.name_raw().is_ascii() {
            names.extend(raw.name_raw().iter().take(NAME_BYTES_MAX).chain(b"\n"));
        }
    }
    Ok(documents::guess_encoding(&names))
}

fn decode_name(name: &[u8], encoding: &'static Encoding) -> String {
    encoding.decode_without_bom_handling(name).0.into_owned()
}

/// Truncates a name and replaces its control characters, for use in a message.
fn display_name(name: &str) -> String {
    name.chars().take(200).map(|it| if it.is_control() { '?' } else { it }).collect()
}
