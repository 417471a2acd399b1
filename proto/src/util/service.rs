//! Runs our own binaries as services: under systemd, or through the scripts that a package has
//! installed in `/etc/init.d`.
//!
//! Nothing here needs more than systemd 219. An existing unit, from a package or written by hand,
//! is used as it is.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// This directory exists if and only if systemd is PID 1.
const RUNS: &str = "/run/systemd/system";

/// The directory for units that Grayfin creates.
const OWN: &str = "/etc/systemd/system";

/// The directories with units from other sources.
const OTHERS: [&str; 3] =
    ["/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// The directory of init scripts, for machines without systemd.
const SCRIPTS: &str = "/etc/init.d";

/// The first line of a unit that Grayfin created, and may therefore remove.
const MARK: &str = "# Made by Grayfin, which removes it again.";

/// The directory of the binaries in the shipped units.
const SHIPPED: &str = "/opt/grayfin/bin/";

/// Why managing a service failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} `{}`", file.display())]
    File {
        /// `write`, `remove`.
        action: &'static str,
        /// The affected file.
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("`{command}` failed: {why}")]
    Refused {
        /// The command that was run.
        command: String,
        /// Its error message.
        why: String,
    },
}

/// One of our services.
#[derive(Debug, Clone, Copy)]
pub struct Service {
    /// Its unit, such as `grayfin-agent.service`.
    pub unit: &'static str,
    /// The unit as it is shipped.
    pub shipped: &'static str,
}

/// systemd, or init scripts.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ServiceManager {
    Systemd,
    /// The service's own script.
    Script(PathBuf),
}

impl Service {
    /// Returns the service if this machine has a service manager that can run it.
    pub fn if_supported(self) -> Option<Self> {
        self.manager().map(|_| self)
    }

    fn manager(&self) -> Option<ServiceManager> {
        if Path::new(RUNS).is_dir() {
            return Some(ServiceManager::Systemd);
        }
        let script = Path::new(SCRIPTS).join(self.name());
        script.exists().then_some(ServiceManager::Script(script))
    }

    fn name(&self) -> &'static str {
        self.unit.trim_end_matches(".service")
    }

    /// The unit's file, whoever installed it; `None` without systemd.
    pub fn unit_file(&self) -> Option<PathBuf> {
        let folders = std::iter::once(&OWN).chain(&OTHERS);
        folders.map(|folder| Path::new(folder).join(self.unit)).find(|file| file.exists())
    }

    /// Creates the systemd unit for a binary, unless a unit or an init script exists.
    pub fn install(&self, program: &Path) -> Result<(), Error> {
        if self.manager() != Some(ServiceManager::Systemd) || self.unit_file().is_some() {
            return Ok(());
        }
        let file = Path::new(OWN).join(self.unit);
        let file_error = |source| Error::File { action: "write", file: file.clone(), source };
        fs::write(&file, self.unit_text(program)).map_err(file_error)
    }

    /// The shipped unit, with the binary's actual directory.
    fn unit_text(&self, program: &Path) -> String {
        let folder = program.parent().unwrap_or_else(|| Path::new("/"));
        let prefix = format!("{}/", folder.display().to_string().trim_end_matches('/'));
        format!("{MARK}\n{}", self.shipped.replace(SHIPPED, &prefix))
    }

    pub fn is_active(&self) -> bool {
        match self.manager() {
            Some(ServiceManager::Systemd) => {
                systemctl(&["is-active", "--quiet", self.unit]).is_ok()
            }
            Some(ServiceManager::Script(script)) => run(&script, &["status"]).is_ok(),
            None => false,
        }
    }

    /// Enables the service at boot, and starts or restarts it.
    pub fn start(&self) -> Result<(), Error> {
        // An installed init script always runs at boot.
        if let Some(ServiceManager::Script(script)) = self.manager() {
            return run(&script, &["restart"]);
        }
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", self.unit])?;
        systemctl(&["restart", self.unit])
    }

    /// Stops the service, and disables it at boot.
    pub fn stop(&self) -> Result<(), Error> {
        // At boot the script does nothing without the configuration, which is removed next.
        if let Some(ServiceManager::Script(script)) = self.manager() {
            return run(&script, &["stop"]);
        }
        systemctl(&["stop", self.unit])?;
        systemctl(&["disable", self.unit])
    }

    /// Removes the unit if Grayfin created it.
    pub fn remove(&self) -> Result<(), Error> {
        let file = Path::new(OWN).join(self.unit);
        if !fs::read_to_string(&file).is_ok_and(|text| text.starts_with(MARK)) {
            return Ok(());
        }
        let file_error = |source| Error::File { action: "remove", file: file.clone(), source };
        fs::remove_file(&file).map_err(file_error)?;
        systemctl(&["daemon-reload"])
    }

    /// The command that a user types to start the service.
    pub fn start_command(&self) -> String {
        match self.manager() {
            Some(ServiceManager::Script(script)) => format!("sudo {} start", script.display()),
            // `enable --now` is newer than systemd 219.
            Some(ServiceManager::Systemd) | None => {
                format!("sudo systemctl enable {0}; sudo systemctl start {0}", self.name())
            }
        }
    }

    /// The command that a user types to make the service reread its configuration.
    pub fn restart_command(&self) -> String {
        match self.manager() {
            Some(ServiceManager::Script(script)) => format!("sudo {} restart", script.display()),
            Some(ServiceManager::Systemd) | None => {
                format!("sudo systemctl restart {}", self.name())
            }
        }
    }

    /// Where a user finds the service's log.
    pub fn log_location(&self) -> String {
        match self.manager() {
            Some(ServiceManager::Script(_)) => format!("`/var/log/{}.log`", self.name()),
            Some(ServiceManager::Systemd) | None => format!("`journalctl -u {}`", self.name()),
        }
    }
}

fn systemctl(arguments: &[&str]) -> Result<(), Error> {
    run(Path::new("systemctl"), arguments)
}

fn run(program: &Path, arguments: &[&str]) -> Result<(), Error> {
    let command_error = |why: String| {
        let command = format!("{} {}", program.display(), arguments.join(" "));
        Error::Refused { command, why }
    };

    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null());
    let output = command.output().map_err(|e| command_error(e.to_string()))?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().next().unwrap_or_default().trim().to_owned();
    Err(command_error(if message.is_empty() { output.status.to_string() } else { message }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_starts_the_program_from_where_it_is() {
        let shipped = "[Service]\nExecStart=/opt/grayfin/bin/grayfin-agent run --config /x\n";
        let service = Service { unit: "grayfin-agent.service", shipped };
        let text = service.unit_text(Path::new("/usr/local/bin/grayfin-agent"));
        assert!(text.contains("\nExecStart=/usr/local/bin/grayfin-agent run --config /x\n"));
        assert!(text.starts_with(MARK));
        let text = service.unit_text(Path::new("/grayfin-agent"));
        assert!(text.contains("ExecStart=/grayfin-agent run"), "{text}");
    }
}
