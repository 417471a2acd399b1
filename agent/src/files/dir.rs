//! Opens directories and files safely against symlink attacks.
//!
//! The host agent runs as root and works in directories that the database's account owns. Between
//! the check of a path and its use, that account can replace any directory in the path with a
//! symlink. So every change starts from an open directory, and a symlink in the path is followed
//! only if its owner gains nothing: it belongs to root or to us, or it points to a directory of its
//! own owner. What is read may be shown to non-root users, so a symlink to a file must point to one
//! that its owner may read.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::{OsStr, OsString},
    fs::{self, File, Metadata, ReadDir},
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::{
            ffi::{OsStrExt, OsStringExt},
            fs::MetadataExt,
        },
    },
    path::{Component, Path, PathBuf},
};

use data_encoding::HEXLOWER;
use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps, Uid,
        XattrFlags,
    },
    io::Errno,
};
use serde::{Deserialize, Serialize};

use crate::{files::Error, threads::assert_can_block};

/// As many links as the kernel itself follows.
const LINKS_MAX: usize = 40;

/// Opens an entry of any type as a bare handle.
const NAME: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A safely opened directory, for work on many of its files: its path is resolved only once.
#[derive(Debug)]
pub struct DirHandle(pub(super) OwnedFd);

impl DirHandle {
    /// Opens the parent directory of a path.
    pub fn open_parent(path: &Path) -> io::Result<Self> {
        open(parent(path)).map(Self)
    }

    /// Makes a directory the working directory of this process.
    pub(crate) fn enter(path: &Path) -> io::Result<()> {
        Ok(rustix::process::fchdir(open(path)?)?)
    }
}

/// The parent directory of a path; the current directory for a bare name.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// The last component of a path.
pub(super) fn file_name(path: &Path) -> io::Result<&OsStr> {
    path.file_name().ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Opens the parent directory of a path; returns it with the last component.
pub(super) fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = file_name(path)?;
    Ok((open(parent(path))?, name))
}

/// Opens a directory for use with `*at` calls.
pub(super) fn open(path: &Path) -> io::Result<OwnedFd> {
    assert_can_block();
    let flags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
    let no_symlinks = ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(CWD, path, flags, Mode::empty(), no_symlinks) {
        Ok(folder) => Ok(folder),
        Err(Errno::NOENT) => Err(Errno::NOENT.into()),
        // The path contains a symlink, or the kernel lacks `openat2` (added in 5.6).
        Err(_) => {
            let handle = resolve_path(path, OpenPurpose::Change)?;
            Ok(rustix::fs::openat(&handle, ".", flags, Mode::empty())?)
        }
    }
}

/// Opens a file for reading. Follows only the symlinks that `resolve_path` considers safe.
pub(crate) fn open_file(path: &Path) -> io::Result<File> {
    assert_can_block();
    // Without NONBLOCK, a FIFO put in the file's place would block the open.
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    match rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Ok(file) => Ok(file.into()),
        Err(Errno::NOENT) => Err(Errno::NOENT.into()),
        Err(_) => {
            let handle = resolve_path(path, OpenPurpose::Reading)?;
            // Opening some devices has side effects.
            if FileType::from_raw_mode(rustix::fs::fstat(&handle)?.st_mode) != FileType::RegularFile
            {
                return Err(io::Error::other("it is not a file"));
            }
            let fd_path = format!("/proc/self/fd/{}", handle.as_raw_fd());
            Ok(rustix::fs::openat(CWD, fd_path, flags, Mode::empty())?.into())
        }
    }
}

/// Whether a path is opened to change it or to read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OpenPurpose {
    Change,
    Reading,
}

/// Another user's symlink whose target is still being resolved.
struct FollowedLink {
    /// The number of path components after the link.
    components_after: usize,
    owner: u32,
    /// The link's owner could traverse every directory from there on.
    can_traverse: bool,
}

impl FollowedLink {
    fn is_safe(&self, target: &Stat, purpose: OpenPurpose) -> bool {
        let may_read =
            purpose == OpenPurpose::Reading && self.can_traverse && target.st_mode & 0o004 != 0;
        target.st_uid == self.owner || may_read
    }
}

/// Opens a path one component at a time, and returns an `O_PATH` handle. A symlink that belongs
/// to neither root nor this user must pass `FollowedLink::is_safe` once its target is resolved.
fn resolve_path(path: &Path, purpose: OpenPurpose) -> io::Result<OwnedFd> {
    let open_base = |path: &Path| {
        let base = if path.is_absolute() { "/" } else { "." };
        rustix::fs::openat(CWD, base, OFlags::PATH.union(OFlags::CLOEXEC), Mode::empty())
    };
    let euid = rustix::process::geteuid().as_raw();
    let mut current = open_base(path)?;
    let mut remaining: VecDeque<OsString> = path_components(path).collect();
    let mut pending_links = Vec::<FollowedLink>::new();
    let mut link_count = 0;

    while let Some(name) = remaining.pop_front() {
        record_traversal(&mut pending_links, &current)?;

        let next = rustix::fs::openat(&current, &name, NAME, Mode::empty())?;
        let stat = rustix::fs::fstat(&next)?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Symlink {
            link_count += 1;
            if link_count > LINKS_MAX {
                return Err(Errno::LOOP.into());
            }
            let is_owner_trusted = stat.st_uid == 0 || stat.st_uid == euid;
            if !is_owner_trusted {
                let components_after = remaining.len();
                let owner = stat.st_uid;
                pending_links.push(FollowedLink { components_after, owner, can_traverse: true });
            }

            let target = rustix::fs::readlinkat(&next, "", Vec::new())?.into_bytes();
            let target = PathBuf::from(OsString::from_vec(target));
            if target.is_absolute() {
                current = open_base(&target)?;
            }
            let tail = std::mem::take(&mut remaining);
            remaining = path_components(&target).chain(tail).collect();
        } else {
            current = next;
        }

        // Check each link whose target is now fully resolved.
        while let Some(link) = pending_links.pop_if(|link| link.components_after == remaining.len())
        {
            let target_stat = rustix::fs::fstat(&current)?;
            if !link.is_safe(&target_stat, purpose) {
                return Err(unsafe_link_error(path, link.owner, target_stat.st_uid));
            }
        }
    }
    Ok(current)
}

/// Clears `can_traverse` of each link whose owner may not search the directory `dir`.
fn record_traversal(links: &mut [FollowedLink], dir: &OwnedFd) -> io::Result<()> {
    if links.is_empty() {
        return Ok(());
    }
    let folder = rustix::fs::fstat(dir)?;
    let is_world_searchable = folder.st_mode & 0o001 != 0;
    for link in links {
        link.can_traverse &= is_world_searchable || folder.st_uid == link.owner;
    }
    Ok(())
}

fn unsafe_link_error(path: &Path, link_owner: u32, target_owner: u32) -> io::Error {
    let message = format!(
        "a link on the way to {} belongs to user {link_owner} and leads to something of user \
         {target_owner}: it is not followed; if it is right, give it to root with `chown -h root`",
        path.display()
    );
    io::Error::new(io::ErrorKind::PermissionDenied, message)
}

fn path_components(path: &Path) -> impl Iterator<Item = OsString> {
    path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(name.to_owned()),
        Component::ParentDir => Some(OsString::from("..")),
        Component::CurDir | Component::RootDir | Component::Prefix(_) => None,
    })
}

/// Encodes a path as text: invalid UTF-8, control characters and `%` become `%XX`.
pub fn encode_path(path: &Path) -> String {
    // Fast path for nearly all names: encoding each character would take longer than the `stat`.
    if let Some(text) = path.to_str().filter(|text| text.bytes().all(is_plain)) {
        return text.to_owned();
    }

    let mut out = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        for c in chunk.valid().chars() {
            if c == '%' || c.is_control() {
                let mut buffer = [0; 4];
                c.encode_utf8(&mut buffer).bytes().for_each(|b| escape(&mut out, b));
            } else {
                out.push(c);
            }
        }
        chunk.invalid().iter().for_each(|b| escape(&mut out, *b));
    }
    out
}

/// Decodes the output of [`encode_path`]; `None` if the text has a bad escape or a NUL.
pub fn decode_path(text: &str) -> Option<PathBuf> {
    if !text.as_bytes().contains(&b'%') && !text.as_bytes().contains(&0) {
        return Some(PathBuf::from(text));
    }

    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte == b'%' {
            let high = char::from(rest.next()?).to_digit(16)?;
            let low = char::from(rest.next()?).to_digit(16)?;
            bytes.push(u8::try_from(high * 16 + low).ok()?);
        } else {
            bytes.push(byte);
        }
    }
    (!bytes.contains(&0)).then(|| PathBuf::from(OsString::from_vec(bytes)))
}

/// Whether a path byte needs no escape: printable ASCII except `%`.
const fn is_plain(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && byte != b'%'
}

fn escape(out: &mut String, byte: u8) {
    out.push('%');
    for digit in [byte >> 4, byte & 15] {
        out.push(char::from_digit(u32::from(digit), 16).unwrap_or('0'));
    }
}

/// The maximum number of entries in one tree: 10 million would need gigabytes of memory, and
/// metadata trees have thousands.
const ENTRIES_MAX: usize = 5_000_000;
/// Deeper than any directory of DolphinDB's; stops a loop of bind mounts.
const LEVELS_MAX: usize = 64;

/// A file, directory or symlink in a tree, with its attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeEntry {
    /// Path relative to the tree's root, encoded by [`encode_path`]; empty for the root itself.
    pub path: String,
    #[serde(flatten)]
    pub kind: FileKind,
    #[serde(flatten)]
    pub attributes: Attributes,
}

/// The type of a manifest entry, with the size and hash of a regular file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum FileKind {
    Folder,
    /// A regular file.
    File {
        /// Its size in bytes.
        size: u64,
        /// SHA-256 in hex.
        sha256: String,
    },
    /// A symbolic link.
    Link {
        /// Where it points, written by [`encode_path`].
        target: String,
    },
    /// A socket, pipe or device: recorded, never copied.
    Special,
}

impl FileKind {
    /// Returns the size of a file; 0 for anything else.
    pub const fn bytes(&self) -> u64 {
        match self {
            Self::File { size, .. } => *size,
            Self::Folder | Self::Link { .. } | Self::Special => 0,
        }
    }
}

impl TreeEntry {
    /// Returns the path relative to the root; `None` if the text is corrupt or escapes the root.
    pub fn relative_path(&self) -> Option<PathBuf> {
        let path = decode_path(&self.path)?;
        let is_inside = path.components().all(|c| matches!(c, Component::Normal(_)));
        is_inside.then_some(path)
    }
}

/// Metadata that shows whether a file has changed. The kernel updates ctime with every write, and
/// nobody can set it back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "PackedStamp", into = "PackedStamp")]
pub struct FileStamp {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

/// The compact serialized form of a [`FileStamp`]: a backup has one per file.
type PackedStamp = (u64, u64, u64, (i64, i64), (i64, i64));

impl From<PackedStamp> for FileStamp {
    fn from((device, inode, size, modified, changed): PackedStamp) -> Self {
        Self { device, inode, size, modified, changed }
    }
}

impl From<FileStamp> for PackedStamp {
    fn from(stamp: FileStamp) -> Self {
        let FileStamp { device, inode, size, modified, changed } = stamp;
        (device, inode, size, modified, changed)
    }
}

impl FileStamp {
    pub fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// An entry found by [`walk`].
#[derive(Debug, Clone)]
pub struct WalkEntry {
    /// Path relative to the root; empty for the root itself.
    pub relative: PathBuf,
    /// The result of `lstat`.
    pub metadata: Metadata,
}

impl WalkEntry {
    /// Returns the encoded relative path.
    pub fn encoded_path(&self) -> String {
        encode_path(&self.relative)
    }

    /// Returns the entry's path under `root`.
    pub fn path_under(&self, root: &Path) -> PathBuf {
        crate::files::join_relative(root, &self.relative)
    }

    /// Returns the stamp that detects changes to the entry.
    pub fn stamp(&self) -> FileStamp {
        FileStamp::from_metadata(&self.metadata)
    }
}

/// Lists `root` and everything under it, parents before children, sorted by name. A path for which
/// `skip` returns true is omitted with its subtree.
pub fn walk(root: &Path, skip: &dyn Fn(&Path) -> bool) -> Result<Vec<WalkEntry>, Error> {
    walk_with(root, skip, &|_| false)
}

/// Walks a tree that is being modified: entries that disappear meanwhile are omitted.
pub(super) fn walk_live(
    root: &Path,
    skip: &dyn Fn(&Path) -> bool,
) -> Result<Vec<WalkEntry>, Error> {
    walk_with(root, skip, &|error| error.kind() == io::ErrorKind::NotFound)
}

/// Lists a tree, parents before their children, without following symlinks.
fn walk_with(
    root: &Path,
    skip: &dyn Fn(&Path) -> bool,
    is_ignorable: &dyn Fn(&io::Error) -> bool,
) -> Result<Vec<WalkEntry>, Error> {
    let metadata = root.lstat().map_err(Error::with_context("inspect", root))?;
    let is_dir = metadata.is_dir();
    let mut tree = vec![WalkEntry { relative: PathBuf::new(), metadata }];
    let mut folders = if is_dir { vec![PathBuf::new()] } else { Vec::new() };

    while let Some(folder) = folders.pop() {
        if folder.components().count() >= LEVELS_MAX {
            let path = root.join(folder);
            return Err(Error::TooMuch { path, limit: LEVELS_MAX, what: "levels" });
        }

        let folder_path = root.join(&folder);
        let entries = match fs::read_dir(&folder_path) {
            Err(e) if is_ignorable(&e) => continue,
            entries => entries.map_err(Error::with_context("list", &folder_path))?,
        };
        let children = sort_by_name(entries).map_err(Error::with_context("list", &folder_path))?;

        let mut subfolders = Vec::new();
        for (name, entry) in children {
            let relative = folder.join(name);
            if skip(&relative) {
                continue;
            }
            // Relative to the open directory, so the path is not resolved again for each entry.
            let metadata = match entry.metadata() {
                Err(e) if is_ignorable(&e) => continue,
                metadata => {
                    metadata.map_err(Error::with_context("inspect", root.join(&relative)))?
                }
            };

            if metadata.is_dir() {
                subfolders.push(relative.clone());
            }
            tree.push(WalkEntry { relative, metadata });
            if tree.len() > ENTRIES_MAX {
                let path = root.to_path_buf();
                return Err(Error::TooMuch { path, limit: ENTRIES_MAX, what: "entries" });
            }
        }
        folders.extend(subfolders.into_iter().rev());
    }
    Ok(tree)
}

/// Reads all entries of a directory, and returns them with their names, sorted.
fn sort_by_name(entries: ReadDir) -> io::Result<Vec<(OsString, fs::DirEntry)>> {
    let mut children = Vec::new();
    for entry in entries {
        let entry = entry?;
        children.push((entry.file_name(), entry));
    }
    children.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Ok(children)
}

/// The largest value of one extended attribute (the kernel's own limit).
const XATTR_BYTES_MAX: usize = 1 << 16;

/// Most files have none or one, a security module's label. A buffer of the full size costs more
/// than the call.
const XATTR_BYTES: usize = 256;

/// File capabilities: privileges that an executable has beyond those of its user.
const CAPABILITIES: &str = "security.capability";

/// Whether a failed `chown` is an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerPolicy {
    /// It is an error: the file would be useless to its owner.
    Exact,
    /// Continue: the manifest records the owner, and the copy is not used in place.
    WhereAllowed,
}

/// Owner, mode, modification time and extended attributes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Attributes {
    /// Permission bits with set-uid and the like, `0o7777`.
    pub mode: u32,
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Modification time, nanoseconds since 1970 (until the year 2262).
    pub mtime_ns: i64,
    /// Extended attributes: name to value in hex. The kernel's own security labels are included.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub xattrs: BTreeMap<String, String>,
}

impl Attributes {
    /// Reads the attributes of a path, without following a symlink.
    pub fn read(path: &Path, metadata: &Metadata) -> io::Result<Self> {
        let list = |names: &mut [u8]| rustix::fs::llistxattr(path, names);
        let value = |name: &OsStr, value: &mut [u8]| rustix::fs::lgetxattr(path, name, value);
        Ok(Self::new(metadata, read_xattrs(&list, &value)?))
    }

    /// Reads the attributes of an open file.
    pub fn from_file(file: &File, metadata: &Metadata) -> io::Result<Self> {
        let list = |names: &mut [u8]| rustix::fs::flistxattr(file, names);
        let value = |name: &OsStr, value: &mut [u8]| rustix::fs::fgetxattr(file, name, value);
        Ok(Self::new(metadata, read_xattrs(&list, &value)?))
    }

    fn new(metadata: &Metadata, xattrs: BTreeMap<String, String>) -> Self {
        Self {
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            mtime_ns: mtime_nanos(metadata),
            xattrs,
        }
    }

    /// Sets the attributes on an entry of an open directory, without following a symlink.
    /// Attributes that the file system does not support stay only in the manifest.
    pub(super) fn apply(
        &self,
        folder: &OwnedFd,
        name: &OsStr,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        let stat = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = rustix::fs::openat(folder, name, flags, Mode::empty())?;
            return self.apply_to_fd(file.as_fd(), owners);
        }

        let (owner, group) = self.owner();
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        check_chown(owners, rustix::fs::chownat(folder, name, owner, group, flags))?;
        Ok(rustix::fs::utimensat(folder, name, &self.times(), flags)?)
    }

    /// Sets the attributes on an open descriptor that is not a symlink.
    pub(super) fn apply_to_fd(&self, file: BorrowedFd<'_>, owners: OwnerPolicy) -> io::Result<()> {
        let (owner, group) = self.owner();
        // Chown first: it clears privileges, and labels with them.
        let is_chowned = check_chown(owners, rustix::fs::fchown(file, owner, group))?;
        self.apply_xattrs(file, is_chowned)?;
        // If the file is still ours, others would run it with our privileges.
        let mode = if is_chowned { self.mode } else { self.mode & !0o6000 };
        rustix::fs::fchmod(file, Mode::from_raw_mode(mode))?;
        Ok(rustix::fs::futimens(file, &self.times())?)
    }

    fn owner(&self) -> (Option<Uid>, Option<Gid>) {
        (Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)))
    }

    fn times(&self) -> Timestamps {
        let time = Timespec {
            tv_sec: self.mtime_ns.div_euclid(1_000_000_000),
            tv_nsec: self.mtime_ns.rem_euclid(1_000_000_000),
        };
        Timestamps { last_access: time, last_modification: time }
    }

    fn apply_xattrs(&self, file: BorrowedFd<'_>, is_chowned: bool) -> io::Result<()> {
        for (name, value) in self.xattrs.iter().filter(|it| is_chowned || it.0 != CAPABILITIES) {
            let value =
                HEXLOWER.decode(value.as_bytes()).map_err(|_| io::ErrorKind::InvalidData)?;
            match rustix::fs::fsetxattr(file, name.as_str(), &value, XattrFlags::empty()) {
                Err(Errno::OPNOTSUPP | Errno::PERM | Errno::ACCESS) => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Describes a difference, ignoring mtime; `None` if there is none.
    pub fn difference(&self, other: &Self) -> Option<String> {
        if self.mode != other.mode {
            return Some(format!("mode {:o}, expected {:o}", other.mode, self.mode));
        }
        if (self.uid, self.gid) != (other.uid, other.gid) {
            let (uid, gid) = (other.uid, other.gid);
            return Some(format!("owner {uid}:{gid}, expected {}:{}", self.uid, self.gid));
        }
        (self.xattrs != other.xattrs).then(|| "extended attributes differ".to_owned())
    }
}

/// Returns the modification time in nanoseconds since 1970.
pub fn mtime_nanos(metadata: &Metadata) -> i64 {
    metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec())
}

/// Returns whether `chown` succeeded, or an error if the policy requires it. An NFSv4 server that
/// does not know the account returns `EINVAL`, not `EPERM`.
fn check_chown(owners: OwnerPolicy, result: Result<(), Errno>) -> Result<bool, Errno> {
    match result {
        Err(Errno::PERM | Errno::INVAL) if owners == OwnerPolicy::WhereAllowed => Ok(false),
        other => other.map(|()| true),
    }
}

type XattrListFn<'a> = &'a dyn Fn(&mut [u8]) -> Result<usize, Errno>;
type XattrGetFn<'a> = &'a dyn Fn(&OsStr, &mut [u8]) -> Result<usize, Errno>;

fn read_xattrs(
    list: XattrListFn<'_>,
    read: XattrGetFn<'_>,
) -> io::Result<BTreeMap<String, String>> {
    let names = match read_xattr_bytes(list) {
        Ok(names) => names,
        Err(Errno::OPNOTSUPP) => Vec::new(),
        Err(e) => return Err(e.into()),
    };

    let mut xattrs = BTreeMap::new();
    for name in names.split(|b| *b == 0).filter(|name| !name.is_empty()) {
        let Ok(text) = std::str::from_utf8(name) else { continue };
        match read_xattr_bytes(&|value| read(OsStr::from_bytes(name), value)) {
            Ok(value) => drop(xattrs.insert(text.to_owned(), HEXLOWER.encode(&value))),
            // Removed meanwhile, or readable only by the security module.
            Err(Errno::NODATA | Errno::PERM | Errno::ACCESS) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(xattrs)
}

/// Reads into a small buffer, and retries with the largest one on `ERANGE`.
fn read_xattr_bytes(read: XattrListFn<'_>) -> Result<Vec<u8>, Errno> {
    let mut small = [0; XATTR_BYTES];
    match read(&mut small) {
        Err(Errno::RANGE) => {
            let mut large = vec![0; XATTR_BYTES_MAX];
            let length = read(&mut large)?;
            large.truncate(length);
            Ok(large)
        }
        length => Ok(small.get(..length?).unwrap_or_default().to_vec()),
    }
}

// Path queries.
//
// A query returns what was there a moment ago. In a directory that others can modify it may have
// changed since, so nothing is opened or changed on a query alone: `Disk` checks again what it has
// opened.

/// Queries on a path. Each blocks for as long as its volume hangs.
pub trait PathExt {
    /// Whether the entry exists, even as a dangling symlink.
    fn entry_exists(&self) -> bool;
    /// Whether it is a directory, or a symlink to one.
    fn is_directory(&self) -> bool;
    /// Whether it is a regular file, or a symlink to one.
    fn is_regular_file(&self) -> bool;
    /// Returns the metadata without following a symlink.
    fn lstat(&self) -> io::Result<Metadata>;
    /// Returns the metadata, following symlinks.
    fn stat(&self) -> io::Result<Metadata>;
    /// Returns the canonical path.
    fn realpath(&self) -> io::Result<PathBuf>;
    /// Returns the target of a symlink.
    fn link_target(&self) -> io::Result<PathBuf>;
    fn list_dir(&self) -> io::Result<ReadDir>;
}

impl PathExt for Path {
    fn entry_exists(&self) -> bool {
        self.lstat().is_ok()
    }

    fn is_directory(&self) -> bool {
        self.stat().is_ok_and(|metadata| metadata.is_dir())
    }

    fn is_regular_file(&self) -> bool {
        self.stat().is_ok_and(|metadata| metadata.is_file())
    }

    fn lstat(&self) -> io::Result<Metadata> {
        assert_can_block();
        fs::symlink_metadata(self)
    }

    fn stat(&self) -> io::Result<Metadata> {
        assert_can_block();
        fs::metadata(self)
    }

    fn realpath(&self) -> io::Result<PathBuf> {
        assert_can_block();
        fs::canonicalize(self)
    }

    fn link_target(&self) -> io::Result<PathBuf> {
        assert_can_block();
        fs::read_link(self)
    }

    fn list_dir(&self) -> io::Result<ReadDir> {
        assert_can_block();
        fs::read_dir(self)
    }
}

#[cfg(test)]
mod tests;
