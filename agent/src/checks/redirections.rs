//! A shell does not run a command whose output would go into a missing directory.

use std::path::{Path, PathBuf};

use crate::shell::{self, ShellCommand, Word};

/// Commands that neither create a directory nor test for one.
const INERT: [&str; 12] = [
    "cd", "dirname", "pwd", "date", "echo", "export", "set", "sleep", "ulimit", "umask", "unset",
    "readlink",
];

/// Says why a start script is bound to fail. It looks only at literal absolute paths.
pub(super) fn missing_output_dir(script: &str) -> Option<String> {
    let script = shell::parse_script(script);
    if script.unclear.is_some() || !script.functions.is_empty() {
        return None;
    }
    for command in &script.commands {
        let starts_node = command.words.iter().any(|it| it.is_literal("-mode"));
        if let Some(dir) = missing_dir(command).filter(|_| starts_node) {
            let (line, dir) = (command.line, dir.display());
            return Some(format!(
                "line {line} writes into `{dir}`, which is missing, so the node would not start: create it for DolphinDB's account"
            ));
        }
        let is_inert = command.program().is_empty()
            || command.name().is_some_and(|name| INERT.contains(&name.as_str()));
        if !is_inert && !starts_node {
            return None;
        }
    }
    None
}

fn missing_dir(command: &ShellCommand) -> Option<PathBuf> {
    let files = command.redirections.iter().filter_map(Word::literal);
    let mut dirs = files
        .filter(|it| {
            it.starts_with('/') && !it.starts_with("/dev/") && !it.contains(['*', '?', '['])
        })
        .filter_map(|it| Path::new(&it).parent().map(Path::to_owned));
    dirs.find(|dir| dir.try_exists().is_ok_and(|exists| !exists))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_start_that_is_bound_to_fail_is_named() {
        for (before, redirection, fails) in [
            ("export A=$(dirname \"$(pwd)\")", "> /no/such/out 2>&1", true),
            ("A=1", "> out 2>>'/no/such/err'", true),
            ("", "> controller.nohup 2>&1", false),
            ("", "&> /dev/null", false),
            ("", "> /no/$A/out", false),
            ("mkdir -p /no/such", "> /no/such/out", false),
            (". ./prepare.sh", "> /no/such/out", false),
            ("echo > /no/such/note", "", false),
        ] {
            let script = format!("{before}\nnohup ./node -mode agent {redirection} &\n");
            let found = missing_output_dir(&script);
            assert_eq!(
                found.map(|it| it.starts_with("line 2 writes into `/no/such`")),
                fails.then_some(true),
                "{script}"
            );
        }
    }
}
