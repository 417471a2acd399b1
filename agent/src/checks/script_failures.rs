//! Finds a line of a start script that must keep its node from starting, because it needs a path
//! that is missing.
//!
//! Only certainty counts. The search ends at the first command that might create anything, and a
//! line in a block or after a condition is never taken to run.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io::ErrorKind,
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use crate::shell::{self, Connector, ShellCommand, ShellScope, Word};

/// Commands that create nothing, and change no variable.
const INERT_COMMANDS: [&str; 33] = [
    ":", "[", "[[", "basename", "cat", "cd", "chmod", "chown", "cut", "date", "dirname", "echo",
    "exit", "false", "grep", "head", "hostname", "id", "logger", "pgrep", "ps", "pwd", "readlink",
    "realpath", "rm", "sleep", "tail", "test", "true", "ulimit", "umask", "uname", "whoami",
];

/// Commands whose effects [`Evaluator::apply`] follows.
const SIMULATED_COMMANDS: [&str; 6] = ["export", "for", "mkdir", "set", "touch", "unset"];

/// Says why a start script is bound to fail. `command` is what runs it.
pub(super) fn find_certain_failure(text: &str, command: &[String]) -> Option<String> {
    let script = shell::parse_script(text);
    if script.unclear.is_some() {
        return None;
    }
    let commands: Vec<&ShellCommand> = script.commands.iter().filter(|it| !it.is_quoted).collect();
    let (line, path) = Evaluator::new(text, command).run(&commands)?;
    let path = path.display();
    Some(format!(
        "line {line} needs `{path}`, which is missing, so the node would not start: create it for \
         DolphinDB's account, or correct that line"
    ))
}

fn starts_node(command: &ShellCommand) -> bool {
    command.words.iter().any(|word| word.is_literal("-mode"))
}

/// Whether one of these reserved words stands before its program.
fn has_keyword(command: &ShellCommand, keywords: &[&str]) -> bool {
    count_keywords(command, keywords) > 0
}

fn count_keywords(command: &ShellCommand, keywords: &[&str]) -> usize {
    let prefix = command.words.iter().take(command.words.len() - command.program().len());
    prefix.filter(|word| keywords.iter().any(|keyword| word.is_literal(keyword))).count()
}

/// By how much a command changes the depth of blocks.
fn depth_after(depth: usize, command: &ShellCommand) -> usize {
    let opened = count_keywords(command, &["if", "while", "until", "{"])
        + usize::from(command.name().is_some_and(|name| name == "for"));
    (depth + opened).saturating_sub(count_keywords(command, &["fi", "done", "}"]))
}

/// The commands of the script's own shell and its subshells.
fn statements<'a>(commands: &'a [&'a ShellCommand]) -> impl Iterator<Item = &'a ShellCommand> {
    commands.iter().copied().filter(|it| it.flow.scope != ShellScope::Substitution)
}

/// Whether the first command, and those chained to it by `&&` or `||`, run in the script's own
/// shell: neither in a pipe nor in the background. The node's own start may be in the background.
fn is_foreground(commands: &[&ShellCommand]) -> bool {
    let mut depth = 0;
    for (index, command) in statements(commands).enumerate() {
        let connector = command.flow.connector;
        if index > 0 && depth == 0 && connector == Connector::Sequence {
            break;
        }
        let is_piped = depth == 0 && connector == Connector::Pipe;
        depth = depth_after(depth, command);
        let is_background = depth == 0 && command.flow.is_background;
        if is_piped || (is_background && !starts_node(command)) {
            return false;
        }
    }
    true
}

/// What is certain about a script up to one of its lines.
#[derive(Default)]
struct Evaluator {
    /// `set -e`.
    errexit: bool,
    /// The shell is `sh`, which ends when a special built-in fails.
    is_posix: bool,
    variables: BTreeMap<String, String>,
    /// The names of the files and directories that it may have created, wherever.
    created: BTreeSet<OsString>,
    /// Its functions, and whether each always ends the script.
    functions: BTreeMap<String, bool>,
}

/// The commands after the first that are outside substitutions, each with its index.
fn later_statements<'a>(
    commands: &'a [&'a ShellCommand],
) -> impl Iterator<Item = (usize, &'a ShellCommand)> {
    let later = commands.iter().copied().enumerate().skip(1);
    later.filter(|(_, command)| command.flow.scope != ShellScope::Substitution)
}

fn has_known_effects(name: &str, arguments: &[Word]) -> bool {
    let only_prints = name == "printf" && !arguments.iter().any(|it| it.is_literal("-v"));
    name.is_empty()
        || only_prints
        || INERT_COMMANDS.contains(&name)
        || SIMULATED_COMMANDS.contains(&name)
}

impl Evaluator {
    /// Reads the shell and its `-e` option from `command`, or else from the script's shebang line.
    fn new(text: &str, command: &[String]) -> Self {
        let is_shell =
            |word: &&str| ["sh", "dash", "bash"].contains(&word.rsplit('/').next().unwrap_or(word));
        let shebang =
            text.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
        let mut words: Vec<&str> = command.iter().map(String::as_str).collect();
        if !words.iter().any(is_shell) {
            words = shebang.split_whitespace().collect();
        }

        let mut words = words.into_iter().skip_while(|word| !is_shell(word));
        let is_posix = words.next().is_some_and(|shell| !shell.ends_with("bash"));
        let mut options = words.take_while(|word| word.starts_with('-'));
        let errexit = options.any(|option| !option.starts_with("--") && option.contains('e'));
        Self { errexit, is_posix, ..Self::default() }
    }

    /// Simulates the script. Returns the line that is certain to keep a node from starting, and the
    /// missing path. Returns `None` if there is no such line, or the script is too complex to tell.
    fn run(mut self, commands: &[&ShellCommand]) -> Option<(usize, PathBuf)> {
        let mut depth = 0;
        let mut has_started = false;
        let mut in_function = false;
        for (index, command) in commands.iter().enumerate() {
            let rest = commands.get(index..)?;
            let flow = &command.flow;
            if flow.connector == Connector::Pattern {
                return None;
            }
            if let Some(name) = &flow.function {
                let is_plain_definition = depth == 0 && has_keyword(command, &["{"]);
                if !is_plain_definition {
                    return None;
                }
                self.functions.insert(name.clone(), self.exits(rest));
                in_function = true;
            }

            let is_outside_blocks = depth == 0 && flow.scope != ShellScope::Substitution;
            let always_runs = is_outside_blocks
                && flow.scope == ShellScope::Script
                && flow.connector == Connector::Sequence;
            depth = depth_after(depth, command);
            if in_function {
                in_function = depth > 0;
                continue;
            }

            if starts_node(command) {
                let is_tried = is_outside_blocks && depth == 0 && flow.connector != Connector::Or;
                if let Some(path) = self.missing_output_dir(command).filter(|_| is_tried) {
                    return Some((command.line, path));
                }
                has_started = true;
                continue;
            }

            // After a node has started, an early exit matters only if another node follows.
            let can_block_node = !has_started || statements(rest).any(starts_node);
            if always_runs
                && can_block_node
                && let Some(path) = self.fatal_path(rest)
            {
                return Some((command.line, path));
            }
            let always_takes_effect = always_runs && depth == 0 && is_foreground(rest);
            let simulation = self.apply(command, always_takes_effect);
            if simulation.is_break() {
                return None;
            }
        }
        None
    }

    /// The missing path because of which the first of these commands ends the script, or skips the
    /// node.
    fn fatal_path(&self, commands: &[&ShellCommand]) -> Option<PathBuf> {
        let command = *commands.first()?;
        let (path, is_negated_test) = self.missing_path(command)?;
        if has_keyword(command, &["while", "until", "{"]) || !is_foreground(commands) {
            return None;
        }

        let succeeds = is_negated_test != has_keyword(command, &["!"]);
        if has_keyword(command, &["if"]) {
            let (index, next) = later_statements(commands).next()?;
            let enters_branch = succeeds && has_keyword(next, &["then"]);
            let ends_script = enters_branch && self.exits(commands.get(index..)?);
            return ends_script.then_some(path);
        }

        // A POSIX shell exits when a special built-in fails.
        let is_bare_exec = has_keyword(command, &["exec"]) && command.program().is_empty();
        let is_special_builtin =
            is_bare_exec || command.name().is_some_and(|name| [".", ":"].contains(&name.as_str()));
        if is_special_builtin && self.is_posix {
            return Some(path);
        }

        self.chain_prevents_start(commands, succeeds).then_some(path)
    }

    /// Whether the `&&`/`||` chain that begins here ends the script or skips the node. `succeeds`
    /// is the outcome of its first command.
    fn chain_prevents_start(&self, commands: &[&ShellCommand], succeeds: bool) -> bool {
        let (skipping_connector, running_connector) = if succeeds {
            (Connector::Or, Connector::And)
        } else {
            (Connector::And, Connector::Or)
        };
        let mut is_alone = true;
        for (index, next) in later_statements(commands) {
            if next.flow.connector == running_connector {
                return commands.get(index..).is_some_and(|rest| self.exits(rest));
            }
            if next.flow.connector != skipping_connector {
                break;
            }
            if starts_node(next) {
                return !succeeds;
            }
            let is_simple_command =
                next.flow.scope == ShellScope::Script && depth_after(0, next) == 0;
            if !is_simple_command {
                return false;
            }
            is_alone = false;
        }

        // `set -e` ignores a command that is negated, or followed by `&&` or `||`.
        let is_negated = commands.first().is_some_and(|first| has_keyword(first, &["!"]));
        self.errexit && is_alone && !succeeds && !is_negated
    }

    /// Whether the command, group or branch that begins here always ends the script.
    fn exits(&self, commands: &[&ShellCommand]) -> bool {
        let is_block = commands.first().is_some_and(|first| has_keyword(first, &["{", "then"]));
        for (index, command) in statements(commands).enumerate() {
            let runs_in_own_shell =
                command.flow.scope == ShellScope::Script && !command.flow.is_background;
            let has_prefix_words = command.words.len() != command.program().len();
            let continues_block =
                is_block && command.flow.connector == Connector::Sequence && !has_prefix_words;
            let is_plain = runs_in_own_shell && (index == 0 || continues_block);
            if !is_plain || has_keyword(command, &["if", "while", "until"]) {
                return false;
            }

            match command.name() {
                Some(name) if name == "exit" || self.functions.get(&name) == Some(&true) => {
                    return true;
                }
                Some(name) if INERT_COMMANDS.contains(&name.as_str()) || name == "printf" => {}
                None if command.program().is_empty() => {}
                Some(_) | None => return false,
            }
        }
        false
    }

    /// Returns a missing path that the command needs, and whether the command is a negated test.
    /// Such a test succeeds because the path is missing; any other command fails.
    fn missing_path(&self, command: &ShellCommand) -> Option<(PathBuf, bool)> {
        if let Some(dir) = self.missing_output_dir(command) {
            return Some((dir, false));
        }

        let words: Vec<Option<String>> =
            command.program().iter().map(|it| self.expand(it)).collect();
        let words: Vec<&str> = words.iter().map(Option::as_deref).collect::<Option<_>>()?;
        let is_file_test =
            |option: &str| ["-d", "-e", "-f", "-r", "-s", "-w", "-x"].contains(&option);
        let (path, is_negated) = match words.as_slice() {
            [name, ..] if self.functions.contains_key(*name) => return None,
            ["cd", path] | ["." | "source", path, ..] => (Path::new(path), false),
            ["touch" | "mkdir", path] => (Path::new(path).parent()?, false),
            ["test", option, path] | ["[" | "[[", option, path, _] if is_file_test(option) => {
                (Path::new(path), false)
            }
            ["test", "!", option, path] | ["[" | "[[", "!", option, path, _]
                if is_file_test(option) =>
            {
                (Path::new(path), true)
            }
            [program, ..] => (Path::new(program), false),
            [] => return None,
        };
        self.is_missing(path).then(|| (path.to_owned(), is_negated))
    }

    /// A shell does not run a command whose output would go into a missing directory.
    fn missing_output_dir(&self, command: &ShellCommand) -> Option<PathBuf> {
        let files = command.redirections.iter().filter_map(|word| self.expand(word));
        files
            .filter_map(|file| Path::new(&file).parent().map(Path::to_owned))
            .find(|dir| self.is_missing(dir))
    }

    /// A dangling link may lead to what the script creates under another name.
    fn is_missing(&self, path: &Path) -> bool {
        let is_absent = |path: &Path| {
            path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        let may_appear =
            |path: &Path| path.file_name().is_none_or(|name| self.created.contains(name));
        path.is_absolute()
            && !path.starts_with("/dev")
            && is_absent(path)
            && !may_appear(path)
            && path.ancestors().find(|it| !is_absent(it)).is_some_and(Path::exists)
    }

    /// `None` for what a shell might split or match against files.
    fn expand(&self, word: &Word) -> Option<String> {
        let text = word.expand(|name| self.variables.get(name).cloned())?;
        let is_bracket = ["[", "[["].contains(&text.as_str());
        (is_bracket || !text.contains([' ', '\t', '\n', '*', '?', '[', '{'])).then_some(text)
    }

    /// Records a command's effects on files, variables and options. Breaks to end the simulation:
    /// the effects are unknown, or the script is certain to exit.
    fn apply(&mut self, command: &ShellCommand, always_takes_effect: bool) -> ControlFlow<()> {
        self.record_redirections(command);

        let arguments = command.program().get(1..).unwrap_or_default();
        // A command without a program, such as a bare assignment, has an empty name.
        let name = if command.program().is_empty() { Some(String::new()) } else { command.name() };
        let Some(name) = name else { return ControlFlow::Break(()) };
        if let Some(&always_exits) = self.functions.get(&name) {
            // A function that always exits cannot affect later lines. Any other function might.
            return if always_exits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        }
        if !has_known_effects(&name, arguments) {
            return ControlFlow::Break(());
        }

        // Before a program, an assignment counts for that program alone.
        let assignments_last = name.is_empty() || name == "export";
        self.record_assignments(command, always_takes_effect && assignments_last);

        match name.as_str() {
            "exit" if always_takes_effect => return ControlFlow::Break(()),
            "for" | "unset" => self.variables.clear(),
            "mkdir" | "touch" => {
                for word in arguments {
                    let Some(path) = self.expand(word) else { return ControlFlow::Break(()) };
                    self.created.extend(Path::new(&path).iter().map(OsString::from));
                }
            }
            "set" => self.set_options(arguments, always_takes_effect),
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn record_redirections(&mut self, command: &ShellCommand) {
        for file in &command.redirections {
            // A redirection may create its file. Go on even if the name cannot be expanded: a
            // redirection creates no directory, so it could only affect a file test.
            let written_name = file.render().rsplit('/').next().map(OsString::from);
            let expanded_name =
                self.expand(file).and_then(|it| Path::new(&it).file_name().map(OsString::from));
            self.created.extend(written_name);
            self.created.extend(expanded_name);
        }
    }

    /// Stores the variables that a command assigns, or forgets those whose value is uncertain.
    fn record_assignments(&mut self, command: &ShellCommand, are_sure_to_last: bool) {
        for word in &command.words {
            let Some(variable) = word.assigned_variable() else { continue };
            let assignment = self.expand(word).filter(|_| are_sure_to_last);
            match assignment.as_ref().and_then(|it| it.strip_prefix(variable)?.strip_prefix('=')) {
                Some(value) => self.variables.insert(variable.to_owned(), value.to_owned()),
                None => self.variables.remove(variable),
            };
        }
    }

    fn set_options(&mut self, arguments: &[Word], is_certain: bool) {
        let mut is_on = true;
        for word in arguments {
            let Some(option) = word.literal() else { return self.errexit = false };
            let letters = option.strip_prefix(['-', '+']);
            if letters.is_some() {
                is_on = option.starts_with('-');
            }
            if letters.is_some_and(|it| it.contains('e')) || option == "errexit" {
                self.errexit = is_on && (is_certain || self.errexit);
            }
        }
    }
}

#[cfg(test)]
mod tests;
