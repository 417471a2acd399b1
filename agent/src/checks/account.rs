//! The account that starts a node: whether root may safely run its scripts, and can still switch to
//! its account.

use std::path::{Path, PathBuf};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{Code, host::Problem, ids::NodeRole, plan::UpgradeMode};

use crate::{
    checks::StartChecks,
    config::{Installation, StopMethod},
    files::{self, Error as FilesError, PathExt, display_path, find_untrusted_component},
    host::RunningNode,
    process::{self, Owner, launch_spec::user_name},
    shell::{self, ShellCommand, Word, WordPart, file_name},
    step_context::StepError,
};

/// The size limit for reading a start script.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// Refuses a command that would run as root while other accounts can modify its files.
pub(crate) fn check_root_command(
    owner: &Owner,
    installation: &Installation,
    command: &[String],
) -> Result<(), StepError> {
    if owner.uid != 0 {
        return Ok(());
    }

    let folder = &installation.work_dir;
    let files = command.iter().map(|word| folder.join(word)).filter(|path| path.is_regular_file());
    for path in files.chain([folder.clone()]) {
        let untrusted = find_untrusted_component(&path).map_err(|error| {
            let error = FilesError::with_context("inspect", &path)(error);
            StepError::new(Code::RootScript, error_chain(&error))
        })?;
        if let Some(component) = untrusted {
            let message = format!(
                "`{}` would run as root, and accounts other than root can change {}: run \
                 DolphinDB as its own account, named with `user` in agent.toml, or give this to \
                 root alone",
                command.join(" "),
                component.display()
            );
            return Err(StepError::new(Code::RootScript, message));
        }
    }
    Ok(())
}

/// Refuses a start script that switches to the node's account with `su`: only root may, and the
/// script already runs as that account.
pub(crate) fn check_no_su(
    owner: &Owner,
    installation: &Installation,
    command: &[String],
) -> Result<(), StepError> {
    if owner.uid == 0 {
        return Ok(());
    }

    let files = command.iter().map(|word| installation.work_dir.join(word));
    for file in files.filter(|file| file.is_regular_file()) {
        let script = files::read_text(&file, SCRIPT_BYTES_MAX).ok().flatten();
        if script.is_some_and(|script| needs_root(&script.text)) {
            let message = format!(
                "{} changes the account with `su` or `runuser`, which only root may. Grayfin runs \
                 it as {} already, so the node could not start again: name a script without that \
                 in agent.toml (`start_controller`, `start_ddb_agent`) and restart the host agent",
                display_path(&file),
                user_name(owner.uid).unwrap_or_else(|| format!("user {}", owner.uid)),
            );
            return Err(StepError::new(Code::MayNotRestart, message));
        }
    }
    Ok(())
}

/// Whether a script runs a command that only root may use.
fn needs_root(script: &str) -> bool {
    if script.starts_with("\u{7f}ELF") {
        return false;
    }

    let commands = shell::parse_script(script).commands;
    let name_is = |command: &ShellCommand, names: &[&str]| {
        command.name().is_some_and(|name| names.contains(&&*name))
    };
    // A script that first checks who runs it may not need `su`.
    let names_user = |part: &WordPart| matches!(part, WordPart::Variable(name) if name.contains("USER") || name.contains("UID"));
    let checks_user = |command: &ShellCommand| {
        let is_test = name_is(command, &["[", "[[", "test"]);
        let mut word_parts = command.words.iter().flat_map(|word| &word.0);
        name_is(command, &["whoami", "id"]) || (is_test && word_parts.any(names_user))
    };
    let switches_user =
        |command: &ShellCommand| name_is(command, &["su", "runuser"]) && !command.is_condition();

    !commands.iter().any(checks_user) && commands.iter().any(switches_user)
}

/// The size limit for reading a start script.
const SCRIPT_MAX: u64 = 1 << 20;

/// The command, directory and account that start a node.
#[derive(Debug)]
pub(crate) struct StartMethod<'a> {
    pub(super) command: &'a [String],
    /// The command's initial working directory.
    folder: &'a Path,
    /// The directory that the command may change to.
    work_dir: &'a Path,
    /// The command starts as root: systemd does so for a unit without `User=`, and Grayfin runs a
    /// script as the node's account.
    pub(super) as_root: bool,
}

impl<'a> StartMethod<'a> {
    /// Returns how a node is started: by its systemd unit or by the configured command. Returns
    /// `None` if its DolphinDB agent starts it.
    pub(crate) fn for_node(installation: &'a Installation, node: &'a RunningNode) -> Option<Self> {
        let folder = &*installation.work_dir;
        let work_dir = &*installation.work_dir;
        let as_root = process::real_uid(node.process.pid) == Some(0);
        match (&node.unit, node.source.spec.role) {
            (Some(unit), _) => Some(Self {
                command: &unit.command,
                folder: unit.folder.as_deref().unwrap_or_else(|| Path::new("/")),
                work_dir,
                as_root: unit.user.as_deref().is_none_or(|user| ["root", "0"].contains(&user)),
            }),
            (None, NodeRole::Controller) => {
                Some(Self { command: &installation.start_controller, folder, work_dir, as_root })
            }
            (None, NodeRole::DdbAgent) => {
                Some(Self { command: &installation.start_ddb_agent, folder, work_dir, as_root })
            }
            (None, NodeRole::DataNode | NodeRole::ComputeNode) => None,
        }
    }

    /// The scripts that the command names, with their contents.
    pub(super) fn scripts(&self) -> impl Iterator<Item = (PathBuf, String)> {
        let mut files: Vec<PathBuf> = Vec::new();
        for folder in [self.folder, self.work_dir] {
            files.extend(self.command.iter().map(|word| folder.join(word)));
        }
        files.sort();
        files.dedup();
        files.into_iter().filter_map(|file| {
            let script = files::read_text(&file, SCRIPT_MAX).ok().flatten()?.text;
            (!script.starts_with("\u{7f}ELF")).then_some((file, script))
        })
    }
}

// Finds scripts that would run as root. A node is restarted as the account that it ran as, which
// may be root because somebody started it by hand; the site's other scripts run as the nodes'
// account. Running as root must be configured explicitly, and is refused if others can modify the
// script. This is checked while everything runs: with the nodes down it would be too late.

/// The key of the script that replaces the software, which only some rollouts run.
pub(super) const UPGRADE_SCRIPT: &str = "upgrade_script";

/// Finds scripts that would run as root although that is unsafe or not configured.
pub(super) fn check_root_scripts(
    installation: &Installation,
    nodes: &[RunningNode],
) -> Vec<Problem> {
    let is_root_configured = match installation.user.as_deref().map(Owner::from_name).transpose() {
        Ok(owner) => owner.map(|owner| owner.uid == 0),
        Err(error) => {
            let detail = format!(
                "{}: correct `user` in agent.toml, or find out why the directory (LDAP) does not \
                 answer",
                error_chain(&error)
            );
            return vec![Problem { code: error.code(), subject: "user".to_owned(), detail }];
        }
    };

    let check = |subject: String, command: &[String]| {
        let (code, detail) =
            root_objection(installation, is_root_configured == Some(true), command)?;
        Some(Problem { code, subject, detail })
    };
    let mut problems = Vec::new();
    for node in nodes.iter().filter(|node| runs_as_root(node)) {
        let script = start_script(installation, node);
        let Some(mut problem) = script.and_then(|it| check(node.alias().to_owned(), it)) else {
            continue;
        };
        problem.detail.push_str(
            ". If it was started as root by mistake, `user` does not help: end it, give its files \
             back to DolphinDB's account with `chown`, and start it as that account",
        );
        problems.push(problem);
    }

    let all_as_root = !nodes.is_empty() && nodes.iter().all(runs_as_root);
    if is_root_configured.unwrap_or(all_as_root) {
        let scripts = site_scripts(installation).into_iter();
        problems.extend(scripts.filter_map(|(key, command)| check(key, &command)));
    }
    problems
}

fn runs_as_root(node: &RunningNode) -> bool {
    process::real_uid(node.process.pid) == Some(0)
}

/// Returns the script that restarts a node; `None` if systemd or its DolphinDB agent does.
fn start_script<'a>(installation: &'a Installation, node: &RunningNode) -> Option<&'a Vec<String>> {
    if node.unit.is_some() {
        return None;
    }
    match node.source.spec.role {
        NodeRole::Controller => Some(&installation.start_controller),
        NodeRole::DdbAgent => Some(&installation.start_ddb_agent),
        NodeRole::DataNode | NodeRole::ComputeNode => None,
    }
}

/// Returns the site's other scripts that an upgrade runs, with their keys in `agent.toml`.
fn site_scripts(installation: &Installation) -> Vec<(String, Vec<String>)> {
    let hooks = installation.hooks.configured();
    let mut scripts: Vec<_> =
        hooks.map(|(key, command)| (key.to_owned(), command.to_vec())).collect();
    if let StopMethod::Script(script) = &installation.stop {
        scripts.push(("stop_script".to_owned(), script.clone()));
    }
    if installation.upgrade_mode == UpgradeMode::Script {
        let script = installation.upgrade_script.to_string_lossy().into_owned();
        scripts.push((UPGRADE_SCRIPT.to_owned(), vec!["bash".to_owned(), script]));
    }
    scripts.retain(|(_, command)| !command.is_empty());
    scripts
}

/// Returns the reason not to run a command as root, if there is one.
fn root_objection(
    installation: &Installation,
    is_root_configured: bool,
    command: &[String],
) -> Option<(Code, String)> {
    let root = Owner { uid: 0, gid: 0, groups: vec![0] };
    if let Err(error) = check_root_command(&root, installation, command) {
        return Some((error.code, error.message));
    }
    if is_root_configured {
        return None;
    }
    let why = format!(
        "`{}` would run as root, as DolphinDB does here. If that is meant, write `user = \
         \"root\"` below `[[installation]]` in agent.toml and restart the host agent; otherwise \
         start DolphinDB as its own account",
        command.join(" ")
    );
    Some((Code::MayNotRestart, why))
}

// Checks that `su` still lets root switch to the account that a node is started as.
//
// The account's password may have expired since the node started, and `su` reports that only when
// it is called.

/// Commands that switch the account.
const PROGRAMS: [&str; 2] = ["su", "runuser"];
/// Their options that take a value.
const OPTIONS_WITH_VALUE: [&str; 10] = [
    "-s",
    "--shell",
    "-c",
    "--command",
    "-g",
    "--group",
    "-G",
    "--supp-group",
    "-w",
    "--whitelist-environment",
];
/// Wrappers that only run another command.
const RUNNERS: [&str; 5] = ["exec", "nohup", "setsid", "time", "sudo"];

/// A switch from root to another account, as by `su`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LoginSwitch {
    /// `su` or `runuser`.
    pub program: String,
    /// The target account.
    pub account: String,
}

impl LoginSwitch {
    /// The command that tests the switch. It runs only a shell that exits, without a terminal or
    /// input.
    pub fn test_command(&self) -> Vec<String> {
        let script =
            format!("exec {} -s /bin/sh {} -c true < /dev/null", self.program, self.account);
        ["/bin/sh", "-c", &script].map(str::to_owned).to_vec()
    }
}

/// The accounts that root switches to when this node is started.
pub(super) fn root_switches(installation: &Installation, node: &RunningNode) -> Vec<LoginSwitch> {
    let Some(start) = StartMethod::for_node(installation, node).filter(|start| start.as_root)
    else {
        return Vec::new();
    };
    let command_switches = switches_in_command(start.command.iter().map(String::as_str));
    let script_switches = start.scripts().flat_map(|(_, text)| switches_in_script(&text));
    command_switches.into_iter().chain(script_switches.collect::<Vec<_>>()).collect()
}

/// Finds account switches, such as `su`, that would fail when the node is started.
pub(super) fn check_login(
    installation: &Installation,
    node: &RunningNode,
    checks: &StartChecks,
) -> Vec<Problem> {
    let alias = node.alias();
    let Some(start) = StartMethod::for_node(installation, node) else { return Vec::new() };

    let mut words = start.command.iter().map(|word| file_name(word));
    let program = words.find(|word| !RUNNERS.contains(word)).unwrap_or_default();
    if !start.as_root && PROGRAMS.contains(&program) {
        let launcher = if node.unit.is_some() { "systemd" } else { "Grayfin" };
        let detail = format!(
            "`{}` starts with `{program}`, which asks everybody but root for a password, and \
             {launcher} runs it as the nodes' own account already: leave `{program}` out, and \
             name the script behind it",
            start.command.join(" "),
        );
        return vec![Problem { code: Code::MayNotRestart, subject: alias.to_owned(), detail }];
    }

    let problems = root_switches(installation, node).into_iter().filter_map(|login| {
        let why = checks.logins.get(&login)?.as_ref().err()?;
        let LoginSwitch { program, account } = &login;
        let detail = format!(
            "`{program} {account}`, which starts `{alias}`, fails: {why}. `chage -l {account}` \
             shows what has expired, and `{program} -s /bin/sh {account} -c true` whether it \
             works again"
        );
        Some(Problem { code: Code::MayNotRestart, subject: account.clone(), detail })
    });
    problems.collect()
}

/// Finds the account switches in a script's commands.
fn switches_in_script(script: &str) -> Vec<LoginSwitch> {
    let command_switches = |command: &ShellCommand| {
        let words = command.program().iter().map(Word::render).skip_while(|word| word == "sudo");
        let words: Vec<String> = words.collect();
        let is_switch = words.first().is_some_and(|first| PROGRAMS.contains(&file_name(first)));
        if is_switch { switches_in_command(words.iter().map(String::as_str)) } else { Vec::new() }
    };
    shell::parse_script(script).commands.iter().flat_map(command_switches).collect()
}

/// Finds an account switch in a command's words. Account names that need shell expansion are
/// ignored.
fn switches_in_command<'a>(words: impl Iterator<Item = &'a str>) -> Vec<LoginSwitch> {
    let mut words = words.map(|word| word.trim_matches(['"', '\'']));
    let Some(program) = words.by_ref().map(file_name).find(|word| PROGRAMS.contains(word)) else {
        return Vec::new();
    };

    let mut account = "root";
    while let Some(word) = words.next() {
        match word {
            "-u" | "--user" => {
                account = words.next().unwrap_or_default();
                break;
            }
            // Skip the option's value too.
            option if OPTIONS_WITH_VALUE.contains(&option) => drop(words.next()),
            option if option.starts_with('-') => {}
            name => {
                account = name;
                break;
            }
        }
    }

    let is_plain = |c: char| c.is_ascii_alphanumeric() || ['_', '-', '.'].contains(&c);
    let is_name = !account.is_empty() && !account.starts_with('-') && account.chars().all(is_plain);
    let login = LoginSwitch { program: program.to_owned(), account: account.to_owned() };
    if is_name && account != "root" { vec![login] } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::chown};

    use super::*;
    use crate::testing::installation;

    #[test]
    fn an_account_that_nobody_knows_is_found_before_its_host_goes_down() {
        let mut site = installation(Path::new("/s"));
        site.user = Some("nobody-has-this-name".to_owned());
        let found = check_root_scripts(&site, &[]);
        assert!(found[0].detail.contains("nobody-has-this-name"), "{found:?}");
    }

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn a_script_run_as_root_is_reported_unless_intended_and_write_protected() {
        let dir = tempfile::tempdir().unwrap();
        let mut site = installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        let mut nodes = [RunningNode::for_test(&site)];
        let found = |site: &Installation, nodes: &[RunningNode]| -> Vec<(Code, String)> {
            check_root_scripts(site, nodes).into_iter().map(|it| (it.code, it.subject)).collect()
        };
        let of = |code, subject: &str| vec![(code, subject.to_owned())];
        assert_eq!(found(&site, &nodes), of(Code::MayNotRestart, "c1"));
        site.user = Some("root".to_owned());
        assert!(found(&site, &nodes).is_empty());
        chown(&site.work_dir, Some(4321), None).unwrap();
        assert_eq!(found(&site, &nodes), of(Code::RootScript, "c1"));
        nodes[0].unit = Some(process::units::UnitDefinition::default());
        assert!(found(&site, &nodes).is_empty(), "systemd starts it");
        // With all nodes down it would be refused, and the host was down for nothing.
        site.stop = StopMethod::Script(vec!["bash".to_owned(), "stopAllNode.sh".to_owned()]);
        assert_eq!(found(&site, &nodes), of(Code::RootScript, "stop_script"));
        site.user = None;
        assert_eq!(found(&site, &nodes), of(Code::RootScript, "stop_script"), "as its nodes");
        assert!(found(&site, &[]).is_empty(), "nothing runs");
    }

    fn found(of: &[LoginSwitch]) -> Vec<(&str, &str)> {
        of.iter().map(|login| (login.program.as_str(), login.account.as_str())).collect()
    }

    #[test]
    fn the_account_that_a_start_command_switches_to_is_parsed() {
        let of = |command: &str| switches_in_command(command.split_ascii_whitespace());
        for (command, account) in [
            ("/usr/bin/setsid su ddb -s /bin/sh -c cd /opt/ddb && sh startController.sh", "ddb"),
            ("/bin/su - ddb -c 'sh start.sh'", "ddb"),
            ("su -s /bin/sh -c start.sh ddb-2", "ddb-2"),
            ("su -l \"ddb\" -c start.sh", "ddb"),
        ] {
            assert_eq!(found(&of(command)), [("su", account)], "{command}");
        }
        assert_eq!(found(&of("runuser -u ddb -- sh start.sh")), [("runuser", "ddb")]);
        for other in
            ["sh start.sh", "su -c start.sh", "su $OWNER -c start.sh", "su `id`", "/opt/sum x"]
        {
            assert_eq!(of(other), [], "{other}");
        }
    }

    #[test]
    fn a_script_is_read_command_by_command() {
        let script =
            "#!/bin/sh\n# su nobody -c x\necho su other\ncd /opt && exec su - ddb -c 'sh x.sh'\n";
        assert_eq!(found(&switches_in_script(script)), [("su", "ddb")]);
    }

    #[test]
    fn the_login_test_runs_no_command_of_the_site() {
        let login = LoginSwitch { program: "su".to_owned(), account: "ddb".to_owned() };
        assert_eq!(login.test_command()[2], "exec su -s /bin/sh ddb -c true < /dev/null");
    }
}
