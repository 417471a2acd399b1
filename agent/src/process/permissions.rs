//! A node account's effective permissions on a file, by its mode and its POSIX ACL.

use std::{
    fs::{self, Metadata},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::process::{self, launch_spec::user_name};

/// The extended attribute that holds the ACL.
const ATTRIBUTE: &str = "system.posix_acl_access";
/// The size limit of an ACL.
const BYTES_MAX: usize = 64 << 10;
/// The format version, in four bytes; entries of eight bytes follow.
const VERSION: [u8; 4] = [2, 0, 0, 0];

/// The tags of ACL entries.
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWN_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// A POSIX ACL. Each entry has a tag, permission bits, and the id of a named user or group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PosixAcl(Vec<(u16, u32, u32)>);

impl PosixAcl {
    /// Reads a file's ACL; most files have none.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let length = rustix::fs::getxattr_query(path, ATTRIBUTE).ok()?;
        let mut bytes = vec![0_u8; length.min(BYTES_MAX)];
        let length = rustix::fs::getxattr(path, ATTRIBUTE, &mut bytes[..]).ok()?;
        Self::parse(bytes.get(..length)?)
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (entries, _) = bytes.strip_prefix(&VERSION)?.as_chunks();
        let entry = |&[a, b, c, d, e, f, g, h]: &[u8; 8]| {
            let rights = u32::from(u16::from_le_bytes([c, d]));
            (u16::from_le_bytes([a, b]), rights, u32::from_le_bytes([e, f, g, h]))
        };
        Some(Self(entries.iter().map(entry).collect()))
    }

    /// Evaluates as the kernel does: the owner first, then a named user, then all groups together,
    /// then others.
    fn grants(&self, user: &User, file: &Metadata, required: u32) -> bool {
        let allows = |rights: u32| rights & required == required;
        let with_tag = |tag| self.0.iter().filter(move |(entry_tag, ..)| *entry_tag == tag);
        let mask = with_tag(MASK).next().map_or(u32::MAX, |(_, rights, _)| *rights);

        if file.uid() == user.uid {
            return with_tag(OWNER).any(|(_, rights, _)| allows(*rights));
        }
        if let Some((_, rights, _)) = with_tag(USER).find(|(.., uid)| *uid == user.uid) {
            return allows(rights & mask);
        }

        let owning_group = with_tag(OWN_GROUP).map(|(_, rights, _)| (*rights, file.gid()));
        let groups = owning_group.chain(with_tag(GROUP).map(|(_, rights, gid)| (*rights, *gid)));
        let mut user_groups = groups.filter(|(_, gid)| user.groups.contains(gid)).peekable();
        if user_groups.peek().is_some() {
            return user_groups.any(|(rights, _)| allows(rights & mask));
        }
        with_tag(OTHERS).any(|(_, rights, _)| allows(*rights))
    }
}

/// Read, write and execute (search) bits: one digit of a file's mode.
pub(crate) const ENTER: u32 = 0o1;
pub(crate) const WRITE: u32 = 0o2;
pub(crate) const READ: u32 = 0o4;
pub(crate) const READ_ENTER: u32 = 0o5;
pub(crate) const READ_WRITE: u32 = 0o6;
pub(crate) const ALL: u32 = 0o7;

/// The effective user and groups of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) groups: Vec<u32>,
}

impl User {
    pub(crate) fn from_pid(pid: u32) -> Option<Self> {
        let status = process::status(pid).ok()?;
        let mut groups = status.groups;
        groups.push(status.egid);
        Some(Self { uid: status.euid, groups })
    }

    /// Whether a file or directory grants these permissions: by its ACL if it has one, otherwise by
    /// its mode.
    pub(crate) fn can_access(&self, path: &Path, file: &Metadata, required: u32) -> bool {
        match PosixAcl::read(path) {
            Some(acl) => self.uid == 0 || acl.grants(self, file, required),
            None => self.can_access_by_mode(file, required),
        }
    }

    /// The user's name, or its uid.
    pub(crate) fn name(&self) -> String {
        user_label(self.uid)
    }

    /// Whether the file's mode grants these permissions. An ACL may grant more, or less.
    pub(crate) fn can_access_by_mode(&self, file: &Metadata, required: u32) -> bool {
        let shift = match file {
            file if file.uid() == self.uid => 6,
            file if self.groups.contains(&file.gid()) => 3,
            _ => 0,
        };
        self.uid == 0 || (file.mode() >> shift) & required == required
    }
}

/// Returns a predicate for whether a process may read a file; a missing file counts as readable.
/// The host agent reads, as root, files that nodes name, and people see parts of them.
pub fn readable_by(pid: u32) -> impl Fn(&Path) -> bool {
    // Nothing is known of a process that has exited: then the file must be world-readable.
    let user = User::from_pid(pid).unwrap_or(User { uid: u32::MAX, groups: Vec::new() });
    move |file| user.uid == 0 || blocking_path(&user, file, READ).is_none()
}

/// Finds what denies a user access to an existing file: the file itself, or an ancestor directory.
pub(crate) fn blocking_path(user: &User, file: &Path, required: u32) -> Option<PathBuf> {
    let real_path = file.canonicalize().ok()?;
    let is_denied = |path: &Path, required| {
        !fs::metadata(path).is_ok_and(|metadata| user.can_access(path, &metadata, required))
    };
    if is_denied(&real_path, required) {
        return Some(file.to_path_buf());
    }
    real_path.ancestors().skip(1).find(|folder| is_denied(folder, ENTER)).map(Path::to_path_buf)
}

pub(crate) fn user_label(uid: u32) -> String {
    user_name(uid).unwrap_or_else(|| format!("user {uid}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Gives a file an ACL that grants everything to everybody but one user.
    pub(crate) fn deny(path: &Path, uid: u32) {
        let all = |tag| (tag, 7, u32::MAX);
        let acl = encode(&[all(OWNER), (USER, 0, uid), all(OWN_GROUP), all(MASK), all(OTHERS)]);
        rustix::fs::setxattr(path, ATTRIBUTE, &acl, rustix::fs::XattrFlags::empty()).unwrap();
    }

    fn list(entries: &[(u16, u16, u32)]) -> PosixAcl {
        PosixAcl::parse(&encode(entries)).unwrap()
    }

    fn encode(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let mut bytes = VERSION.to_vec();
        for (tag, rights, id) in entries {
            bytes.extend(tag.to_le_bytes());
            bytes.extend(rights.to_le_bytes());
            bytes.extend(id.to_le_bytes());
        }
        bytes
    }

    #[test]
    fn an_acl_is_evaluated_as_the_kernel_does() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let found = file.as_file().metadata().unwrap();
        let (owner, group) = (found.uid(), found.gid());
        let user = |uid: u32, groups: &[u32]| User { uid, groups: groups.to_vec() };
        let list = list(&[
            (OWNER, 4, u32::MAX),
            (USER, 6, owner + 1),
            (USER, 4, owner + 2),
            (OWN_GROUP, 4, u32::MAX),
            (GROUP, 7, group + 1),
            (MASK, 6, u32::MAX),
            (OTHERS, 2, u32::MAX),
        ]);
        for (uid, groups, wanted, given) in [
            (owner, vec![], 2, false),
            (owner + 1, vec![], 6, true),
            (owner + 2, vec![group + 1], 2, false),
            (owner + 3, vec![group], 2, false),
            (owner + 3, vec![group, group + 1], 6, true),
            (owner + 3, vec![group + 1], 7, false),
            (owner + 3, vec![], 2, true),
            (owner + 3, vec![], 4, false),
        ] {
            let given_now = list.grants(&user(uid, &groups), &found, wanted);
            assert_eq!(given_now, given, "{} {groups:?} {wanted}", uid - owner);
        }
    }

    #[test]
    fn an_acl_denies_what_the_mode_grants() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, file) =
            (dir.path().canonicalize().unwrap(), dir.path().join("controller.cfg"));
        fs::write(&file, "").unwrap();
        let user = User { uid: fs::metadata(&file).unwrap().uid() + 1, groups: Vec::new() };
        for path in [&folder, &file] {
            fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        }
        assert_eq!(blocking_path(&user, &file, READ), None);
        for path in [&folder, &file] {
            deny(path, user.uid);
            assert_eq!(blocking_path(&user, &file, READ).as_ref(), Some(path));
        }
    }

    #[test]
    fn a_malformed_or_missing_acl_is_none() {
        assert_eq!(PosixAcl::parse(b""), None);
        assert_eq!(PosixAcl::parse(&[1, 0, 0, 0]), None);
        assert_eq!(PosixAcl::read(Path::new("/proc/self/stat")), None);
    }
}
