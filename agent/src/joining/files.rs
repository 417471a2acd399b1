//! The files that joining writes: the configuration, certificates and credentials, for this
//! process's user alone.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{ClusterId, HostId};
use rustix::fs::{Access, access};
use toml::Value;

use crate::{
    config::{AgentConfig, Installation},
    files::{
        DiskSpace, RealDisk, create_dirs_durably, find_untrusted_dir, nearest_existing_dir,
        write_durably,
    },
    joining::SelectedInstallation,
    terminal::{AgentDirs, CliError},
};

/// The header of a generated configuration, which `leave` therefore removes.
pub(super) const MADE_BY: &str = "# Made by `grayfin-agent join`";

/// The name of the backup directory next to an installation.
pub(super) const BACKUPS: &str = "grayfin-backups";

/// The coordinators that a host connects to: the one that was given by hand, and all others.
pub(super) fn merge_coordinators(preferred: Option<&str>, coordinators: &[String]) -> Vec<String> {
    let preferred =
        preferred.map(str::to_owned).filter(|preferred| !coordinators.contains(preferred));
    preferred.into_iter().chain(coordinators.iter().cloned()).collect()
}

/// Where packages and backups go, if the user specified it.
#[derive(Debug, Clone, Default)]
pub(super) struct Storage {
    pub(super) packages: Option<PathBuf>,
    pub(super) backups: Option<PathBuf>,
    pub(super) database_ca: Option<PathBuf>,
}

/// Makes a path absolute: the host agent does not run in the directory where it was typed.
pub(crate) fn absolute_path(path: Option<&Path>) -> Result<Option<PathBuf>, CliError> {
    let path = path.map(std::path::absolute).transpose();
    path.map_err(|e| CliError::usage(None, e.to_string()))
}

/// More than a certificate, its key and a configuration need.
const ROOM_BYTES: usize = 128 << 10;

/// Reserves disk space for what the coordinators will issue, until the result is dropped. They
/// issue it only once, so a full disk has to be detected first.
pub(super) fn reserve_space(settings: &AgentConfig) -> Result<FileTransaction, CliError> {
    let mut reservation = FileTransaction::default();
    for file in [&settings.tls.cert, &settings.tls.key] {
        let file = file.with_extension("room");
        // An earlier process may have left it behind.
        fs::remove_file(&file).ok();
        reservation.write_secret(&file, &"-".repeat(ROOM_BYTES))?;
    }
    Ok(reservation)
}

/// Files that were written. They are rolled back on drop, unless they are [committed](Self::commit).
#[derive(Debug, Default)]
pub(crate) struct FileTransaction {
    files: Vec<(PathBuf, Option<OriginalFile>)>,
}

/// A file's previous content and metadata.
type OriginalFile = (Vec<u8>, fs::Metadata);

impl FileTransaction {
    /// Writes a file that nobody else can read.
    pub(crate) fn write_secret(&mut self, file: &Path, text: &str) -> Result<(), CliError> {
        self.write(file, text, 0o600)
    }

    /// Writes a world-readable file, unless it already has this content.
    pub(super) fn write_public(&mut self, file: &Path, text: &str) -> Result<(), CliError> {
        if fs::read_to_string(file).is_ok_and(|existing| existing == text) {
            return Ok(());
        }
        self.write(file, text, 0o644)
    }

    /// Writes a file durably and keeps its owner. Remembers the original, so it can be restored.
    fn write(&mut self, file: &Path, text: &str, mode: u32) -> Result<(), CliError> {
        let folder = file.parent().unwrap_or_else(|| Path::new("/"));
        let usage_error = |e: crate::files::Error| CliError::usage(None, error_chain(&e));
        if !folder.is_dir() {
            create_dirs_durably(&RealDisk, folder, 0o700).map_err(usage_error)?;
        }

        let old_metadata = fs::metadata(file).ok();
        let is_first_write = self.files.iter().all(|(path, _)| path != file);
        if is_first_write {
            let original = match fs::read(file) {
                Ok(bytes) => old_metadata.clone().map(|metadata| (bytes, metadata)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => None,
                Err(e) => {
                    return Err(usage_error(crate::files::Error::with_context("read", file)(e)));
                }
            };
            self.files.push((file.to_owned(), original));
        }

        write_durably(&RealDisk, file, text.as_bytes(), mode).map_err(usage_error)?;
        let chown_result = old_metadata.map_or(Ok(()), |metadata| restore_owner(file, &metadata));
        chown_result
            .map_err(|e| CliError::internal(format!("give `{}` to its owner: {e}", file.display())))
    }

    /// Keeps the written files.
    pub(crate) fn commit(mut self) {
        self.files.clear();
    }
}

impl Drop for FileTransaction {
    fn drop(&mut self) {
        for (file, original) in &self.files {
            // What cannot be restored now is overwritten by the next attempt.
            match original {
                Some((bytes, metadata)) => {
                    drop(write_durably(&RealDisk, file, bytes, metadata.mode() & 0o777));
                    drop(restore_owner(file, metadata));
                }
                None => drop(fs::remove_file(file)),
            }
        }
    }
}

/// Restores the owner of a replaced file: the host agent, or a coordinator that reads the same CA,
/// may run under its own account.
fn restore_owner(file: &Path, old_metadata: &fs::Metadata) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    chown(file, Some(old_metadata.uid()), Some(old_metadata.gid()))
}

/// Renders `agent.toml`.
pub(super) fn render_config(
    dirs: &AgentDirs,
    host: &HostId,
    coordinators: &[String],
    installations: &[SelectedInstallation],
    storage: &Storage,
) -> String {
    let mut text = format!("{MADE_BY}; `grayfin-agent check-config` tries what is said here.\n");
    let mut push_setting = |key: &str, value: Value| text.push_str(&format!("{key} = {value}\n"));
    push_setting("host", Value::from(host.as_str()));
    push_setting("state_dir", toml_path(&dirs.state_dir()));
    push_setting("coordinators", toml_list(coordinators));

    text.push_str("\n[tls]\n");
    for (key, name) in [("ca", "ca.pem"), ("cert", "agent.pem"), ("key", "agent.key")] {
        text.push_str(&format!("{key} = {}\n", toml_path(&dirs.certificate_file(name))));
    }

    for selected in installations {
        text.push_str(&render_installation(dirs, selected, installations.len(), storage));
    }
    text
}

/// Renders one `[[installation]]` with its subtables.
fn render_installation(
    dirs: &AgentDirs,
    selected: &SelectedInstallation,
    installation_count: usize,
    storage: &Storage,
) -> String {
    let SelectedInstallation { discovered: installation, cluster } = selected;
    let package_dir = storage.packages.clone().unwrap_or_else(|| dirs.data.join("packages"));
    let backup_dir = choose_backup_dir(dirs, installation_count, installation, cluster, storage);

    let mut text = "\n[[installation]]\n".to_owned();
    let mut push_setting = |key: &str, value: Value| text.push_str(&format!("{key} = {value}\n"));
    push_setting("cluster", Value::from(cluster.as_str()));
    push_setting("server_dir", toml_path(&installation.server_dir));
    push_setting("executable", Value::from(installation.executable.as_str()));
    push_setting("work_dir", toml_path(&installation.work_dir));
    push_setting("package_dir", toml_path(&package_dir));
    push_setting("backup_dir", toml_path(&backup_dir));
    push_setting("credentials_file", toml_path(&dirs.credentials_file(cluster)));

    // If all nodes run as root, take that as intended. Without `user = "root"` the host agent
    // would refuse to run the installation's scripts.
    let runs_as_root =
        !installation.running.is_empty() && installation.running.iter().all(|node| node.uid == 0);
    if runs_as_root {
        push_setting("user", Value::from("root"));
    }
    for (key, command) in [
        ("start_controller", &installation.start_controller),
        ("start_ddb_agent", &installation.start_ddb_agent),
    ] {
        if let Some(command) = command {
            push_setting(key, toml_list(command));
        }
    }

    if let Some(ca) = &storage.database_ca {
        text.push_str(&format!("\n[installation.database_tls]\nca = {}\n", toml_path(ca)));
    }
    if !installation.units.is_empty() {
        text.push_str("\n[installation.units]\n");
        for (role, unit) in &installation.units {
            text.push_str(&format!("{role} = {}\n", Value::from(unit.as_str())));
        }
    }
    text
}

fn toml_path(path: &Path) -> Value {
    Value::from(path.display().to_string())
}

fn toml_list(items: &[String]) -> Value {
    Value::Array(items.iter().cloned().map(Value::from).collect())
}

/// Chooses the backup directory: `--backup-dir` if given, or else one on the host agent's or the
/// installation's volume, whichever has more free space.
fn choose_backup_dir(
    dirs: &AgentDirs,
    installation_count: usize,
    installation: &crate::joining::discovery::DiscoveredInstallation,
    cluster: &ClusterId,
    storage: &Storage,
) -> PathBuf {
    if let Some(backup_root) = &storage.backups {
        return if installation_count == 1 {
            backup_root.clone()
        } else {
            backup_root.join(cluster.as_str())
        };
    }
    default_backup_dir(&dirs.data, &installation.server_dir).join(cluster.as_str())
}

/// Returns a directory for backups: in our own data directory, or on the installation's volume if
/// that has more free space and is writable.
pub(crate) fn default_backup_dir(data: &Path, server_dir: &Path) -> PathBuf {
    let in_data_dir = data.join("backups");
    let adjacent = adjacent_backup_dir(server_dir)
        .filter(|dir| writable_bytes(dir) > writable_bytes(&in_data_dir));
    adjacent.unwrap_or(in_data_dir)
}

fn writable_bytes(path: &Path) -> u64 {
    let existing_dir = nearest_existing_dir(path);
    let space = access(&existing_dir, Access::WRITE_OK)
        .ok()
        .and_then(|()| DiskSpace::for_path(&existing_dir).ok());
    space.map_or(0, |space| space.free_bytes)
}

/// The backup directory next to an installation. It is further up, but on the same volume, if
/// others can modify that location: it mostly belongs to DolphinDB's account, which could replace a
/// backup with its own files.
fn adjacent_backup_dir(server_dir: &Path) -> Option<PathBuf> {
    let device = |folder: &Path| fs::metadata(folder).ok().map(|metadata| metadata.dev());
    let volume = device(server_dir)?;
    let is_on_volume = |folder: &&Path| device(folder) == Some(volume) && folder.parent().is_some();
    let mut candidates =
        server_dir.ancestors().skip(1).take_while(is_on_volume).map(|it| it.join(BACKUPS));
    candidates.find(|dir| matches!(find_untrusted_dir(dir), Ok(None)))
}

/// A hint that DolphinDB's volume has more space for backups, but no location there that only root
/// can modify.
pub(super) fn backup_space_hint(dirs: &AgentDirs, installation: &Installation) -> Option<String> {
    // Otherwise the user has chosen the directory.
    let is_default = installation.backup_dir.starts_with(&dirs.data);
    let has_less_space =
        || writable_bytes(&installation.server_dir) > writable_bytes(&installation.backup_dir);
    (is_default && adjacent_backup_dir(&installation.server_dir).is_none() && has_less_space())
        .then(|| {
            format!(
                "there is more free space on the volume of {}, but accounts other than root can \
                 change what is there",
                installation.server_dir.display()
            )
        })
}

/// Creates the directories for packages and backups.
pub(super) fn create_storage_dirs(settings: &AgentConfig) -> Result<(), CliError> {
    let usage_error = |e: crate::files::Error| CliError::usage(None, error_chain(&e));
    for installation in &settings.installations {
        create_dirs_durably(&RealDisk, &installation.package_dir, 0o755).map_err(usage_error)?;
        create_dirs_durably(&RealDisk, &installation.backup_dir, 0o700).map_err(usage_error)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Mostly the directory above an installation belongs to DolphinDB's account.
    #[test]
    fn backups_go_beside_an_installation_only_where_others_can_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (data, server) = (dir.path().join("data"), dir.path().join("data/ddb/server"));
        fs::create_dir_all(&server).unwrap();
        assert_eq!(adjacent_backup_dir(&server), Some(data.join("ddb").join(BACKUPS)));
        let open = |folder: &Path, mode| {
            fs::set_permissions(folder, fs::Permissions::from_mode(mode)).unwrap();
        };
        open(&data.join("ddb"), 0o777);
        assert_eq!(adjacent_backup_dir(&server), Some(data.join(BACKUPS)));
        // What is there already may be somebody else's, too.
        fs::create_dir(data.join(BACKUPS)).unwrap();
        open(&data.join(BACKUPS), 0o777);
        assert_eq!(adjacent_backup_dir(&server), Some(dir.path().join(BACKUPS)));
        open(dir.path(), 0o777);
        // Further up it depends on where temporary files go.
        assert_eq!(
            adjacent_backup_dir(&server).filter(|place| place.starts_with(dir.path())),
            None
        );
    }
}
