//! Checks that the site's stop script kills the intended nodes and nothing else. It is checked
//! again when it runs, but with most nodes already down a refusal would come late.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
};

use grayfin_types::{Code, host::Problem, ids::NodeRole, rule::check_rule};

use crate::{
    config::{Installation, StopMethod},
    files::{self, PathExt},
    host::RunningNode,
    process::{self, Owner, installation::all_processes, launch_spec::user_name},
    shell::{self, SUM, Script, ShellCommand, Word, WordPart},
    step_context::{StepError, process_error},
};

pub(super) fn check_stop_script(
    installation: &Installation,
    nodes: &[RunningNode],
) -> Option<Problem> {
    let StopMethod::Script(script) = &installation.stop else { return None };
    let uid = match &installation.user {
        Some(name) => Owner::from_name(name).ok()?.uid,
        // The account that the script will run as: a node's, preferably not root.
        None => {
            let uids = nodes.iter().filter_map(|node| process::real_uid(node.process.pid));
            uids.min_by_key(|uid| *uid == 0)?
        }
    };

    let controllers = nodes.iter().filter(|node| node.source.spec.role == NodeRole::Controller);
    let controllers: Vec<u32> = controllers.map(|node| node.process.pid).collect();
    let error = check_scope(installation, script, uid, &controllers).err()?;
    Some(Problem { code: error.code, subject: "stop_script".to_owned(), detail: error.message })
}

// The scope of a stop script.
//
// The vendor's script kills every process whose line in `ps` contains certain words, be it an
// editor, another cluster or the host agent. So the processes that a script would match are derived
// from its search patterns, and it runs only if those are the ones to stop. A script that cannot be
// analyzed this way is not used.

/// The size limit for a stop script.
pub(super) const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// The remedy that works for any script.
const REMEDY: &str = "write `stop = \"signal\"` into agent.toml, which ends exactly the processes \
                      of this installation, and restart the host agent";

/// A process that the stop script would kill.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MatchedProcess {
    pid: u32,
    line: String,
}

/// Refuses a stop script unless it would kill these controllers, and nothing outside the
/// installation. The script need not match the other nodes: they have exited before it runs, and
/// one of the vendor's scripts stops only controllers.
pub(crate) fn check_scope(
    installation: &Installation,
    script: &[String],
    uid: u32,
    controllers: &[u32],
) -> Result<(), StepError> {
    let matched = matched_by_script(script, &installation.work_dir, uid)?;
    let members = all_processes(&installation.server_dir, &installation.executable)
        .map_err(|e| process_error(&e, "look for processes of the installation"))?;
    let installation_pids: Vec<u32> = members.iter().map(|member| member.identity.pid).collect();

    let why = if let Some(foreign) = first_foreign(&matched, &installation_pids) {
        format!("would also end {foreign}, which is not of this installation")
    } else if let Some(pid) = first_unmatched(&matched, controllers) {
        format!(
            "would not end process {pid}, a controller of this installation, so what it ends is \
             unclear"
        )
    } else {
        return Ok(());
    };
    let message = format!("the stop script `{}` {why}: {REMEDY}", script.join(" "));
    Err(StepError::new(Code::StopScriptTooWide, message))
}

/// Lists the processes of this host that a script would match if this user runs it.
fn matched_by_script(
    script: &[String],
    work_dir: &Path,
    uid: u32,
) -> Result<Vec<MatchedProcess>, StepError> {
    let refused = |why: &str| {
        let message = format!(
            "it cannot be told which processes the stop script `{}` would end: {why}. Make that \
             plain, or {REMEDY}",
            script.join(" ")
        );
        StepError::new(Code::StopScriptTooWide, message)
    };

    let file = script
        .iter()
        .map(|word| work_dir.join(word))
        .find(|path| path.is_regular_file() && path.extension().is_some_and(|e| e == "sh"))
        .ok_or_else(|| refused("its file was not found"))?;
    let text = files::read_text(&file, SCRIPT_BYTES_MAX).map_err(|e| refused(&e.to_string()))?;
    let text = text.ok_or_else(|| refused("its file has gone"))?;

    // The value of `USER` in the script's environment.
    let user = user_name(uid).unwrap_or_else(|| uid.to_string());
    let pipelines = kill_patterns(&shell::parse_script(&text.text), &user).map_err(|action| {
        refused(&format!("line {} of {} has {}", action.line, file.display(), action.what))
    })?;

    let processes = ps_lines().map_err(|e| refused(&e.to_string()))?;
    let is_killed = |process: &MatchedProcess| {
        let matches_all =
            |patterns: &Vec<Pattern>| patterns.iter().all(|it| it.matches(&process.line));
        pipelines.iter().any(matches_all)
    };
    Ok(processes.into_iter().filter(is_killed).collect())
}

/// Describes the first match outside the installation, without its arguments, which may hold
/// passwords.
fn first_foreign(matched: &[MatchedProcess], installation_pids: &[u32]) -> Option<String> {
    let is_in_installation =
        |pid| check_rule("stop-script-spares-others", installation_pids.contains(pid));
    matched.iter().find(|process| !is_in_installation(&process.pid)).map(|process| {
        let program = process.line.split_ascii_whitespace().nth(3).unwrap_or("?");
        format!("process {} (`{program}`)", process.pid)
    })
}

/// The first process that should be killed but is not matched. Either the script does nothing, or
/// the analysis misunderstood it.
fn first_unmatched(matched: &[MatchedProcess], target_pids: &[u32]) -> Option<u32> {
    target_pids.iter().copied().find(|pid| matched.iter().all(|process| process.pid != *pid))
}

/// Every process except pid 1, as `ps` shows it.
fn ps_lines() -> std::io::Result<Vec<MatchedProcess>> {
    let mut processes = Vec::new();
    let mut user_names = BTreeMap::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let name = entry.file_name();
        let Some(pid) = name.to_str().and_then(|n| n.parse::<u32>().ok()) else { continue };
        let Some(line) = ps_line(&entry.path(), &mut user_names) else { continue };
        if pid != 1 {
            processes.push(MatchedProcess { pid, line });
        }
    }
    Ok(processes)
}

/// Approximates a process's line in `ps -ef`: user, pid, parent, arguments. User names are cached,
/// because a directory service may be slow.
fn ps_line(folder: &Path, user_names: &mut BTreeMap<u32, String>) -> Option<String> {
    let arguments = fs::read(folder.join("cmdline")).ok()?;
    if arguments.is_empty() {
        return None;
    }
    let arguments: Vec<String> = arguments
        .split(|b| *b == 0)
        .map(|word| String::from_utf8_lossy(word).into_owned())
        .collect();
    let uid = fs::metadata(folder).ok()?.uid();
    // `ps` truncates long names in its first column. The script's own user is what matters, so they
    // are not truncated here.
    let user =
        user_names.entry(uid).or_insert_with(|| user_name(uid).unwrap_or_else(|| uid.to_string()));
    let pid = folder.file_name()?.to_str()?;
    Some(format!("{user} {pid} 0 {}", arguments.join(" ")))
}

// Static analysis of which processes a stop script kills.
//
// A script is accepted if it kills only processes that `ps` lists and `grep` selects by literal
// words, and nothing else in it could kill one. The vendor's scripts qualify. Anything else is
// reported with its line number.

/// Commands that kill nothing, whatever their arguments.
const HARMLESS: [&str; 75] = [
    ":", "[", "[[", "basename", "break", "case", "cat", "cd", "chmod", "chown", "clear",
    "continue", "cp", "curl", "cut", "date", "declare", "dirname", "echo", "egrep", "esac", "exit",
    "export", "expr", "false", "fgrep", "for", "grep", "head", "hostname", "id", "let", "ln",
    "local", "logger", "ls", "mail", "mkdir", "mv", "netstat", "popd", "printf", "ps", "pushd",
    "pwd", "read", "readlink", "readonly", "realpath", "return", "rm", "sed", "seq", "set",
    "shift", "shopt", "sleep", "sort", "ss", "sync", "tail", "tee", "test", "touch", "tr", "true",
    "tty", "ulimit", "umask", "uname", "uniq", "unset", "wait", "wc", "whoami",
];

/// Files that only set variables when a script sources them.
pub(super) const PROFILES: [&str; 5] =
    ["profile", ".profile", ".bash_profile", ".bashrc", "functions"];

/// A line of the stop script whose effect cannot be determined statically.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UnanalyzableAction {
    line: usize,
    what: String,
}

/// Returns the patterns of each pipeline whose processes a script kills. A process must match all
/// patterns of a pipeline.
fn kill_patterns(script: &Script, user: &str) -> Result<Vec<Vec<Pattern>>, UnanalyzableAction> {
    if let Some(unclear) = script.unclear {
        return Err(UnanalyzableAction { line: unclear.line, what: unclear.what.to_owned() });
    }

    let mut selection = ProcessSelection {
        script,
        variable_sources: BTreeMap::new(),
        killed_pipelines: BTreeSet::new(),
    };
    // Quoted commands are skipped: a command that would run them is itself refused.
    for command in script.commands.iter().filter(|command| !command.is_quoted) {
        let at_line = |what| UnanalyzableAction { line: command.line, what };
        selection.visit(command).map_err(at_line)?;
    }
    if selection.killed_pipelines.is_empty() {
        let what = "nothing that ends processes found by `ps` and `grep`".to_owned();
        return Err(UnanalyzableAction { line: 1, what });
    }
    selection.killed_pipelines.iter().map(|pipeline| selection.patterns(*pipeline, user)).collect()
}

/// The `ps` pipelines that pids come from; `None` if they may come from elsewhere.
type PidSource = Option<BTreeSet<usize>>;

/// Works out which processes a script selects.
struct ProcessSelection<'a> {
    script: &'a Script,
    /// The pid source of each variable.
    variable_sources: BTreeMap<String, PidSource>,
    killed_pipelines: BTreeSet<usize>,
}

impl ProcessSelection<'_> {
    /// Records which pipelines' processes a command kills. Fails, with a description of the
    /// command, if it may kill processes in a way that cannot be analyzed.
    fn visit(&mut self, command: &ShellCommand) -> Result<(), String> {
        self.track_variables(command);
        let program = command.program();
        let Some(first) = program.first().filter(|first| !first.literal_prefix().starts_with(SUM))
        else {
            return Ok(());
        };
        let program =
            if first.is_literal("sudo") { program.get(1..).unwrap_or_default() } else { program };
        let name = command_name(program).ok_or("a program whose name only a shell knows")?;
        let arguments = program.get(1..).unwrap_or_default();

        match name.as_str() {
            "kill" => self.visit_kill(arguments, false, Some(BTreeSet::new())),
            "xargs" => self.visit_xargs(arguments, command.pipeline),
            "awk" | "gawk" | "mawk" => require_plain_awk(arguments),
            "." | "source" => require_profile(arguments),
            name => {
                let is_own_function = self.script.functions.iter().any(|it| it == name);
                let starts_node = arguments.iter().any(|word| word.is_literal("-mode"));
                if HARMLESS.contains(&name) || is_own_function || starts_node {
                    Ok(())
                } else {
                    Err(format!("`{name}`, and nobody can tell what that ends"))
                }
            }
        }
    }

    /// Records where the values of variables come from.
    fn track_variables(&mut self, command: &ShellCommand) {
        for word in &command.words {
            let Some(name) = word.assigned_variable() else { continue };
            let mut value = word.clone();
            if let Some(WordPart::Text(text)) = value.0.first_mut() {
                *text = text.split_once('=').map(|(_, rest)| rest.to_owned()).unwrap_or_default();
            }
            let source = self.words_source(&[value]);
            self.add_source(name, source);
        }

        let program = command.program();
        match program {
            [first, name, _, values @ ..] if first.is_literal("for") => {
                let source = self.words_source(values);
                self.add_source(&name.literal().unwrap_or_default(), source);
            }
            [first, names @ ..] if first.is_literal("read") => {
                for name in names.iter().filter_map(Word::literal) {
                    let source = self.pipeline_source(command.pipeline);
                    self.add_source(&name, source);
                }
            }
            _ => {}
        }
    }

    fn add_source(&mut self, name: &str, source: PidSource) {
        let entry =
            self.variable_sources.entry(name.to_owned()).or_insert_with(|| Some(BTreeSet::new()));
        *entry = entry.take().zip(source).map(|(existing, added)| &existing | &added);
    }

    /// Returns the pipelines that produce the pids in these words; `None` if a source is unknown.
    fn words_source(&self, words: &[Word]) -> PidSource {
        let mut sources = BTreeSet::new();
        for part in words.iter().flat_map(|word| &word.0) {
            match part {
                WordPart::Text(text) if text.trim().is_empty() => {}
                WordPart::Variable(name) => {
                    sources.extend(self.variable_sources.get(name)?.as_ref()?);
                }
                WordPart::Output(pipelines) => {
                    for pipeline in pipelines {
                        sources.extend(self.pipeline_source(*pipeline)?);
                    }
                }
                WordPart::Text(_) | WordPart::Unknown => return None,
            }
        }
        Some(sources)
    }

    /// Where the pids that a pipeline prints come from.
    fn pipeline_source(&self, pipeline: usize) -> PidSource {
        let first = self.script.commands.iter().find(|it| it.pipeline == pipeline)?;
        match first.name()?.as_str() {
            "ps" => Some(BTreeSet::from([pipeline])),
            "echo" => self.words_source(first.program().get(1..)?),
            _ => None,
        }
    }

    /// Analyzes a `kill`. If `xargs` runs it, `appended` is the source of the appended arguments.
    fn visit_kill(
        &mut self,
        arguments: &[Word],
        by_xargs: bool,
        appended: PidSource,
    ) -> Result<(), String> {
        let pids = match arguments {
            [option, _, rest @ ..] if option.is_literal("-s") || option.is_literal("-n") => rest,
            [signal, rest @ ..] if signal.literal_prefix().starts_with('-') => rest,
            rest => rest,
        };
        let pids: Vec<Word> =
            pids.iter().filter(|word| !(by_xargs && word.is_literal("{}"))).cloned().collect();
        let source = self
            .words_source(&pids)
            .zip(appended)
            .map(|(explicit, appended)| &explicit | &appended);
        self.killed_pipelines.extend(source.ok_or("a `kill` of processes that `ps` did not find")?);
        Ok(())
    }

    /// Analyzes an `xargs` in `pipeline`. It may run only `kill` or `echo`.
    fn visit_xargs(&mut self, arguments: &[Word], pipeline: usize) -> Result<(), String> {
        let is_option = |word: &Word| {
            let text = word.literal().unwrap_or_default();
            let is_number = !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
            // `-a` is not accepted, because it makes `xargs` read a file instead of the pipe.
            let is_short = text.starts_with('-') && !text.starts_with("--") && !text.contains('a');
            is_short || is_number || ["{}", "sudo", "--no-run-if-empty"].contains(&&*text)
        };

        let program_index =
            arguments.iter().position(|word| !is_option(word)).unwrap_or(arguments.len());
        let program = arguments.get(program_index..).unwrap_or_default();
        match command_name(program).as_deref() {
            Some("kill") => {
                let source = self.pipeline_source(pipeline);
                self.visit_kill(program.get(1..).unwrap_or_default(), true, source)
            }
            None if program.is_empty() => Ok(()),
            Some("echo") => Ok(()),
            _ => Err("an `xargs` that runs more than `kill`".to_owned()),
        }
    }

    /// The patterns that a pipeline searches for in the output of `ps`.
    fn patterns(&self, pipeline: usize, user: &str) -> Result<Vec<Pattern>, UnanalyzableAction> {
        let resolve_variable = |name: &str| {
            let is_user_variable =
                ["USER", "LOGNAME"].contains(&name) && !self.variable_sources.contains_key(name);
            is_user_variable.then(|| user.to_owned())
        };

        let mut patterns = Vec::new();
        let mut line = 1;
        let mut is_changed = false;
        for command in self.script.commands.iter().filter(|it| it.pipeline == pipeline) {
            line = command.line;
            let at_line = |what| UnanalyzableAction { line: command.line, what };
            match command.name().as_deref() {
                Some("grep" | "egrep" | "fgrep") if is_changed => {
                    return Err(at_line("a `grep` in lines that were changed".to_owned()));
                }
                Some("grep" | "egrep" | "fgrep") => {
                    patterns.extend(
                        Pattern::from_grep(command.program(), resolve_variable).map_err(at_line)?,
                    );
                }
                Some("sed" | "tr") => is_changed = true,
                _ => {}
            }
        }

        if patterns.is_empty() {
            return Err(UnanalyzableAction {
                line,
                what: "a `ps` without a `grep` for a word".to_owned(),
            });
        }
        Ok(patterns)
    }
}

fn command_name(program: &[Word]) -> Option<String> {
    program.first()?.literal()?.rsplit('/').next().map(str::to_owned)
}

/// A set of alternatives, of which a line must contain one.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pattern {
    /// The characters of each alternative; `None` matches any character.
    texts: Vec<Vec<Option<char>>>,
    ignores_case: bool,
}

/// Fails if `awk` might run a program with these arguments.
fn require_plain_awk(arguments: &[Word]) -> Result<(), String> {
    let exec_markers = ["system", "|", "getline"];
    let source: Option<String> = arguments.iter().map(Word::literal).collect();
    let is_plain = source.is_some_and(|source| !exec_markers.iter().any(|it| source.contains(it)));
    if is_plain { Ok(()) } else { Err("an `awk` that may run a program".to_owned()) }
}

/// Fails unless these arguments of `source` name a shell profile.
fn require_profile(arguments: &[Word]) -> Result<(), String> {
    let file = arguments.first().and_then(|word| match word.0.last() {
        Some(WordPart::Text(text)) => text.rsplit('/').next(),
        _ => None,
    });
    let is_profile = file.is_some_and(|file| PROFILES.contains(&file));
    if is_profile { Ok(()) } else { Err("another script".to_owned()) }
}

/// The command line of a `grep`.
struct GrepArguments {
    syntax: PatternSyntax,
    /// The values of `-e`.
    patterns: Vec<String>,
    /// The words that belong to no option.
    operands: Vec<String>,
    is_inverted: bool,
    ignores_case: bool,
}

impl GrepArguments {
    /// `words` begins with the program's name. Fails on an unknown option.
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Self, String> {
        let program = words.next().unwrap_or_default();
        let syntax = match program.rsplit('/').next() {
            Some("egrep") => PatternSyntax::Extended,
            Some("fgrep") => PatternSyntax::Fixed,
            _ => PatternSyntax::Basic,
        };
        let mut parsed = Self {
            syntax,
            patterns: Vec::new(),
            operands: Vec::new(),
            is_inverted: false,
            ignores_case: false,
        };

        while let Some(word) = words.next() {
            if word == "--" {
                parsed.operands.extend(words.by_ref());
            } else if word == "-" || !word.starts_with('-') {
                parsed.operands.push(word);
            } else if !word.starts_with("--color") {
                parsed.add_options(&word, &mut words)?;
            }
        }
        Ok(parsed)
    }

    /// Adds a group of short options, such as `-iv`. A final `e` consumes one of `later_words`.
    fn add_options(
        &mut self,
        word: &str,
        later_words: &mut impl Iterator<Item = String>,
    ) -> Result<(), String> {
        let mut letters = word.chars().skip(1);
        while let Some(letter) = letters.next() {
            match letter {
                'v' => self.is_inverted = true,
                'i' => self.ignores_case = true,
                'E' => self.syntax = PatternSyntax::Extended,
                'F' => self.syntax = PatternSyntax::Fixed,
                'e' => {
                    let rest: String = letters.by_ref().collect();
                    let pattern = if rest.is_empty() { later_words.next() } else { Some(rest) };
                    self.patterns.extend(pattern);
                }
                // These match no more lines than the pattern alone.
                'w' | 'x' | 'a' => {}
                _ => return Err(format!("a `grep` with `{word}`")),
            }
        }
        Ok(())
    }
}

/// The pattern syntax of `grep`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PatternSyntax {
    Basic,
    Extended,
    Fixed,
}

impl Pattern {
    /// Parses a `grep` command. `None` if it only excludes lines. `resolve_variable` resolves
    /// variables.
    fn from_grep(
        grep: &[Word],
        resolve_variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, String> {
        let mut words = Vec::new();
        for word in grep {
            let text = word.expand(&resolve_variable);
            words.push(text.ok_or("a `grep` for something that only a shell knows")?);
        }

        let GrepArguments { syntax, mut patterns, mut operands, is_inverted, ignores_case } =
            GrepArguments::parse(words.into_iter())?;
        if is_inverted {
            return Ok(None);
        }
        if patterns.is_empty() && !operands.is_empty() {
            patterns.push(operands.remove(0));
        }
        if patterns.is_empty() || !operands.is_empty() {
            return Err("a `grep` that looks in a file, or for nothing".to_owned());
        }

        let mut texts = Vec::new();
        for pattern in &patterns {
            let pattern = if ignores_case { pattern.to_lowercase() } else { pattern.clone() };
            let alternatives = parse_alternatives(&pattern, syntax);
            texts.extend(
                alternatives
                    .ok_or_else(|| format!("a `grep` for `{pattern}`, a regular expression"))?,
            );
        }

        // A pattern without a letter may match a time or size in any line of `ps`. Replace it with
        // the empty pattern, which matches every process.
        let is_word = |text: &Vec<Option<char>>| text.iter().flatten().any(|c| c.is_alphabetic());
        if !texts.iter().all(is_word) {
            texts = vec![Vec::new()];
        }
        Ok(Some(Self { texts, ignores_case }))
    }

    fn matches(&self, line: &str) -> bool {
        let line = if self.ignores_case { line.to_lowercase() } else { line.to_owned() };
        let line: Vec<char> = line.chars().collect();
        let is_in_line = |text: &Vec<Option<char>>| {
            let matches_letter = |(expected, letter): (&Option<char>, &char)| {
                expected.is_none_or(|expected| expected == *letter)
            };
            text.is_empty()
                || line.windows(text.len()).any(|part| text.iter().zip(part).all(matches_letter))
        };
        self.texts.iter().any(is_in_line)
    }
}

/// Whether a character of a pattern stands for something other than itself.
fn has_special_meaning(letter: char, is_escaped: bool, syntax: PatternSyntax) -> bool {
    if syntax == PatternSyntax::Fixed {
        return letter == '\n';
    }
    match letter {
        '\n' => true,
        '.' | '*' | '[' | '^' | '$' => !is_escaped,
        // In a basic expression these are special behind a backslash.
        '|' | '+' | '?' | '(' | ')' | '{' | '}' => {
            if syntax == PatternSyntax::Basic {
                is_escaped
            } else {
                !is_escaped
            }
        }
        '-' | '/' | ']' | '\\' | ' ' | '_' => false,
        // Any other escape, such as `\b` or `\w`, counts as special.
        _ => is_escaped,
    }
}

/// Parses a pattern into literal alternatives; `None` if it is a more complex regular expression.
/// Within an alternative, `None` stands for `.`, which matches any character.
fn parse_alternatives(pattern: &str, syntax: PatternSyntax) -> Option<Vec<Vec<Option<char>>>> {
    let mut texts = vec![Vec::new()];
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        let is_escaped = letter == '\\' && syntax != PatternSyntax::Fixed;
        let letter = if is_escaped { letters.next()? } else { letter };
        if !has_special_meaning(letter, is_escaped, syntax) {
            texts.last_mut()?.push(Some(letter));
            continue;
        }
        match letter {
            '|' | '\n' => texts.push(Vec::new()),
            '.' => texts.last_mut()?.push(None),
            _ => return None,
        }
    }
    Some(texts)
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use grayfin_types::plan::UpgradeMode;

    use super::*;
    use crate::{checks::is_hard_blocker, shell::parse_script, testing::installation};

    #[test]
    fn a_stop_script_that_cannot_be_used_is_found_while_everything_runs() {
        let dir = tempfile::tempdir().unwrap();
        let mut site = installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        let nodes = [RunningNode::for_test(&site)];
        assert_eq!(check_stop_script(&site, &nodes), None, "there is none");
        site.stop = StopMethod::Script(vec!["sh".to_owned(), "stop.sh".to_owned()]);
        fs::write(site.work_dir.join("stop.sh"), "sleep 1\nkill `cat pid`\n").unwrap();
        let found = check_stop_script(&site, &nodes).unwrap();
        assert_eq!(found.code, Code::StopScriptTooWide);
        assert!(found.detail.contains("line 2 of"), "{}", found.detail);
        assert!(is_hard_blocker(&found, UpgradeMode::Native), "with the host half down");
        assert_eq!(check_stop_script(&site, &[]), None, "nothing runs");
    }

    #[test]
    fn only_what_a_step_refuses_again_cannot_be_set_aside() {
        let of = |code, subject: &str| Problem { code, subject: subject.into(), detail: "".into() };
        let script = of(Code::RootScript, "upgrade_script");
        assert!(is_hard_blocker(&script, UpgradeMode::Script));
        assert!(!is_hard_blocker(&script, UpgradeMode::Native), "nobody runs it");
        assert!(is_hard_blocker(&of(Code::RootScript, "c1"), UpgradeMode::Native));
        assert!(!is_hard_blocker(&of(Code::MayNotRestart, "c1"), UpgradeMode::Script));
    }

    /// Something that waits, and has this word among its arguments.
    fn waits(program: &Path, word: &str) -> Child {
        process::spawn_waiting(Command::new(program).args(["-c", "read x", word]))
    }

    #[test]
    fn a_process_beyond_the_installation_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let site = installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        // Another process copies it. A child that a parallel test forks would inherit the open
        // file, and nobody can run a file that is open for writing (`ETXTBSY`).
        let copy = Command::new("cp").arg("/bin/sh").arg(site.executable_path()).status();
        assert!(copy.unwrap().success());

        // Words that only these children have in their arguments.
        let word = format!("grayfinTest{}", std::process::id());
        let mut node = waits(&site.executable_path(), &format!("{word}Ours"));
        let mut other = waits(Path::new("/bin/sh"), &format!("{word}Theirs"));
        let script = ["sh".to_owned(), "stop.sh".to_owned()];
        let judged = |text: &str| {
            fs::write(site.work_dir.join("stop.sh"), text).unwrap();
            let uid = rustix::process::getuid().as_raw();
            let error = check_scope(&site, &script, uid, &[node.id()]).err()?;
            assert_eq!(error.code, Code::StopScriptTooWide);
            assert!(error.message.contains("`stop = \"signal\"`"), "{error}");
            Some(error.message)
        };
        let ours = judged(&format!("ps -ef | grep {word}Ours | xargs kill\n"));
        let both = judged(&format!("ps -ef | grep -i {} | xargs kill\n", word.to_lowercase()));
        let either =
            judged(&format!("ps -ef | grep -E \"{word}Ours|{word}Theirs\" | xargs kill\n"));
        let nothing = judged(&format!("ps -ef | grep {word}None | xargs kill\n"));
        let unclear = judged("# by hand\nkill $(cat node.pid)\n");
        fs::remove_file(site.work_dir.join("stop.sh")).unwrap();
        let missing = check_scope(&site, &script, 0, &[]).err();
        let theirs = format!("process {}", other.id());
        for child in [&mut node, &mut other] {
            drop(child.stdin.take());
            child.wait().unwrap();
        }
        assert_eq!(ours, None);
        assert!(both.unwrap().contains(&theirs));
        assert!(either.unwrap().contains(&theirs));
        assert!(nothing.unwrap().contains("would not end process"));
        let unclear = unclear.unwrap();
        assert!(unclear.contains("line 2 of") && unclear.contains("stop.sh"), "{unclear}");
        assert!(missing.unwrap().message.contains("not found"));
    }

    /// As `ps` shows them: two nodes of account `ddb`, somebody's editor, another cluster.
    const LINES: [&str; 4] = [
        "ddb 11 0 ./../dolphindb -console 0 -mode controller -home data",
        "ddb 12 0 ./../dolphindb -console 0 -mode agent -home data",
        "ann 13 0 vi /opt/dolphindb/x.cfg",
        "two 14 0 /two/dolphindb -mode controller",
    ];

    /// The last digits of what a script ends.
    fn ends(script: &str) -> Result<String, UnanalyzableAction> {
        let all = kill_patterns(&parse_script(script), "ddb")?;
        let ended = |line: &&&str| all.iter().any(|by| by.iter().all(|it| it.matches(line)));
        Ok(LINES.iter().filter(ended).map(|line| line.get(5..6).unwrap_or_default()).collect())
    }

    #[test]
    fn the_scripts_of_the_stand_ins_package_are_understood() {
        macro_rules! script {
            ($name:literal) => {
                include_str!(concat!(
                    "../../../integration-tests/standin/server/src/package/scripts/",
                    $name
                ))
            };
        }
        assert_eq!(ends(script!("stopAllNode.sh")).as_deref(), Ok("12"));
        assert_eq!(ends(script!("stopController.sh")).as_deref(), Ok("1"));
    }

    #[test]
    fn the_vendors_scripts_and_common_ones_are_understood() {
        for (script, ended) in [
            (
                "#!/bin/sh\n# ps -ef | grep nothing\nps -ef | grep dolphindb | grep -v grep | \
                 grep $USER | awk '{print $2}' | xargs kill -TERM\n",
                "12",
            ),
            (
                "ps -e -o pid,args | grep \"mode controller\" | awk '{print $1}' | xargs -r kill",
                "14",
            ),
            (
                "start() {\n nohup ./../dolphindb -mode controller > x 2>&1 &\n}\nstop() {\n  ps -o ruser=n -e -o pid,cmd | \
                 grep dolphindb | grep -v grep | grep $USER | grep controller | awk '{print $2}' | xargs kill -TERM\n}\n\
                 case $1 in\n start) start;;\n stop) stop;;\n restart) stop; sleep 3; start;;\n esac",
                "1",
            ),
            ("kill -9 $(ps -ef | grep -v grep | grep 'ddb ' | awk '{print $2}')", "12"),
            ("kill -s TERM `ps aux | grep -i DOLPHIN | awk '{print \\$2}'`", "1234"),
            (". /etc/profile\nfor p in $(ps -ef | grep vi); do\n  kill $p\ndone", "3"),
            (
                "PIDS=\"$(ps -ef | grep /two)\"\n[ -z \"$PIDS\" ] && exit 0\necho $PIDS | xargs \
                 kill",
                "4",
            ),
            ("ps -ef | grep -E 'vi|two' | while read -r p; do kill $p; done", "34"),
            (
                "ps -ef | grep vi | xargs kill\nwhile ps -ef | grep -v grep | grep 'v[i]'; do \
                 sleep 1; done",
                "3",
            ),
            ("cat <<E\nStopping: don't wait\nE\nps -ef | grep vi | xargs kill", "3"),
            // An account without a name.
            ("ps -ef | grep dolphindb | grep 1000 | xargs kill", "1234"),
            ("ps -ef | grep vi | xargs kill; ps -ef | grep two | xargs kill", "34"),
        ] {
            assert_eq!(ends(script).as_deref(), Ok(ended), "{script}");
        }
    }

    #[test]
    fn a_stop_script_line_that_could_kill_other_processes_is_reported() {
        let good = "ps -ef | grep vi | xargs kill\n";
        for (script, word) in [
            ("kill $(cat other.pid)", "`ps` did not find"),
            ("kill -9 -1", "`ps` did not find"),
            ("kill 4711", "`ps` did not find"),
            ("P=5\nP=$(ps -ef | grep vi)\nkill $P", "`ps` did not find"),
            ("pidof dolphindb | xargs kill", "`pidof`"),
            ("pkill -f dolphindb", "`pkill`"),
            ("cat x.pid | xargs kill", "`ps` did not find"),
            ("ps -ef | xargs kill", "without a `grep`"),
            ("ps -ef | grep 'd.*b' | xargs kill", "regular expression"),
            ("USER=x\nps -ef | grep $USER | xargs kill", "only a shell knows"),
            ("ps -ef | tr a-z A-Z | grep VI | xargs kill", "changed"),
            ("ps -ef | grep vi | awk '{system(\"kill \"$2)}'", "`awk`"),
            ("ps -ef | grep vi | xargs sh -c 'kill $0'", "`xargs`"),
            ("sh other.sh", "`sh`"),
            ("bash <<E\nkill 5\nE", "`bash`"),
            ("xargs kill <<E\n5\nE", "`ps` did not find"),
            ("./other", "`other`"),
            ("source other.sh", "another script"),
            ("$KILL 5", "only a shell knows"),
            ("kill 5 'a", "does not end"),
        ] {
            let unclear = ends(&format!("{good}{script}\n")).unwrap_err();
            assert!(unclear.what.contains(word), "{script}: {unclear:?}");
            assert!(unclear.line > 1, "{script}: {unclear:?}");
        }
        assert!(ends("").is_err() && ends("sleep 1").is_err());
    }

    fn of(command: &str) -> Result<Option<Pattern>, String> {
        let script = parse_script(command);
        Pattern::from_grep(&script.commands[0].words, |name| {
            (name == "USER").then(|| "ddb".to_owned())
        })
    }

    #[test]
    fn the_grep_emulation_matches_the_same_lines_as_grep() {
        for (command, lines, others) in [
            ("grep $USER", &["ddb 5 x"][..], &["db"][..]),
            ("grep \"mode controller\"", &["-mode controller -x"], &["-mode datanode"]),
            ("grep -i DolphinDB", &["./dolphindb", "DOLPHINDB"], &["dolphin"]),
            ("grep -E 'controller|agent'", &["a controller", "an agent"], &["datanode", "r|a"]),
            ("grep 'controller\\|agent'", &["controller", "agent"], &["datanode"]),
            ("egrep -we a1 -e b2", &["a1", "b2"], &["a1".trim_end_matches('1')]),
            ("grep 2.0/db", &["/2.0/db", "/2x0/db"], &["/20/db"]),
            ("grep -F 'a.b'", &["a.b"], &["axb"]),
            ("grep 8900", &["ddb 5 x"], &[]),
            ("grep -E 'db|'", &["x"], &[]),
            ("grep a+b", &["a+b"], &["aab"]),
            ("grep -- -mode", &["-mode x"], &["mode"]),
            ("grep --color=auto \\\\-mode", &["-mode x"], &["mode"]),
        ] {
            let pattern = of(command).unwrap().unwrap();
            assert!(lines.iter().all(|line| pattern.matches(line)), "{command}");
            assert!(!others.iter().any(|line| pattern.matches(line)), "{command}");
        }
        assert_eq!(of("grep -v grep"), Ok(None));
        assert_eq!(of("grep -vE 'a|[b]*' x"), Ok(None));
    }

    #[test]
    fn a_grep_command_with_more_than_literal_words_is_refused() {
        for command in [
            "grep",
            "grep 'd.*b'",
            "grep [d]b",
            "grep ^ddb",
            "grep -E 'a+'",
            "grep 'a\\+'",
            "grep '\\bdb'",
            "grep -P db",
            "grep -A1 db",
            "grep -f words",
            "grep mode controller",
            "grep $APP",
            "grep `whoami`",
        ] {
            assert!(of(command).is_err(), "{command}");
        }
    }
}
