//! systemd units: finding them, inhibiting their restart, stopping and starting them.
//!
//! A unit with `Restart=always` restarts what we stop, after ten seconds in the vendor's own
//! examples. It is therefore masked, which survives a reboot. Systemd then forgets the unit's file,
//! and uses its defaults: SIGKILL for the whole cgroup after 90 s. So nodes are stopped by identity
//! like all others, and a unit is stopped only when none of them is left in it.
//!
//! The messages of `systemctl` differ between versions and distributions. They are only shown to
//! people; decisions rest on the state of the unit.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use grayfin_types::{host::ProcessIdentity, text::millis};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::process::{self, Error};

/// Where systemd usually has its units.
pub(crate) const UNITS: [&str; 3] =
    ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// Timeout for one call of `systemctl`; starting a `Type=forking` unit waits for its fork.
const CALL_LIMIT: Duration = Duration::from_secs(100);

/// Where a site's own units are stored, and where masking puts its symlink.
const OWN_UNITS: &str = "/etc/systemd/system";

/// Exists if and only if systemd is pid 1.
pub(super) const RUNS: &str = "/run/systemd/system";

/// Programs that run a unit's script, and wait for the node that the script has started.
const WRAPPERS: [&str; 10] =
    ["ash", "bash", "busybox", "dash", "ksh", "runuser", "sh", "su", "sudo", "zsh"];

/// The properties queried to follow stop dependencies; from the third on, they list the units that
/// stop with this one.
const DEPS_QUERY: &str = "--property=Id,ActiveState,RequiredBy,RequiredByOverridable,RequisiteOf,\
                    BoundBy,ConsistsOf,PropagatesStopTo";

/// Maximum number of units followed.
const FOLLOWED_UNITS_MAX: usize = 256;

/// Reads a list of units. Newer versions put a name with an escape in quotes, and escape it once
/// more.
fn unit_names(list: &str) -> impl Iterator<Item = String> {
    list.split_ascii_whitespace().map(|name| match name.strip_prefix('"') {
        Some(quoted) => quoted.trim_end_matches('"').replace("\\\\", "\\"),
        None => name.to_owned(),
    })
}

/// The service manager.
#[derive(Debug, Clone)]
pub struct Systemctl {
    program: String,
}

/// The state of a unit, from `systemctl show`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitState {
    pub name: String,
    /// `loaded`, `masked`, `not-found`, …
    pub load: String,
    /// `active`, `inactive`, `failed`, …
    pub active: String,
    /// `enabled`, `disabled`, `masked`, …
    pub file: String,
    /// Its main process, 0 for none.
    pub main_pid: u32,
    /// `control-group`, `process`, `mixed`, `none`.
    pub kill_mode: String,
    /// Where its processes are, as `/system.slice/x.service`; empty if it has none.
    #[serde(default)]
    pub control_group: String,
}

/// How a systemd unit was prevented from starting, so that it can be reverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InhibitMethod {
    /// It was masked already, not by us.
    WasMasked,
    /// We masked it.
    Masked,
    /// It is in `/etc/systemd/system`, where it cannot be masked: it was stopped and disabled.
    Disabled,
    /// It cannot be masked, and disabling it would do no good, or harm.
    Left,
}

impl UnitState {
    /// `file` shows the mask first; `load` follows once systemd has reloaded.
    pub fn is_masked(&self) -> bool {
        self.load == "masked" || self.file == "masked"
    }

    /// Whether systemd ends `pid` when this unit stops, apart from its main process.
    pub fn kills(&self, pid: u32) -> bool {
        !self.spares_cgroup()
            && !self.control_group.is_empty()
            && process::read_cgroups(pid)
                .is_ok_and(|it| process::is_within(&it, &self.control_group))
    }

    fn spares_cgroup(&self) -> bool {
        matches!(self.kill_mode.as_str(), "process" | "none")
    }

    /// Whether disabling the unit keeps it from starting at the next boot, and enabling it reverts
    /// that. If the site has linked the unit into systemd's directory, disabling would remove
    /// the symlink, and with it the unit.
    fn can_be_disabled(&self) -> bool {
        self.file == "enabled" && !is_linked_unit(Path::new(OWN_UNITS), &self.name)
    }

    /// Whether the unit, whose earlier state is `self`, is inhibited in its state `current`, as far
    /// as it can be.
    pub fn is_inhibited(&self, current: &Self) -> bool {
        current.load == "masked" || current.file != "enabled" || !self.can_be_disabled()
    }
}

/// Returns a process and the [`WRAPPERS`] above it, from the inside out. The main process of its
/// unit is one of them.
pub(crate) fn with_wrappers(pid: u32) -> Vec<u32> {
    let mut pids = vec![pid];
    let mut current = pid;
    while let Ok(Some(stat)) = process::read_stat(current)
        && is_wrapper(stat.parent)
    {
        current = stat.parent;
        pids.push(current);
    }
    pids
}

/// Finds the unit with this main pid in the output of `systemctl show`, which has one paragraph per
/// unit.
fn find_unit_by_main_pid(units: &str, pid: u32) -> Option<String> {
    let main = format!("MainPID={pid}");
    let unit = units.split("\n\n").find(|unit| unit.lines().any(|line| line == main))?;
    unit.lines().find_map(|line| line.strip_prefix("Id=")).map(str::to_owned)
}

fn is_wrapper(pid: u32) -> bool {
    let program = process::read_link(pid, "exe").ok();
    let name = program.as_ref().and_then(|(path, _)| path.file_name()?.to_str());
    name.is_some_and(|name| WRAPPERS.contains(&name))
}

/// Whether both name the same unit, with or without `.service`. An empty name is no unit.
pub(crate) fn is_same_unit(first: &str, second: &str) -> bool {
    !first.is_empty() && first.trim_end_matches(".service") == second.trim_end_matches(".service")
}

/// Also tries the name with `.service`, which people omit.
fn is_linked_unit(folder: &Path, unit: &str) -> bool {
    folder.join(unit).is_symlink() || folder.join(format!("{unit}.service")).is_symlink()
}

impl Systemctl {
    /// Uses this executable.
    pub fn new(program: &str) -> Self {
        Self { program: program.to_owned() }
    }

    /// Finds the unit whose main process is this one, or a wrapper that waits for it; `None` if it
    /// does not run under one.
    pub async fn find_unit(&self, process: &ProcessIdentity) -> Result<Option<String>, Error> {
        let cgroups_of = |pid| process::read_cgroups(pid).unwrap_or_default();
        // `su` opens a login session, and leaves the unit's cgroup with all that it starts. Its
        // caller stays there.
        let launchers = with_wrappers(process.pid);
        let groups: Vec<String> = launchers.iter().map(|pid| cgroups_of(*pid)).collect();
        let Some(name) = groups.iter().find_map(|group| process::service_name(group)) else {
            return match launchers.last() {
                Some(main) if *main != process.pid => self.unit_by_main_pid(*main).await,
                Some(_) | None => Ok(None),
            };
        };

        // A node that we started ourselves may live in our own unit's group.
        if process::service_name(&cgroups_of(std::process::id())) == Some(name) {
            return Ok(None);
        }
        let unit = self.show(name).await?;
        // A unit with another main process only happens to contain the node: `cron.service`,
        // `user@0.service`, or the DolphinDB agent's unit for a data node.
        Ok(launchers.contains(&unit.main_pid).then_some(unit.name))
    }

    /// Finds the unit that started `su` directly, which the cgroup no longer shows.
    async fn unit_by_main_pid(&self, pid: u32) -> Result<Option<String>, Error> {
        if !Path::new(RUNS).is_dir() {
            return Ok(None);
        }
        let output = self.call(&["show", "--property=Id,MainPID", "--", "*.service"]).await?;
        Ok(find_unit_by_main_pid(&output, pid))
    }

    /// Queries a unit's state.
    pub async fn show(&self, unit: &str) -> Result<UnitState, Error> {
        let properties =
            "--property=Id,LoadState,ActiveState,UnitFileState,MainPID,KillMode,ControlGroup";
        let text = self.call(&["show", properties, "--", unit]).await?;
        let value = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
                .unwrap_or_default()
                .to_owned()
        };

        Ok(UnitState {
            name: unit.to_owned(),
            load: value("LoadState"),
            active: value("ActiveState"),
            file: value("UnitFileState"),
            main_pid: value("MainPID").parse().unwrap_or(0),
            kill_mode: value("KillMode"),
            control_group: value("ControlGroup"),
        })
    }

    /// Verifies that `others` keep running when `first` exits. Once its main process has exited, a
    /// unit kills the rest of its cgroup too, after 90 s with SIGKILL, unless its `KillMode`
    /// spares them. `configured` is the unit configured for `first`, or empty. The error says
    /// what would be killed, or what is unknown.
    pub async fn verify_survivors(
        &self,
        first: &ProcessIdentity,
        configured: &str,
        others: &[ProcessIdentity],
    ) -> Result<(), String> {
        let cgroups_of = |pid| {
            process::read_cgroups(pid)
                .map_err(|e| format!("the control group of process {pid} is unknown: {e}"))
        };
        let node_cgroups = cgroups_of(first.pid)?;
        let agent_cgroups = cgroups_of(std::process::id())?;
        // Our own unit does not stop with a node that was started in it.
        let agent_unit = process::service_name(&agent_cgroups);
        let node_unit =
            process::service_name(&node_cgroups).filter(|unit| agent_unit != Some(*unit));
        let unit = node_unit.unwrap_or(configured);
        if unit.is_empty() {
            return Ok(());
        }

        let unknown = |e| format!("what `{unit}` ends with process {} is unknown: {e}", first.pid);
        let state = self.show(unit).await.map_err(unknown)?;
        if state.spares_cgroup() {
            return Ok(());
        }

        for other in others {
            let is_inside = process::is_within(&cgroups_of(other.pid)?, &state.control_group);
            if state.control_group.is_empty() || is_inside {
                if state.is_masked() {
                    return Err(format!(
                        "systemd may end process {} together with `{unit}`, whose `KillMode` does \
                         not apply while it is masked",
                        other.pid
                    ));
                }
                return Err(format!(
                    "systemd may end process {} together with `{unit}` (KillMode={})",
                    other.pid, state.kill_mode
                ));
            }
        }
        Ok(())
    }

    /// Whether systemd may start the unit again when it ends. A masked one has no such setting.
    pub async fn may_restart(&self, unit: &str) -> Result<bool, Error> {
        let text = self.call(&["show", "--property=Restart", "--", unit]).await?;
        Ok(shown_values(&text, "Restart").any(|policy| policy != "no"))
    }

    /// Returns a unit's file and its drop-ins; empty if there is no such unit.
    pub async fn unit_files(&self, unit: &str) -> Result<Vec<PathBuf>, Error> {
        let text = self.call(&["show", "--property=FragmentPath,DropInPaths", "--", unit]).await?;
        let file_value =
            |(key, value)| ["FragmentPath", "DropInPaths"].contains(&key).then_some(value);
        let values = text.lines().filter_map(|line| line.split_once('=').and_then(file_value));
        Ok(values
            .flat_map(str::split_ascii_whitespace)
            .filter(|path| path.starts_with('/'))
            .map(PathBuf::from)
            .collect())
    }

    /// Masks a unit, so that nobody can start it, even after a reboot. A unit that cannot be masked
    /// is disabled if possible, or else left as it is. `before` is its earlier state.
    pub async fn mask(&self, before: &UnitState) -> Result<InhibitMethod, Error> {
        if before.load == "masked" {
            return Ok(InhibitMethod::WasMasked);
        }

        let unit = before.name.as_str();
        let Err(refusal) = self.apply_verb("mask", unit, |state| state.load == "masked").await
        else {
            return Ok(InhibitMethod::Masked);
        };
        if self.can_be_masked(unit).await? {
            return Err(refusal);
        }

        if before.can_be_disabled() {
            self.apply_verb("disable", unit, |state| state.file == "disabled").await?;
            return Ok(InhibitMethod::Disabled);
        }
        // Test our permission before any node is down: `reset-failed` is harmless, and needs the
        // same permission as `stop`.
        self.call(&["reset-failed", "--", unit]).await.map(|_| InhibitMethod::Left)
    }

    /// Whether a unit's file is known to be elsewhere than where the mask's symlink goes.
    async fn can_be_masked(&self, unit: &str) -> Result<bool, Error> {
        let site_dir = Path::new(OWN_UNITS);
        let files = self.unit_files(unit).await?;
        // A drop-in has its own directory.
        let mut files = files.iter().filter(|file| file.extension().is_some_and(|it| it != "conf"));
        Ok(files.next().is_some_and(|file| file.parent() != Some(site_dir))
            && !is_linked_unit(site_dir, unit))
    }

    /// Runs `systemctl VERB UNIT`. A failed command still counts as a success if the unit's state
    /// satisfies `is_reached` afterwards.
    async fn apply_verb(
        &self,
        verb: &str,
        unit: &str,
        is_reached: impl Fn(&UnitState) -> bool,
    ) -> Result<(), Error> {
        let Err(error) = self.call(&[verb, "--", unit]).await else { return Ok(()) };
        // After a timeout the job may still be under way.
        let has_ended = matches!(error, Error::Failed { .. });
        if has_ended && self.show(unit).await.is_ok_and(|state| is_reached(&state)) {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Undoes [`Self::mask`], by the unit's earlier and current state. Idempotent, and safe after a
    /// crash in the middle of masking.
    pub async fn unmask(&self, before: &UnitState) -> Result<(), Error> {
        let current = self.show(&before.name).await?;
        if !before.is_masked() && current.is_masked() {
            self.apply_verb("unmask", &before.name, |state| !state.is_masked()).await?;
        }
        let current = self.show(&before.name).await?;
        if before.file == "enabled" && current.file == "disabled" {
            self.apply_verb("enable", &before.name, |state| state.file == "enabled").await?;
        }
        Ok(())
    }

    /// Tells systemd that the unit is down. Its processes must be gone already.
    pub async fn stop(&self, unit: &str) -> Result<(), Error> {
        self.apply_verb("stop", unit, |state| {
            matches!(state.active.as_str(), "inactive" | "failed")
        })
        .await
    }

    /// Lists the other active units that systemd stops when these stop; each before those that need
    /// it.
    pub async fn active_dependents(&self, units: &[String]) -> Result<Vec<String>, Error> {
        let mut queue = units.to_vec();
        let mut dependents = Vec::new();
        let mut root_ids = Vec::new();
        let mut index = 0;
        // Search breadth first. The queue begins with `units`, the roots.
        while let Some(unit) = queue.get(index).cloned() {
            if index == FOLLOWED_UNITS_MAX {
                return Err(Error::TooManyUnits(FOLLOWED_UNITS_MAX));
            }
            let text = self.call(&["show", DEPS_QUERY, "--", &unit]).await?;
            let is_active = shown_values(&text, "ActiveState").any(|state| state == "active");
            let is_root = index < units.len();
            if is_root {
                // Use the full id: people omit `.service`.
                root_ids.extend(shown_values(&text, "Id").next().map(str::to_owned));
            } else if is_active && !root_ids.contains(&unit) {
                dependents.push(unit);
            }

            for dependent in parse_dependents(&text) {
                if !queue.contains(&dependent) {
                    queue.push(dependent);
                }
            }
            index += 1;
        }
        Ok(dependents)
    }

    /// Starts a unit that was stopped as a dependent. A target is started without its dependencies,
    /// or it would also start units that were not running.
    pub async fn start_dependent(&self, unit: &str) -> Result<(), Error> {
        if unit.ends_with(".target") {
            return self.call(&["start", "--ignore-dependencies", "--", unit]).await.map(drop);
        }
        self.start(unit).await
    }

    pub async fn start(&self, unit: &str) -> Result<(), Error> {
        // A unit that failed too often is refused until its counter is reset.
        // Where that is not possible, it is started all the same.
        drop(self.call(&["reset-failed", "--", unit]).await);
        self.apply_verb("start", unit, |state| state.active == "active" && !state.is_masked()).await
    }

    pub(super) async fn call(&self, arguments: &[&str]) -> Result<String, Error> {
        let name = format!("{} {}", self.program, arguments.join(" "));
        let run_error = |source| Error::Run { program: name.clone(), source };
        let child = Command::new(&self.program)
            .args(arguments)
            .env("LC_ALL", "C")
            .env("SYSTEMD_COLORS", "0")
            .env("SYSTEMD_PAGER", "cat")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(run_error)?;

        let Ok(result) = tokio::time::timeout(CALL_LIMIT, child.wait_with_output()).await else {
            let limit_ms = millis(CALL_LIMIT);
            let output = "(not read)".to_owned();
            return Err(Error::Timeout { program: name, limit_ms, output });
        };
        let outcome = result.map_err(run_error)?;
        if !outcome.status.success() {
            let output: String =
                String::from_utf8_lossy(&outcome.stderr).chars().take(500).collect();
            let output = output.trim().to_owned();
            return Err(Error::Failed {
                program: name,
                status: outcome.status.to_string(),
                output,
            });
        }
        Ok(String::from_utf8_lossy(&outcome.stdout).into_owned())
    }
}

/// The property for environment files: in systemd 219, and in later versions.
const ENV_FILE_PROPERTIES: [&str; 2] = ["EnvironmentFile", "EnvironmentFiles"];

/// The properties that are queried for a unit's definition.
const PROPERTIES: &str = "--property=LoadState,FragmentPath,DropInPaths,EnvironmentFiles,\
                          NeedDaemonReload,ExecStart,WorkingDirectory,User,Environment,LimitNOFILE,\
                          MainPID,ExecStop";

/// The command, user and environment of a systemd unit. What systemd does not report is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnitDefinition {
    /// The unit.
    pub name: String,
    /// Its unit file, drop-ins and environment files.
    pub files: Vec<PathBuf>,
    /// One of them was changed, and systemd has not read it since.
    pub is_outdated: bool,
    pub command: Vec<String>,
    /// The words of each `ExecStop`. Systemd shows them without their quotes.
    pub stop_commands: Vec<Vec<String>>,
    /// The command's working directory.
    pub folder: Option<PathBuf>,
    /// The user that it runs as.
    pub user: Option<String>,
    /// Variables that it sets, except those whose values would need quotes.
    pub environment: Vec<(String, String)>,
    /// Its environment files; later ones override earlier ones.
    pub environment_files: Vec<PathBuf>,
    /// How many files its processes may open; none for no limit.
    pub open_files: Option<u64>,
    /// The process whose exit ends the unit, if it has one.
    pub main_pid: Option<u32>,
}

/// The size limit of an environment file.
const VARIABLES_MAX: u64 = 1 << 20;

impl UnitDefinition {
    /// Returns the environment that its processes would get, except for variables that only systemd
    /// can resolve. Reads files.
    pub fn effective_environment(&self) -> BTreeMap<String, String> {
        let mut variables: BTreeMap<_, _> = self.environment.iter().cloned().collect();
        for file in &self.environment_files {
            let mut text = String::new();
            let result = File::open(file)
                .and_then(|file| file.take(VARIABLES_MAX).read_to_string(&mut text));
            if result.is_err() {
                continue;
            }
            for (name, value) in text.lines().filter_map(parse_env_line) {
                match value {
                    Some(value) => variables.insert(name.to_owned(), value.to_owned()),
                    None => variables.remove(name),
                };
            }
        }
        variables
    }
}

/// Parses a line of an environment file; no value if it has quotes or escapes inside. Systemd
/// ignores names with spaces, such as in `export TZ=UTC`.
fn parse_env_line(line: &str) -> Option<(&str, Option<&str>)> {
    let (name, value) = line.trim().split_once('=')?;
    let name = name.trim_end();
    if name.starts_with(['#', ';']) || name.contains(char::is_whitespace) {
        return None;
    }
    let value = value.trim();
    let unquote = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    let value = unquote('"').or_else(|| unquote('\'')).unwrap_or(value);
    Some((name, Some(value).filter(|value| !value.contains(['"', '\'', '\\']))))
}

impl Systemctl {
    /// Queries what a unit starts; `None` if the query fails.
    pub async fn definition(&self, unit: &str) -> Option<UnitDefinition> {
        let text = self.call(&["show", PROPERTIES, "--", unit]).await.ok()?;
        Some(UnitDefinition { name: unit.to_owned(), ..parse_definition(&text) })
    }
}

/// The values of the property `name` in the output of `systemctl show`.
fn shown_values<'a>(text: &'a str, name: &'static str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('='))
}

/// Lists the dependent units in the response to `DEPS_QUERY`.
fn parse_dependents(text: &str) -> Vec<String> {
    // After `Id` and `ActiveState`, each queried property lists dependent units.
    let lists_dependents =
        |key: &str| DEPS_QUERY.split(',').skip(2).any(|property| property == key);
    text.lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(key, _)| lists_dependents(key))
        .flat_map(|(_, names)| unit_names(names))
        .collect()
}

/// Returns the command's words in a value like `{ path=… ; argv[]=COMMAND ARGUMENTS ; … }`.
fn parse_command(text: &str) -> Vec<String> {
    let Some((_, rest)) = text.split_once("argv[]=") else { return Vec::new() };
    let command = rest.split(" ; ignore_errors=").next().unwrap_or(rest);
    command.split_whitespace().map(str::to_owned).collect()
}

/// Returns the path without systemd's prefixes, if it is absolute.
fn parse_working_directory(text: &str) -> Option<PathBuf> {
    let folder = PathBuf::from(text.trim_start_matches(['!', '-']));
    folder.is_absolute().then_some(folder)
}

/// Parses the `Name=value` lines of `systemctl show`.
fn parse_definition(text: &str) -> UnitDefinition {
    let values = |name: &'static str| shown_values(text, name);
    let value = |name| values(name).next().map(str::trim).filter(|value| !value.is_empty());
    if value("LoadState") == Some("masked") {
        // Systemd knows nothing of a masked unit's own file.
        return UnitDefinition::default();
    }

    let paths = |name| {
        let words = values(name).flat_map(str::split_ascii_whitespace);
        words.filter(|word| word.starts_with('/')).map(PathBuf::from)
    };
    // An environment with quotes or escapes cannot be split at spaces, so it is ignored.
    let environment = value("Environment").filter(|text| !text.contains(['"', '\'', '\\']));
    let variables = environment.into_iter().flat_map(str::split_ascii_whitespace);
    let environment_files: Vec<PathBuf> = ENV_FILE_PROPERTIES.into_iter().flat_map(paths).collect();
    let unit_files = ["FragmentPath", "DropInPaths"].into_iter().flat_map(paths);

    UnitDefinition {
        name: String::new(),
        files: unit_files.chain(environment_files.iter().cloned()).collect(),
        is_outdated: value("NeedDaemonReload") == Some("yes"),
        command: value("ExecStart").map(parse_command).unwrap_or_default(),
        stop_commands: values("ExecStop").map(parse_command).filter(|it| !it.is_empty()).collect(),
        folder: value("WorkingDirectory").and_then(parse_working_directory),
        user: value("User").map(str::to_owned),
        environment_files,
        environment: variables
            .filter_map(|word| word.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        open_files: value("LimitNOFILE").and_then(|text| text.parse().ok()),
        main_pid: value("MainPID").and_then(|text| text.parse().ok()).filter(|pid| *pid != 0),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_unit_that_is_linked_into_systemds_folder_is_known() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("own.service"), "").unwrap();
        std::os::unix::fs::symlink("/opt/ddb/linked.service", dir.path().join("linked.service"))
            .unwrap();
        assert!(
            is_linked_unit(dir.path(), "linked.service") && is_linked_unit(dir.path(), "linked")
        );
        assert!(
            !is_linked_unit(dir.path(), "own.service")
                && !is_linked_unit(dir.path(), "none.service")
        );
    }

    #[test]
    fn a_node_that_its_units_script_waits_for_is_run_by_the_unit() {
        let mut script = std::process::Command::new("sh");
        script.args(["-c", "exec 3<&0; cat <&3 & echo $!; wait"]);
        let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let mut said = BufReader::new(script.stdout.take().unwrap());
        said.read_line(&mut line).unwrap();
        let node: u32 = line.trim().parse().unwrap();
        let found = with_wrappers(node);
        drop(script.stdin.take());
        script.wait().unwrap();
        assert_eq!(found, [node, script.id()], "not we, who have started the script");
    }

    #[test]
    fn the_unit_of_su_is_found_by_its_main_process() {
        let all =
            "MainPID=0\nId=a.service\n\nMainPID=712\nId=ddb.service\n\nId=c.service\nMainPID=71\n";
        assert_eq!(find_unit_by_main_pid(all, 712).as_deref(), Some("ddb.service"));
        assert_eq!(find_unit_by_main_pid(all, 71).as_deref(), Some("c.service"));
        assert_eq!(find_unit_by_main_pid(all, 7), None);
    }

    #[test]
    fn a_unit_definition_is_parsed_from_systemctl_output() {
        let unit = parse_definition(
            "ExecStart={ path=/bin/sh ; argv[]=/bin/sh controller.sh start ; ignore_errors=no ; pid=0 }\n\
             Environment=TZ=UTC MALLOC_ARENA_MAX=2\n\
             EnvironmentFiles=/etc/default/ddb (ignore_errors=yes)\n\
             WorkingDirectory=/opt/ddb/server/clusterDemo\nUser=ddb\nLimitNOFILE=infinity\n\
             NeedDaemonReload=no\nFragmentPath=/etc/systemd/system/ddb.service\n\
             DropInPaths=/etc/systemd/system/ddb.service.d/a.conf /etc/systemd/system/ddb.service.d/b.conf\n",
        );
        assert_eq!(unit.command, ["/bin/sh", "controller.sh", "start"]);
        assert_eq!(unit.folder, Some("/opt/ddb/server/clusterDemo".into()));
        assert_eq!((unit.user.as_deref(), unit.open_files), (Some("ddb"), None));
        assert_eq!(unit.environment.len(), 2);
        assert_eq!(unit.files.len(), 4, "{:?}", unit.files);
        assert_eq!(unit.environment_files, [PathBuf::from("/etc/default/ddb")]);
        assert!(!unit.is_outdated);
        let of_219 = parse_definition("EnvironmentFile=/etc/sysconfig/ddb (ignore_errors=no)\n");
        assert_eq!(of_219.environment_files, [PathBuf::from("/etc/sysconfig/ddb")]);
        assert_eq!(of_219.files, of_219.environment_files);
        assert_eq!(
            parse_definition("LoadState=masked\nLimitNOFILE=1024\n"),
            UnitDefinition::default()
        );
        assert_eq!(
            parse_definition("Id=x.service\nLoadState=not-found\nWorkingDirectory=\n"),
            UnitDefinition::default()
        );
    }

    #[test]
    fn files_with_variables_count_after_the_unit_itself() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ddb");
        let text = "# TZ=none\nTZ=\"Asia/Shanghai\"\n\nLANG = 'C'\nWORKED_OUT=\"a\\\\b\"\nno \
                    variable\nexport A=b\n";
        std::fs::write(&file, text).unwrap();
        let set = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let unit = UnitDefinition {
            environment: vec![set("TZ", "UTC"), set("WORKED_OUT", "x"), set("HOME", "/opt")],
            environment_files: vec![dir.path().join("not there"), file],
            ..UnitDefinition::default()
        };
        let expected = [set("HOME", "/opt"), set("LANG", "C"), set("TZ", "Asia/Shanghai")];
        assert_eq!(unit.effective_environment().into_iter().collect::<Vec<_>>(), expected);
    }
}
