//! Our own programs as services: of systemd, or of the scripts in `/etc/init.d` that a package has put there.
//!
//! Nothing here is newer than systemd 219. A unit that is there, from a package or by hand, is used as it is.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// It exists where systemd is the first process, and nowhere else.
const RUNS: &str = "/run/systemd/system";

/// Where a unit that is made here goes.
const OWN: &str = "/etc/systemd/system";

/// Where others put theirs.
const OTHERS: [&str; 3] =
    ["/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// Where scripts start services, without systemd.
const SCRIPTS: &str = "/etc/init.d";

/// The first line of a unit that was made here, and may therefore be removed.
const MARK: &str = "# Made by Grayfin, which removes it again.";

/// What the shipped units say of where the programs are.
const SHIPPED: &str = "/opt/grayfin/bin/";

/// Why a service is not as it should be.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} `{}`", file.display())]
    File {
        /// `write`, `remove`.
        action: &'static str,
        /// The file that it was done to.
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("`{command}` failed: {why}")]
    Refused {
        /// What was asked.
        command: String,
        /// Its words.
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
    /// Returns it if something on this machine can run it.
    pub fn here(self) -> Option<Self> {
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

    /// Returns the unit's file, wherever it came from; none without systemd.
    pub fn file(&self) -> Option<PathBuf> {
        let all = std::iter::once(&OWN).chain(&OTHERS);
        all.map(|folder| Path::new(folder).join(self.unit)).find(|file| file.exists())
    }

    /// Makes the unit for a program, unless something starts it already.
    pub fn install(&self, program: &Path) -> Result<(), Error> {
        if self.manager() != Some(ServiceManager::Systemd) || self.file().is_some() {
            return Ok(());
        }
        let file = Path::new(OWN).join(self.unit);
        let failed = |source| Error::File { action: "write", file: file.clone(), source };
        fs::write(&file, self.text(program)).map_err(failed)
    }

    /// The unit's text: the shipped one, with the place where the program is.
    fn text(&self, program: &Path) -> String {
        let folder = program.parent().unwrap_or_else(|| Path::new("/"));
        let place = format!("{}/", folder.display().to_string().trim_end_matches('/'));
        format!("{MARK}\n{}", self.shipped.replace(SHIPPED, &place))
    }

    /// Tells whether it runs.
    pub fn is_active(&self) -> bool {
        match self.manager() {
            Some(ServiceManager::Systemd) => {
                systemctl(&["is-active", "--quiet", self.unit]).is_ok()
            }
            Some(ServiceManager::Script(script)) => run(&script, &["status"]).is_ok(),
            None => false,
        }
    }

    /// Starts it, or starts it again with what is new, now and at each boot.
    pub fn start(&self) -> Result<(), Error> {
        // A script that is there is run at each boot.
        if let Some(ServiceManager::Script(script)) = self.manager() {
            return run(&script, &["restart"]);
        }
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", self.unit])?;
        systemctl(&["restart", self.unit])
    }

    /// Ends it, and keeps it from being started at the next boot.
    pub fn stop(&self) -> Result<(), Error> {
        // At a boot the script does nothing without the configuration, which goes next.
        if let Some(ServiceManager::Script(script)) = self.manager() {
            return run(&script, &["stop"]);
        }
        systemctl(&["stop", self.unit])?;
        systemctl(&["disable", self.unit])
    }

    /// Removes the unit if it was made here.
    pub fn remove(&self) -> Result<(), Error> {
        let file = Path::new(OWN).join(self.unit);
        if !fs::read_to_string(&file).is_ok_and(|text| text.starts_with(MARK)) {
            return Ok(());
        }
        let failed = |source| Error::File { action: "remove", file: file.clone(), source };
        fs::remove_file(&file).map_err(failed)?;
        systemctl(&["daemon-reload"])
    }

    /// What a person types to start it.
    pub fn how_to_start(&self) -> String {
        match self.manager() {
            Some(ServiceManager::Script(script)) => format!("sudo {} start", script.display()),
            // `enable --now` is newer than systemd 219.
            Some(ServiceManager::Systemd) | None => {
                format!("sudo systemctl enable {0}; sudo systemctl start {0}", self.name())
            }
        }
    }

    /// What a person types to have it read its configuration again.
    pub fn how_to_restart(&self) -> String {
        match self.manager() {
            Some(ServiceManager::Script(script)) => format!("sudo {} restart", script.display()),
            Some(ServiceManager::Systemd) | None => {
                format!("sudo systemctl restart {}", self.name())
            }
        }
    }

    /// Where it writes what goes wrong.
    pub fn log(&self) -> String {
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
    let refused = |why: String| {
        let command = format!("{} {}", program.display(), arguments.join(" "));
        Error::Refused { command, why }
    };
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null());
    let done = command.output().map_err(|e| refused(e.to_string()))?;
    if done.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&done.stderr);
    let said = said.lines().next().unwrap_or_default().trim().to_owned();
    Err(refused(if said.is_empty() { done.status.to_string() } else { said }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_starts_the_program_from_where_it_is() {
        let shipped = "[Service]\nExecStart=/opt/grayfin/bin/grayfin-agent run --config /x\n";
        let service = Service { unit: "grayfin-agent.service", shipped };
        let text = service.text(Path::new("/usr/local/bin/grayfin-agent"));
        assert!(text.contains("\nExecStart=/usr/local/bin/grayfin-agent run --config /x\n"));
        assert!(text.starts_with(MARK));
        let text = service.text(Path::new("/grayfin-agent"));
        assert!(text.contains("ExecStart=/grayfin-agent run"), "{text}");
    }
}
