//! Parses a site's shell scripts without running them.
//!
//! A script is split into commands and words as a shell does it: quotes, comments, continued lines,
//! pipelines, substitutions. What only a shell can expand stays unknown in its word. If not even
//! the commands can be told apart, the script records that in `unclear`: a caller that must be sure
//! rejects it then, and one that only gives a hint continues.

mod reader;

pub(crate) use reader::parse_script;

/// Reserved words of the shell that precede a command.
const GRAMMAR: [&str; 13] =
    ["if", "then", "else", "elif", "fi", "while", "until", "do", "done", "{", "}", "!", "time"];

/// Wrappers that only run another command, unchanged.
const RUNNERS: [&str; 5] = ["exec", "nohup", "setsid", "command", "builtin"];

/// Programs that run the commands given with `-c`.
pub(crate) const SHELLS: [&str; 8] = ["sh", "bash", "dash", "ksh", "zsh", "su", "runuser", "sudo"];

/// The prefix of the word for a standalone arithmetic command.
pub(crate) const SUM: &str = "((";

/// The commands of a script.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Script {
    /// In the order in which they end: a substitution's commands come before the command that uses
    /// it.
    pub(crate) commands: Vec<ShellCommand>,
    /// The first unsupported construct.
    pub(crate) unclear: Option<UnsupportedSyntax>,
    /// The names of its functions.
    pub(crate) functions: Vec<String>,
}

/// The operator that joins a command to the one before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Connector {
    /// `;`, `&` or a new line.
    #[default]
    Sequence,
    And,
    Or,
    Pipe,
    /// It is the first command after a pattern of `case`.
    Pattern,
}

/// The shell that runs a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShellScope {
    Script,
    Subshell,
    Substitution,
}

/// Where a command stands in the control flow of its script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) connector: Connector,
    pub(crate) scope: ShellScope,
    pub(crate) is_background: bool,
    /// The function whose body begins with it.
    pub(crate) function: Option<String>,
}

/// Shell syntax that the parser does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UnsupportedSyntax {
    pub(crate) line: usize,
    pub(crate) what: &'static str,
}

/// A simple command with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShellCommand {
    /// The line in which it begins, 1-based.
    pub(crate) line: usize,
    /// The same for all commands of one pipeline.
    pub(crate) pipeline: usize,
    /// It is in a here-document, or in another shell's `-c` argument: it may never run.
    pub(crate) is_quoted: bool,
    pub(crate) words: Vec<Word>,
    pub(crate) flow: Flow,
    /// The files that it is redirected to or from.
    pub(crate) redirections: Vec<Word>,
}

/// One word of a shell command, before expansion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Word(pub(crate) Vec<WordPart>);

/// A literal, a variable or a command substitution within a shell word.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WordPart {
    Text(String),
    /// The value of a variable, or of a parameter such as `1`.
    Variable(String),
    /// The output of these pipelines.
    Output(Vec<usize>),
    /// An expansion that only a shell can evaluate.
    Unknown,
}

impl Word {
    /// Its text, if it needs no expansion.
    pub(crate) fn literal(&self) -> Option<String> {
        self.expand(|_| None)
    }

    /// Its text, with variables expanded by `value`.
    pub(crate) fn expand(&self, value: impl Fn(&str) -> Option<String>) -> Option<String> {
        let text = |part: &WordPart| match part {
            WordPart::Text(text) => Some(text.clone()),
            WordPart::Variable(name) => value(name),
            WordPart::Output(_) | WordPart::Unknown => None,
        };
        self.0.iter().map(text).collect()
    }

    /// Its text in shell notation. Unexpanded parts have a `$`.
    pub(crate) fn render(&self) -> String {
        let text = |part: &WordPart| match part {
            WordPart::Text(text) => text.clone(),
            WordPart::Variable(name) => format!("${{{name}}}"),
            WordPart::Output(_) | WordPart::Unknown => "$?".to_owned(),
        };
        self.0.iter().map(text).collect()
    }

    /// Whether it is exactly this literal.
    pub(crate) fn is_literal(&self, text: &str) -> bool {
        matches!(self.0.as_slice(), [WordPart::Text(own)] if own == text)
    }

    /// Its text up to the first expansion.
    pub(crate) fn literal_prefix(&self) -> &str {
        match self.0.first() {
            Some(WordPart::Text(text)) => text,
            Some(WordPart::Variable(_) | WordPart::Output(_) | WordPart::Unknown) | None => "",
        }
    }

    /// The variable that it sets, if it is an assignment.
    pub(crate) fn assigned_variable(&self) -> Option<&str> {
        let (name, _) = self.literal_prefix().split_once('=')?;
        let name = name.strip_suffix('+').unwrap_or(name);
        is_variable_name(name).then_some(name)
    }
}

/// Whether a shell's script follows this word.
pub(crate) fn is_inline_option(word: &str) -> bool {
    word == "--command" || word.starts_with('-') && !word.starts_with("--") && word.ends_with('c')
}

impl ShellCommand {
    /// The program with its arguments, without leading reserved words, variable assignments and
    /// wrappers.
    pub(crate) fn program(&self) -> &[Word] {
        let is_prefix = |word: &Word| {
            let is_one_of = |names: &[&str]| names.iter().any(|name| word.is_literal(name));
            is_one_of(&GRAMMAR) || is_one_of(&RUNNERS) || word.assigned_variable().is_some()
        };
        let start = self.words.iter().position(|word| !is_prefix(word));
        start.and_then(|start| self.words.get(start..)).unwrap_or_default()
    }

    /// The program's basename; `None` if it needs expansion, or if there is none.
    pub(crate) fn name(&self) -> Option<String> {
        let program = self.program().first()?.literal()?;
        program.rsplit('/').next().map(str::to_owned)
    }

    /// The script that it passes to another shell with `-c`.
    fn inline_script(&self) -> Option<String> {
        self.name().filter(|name| SHELLS.contains(&&**name))?;
        let index = self.words.iter().position(|it| is_inline_option(it.literal_prefix()))?;
        self.words.get(index + 1).map(Word::render)
    }

    /// Whether it is the condition of an `if`, `elif`, `while` or `until`.
    pub(crate) fn is_condition(&self) -> bool {
        let keywords = ["if", "elif", "while", "until"];
        self.words.first().is_some_and(|first| keywords.iter().any(|word| first.is_literal(word)))
    }
}

/// Tells whether a variable can have this name.
fn is_variable_name(name: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    !name.is_empty()
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(is_name_char)
}

/// The last part of a path in a command, as `basename` gives it.
pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests;
