//! Whether a node would restart the way it runs now: its command, limits, software and settings.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
};

use grayfin_proto::packages::elf::read_interpreter;
use grayfin_types::{Code, host::Problem, ids::NodeRole};

use crate::{
    checks::{
        account::{StartMethod, check_no_su},
        changed_since, restart_problem,
        script_failures::find_certain_failure,
        why_not_runnable,
    },
    config::Installation,
    files,
    host::{
        RunningNode,
        config_files::{FILE_MAX, Properties, is_secret},
        software::SYSTEM_LIBRARY_DIRS,
    },
    process::{
        self, Owner,
        environment::{Environment, SearchPath},
        installation::option_value,
        launch_spec::open_files_limit,
        units::UnitDefinition,
    },
    shell::{self, ShellCommand, Word, WordPart, file_name},
};

// Checks that a node's start command would start it the way it runs now.
//
// A script or unit that is unchanged since the node started would do so. A changed one is compared
// with the process: its command, directory, user, environment and limits.

/// The size limit for reading a start script.
const SCRIPT_MAX: u64 = 1 << 20;

/// systemd's search path for executables.
const UNIT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Executable, arguments, environment and open file limit of a running process.
#[derive(Debug, Default)]
pub(super) struct ProcessSnapshot {
    /// The executable's file name, without its directory.
    pub(super) program: String,
    /// The arguments after the executable's name.
    pub(super) arguments: Vec<String>,
    pub(super) environment: Vec<(String, String)>,
    /// The open file limit; `None` for unlimited.
    pub(super) open_files: Option<u64>,
}

impl ProcessSnapshot {
    fn from_pid(pid: u32) -> Option<Self> {
        let mut arguments = process::arguments(pid).ok()?.into_iter();
        let program = file_name(&arguments.next()?).to_owned();
        let environment = process::environment(pid).ok()?;
        Some(Self {
            program,
            arguments: arguments.collect(),
            environment,
            open_files: open_files_limit(pid)?.0,
        })
    }

    /// Whether the variable is unset or does not contain `value` as a `:`-separated part. Start
    /// scripts add their own directories to a search path.
    fn lacks_variable(&self, name: &str, value: &str) -> bool {
        let value = format!(":{value}:");
        let contains_value = |actual: &str| format!(":{actual}:").contains(&value);
        !self.environment.iter().any(|(key, actual)| key == name && contains_value(actual))
    }
}

/// Finds reasons why the node's start command would fail, or start the node differently from how
/// it runs now.
pub(super) fn check_start_command(installation: &Installation, node: &RunningNode) -> Vec<Problem> {
    let Some(snapshot) = ProcessSnapshot::from_pid(node.process.pid) else { return Vec::new() };
    let root = Path::new("/");
    let (command, folder) = match (&node.unit, node.source.spec.role) {
        (Some(unit), _) => (&unit.command, unit.folder.as_deref().unwrap_or(root)),
        (None, NodeRole::Controller) => (&installation.start_controller, &*installation.work_dir),
        (None, NodeRole::DdbAgent) => (&installation.start_ddb_agent, &*installation.work_dir),
        // Its DolphinDB agent starts it, from the controllers' configuration.
        (None, NodeRole::DataNode | NodeRole::ComputeNode) => return Vec::new(),
    };

    if let Some(problem) = check_runnable(installation, node, command, folder) {
        return vec![problem];
    }

    if node.unit.is_none() && is_node_executable(command, folder, &node.process.executable) {
        let mismatch = direct_command_mismatch(node, command, folder, &snapshot);
        return Vec::from_iter(mismatch.map(|why| restart_problem(Path::new(node.alias()), why)));
    }

    let mut problems = Vec::new();
    if let (None, Some(uid)) = (&node.unit, process::real_uid(node.process.pid)) {
        let owner = Owner { uid, gid: uid, groups: Vec::new() };
        let su_error = check_no_su(&owner, installation, command).err();
        problems.extend(su_error.map(|error| Problem {
            code: error.code,
            subject: node.alias().to_owned(),
            detail: error.message,
        }));
    }
    let unit = node.unit.as_ref();
    problems.extend(unit.and_then(|unit| check_unit(node, unit, &snapshot)));
    for word in command {
        problems.extend(check_start_script(node, &folder.join(word), command, folder, &snapshot));
    }
    problems
}

/// Compares a command that runs the executable directly with the node's arguments and directory.
fn direct_command_mismatch(
    node: &RunningNode,
    command: &[String],
    folder: &Path,
    snapshot: &ProcessSnapshot,
) -> Option<String> {
    let arguments: Vec<&str> = command.iter().skip(1).map(String::as_str).collect();
    if let Some(why) = argument_mismatch(&arguments, &snapshot.arguments) {
        let key = start_command_key(node.source.spec.role);
        return Some(format!(
            "`{key}` in agent.toml, which starts it, {why}: correct it, and restart the host agent"
        ));
    }
    let cwd = Path::new(&node.process.working_directory);
    Some(format!("it {}", work_dir_mismatch(&command.join(" "), folder, cwd)?))
}

/// Checks a file that `command` names. Finds nothing unless it is a readable script.
fn check_start_script(
    node: &RunningNode,
    script: &Path,
    command: &[String],
    folder: &Path,
    snapshot: &ProcessSnapshot,
) -> Vec<Problem> {
    let Some(text) = read_script(script) else { return Vec::new() };
    let mut problems = Vec::new();
    if let Some(why) = find_certain_failure(&text, command)
        && !node.unit.as_ref().is_some_and(may_create_dirs)
    {
        problems.push(restart_problem(script, why));
    }

    let cwd = Path::new(&node.process.working_directory);
    let is_modified = changed_since(script, &node.process) == Some(true);
    let modification = if is_modified { script_mismatch(&text, snapshot) } else { None };
    let dir_mismatch = work_dir_mismatch(&text, folder, cwd).or_else(|| {
        home_mismatch(&text, folder, &snapshot.arguments, cwd).filter(|_| modification.is_none())
    });
    if let Some(why) = dir_mismatch {
        problems.push(restart_problem(script, format!("`{}` {why}", node.alias())));
    }
    if let Some(why) = modification {
        problems.push(modified_problem(node, script, &why));
    }
    problems
}

fn may_create_dirs(unit: &UnitDefinition) -> bool {
    let keys =
        ["ExecStartPre", "LogsDirectory", "RuntimeDirectory", "StateDirectory", "CacheDirectory"];
    unit.files
        .iter()
        .filter_map(|file| read_script(file))
        .any(|text| keys.iter().any(|key| text.contains(key)))
}

/// The key in `agent.toml` of a node's start command.
fn start_command_key(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Controller => "start_controller",
        NodeRole::DdbAgent | NodeRole::DataNode | NodeRole::ComputeNode => "start_ddb_agent",
    }
}

/// Whether a command is the node's executable itself.
fn is_node_executable(command: &[String], folder: &Path, executable: &str) -> bool {
    let canonical = |path: &Path| path.canonicalize().ok();
    let program = command.first().and_then(|program| canonical(&folder.join(program)));
    program.is_some() && program == canonical(Path::new(executable))
}

/// The `PATH` with which a node's start command will run, if no unit starts it.
pub(super) fn search_path(installation: &Installation, node: &RunningNode) -> SearchPath {
    let pid = node.process.pid;
    let environment = Environment::of_process(pid).unwrap_or_default();
    let uid = process::real_uid(pid).unwrap_or(0);
    environment.search_path(uid, &installation.work_dir, &installation.path)
}

/// Names the directories that a node of root's will lose from its `PATH`.
pub(super) fn check_search_path(
    installation: &Installation,
    node: &RunningNode,
) -> Option<Problem> {
    if node.unit.is_some() || StartMethod::for_node(installation, node).is_none() {
        return None;
    }
    let dirs = search_path(installation, node).untrusted_dirs.join(":");
    let detail = format!("it runs as root, and other accounts can change `{dirs}` in its PATH");
    let problem = Problem { code: Code::RootScript, subject: node.alias().to_owned(), detail };
    (!dirs.is_empty()).then_some(problem)
}

/// Reports a start command that cannot run. A node started by hand may never have had a script.
fn check_runnable(
    installation: &Installation,
    node: &RunningNode,
    command: &[String],
    folder: &Path,
) -> Option<Problem> {
    if node.unit.is_some() && command.iter().any(|word| needs_expansion(word)) {
        return None;
    }

    let path = match node.unit {
        Some(_) => UNIT_PATH.to_owned(),
        None => search_path(installation, node).value.to_string_lossy(),
    };
    let why = why_not_runnable(command, folder, &path)?;
    let command = command.join(" ");
    if let Some(unit) = &node.unit {
        let detail = format!("`{command}`, which starts `{}`, {why}", node.alias());
        return Some(restart_problem(Path::new(&unit.name), detail));
    }

    let key = start_command_key(node.source.spec.role);
    let arguments = process::arguments(node.process.pid).unwrap_or_default();
    let executable = Path::new(&node.process.executable);
    // Suggest the original command only if it would run in the node's working directory, against
    // which its relative paths resolve.
    let original_command = reconstruct_command(&arguments, executable, folder)
        .filter(|_| folder.canonicalize().is_ok_and(|it| it == *node.process.working_directory))
        .map(|words| toml::Value::from(words).to_string());
    let remedy = original_command.map_or_else(
        || format!("name its start script with `{key}`"),
        |original| {
            format!(
                "name its start script, or write the command that it was started with: `{key} = \
                 {original}`"
            )
        },
    );

    let detail = format!(
        "nothing could start it again: `{command}` {why}. In agent.toml, below \
         `[[installation]]`, {remedy}. Then restart the host agent"
    );
    Some(restart_problem(Path::new(node.alias()), detail))
}

fn modified_problem(node: &RunningNode, file: &Path, why: &str) -> Problem {
    let detail = format!(
        "it was changed after `{}` started, and {why}: the node could come up in another way. \
         Undo the change, or restart the node with it first",
        node.alias(),
    );
    restart_problem(file, detail)
}

/// Reads a script; `None` if it is a binary or missing.
fn read_script(script: &Path) -> Option<String> {
    let text = files::read_text(script, SCRIPT_MAX).ok()??.text;
    (!text.starts_with("\u{7f}ELF")).then_some(text)
}

/// The words of each command in a script. Words that need shell expansion contain a `$`.
fn command_words(script: &str) -> Vec<Vec<String>> {
    let words = |command: &ShellCommand| command.words.iter().map(Word::render).collect();
    shell::parse_script(script).commands.iter().map(words).collect()
}

/// Compares the directory that a script would run in with its node's working directory. Relative
/// paths in the command and configuration resolve against it. A script that changes directory
/// itself will do so again.
pub(super) fn work_dir_mismatch(script: &str, folder: &Path, cwd: &Path) -> Option<String> {
    let starts_node =
        command_words(script).iter().any(|words| option_value(words, "-mode").is_some());
    let canonical = |path: &Path| path.canonicalize().ok();
    if !starts_node || changes_directory(script) || canonical(folder)? == canonical(cwd)? {
        return None;
    }
    Some(format!(
        "works in `{}`, and this script would start it in `{}`, where it has no state: correct \
         `work_dir` in agent.toml, or the unit",
        cwd.display(),
        folder.display()
    ))
}

/// Whether a script changes directory, or may do so in a part that cannot be parsed.
fn changes_directory(script: &str) -> bool {
    let parsed = shell::parse_script(script);
    // A `cd` inside a command substitution does not affect the script.
    let parts = parsed.commands.iter().flat_map(|command| &command.words).flat_map(|word| &word.0);
    let substitutions: BTreeSet<usize> = parts
        .filter_map(
            |part| if let WordPart::Output(pipelines) = part { Some(pipelines) } else { None },
        )
        .flatten()
        .copied()
        .collect();
    let is_cd = |command: &ShellCommand| {
        command.name().is_some_and(|name| ["cd", "pushd"].contains(&&*name))
            && !substitutions.contains(&command.pipeline)
    };
    let may_have_unparsed_cd = parsed.unclear.is_some() && script.contains("cd ");
    parsed.commands.iter().any(is_cd) || may_have_unparsed_cd
}

/// Compares the home directory that a script passes to a node with the node's actual one. They can
/// differ without any change since its start, if somebody started it another way. Values that need
/// shell expansion are ignored.
pub(super) fn home_mismatch(
    script: &str,
    folder: &Path,
    arguments: &[String],
    cwd: &Path,
) -> Option<String> {
    let mode = option_value(arguments, "-mode")?;
    let home = cwd.join(option_value(arguments, "-home")?).canonicalize().ok()?;

    let mut other_home = None;
    for words in
        command_words(script).iter().filter(|words| option_value(words, "-mode") == Some(mode))
    {
        let script_home = option_value(words, "-home")
            .filter(|it| !needs_expansion(it) && !it.starts_with('~'))?;
        let script_home = folder.join(script_home);
        if script_home.canonicalize().is_ok_and(|path| path == home) {
            return None;
        }
        other_home = Some(script_home);
    }

    let other_home = other_home.filter(|_| !changes_directory(script))?;
    Some(format!(
        "has its home in `{}`, and this script would start it in `{}`, with other data or none: \
         correct its `-home`, or name the script that starts the node in agent.toml or the unit",
        home.display(),
        other_home.display()
    ))
}

/// Compares the process with its systemd unit, if that changed since the node started.
fn check_unit(
    node: &RunningNode,
    unit: &UnitDefinition,
    snapshot: &ProcessSnapshot,
) -> Option<Problem> {
    let name = Path::new(&unit.name);
    if unit.is_outdated {
        let detail = format!(
            "it was changed, and systemd has not read it since: what it would start `{}` with is \
             unknown. Run `systemctl daemon-reload`",
            node.alias()
        );
        return Some(restart_problem(name, detail));
    }
    if !unit.files.iter().any(|file| changed_since(file, &node.process) == Some(true)) {
        return None;
    }

    let uid = process::real_uid(node.process.pid);
    let why = unit_mismatch(unit, snapshot, &node.process.executable).or_else(|| {
        let user = unit.user.as_deref()?;
        let is_same_user = Owner::from_name(user).is_ok_and(|owner| Some(owner.uid) == uid);
        (!is_same_user).then(|| format!("has `User={user}`, which is not whom it runs as"))
    })?;
    Some(modified_problem(node, name, &why))
}

/// Describes how a unit's command and variables differ from those of a process.
pub(super) fn unit_mismatch(
    unit: &UnitDefinition,
    snapshot: &ProcessSnapshot,
    executable: &str,
) -> Option<String> {
    let variables = unit.effective_environment();
    if let Some((name, _)) =
        variables.iter().find(|(name, value)| snapshot.lacks_variable(name, value))
    {
        return Some(format!("now gives `{name}` another value"));
    }

    // Arguments can be compared only if the unit runs the executable itself, not a script.
    let (program, arguments) = unit.command.split_first()?;
    let canonical = |path: &str| Path::new(path).canonicalize().ok();
    let runs_executable = canonical(program)? == canonical(executable)?;
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if runs_executable { argument_mismatch(&arguments, &snapshot.arguments) } else { None }
}

/// Describes how a script's start command differs from what a process was started with.
pub(super) fn script_mismatch(script: &str, snapshot: &ProcessSnapshot) -> Option<String> {
    let commands = command_words(script);
    let Some(words) = commands.iter().rev().find(|words| option_value(words, "-mode").is_some())
    else {
        return Some("it starts no node in a way that can be read".to_owned());
    };

    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    // `numactl` or `taskset` may precede the executable, with their own options.
    let is_program = |pair: &[&str]| {
        let [word, option] = pair else { return false };
        file_name(word) == snapshot.program && option.starts_with('-')
    };
    let program_index = words.windows(2).position(is_program).unwrap_or_default();
    let words = words.into_iter().skip(program_index);
    let words: Vec<&str> = words.skip_while(|word| !word.starts_with('-')).collect();

    if words.iter().any(|word| needs_expansion(word)) {
        return Some("its command depends on variables".to_owned());
    }
    let mismatch = argument_mismatch(&words, &snapshot.arguments);
    mismatch.or_else(|| commands.iter().find_map(|words| environment_mismatch(words, snapshot)))
}

/// Whether a word's value depends on shell expansion or quoting.
fn needs_expansion(word: &str) -> bool {
    word.contains(['$', '`', '"', '\''])
}

fn argument_mismatch(words: &[&str], arguments: &[String]) -> Option<String> {
    let difference = |items: &[&str], excluded: &[&str]| -> Vec<String> {
        items
            .iter()
            .filter(|word| !excluded.contains(word))
            .map(|word| (*word).to_owned())
            .collect()
    };
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let added = difference(words, &arguments);
    let removed = difference(&arguments, words);
    match (added.is_empty(), removed.is_empty()) {
        (true, true) => None,
        (false, _) => Some(format!("now has `{}`", added.join(" "))),
        (true, false) => Some(format!("has no `{}` any more", removed.join(" "))),
    }
}

/// Describes how a script's `export` or `ulimit` differs from the process. Whatever the script does
/// not set, a start passes on unchanged.
fn environment_mismatch(words: &[String], snapshot: &ProcessSnapshot) -> Option<String> {
    let mut words = words.iter().map(String::as_str).filter(|word| !needs_expansion(word));
    match words.next()? {
        "export" => {
            let mut variables = words.filter_map(|word| word.split_once('='));
            let (name, _) = variables.find(|(name, value)| snapshot.lacks_variable(name, value))?;
            Some(format!("now gives `{name}` another value"))
        }
        "ulimit" => {
            let option = words.next()?;
            let limits_open_files = option.starts_with('-') && option.ends_with('n');
            if !limits_open_files {
                return None;
            }
            let limit: u64 = words.next()?.parse().ok()?;
            let is_lower = snapshot.open_files.is_none_or(|current| limit < current);
            is_lower.then(|| format!("now lets it open only {limit} files"))
        }
        _ => None,
    }
}

/// Builds a start command from a node's arguments, to be run in its working directory `work_dir`.
/// `None` if an argument may be a secret: the command is stored and displayed.
pub(crate) fn reconstruct_command(
    arguments: &[String],
    executable: &Path,
    work_dir: &Path,
) -> Option<Vec<String>> {
    let may_be_secret =
        |word: &String| is_secret(word) || ["pwd", "passw"].iter().any(|it| word.contains(it));
    let (_, arguments) = arguments.split_first()?;
    if arguments.iter().any(may_be_secret) {
        return None;
    }

    // Use the executable's path, because `argv[0]` may depend on the operator's own `PATH`.
    let program = match executable.strip_prefix(work_dir) {
        Ok(relative) => format!("./{}", relative.display()),
        Err(_) => executable.display().to_string(),
    };
    Some([&[program][..], arguments].concat())
}

/// Checks that a node would keep its open file limit.
///
/// Nodes that Grayfin starts by a script get the limits that they ran with; a systemd unit has its
/// own. Data and compute nodes inherit the limits of the DolphinDB agent that starts them, and an
/// agent that was started by hand later may have lower ones.
pub(super) fn check_file_limit(node: &RunningNode, nodes: &[RunningNode]) -> Option<Problem> {
    let (current_limit, _) = open_files_limit(node.process.pid)?;
    let problem = |detail: String| {
        let subject = node.alias().to_owned();
        Some(Problem { code: Code::MayNotRestart, subject, detail })
    };

    let unit_limit = node.unit.as_ref().and_then(|unit| unit.open_files);
    if let Some(shortfall) = limit_shortfall(current_limit, unit_limit) {
        return problem(format!(
            "its systemd unit would let it open {shortfall} files: raise `LimitNOFILE` there and \
             reload systemd"
        ));
    }

    let is_agent_managed =
        matches!(node.source.spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
    if !is_agent_managed || node.unit.is_some() {
        return None;
    }
    let agent = nodes.iter().find(|it| it.source.spec.role == NodeRole::DdbAgent)?;
    let (_, agent_limit) = open_files_limit(agent.process.pid)?;
    let (agent, pid) = (agent.alias(), agent.process.pid);
    let shortfall = limit_shortfall(current_limit, agent_limit)?;
    problem(format!(
        "when `{agent}` starts it again it may open {shortfall} files, for that is the limit of \
         process {pid}: raise it with `prlimit --pid {pid} --nofile=…`, and where `{agent}` is \
         started from"
    ))
}

/// Describes how the limit that a process could get falls short of the one that it has. `None` as
/// an argument means unlimited.
pub(super) fn limit_shortfall(current: Option<u64>, next: Option<u64>) -> Option<String> {
    let next = next?;
    match current {
        Some(current) if current <= next => None,
        Some(current) => Some(format!("only {next} instead of {current}")),
        None => Some(format!("only {next}")),
    }
}

/// On old systems some sites patch the executable to use their own, newer C library. A package's
/// executable lacks that patch.
pub(super) fn check_loader(node: &RunningNode) -> Option<Problem> {
    let file = File::open(process::proc_path(node.process.pid, "exe")).ok()?;
    loader_problem(node, &read_interpreter(file)?)
}

/// Reports a non-system loader, which a package's executable would not use.
pub(super) fn loader_problem(node: &RunningNode, loader: &str) -> Option<Problem> {
    if SYSTEM_LIBRARY_DIRS.iter().any(|folder| loader.starts_with(folder)) {
        return None;
    }
    let detail = format!(
        "`{}` runs with a C library of its own (`{loader}`), to which this executable was \
         patched. The package's is not, and may not start here: update the system's, or patch the \
         package's too and say so with `--override host-checks=REASON`",
        node.alias(),
    );
    Some(restart_problem(Path::new(&node.process.executable), detail))
}

/// Temporary locations: some processes unpack a library there, load it and remove it, or load it
/// from memory.
const PASSING: [&str; 4] = ["/tmp/", "/var/tmp/", "/dev/shm/", "/memfd:"];

/// Finds libraries and plugins that a node still has mapped but that can no longer be loaded.
/// System libraries are routinely replaced by newer ones under other names.
pub(super) fn check_libraries(node: &RunningNode) -> Vec<Problem> {
    let maps = fs::read_to_string(process::proc_path(node.process.pid, "maps")).unwrap_or_default();
    let missing_files = deleted_libraries(&maps).into_iter().filter(|file| !has_replacement(file));
    missing_files
        .map(|file| {
            let detail = format!(
                "`{}` has loaded it, and it is not there any more: the next start would miss it. \
                 Put it back",
                node.alias()
            );
            restart_problem(&file, detail)
        })
        .collect()
}

/// Parses the deleted libraries outside the system directories from `/proc/PID/maps`.
pub(super) fn deleted_libraries(maps: &str) -> BTreeSet<PathBuf> {
    let names =
        maps.lines().filter_map(|line| line.split_once('/')?.1.strip_suffix(process::DELETED));
    names
        .map(|name| format!("/{name}"))
        .filter(|name| name.contains(".so"))
        .filter(|name| !SYSTEM_LIBRARY_DIRS.iter().chain(&PASSING).any(|dir| name.starts_with(dir)))
        .map(PathBuf::from)
        .collect()
}

/// Whether the library, or another version of it, exists in its directory.
pub(super) fn has_replacement(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.split_once(".so").map_or(&*name, |(name, _)| name);
    let siblings = file.parent().and_then(|folder| fs::read_dir(folder).ok());
    let is_same_library =
        |other: &str| other.strip_prefix(name).is_some_and(|rest| rest.starts_with(".so"));
    siblings
        .into_iter()
        .flatten()
        .flatten()
        .any(|it| is_same_library(&it.file_name().to_string_lossy()))
}

// Checks whether a node would start with other settings than it runs with.
//
// That is often intended, and the upgrade then brings them into effect. But before its upgrade
// a node may have to restart with them too, in the old version.

/// The maximum number of keys listed; the rest are counted.
const KEYS_MAX: usize = 5;

/// The configuration file of a controller or DolphinDB agent. Other nodes get their settings from
/// the controllers.
pub fn config_file(installation: &Installation, role: NodeRole, pid: u32) -> Option<PathBuf> {
    let name = match role {
        NodeRole::Controller => "controller.cfg",
        NodeRole::DdbAgent => "agent.cfg",
        NodeRole::DataNode | NodeRole::ComputeNode => return None,
    };
    let arguments = process::arguments(pid).unwrap_or_default();
    let config_option = option_value(&arguments, "-config");
    let folder = process::read_link(pid, "cwd").map(|(folder, _)| folder);
    let folder = folder.unwrap_or_else(|_| installation.work_dir.clone());
    let default = || installation.work_dir.join("config").join(name);
    Some(config_option.map_or_else(default, |file| folder.join(file)))
}

/// Reads a file's settings; `None` if it cannot be read, which other checks report.
pub fn read_settings(file: &Path) -> Option<Vec<(String, String)>> {
    let text = files::read_text(file, FILE_MAX).ok()??;
    Some(Properties::parse_lenient("", &text).0.pairs())
}

/// Reports settings that were changed in the node's configuration file after the node started.
pub(super) fn check_settings(installation: &Installation, node: &RunningNode) -> Option<Problem> {
    let file = config_file(installation, node.source.spec.role, node.process.pid)?;
    if !changed_since(&file, &node.process)? {
        return None;
    }

    let running_value = |key: &str| {
        let entry = node.source.config.iter().find(|(name, _)| name.eq_ignore_ascii_case(key));
        entry.map(|(_, value)| value.as_str())
    };
    let file_settings = read_settings(&file)?;
    let differences = file_settings.iter().filter(|(key, value)| {
        running_value(key).is_none_or(|running| !is_same_value(running, value))
    });
    // Name only the keys, because values may be secrets.
    let keys = format_keys(differences.map(|(key, _)| key.as_str()))?;

    Some(Problem {
        code: Code::SettingsSaved,
        subject: file.display().to_string(),
        detail: format!(
            "it was changed after `{}` started, which runs with another {keys}",
            node.alias()
        ),
    })
}

/// Formats keys for a message; `None` if there are none.
pub fn format_keys<'a>(keys: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut keys: Vec<String> = keys.map(|key| format!("`{key}`")).collect();
    keys.sort();
    keys.dedup();
    let omitted = keys.len().saturating_sub(KEYS_MAX);
    keys.truncate(KEYS_MAX);
    let suffix = if omitted == 0 { String::new() } else { format!(" and {omitted} more") };
    (!keys.is_empty()).then(|| keys.join(", ") + &suffix)
}

/// Compares normalized values: a running node reports some in another form than they were written
/// in.
pub(super) fn is_same_value(first: &str, second: &str) -> bool {
    let normalize = |text: &str| {
        let text = text.trim().to_ascii_lowercase();
        match text.as_str() {
            "true" => "1".to_owned(),
            "false" => "0".to_owned(),
            _ => text.parse::<f64>().map_or(text, |number| number.to_string()),
        }
    };
    normalize(first) == normalize(second)
}

/// Log levels that suppress the controller's startup line.
const QUIET: [&str; 2] = ["WARNING", "ERROR"];

/// A node's log file: from its command line, or the default of the vendor's scripts.
pub(super) fn log_path(installation: &Installation, node: &RunningNode) -> PathBuf {
    let arguments = process::arguments(node.process.pid).unwrap_or_default();
    let name = match node.source.spec.role {
        NodeRole::Controller => "controller",
        NodeRole::DdbAgent => "agent",
        NodeRole::DataNode | NodeRole::ComputeNode => node.alias(),
    };
    let log_option = option_value(&arguments, "-logFile").map(PathBuf::from);
    let folder = process::read_link(node.process.pid, "cwd").map(|(folder, _)| folder);
    let folder = folder.unwrap_or_else(|_| installation.work_dir.clone());
    folder.join(log_option.unwrap_or_else(|| format!("log/{name}.log").into()))
}

/// Checks that the controller's startup line can be read from its log. Only a warning: its
/// responses also show that it has started.
pub(super) fn check_startup_log(
    installation: &Installation,
    node: &RunningNode,
) -> Option<Problem> {
    if node.source.spec.role != NodeRole::Controller {
        return None;
    }

    let log = log_path(installation, node);
    let arguments = process::arguments(node.process.pid).unwrap_or_default();
    let setting = |name: &str| {
        let entry = node.source.config.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        let option = option_value(&arguments, &format!("-{name}"));
        option.or_else(|| entry.map(|(_, value)| value.as_str())).unwrap_or_default().trim()
    };

    let level = setting("logLevel");
    let why = if setting("stdoutLog") == "1" {
        "`stdoutLog` is 1, so it writes no log file".to_owned()
    } else if QUIET.iter().any(|quiet| level.eq_ignore_ascii_case(quiet)) {
        format!("`logLevel` is {level}")
    } else {
        match fs::metadata(&log) {
            Ok(metadata) if metadata.is_file() => return None,
            Ok(_) => "this is no file".to_owned(),
            Err(_) => "this log is not there, so it logs elsewhere".to_owned(),
        }
    };

    let detail = format!(
        "the line with which `{}` ends its start cannot be read there: {why}. Grayfin goes by the \
         controller's answers, which say less about a start that fails",
        node.alias()
    );
    Some(Problem { code: Code::StartAtRisk, subject: log.display().to_string(), detail })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It would be waited for at each look.
    #[test]
    fn a_pipe_in_the_place_of_a_script_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("startController.sh");
        let (kind, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR);
        rustix::fs::mknodat(rustix::fs::CWD, &script, kind, mode, 0).unwrap();
        assert_eq!(read_script(&script), None);
    }

    #[test]
    fn a_typed_command_is_kept_as_it_was_but_for_its_program() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let (server, executable) = (Path::new("/opt/ddb"), Path::new("/opt/ddb/node"));
        let typed = words("node -console 0 -mode agent -config config/agent.cfg");
        let command = |folder| reconstruct_command(&typed, executable, folder).unwrap().join(" ");
        assert_eq!(command(server), "./node -console 0 -mode agent -config config/agent.cfg");
        assert!(command(Path::new("/home/ops")).starts_with("/opt/ddb/node -console 0 "));
        for secret in ["node -mode agent -tlsPassword x", "node -mode agent -pwd x"] {
            assert_eq!(reconstruct_command(&words(secret), executable, server), None, "{secret}");
        }
    }
}
