//! Finds units whose `ExecStop` does more than end processes. Grayfin signals nodes itself, so that
//! command never runs while its node is alive: tables that it would save are lost.

use std::{collections::BTreeMap, path::Path};

use grayfin_types::{Code, host::Problem};

use crate::{
    checks::stop_script::{PROFILES, SCRIPT_BYTES_MAX},
    files,
    host::RunningNode,
    process::units::UnitDefinition,
    shell::{self, SHELLS, SUM, ShellCommand, Word, file_name, is_inline_option},
};

/// How many scripts may run each other.
const DEPTH_MAX: usize = 4;

const SIGNALLERS: [&str; 3] = ["kill", "killall", "pkill"];

/// A script may also start a node of the cluster, in a branch that its stop does not take.
const NODE_MODES: [&str; 4] = ["agent", "computenode", "controller", "datanode"];

/// Commands that find processes, wait for them, or keep the script's own books.
const HOUSEKEEPING: [&str; 48] = [
    ":", "[", "[[", "awk", "basename", "break", "case", "cat", "cd", "continue", "cut", "date",
    "dirname", "echo", "egrep", "esac", "exit", "export", "expr", "false", "for", "grep", "head",
    "id", "let", "local", "logger", "pgrep", "pidof", "printf", "ps", "pwd", "read", "readlink",
    "return", "rm", "sed", "seq", "set", "sleep", "sort", "tail", "test", "tr", "true", "wait",
    "wc", "whoami",
];

/// The functions of an init script that its `stop` does not need.
const OTHER_VERBS: [&str; 4] = ["reload", "restart", "start", "status"];

pub(crate) fn skipped_stop_commands(nodes: &[RunningNode]) -> Vec<Problem> {
    let units = nodes.iter().filter_map(|node| node.unit.as_ref());
    let units = BTreeMap::from_iter(units.map(|unit| (&unit.name, unit)));
    let to_problem = |unit: &UnitDefinition| {
        // Only the program is named: its arguments may hold a password.
        let program = find_other_program(unit)?;
        let detail = format!(
            "its `ExecStop` runs `{program}`, and Grayfin stops nodes without it. Put what must \
             happen first into the hook `before_stop`"
        );
        Some(Problem { code: Code::StopCommandSkipped, subject: unit.name.clone(), detail })
    };
    units.into_values().filter_map(to_problem).collect()
}

/// The first program in a unit's stop commands that may do more than end processes.
fn find_other_program(unit: &UnitDefinition) -> Option<String> {
    let dir = unit.folder.as_deref().unwrap_or_else(|| Path::new("/"));
    unit.stop_commands.iter().find_map(|words| {
        let is_shell = words.first().is_some_and(|it| SHELLS.contains(&file_name(it)));
        let option = words.iter().position(|it| is_shell && is_inline_option(it));
        let script = words.get(option.map_or(0, |index| index + 1)..)?.join(" ");
        find_in_script(&script, &[dir], 0)
    })
}

/// Relative names are searched in `dirs`.
fn find_in_script(text: &str, dirs: &[&Path], depth: usize) -> Option<String> {
    let script = shell::parse_script(text);
    if script.unclear.is_some() {
        return Some("sh".to_owned());
    }

    let changed_dirs = script.commands.iter().filter(|it| it.name().as_deref() == Some("cd"));
    let changed_dirs = Vec::from_iter(changed_dirs.filter_map(|it| it.program().get(1)?.literal()));
    let dirs = Vec::from_iter(changed_dirs.iter().map(Path::new).chain(dirs.iter().copied()));
    let may_run = |command: &&ShellCommand| {
        let is_other_verb =
            command.flow.function.as_deref().is_some_and(|it| OTHER_VERBS.contains(&it));
        !is_other_verb && command.name().is_none_or(|name| !script.functions.contains(&name))
    };
    script.commands.iter().filter(may_run).find_map(|it| find_in_command(it, &dirs, depth))
}

fn find_in_command(command: &ShellCommand, dirs: &[&Path], depth: usize) -> Option<String> {
    let words = Vec::from_iter(command.program().iter().map(Word::render));
    let name = file_name(words.first().filter(|it| !it.starts_with(SUM))?);
    let is_sourcing = matches!(name, "." | "source");
    let is_shell = is_sourcing || SHELLS.contains(&name);
    if is_sourcing && words.get(1).is_some_and(|it| PROFILES.contains(&file_name(it))) {
        return None;
    }

    // A launcher's arguments name the program.
    let programs = words.iter().take(if is_shell || name == "xargs" { words.len() } else { 1 });
    // The arguments of a shell's script name none.
    let signals = !is_shell && programs.clone().any(|it| SIGNALLERS.contains(&file_name(it)));
    let starts_node = words.windows(2).any(|it| matches!(it, [option, mode] if option == "-mode" && NODE_MODES.contains(&mode.as_str())))
        && !words.iter().any(|it| it == "-run");
    // The commands of such a script are listed after the shell's.
    let has_inline_script = is_shell && words.iter().any(|it| is_inline_option(it));
    if signals || starts_node || has_inline_script || HOUSEKEEPING.contains(&name) {
        return None;
    }

    let mut paths =
        programs.skip(is_shell.into()).flat_map(|it| dirs.iter().map(move |dir| dir.join(it)));
    let script = paths.find_map(|path| Some((read_shell_script(&path, is_shell)?, path)));
    let Some((text, path)) = script.filter(|_| depth < DEPTH_MAX) else {
        return Some(name.to_owned());
    };
    let dirs = Vec::from_iter(dirs.iter().copied().chain(path.parent()));
    find_in_script(&text, &dirs, depth + 1)
}

fn read_shell_script(path: &Path, is_run_by_shell: bool) -> Option<String> {
    let text = files::read_text(path, SCRIPT_BYTES_MAX).ok()??.text;
    let has_shebang =
        text.lines().next().is_some_and(|it| it.starts_with("#!") && it.contains("sh"));
    (is_run_by_shell || has_shebang || path.extension().is_some_and(|it| it == "sh"))
        .then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts and stops in the manner of the vendor's tutorial.
    const INIT_SCRIPT: &str = r#"#!/bin/bash
here=$PWD
start(){
    cd ${here} && numactl --all ./../dolphindb -mode agent > agent.nohup 2>&1 &
}
stop(){
    ps -eo user,pid,cmd | grep dolphindb | grep -v grep | grep $USER | awk '{print $2}' | xargs kill -TERM
}
case $1 in
    start) start ;;
    stop) stop ;;
    restart) stop; start ;;
esac
"#;

    #[test]
    fn only_a_stop_command_that_does_more_than_signal_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("agent.sh", INIT_SCRIPT),
            ("wrapper.sh", "sh agent.sh stop\nwhile pgrep dolphindb; do sleep 1; done\n"),
            (
                "save.sh",
                "../dolphindb -remoteHost db -pwd Hunter2 -run save.dos\nsh agent.sh stop\n",
            ),
            ("loop.sh", "sh loop.sh\n"),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }

        for (command, program) in [
            ("/bin/kill -TERM $MAINPID", None),
            ("/bin/sh agent.sh stop", None),
            ("/bin/su - ddb -c ./wrapper.sh", None),
            ("/bin/sh -c pkill dolphindb ; sleep 5", None),
            (
                "/bin/bash -c . /etc/profile ; kill $MAINPID ; tail --pid=$MAINPID -f /dev/null",
                None,
            ),
            ("/bin/bash -c source save.sh ; kill $MAINPID", Some("dolphindb")),
            ("/bin/sh save.sh", Some("dolphindb")),
            ("/bin/sh -c pkill dolphindb ; /usr/bin/python3 save.py", Some("python3")),
            ("/usr/bin/python3 save.py -mode full", Some("python3")),
            ("/ddb/dolphindb -mode single -run save.dos", Some("dolphindb")),
            ("/bin/sh save.sh kill", Some("dolphindb")),
            ("/bin/sh -xc pkill dolphindb", None),
            ("/bin/sh missing.sh", Some("sh")),
            ("/bin/sh loop.sh", Some("sh")),
        ] {
            let unit = UnitDefinition {
                stop_commands: vec![command.split(' ').map(str::to_owned).collect()],
                folder: Some(dir.path().to_owned()),
                ..UnitDefinition::default()
            };
            assert_eq!(find_other_program(&unit).as_deref(), program, "{command}");
        }
    }
}
