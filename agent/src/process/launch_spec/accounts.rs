//! Accounts of this host: those in its own files, and those of a directory service (LDAP, SSSD),
//! which only glibc knows.

use std::{ffi::CString, fs, io, path::Path, sync::mpsc, thread, time::Duration};

use nix::unistd::{Gid, Uid, User, getgrouplist};

use crate::process::Error;

const ACCOUNTS: &str = "/etc/passwd";
const GROUPS: &str = "/etc/group";

/// Timeout for one lookup: the directory service may be down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A Unix user, from `/etc/passwd` or a directory service.
#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) name: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(super) home: String,
    pub(super) shell: String,
    /// It comes from a directory service, not from this host's files.
    pub(super) is_remote: bool,
}

impl Account {
    pub(crate) fn from_name(name: &str) -> Result<Self, Error> {
        let owned_name = name.to_owned();
        let account = find_local(|it| it.name == name)
            .or_else(|| find_remote(move || User::from_name(&owned_name)));
        account.ok_or_else(|| {
            let why = "neither /etc/passwd nor `getent passwd` has it";
            Error::io("find the account", name)(io::Error::new(io::ErrorKind::NotFound, why))
        })
    }

    pub(crate) fn from_uid(uid: u32) -> Option<Self> {
        find_local(|it| it.uid == uid)
            .or_else(|| find_remote(move || User::from_uid(Uid::from_raw(uid))))
    }

    /// Returns the account's supplementary groups, from the directory service and, for a local
    /// account, from `/etc/group`. If the service does not respond, that is an error for a remote
    /// account: a node could lose access to its files. A local account then gets only its local
    /// groups, so that stopped nodes can still start.
    pub(crate) fn groups(&self) -> Result<Vec<u32>, Error> {
        let name = CString::new(self.name.as_str());
        let gid = Gid::from_raw(self.gid);
        let directory_groups =
            name.ok().and_then(|name| lookup_with_timeout(move || getgrouplist(&name, gid)));
        let directory_groups =
            directory_groups.map(|gids| gids.into_iter().map(Gid::as_raw).collect::<Vec<u32>>());
        if self.is_remote {
            return directory_groups.ok_or_else(|| {
                let why = io::Error::other("the directory does not tell them");
                Error::io("find the groups of", &self.name)(why)
            });
        }

        let mut groups = read_groups(Path::new(GROUPS), &self.name)?;
        if directory_groups.is_none() {
            tracing::warn!(account = %self.name, "no answer whether a directory adds groups to it");
        }
        groups.extend(directory_groups.unwrap_or_default());
        Ok(groups)
    }

    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, shell] = fields.as_slice() else { return None };
        Some(Self {
            name: (*name).to_owned(),
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            home: (*home).to_owned(),
            shell: (*shell).to_owned(),
            is_remote: false,
        })
    }
}

/// The groups that a group file lists an account in.
pub(super) fn read_groups(file: &Path, name: &str) -> Result<Vec<u32>, Error> {
    let text = fs::read_to_string(file).map_err(Error::io("read", file))?;
    let groups = text.lines().filter_map(|line| {
        let mut fields = line.split(':').skip(2);
        let group = fields.next()?.parse().ok()?;
        fields.next()?.split(',').any(|member| member == name).then_some(group)
    });
    Ok(groups.collect())
}

pub(super) fn find_local(is_match: impl Fn(&Account) -> bool) -> Option<Account> {
    let text = fs::read_to_string(ACCOUNTS).unwrap_or_default();
    text.lines().filter_map(Account::parse).find(|it| is_match(it))
}

pub(super) fn find_remote(
    find: impl FnOnce() -> nix::Result<Option<User>> + Send + 'static,
) -> Option<Account> {
    let user = lookup_with_timeout(find)??;
    Some(Account {
        name: user.name,
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
        home: user.dir.to_string_lossy().into_owned(),
        shell: user.shell.to_string_lossy().into_owned(),
        is_remote: true,
    })
}

/// Runs a directory service lookup; `None` if it fails or times out. No process is spawned for
/// this: it would have the account's name among its arguments, and stop scripts kill whatever has
/// `dolphindb` there.
fn lookup_with_timeout<T: Send + 'static>(
    lookup: impl FnOnce() -> nix::Result<T> + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || sender.send(lookup()));
    receiver.recv_timeout(LOOKUP_TIMEOUT).ok()?.ok()
}
