//! How a command reaches the coordinators: from the command line and the environment, and otherwise
//! from what `grayfin setup` has stored in the caller's own directory.

use std::{
    env,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, SystemTime},
};

use grayfin_proto::{
    net::client,
    tls::certificate_files::{self, RevocationFile},
    v1::Empty,
};
use rustix::{fs::access, io::Errno};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Client, ConnectionArgs};
use crate::{
    cli::output::{Error, Exit},
    raft::sha256_hex,
};

/// The name of the file in the caller's directory.
const FILE: &str = "access.toml";

/// Coordinator addresses and TLS files of the command line.
#[derive(Debug, Clone)]
pub(crate) struct ClientConfig {
    /// Where the coordinators are; never empty.
    pub(crate) addresses: Vec<String>,
    pub(crate) files: certificate_files::TlsFiles,
}

/// The client's configuration file. Relative paths start at its directory.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientConfigFile {
    coordinators: Vec<String>,
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

impl ClientConfig {
    /// Merges the arguments with the stored configuration; the arguments take precedence.
    pub(crate) fn from_args(common: &ConnectionArgs) -> Result<Self, Error> {
        let stored = Self::load_stored(common)?;
        let arguments: Vec<&str> =
            common.coordinators.iter().map(|it| it.trim()).filter(|it| !it.is_empty()).collect();
        let explicit =
            arguments.into_iter().map(client::parse_address).collect::<Result<Vec<_>, _>>();
        let explicit = explicit.map_err(|e| Error::usage(e.to_string()))?;
        let addresses = if explicit.is_empty() {
            stored.as_ref().map(|it| it.addresses.clone()).unwrap_or_default()
        } else {
            explicit
        };

        let mut missing = Vec::new();
        if addresses.is_empty() {
            missing.push("GRAYFIN_COORDINATORS");
        }
        let files = resolve_files(common, stored.as_ref().map(|it| &it.files), &mut missing);
        match files.filter(|_| missing.is_empty()) {
            Some(files) => Ok(Self { addresses, files }),
            None => Err(not_set_up(&missing)),
        }
    }

    /// Loads the configuration from the named directory, or else from the caller's own or that of
    /// the user behind `sudo`; `None` if there is none.
    fn load_stored(common: &ConnectionArgs) -> Result<Option<Self>, Error> {
        if let Some(folder) = common.access.as_ref().filter(|it| !it.as_os_str().is_empty()) {
            let no_credentials = || {
                Error::usage(format!("there are no credentials in `{}`", folder.display()))
                    .hint("`--access` and GRAYFIN_ACCESS name a directory with `access.toml`")
            };
            return Self::read(folder)?.map(Some).ok_or_else(no_credentials);
        }

        for account in [UnixAccount::invoking_user(), UnixAccount::current()] {
            if let Some(stored) = Self::read(&account.config_dir())? {
                return Ok(Some(stored));
            }
        }
        Ok(None)
    }

    /// Reads the configuration stored in a directory.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, Error> {
        let file = folder.join(FILE);
        let text = match grayfin_proto::wire::documents::read_text_file(&file) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            // Another user's file, under `sudo -u`.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
            Err(e) => {
                return Err(Error::from_chain(Exit::Usage, &e).cause(file.display().to_string()));
            }
        };

        let invalid = |why: &str| Error::usage(format!("`{}`: {why}", file.display()));
        let stored: ClientConfigFile = toml::from_str(&text).map_err(|e| invalid(e.message()))?;
        let files = certificate_files::TlsFiles {
            ca: folder.join(stored.ca),
            cert: folder.join(stored.cert),
            key: folder.join(stored.key),
        };
        Ok(Some(Self { addresses: stored.coordinators, files }))
    }

    /// Renames a directory if it is for coordinators of another CA, and then returns its new name.
    pub(crate) fn set_aside(folder: &Path, ca: &str) -> io::Result<Option<PathBuf>> {
        let stored_ca = match grayfin_proto::wire::documents::read_text_file(&folder.join("ca.pem"))
        {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        if stored_ca == ca {
            return Ok(None);
        }
        let new_path = Self::unused_sibling(folder);
        fs::rename(folder, &new_path)?;
        Ok(Some(new_path))
    }

    /// Returns an unused name next to a directory.
    pub(crate) fn unused_sibling(folder: &Path) -> PathBuf {
        let sibling = |number: u32| folder.with_file_name(format!("grayfin-{number}"));
        (1..).map(sibling).find(|it| !it.exists()).unwrap_or_else(|| sibling(0))
    }

    /// Writes the certificate, key and addresses into a directory, owned by this user.
    pub(crate) fn store(
        account: &UnixAccount,
        folder: &Path,
        coordinators: &[String],
        (ca, cert, key): (&str, &str, &str),
    ) -> io::Result<Self> {
        let missing: Vec<&Path> = folder.ancestors().take_while(|it| !it.exists()).collect();
        for dir in missing.into_iter().rev() {
            fs::DirBuilder::new().mode(0o700).create(dir)?;
            account.take_ownership(dir)?;
        }

        let config = ClientConfigFile {
            coordinators: coordinators.to_vec(),
            ca: "ca.pem".into(),
            cert: "operator.pem".into(),
            key: "operator.key".into(),
        };
        let text = toml::to_string(&config).map_err(io::Error::other)?;
        let note = "# Made by `grayfin setup`. Options and the variables GRAYFIN_* count before \
                    this file.\n";
        let text = format!("{note}{text}");

        for (name, text) in
            [("ca.pem", ca), ("operator.pem", cert), ("operator.key", key), (FILE, text.as_str())]
        {
            let file = folder.join(name);
            grayfin_proto::util::atomic_file::write(&file, text.as_bytes(), 0o600)?;
            account.take_ownership(&file)?;
        }

        let file = |name: &str| folder.join(name);
        let files = certificate_files::TlsFiles {
            ca: file("ca.pem"),
            cert: file("operator.pem"),
            key: file("operator.key"),
        };
        Ok(Self { addresses: config.coordinators, files })
    }
}

/// The TLS files alone, for commands that work on a coordinator's files.
pub(crate) fn load_tls_files(
    common: &ConnectionArgs,
) -> Result<certificate_files::TlsFiles, Error> {
    let stored = ClientConfig::load_stored(common)?;
    let mut missing = Vec::new();
    let files = resolve_files(common, stored.as_ref().map(|it| &it.files), &mut missing);
    files.ok_or_else(|| not_set_up(&missing))
}

/// Takes each TLS file from the arguments, or else from `stored`. For a file that is in neither,
/// adds the name of its environment variable to `missing`, and returns `None`.
pub(super) fn resolve_files(
    common: &ConnectionArgs,
    stored: Option<&certificate_files::TlsFiles>,
    missing: &mut Vec<&'static str>,
) -> Option<certificate_files::TlsFiles> {
    let mut resolve = |explicit: &Option<PathBuf>, stored: Option<&PathBuf>, name: &'static str| {
        let path = explicit.clone().or_else(|| stored.cloned());
        if path.is_none() {
            missing.push(name);
        }
        path
    };

    let ca = resolve(&common.ca, stored.map(|it| &it.ca), "GRAYFIN_CA");
    // The stored certificate and key are used only together, so as not to mix two identities.
    let stored_identity = stored.filter(|_| common.cert.is_none() && common.key.is_none());
    let cert = resolve(&common.cert, stored_identity.map(|it| &it.cert), "GRAYFIN_CERT");
    let key = resolve(&common.key, stored_identity.map(|it| &it.key), "GRAYFIN_KEY");
    Some(certificate_files::TlsFiles { ca: ca?, cert: cert?, key: key? })
}

pub(super) fn not_set_up(missing: &[&str]) -> Error {
    if let [variable @ ("GRAYFIN_CERT" | "GRAYFIN_KEY")] = missing {
        return Error::usage(format!("certificate and key belong together: {variable} is missing"));
    }
    Error::usage(format!(
        "`grayfin` is not set up for this user yet; missing: {}",
        missing.join(", ")
    ))
    .hint(
        "run `sudo grayfin setup` on the coordinator's machine; to work from another machine, \
         copy `~/.config/grayfin` there",
    )
}

// The CLI caches revoked certificates for each account, so that a coordinator's stolen key cannot
// fool it either.

/// The cache goes stale after this long.
const REVOCATIONS_MAX_AGE: Duration = Duration::from_secs(86_400);

/// The timeout for refreshing the cache, which happens after the command's work is done.
const REVOCATIONS_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds the revocation cache of the group with this CA; `None` for an account without a home.
pub(super) fn load_revocations(ca: &Path) -> Option<RevocationFile> {
    let home = || own_home().map(|home| home.join(".local/state"));
    let state = env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(home)?;
    let group = sha256_hex(&grayfin_proto::wire::documents::read_file(ca).ok()?);
    Some(RevocationFile::new(state.join("grayfin").join(format!("revoked-{group}"))))
}

/// Returns the caller's home. `sudo` may leave root with the home of another user, who could not
/// read what root writes there.
fn own_home() -> Option<PathBuf> {
    let home = env::var_os("HOME").map(PathBuf::from)?;
    let owner = fs::metadata(&home).map_or(0, |it| it.uid());
    if owner != 0 && rustix::process::geteuid().is_root() {
        return UnixAccount::find("0").map(|root| root.home);
    }
    Some(home)
}

/// Refreshes the cache once a day. A failure is retried after the next command.
pub(super) async fn refresh_revocations(client: &Client, revoked: &RevocationFile) {
    let modified = fs::metadata(revoked.file()).and_then(|it| it.modified());
    if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < REVOCATIONS_MAX_AGE)) {
        return;
    }

    let Some(Ok(mut operator)) =
        client.candidates().first().map(|address| client.operator_at(address))
    else {
        return;
    };
    // Errors are ignored: the next command asks again.
    if let Ok(Ok(answer)) = timeout(REVOCATIONS_TIMEOUT, operator.revoked(Empty {})).await {
        drop(store_revocations(revoked, &answer.into_inner().revoked));
    }
}

fn store_revocations(revoked: &RevocationFile, serials: &[String]) -> io::Result<()> {
    if let Some(folder) = revoked.file().parent() {
        fs::create_dir_all(folder)?;
    }
    revoked.merge(serials)?;
    let file = File::options().append(true).create(true).open(revoked.file())?;
    file.set_modified(SystemTime::now())
}

/// A Unix user for whom the CLI stores a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnixAccount {
    pub(crate) name: String,
    pub(super) uid: u32,
    pub(crate) gid: u32,
    pub(super) home: PathBuf,
}

impl UnixAccount {
    /// Finds an account by its name or number, wherever the machine has its accounts from.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let result = Command::new("getent").args(["passwd", name]).stdin(Stdio::null()).output();
        let output = result.ok().filter(|it| it.status.success());
        let text = match output {
            Some(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
            None => fs::read_to_string("/etc/passwd").unwrap_or_default(),
        };
        text.lines()
            .filter_map(Self::parse_passwd)
            .find(|it| it.name == name || it.uid.to_string() == name)
    }

    pub(super) fn parse_passwd(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, ..] = fields.as_slice() else { return None };
        let (uid, gid) = (uid.parse().ok()?, gid.parse().ok()?);
        Some(Self { name: (*name).to_owned(), uid, gid, home: PathBuf::from(home) })
    }

    /// The user who typed the command: under `sudo` that is not root, unless root may not write
    /// into their home.
    pub(crate) fn invoking_user() -> Self {
        match Self::sudo_user() {
            Some(person) if is_unwritable(&person.home) => {
                Self::find("0").unwrap_or_else(Self::current)
            }
            Some(person) => person,
            None => Self::current(),
        }
    }

    /// Returns the home of the user behind `sudo`, if root may not write there.
    pub(crate) fn unwritable_home() -> Option<PathBuf> {
        Self::sudo_user().map(|person| person.home).filter(|home| is_unwritable(home))
    }

    fn sudo_user() -> Option<Self> {
        let is_root = rustix::process::geteuid().is_root();
        let name = env::var("SUDO_USER").ok().filter(|name| is_root && name != "root")?;
        Self::find(&name)
    }

    /// The account that this process runs as.
    pub(crate) fn current() -> Self {
        let uid = rustix::process::geteuid();
        let raw_uid = uid.as_raw();
        let gid = rustix::process::getegid().as_raw();
        let account = Self::find(&raw_uid.to_string());
        let home = env::var_os("HOME").map(PathBuf::from);
        let home = home.or_else(|| account.as_ref().map(|it| it.home.clone()));
        let name = account.map_or_else(|| raw_uid.to_string(), |it| it.name);
        Self { name, uid: raw_uid, gid, home: home.unwrap_or_else(|| PathBuf::from("/")) }
    }

    /// This user's configuration directory for `grayfin`.
    pub(crate) fn config_dir(&self) -> PathBuf {
        let is_current_user = self.uid == rustix::process::geteuid().as_raw();
        let xdg_dir = env::var_os("XDG_CONFIG_HOME").filter(|_| is_current_user).map(PathBuf::from);
        let xdg_dir = xdg_dir.filter(|folder| folder.is_absolute());
        xdg_dir.unwrap_or_else(|| self.home.join(".config")).join("grayfin")
    }

    /// Makes this account the owner of a file or directory; only root can change owners.
    pub(crate) fn take_ownership(&self, path: &Path) -> io::Result<()> {
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        chown(path, Some(self.uid), Some(self.gid))
    }
}

/// Returns whether this process is denied write access to a directory. An NFS server maps root to
/// nobody (`root_squash`).
pub(super) fn is_unwritable(folder: &Path) -> bool {
    access(folder, rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK) == Err(Errno::ACCESS)
}
