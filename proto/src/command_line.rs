//! What both command lines share: the language, hidden questions, wrapped text, manual pages.

use std::{
    borrow::Cow,
    env, fs,
    io::{self, IsTerminal, Write},
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use clap::{Args, Command};
use clap_complete::Shell;
use grayfin_language::{Language, locale, translate};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::joining::{self, JoinToken};

/// The environment variable that holds what `--lang` takes.
pub const LANGUAGE: &str = "GRAYFIN_LANG";

/// The language that somebody wishes for.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct LanguageOption {
    /// The language of screens, `en` or `zh` (中文); if not given, a terminal gets that of the locale
    #[arg(long, global = true, env = LANGUAGE, value_name = "en|zh")]
    pub lang: Option<Language>,
}

impl LanguageOption {
    /// Chooses the language of this process, and says why if it is not the one that was wished for.
    pub fn grant(self) {
        let chosen = Language::choose(self.lang, &locale(), io::stdout().is_terminal());
        if self.lang.is_some_and(|wish| wish != chosen) {
            let why = "This locale is not UTF-8, so the language is English. For Chinese, set the terminal to UTF-8, and `export LC_ALL=zh_CN.UTF-8`.";
            drop(writeln!(io::stderr(), "{}", for_stderr(why)));
        }
        chosen.speak();
    }
}

// ----
// Secrets, asked for or read from where others cannot see them: never from an argument, which `ps` shows.

/// The environment variable that holds a token.
pub const TOKEN: &str = "GRAYFIN_TOKEN";

/// Why no join token could be read.
#[derive(Debug, thiserror::Error)]
pub enum TokenInputError {
    #[error(
        "no token was given, and there is no terminal to ask on: set `{TOKEN}` (`sudo` does not pass it on), or use `--token-file`"
    )]
    Missing,
    #[error("read the token from `{}`: {source}", file.display())]
    File {
        /// The file that was named.
        file: PathBuf,
        source: io::Error,
    },
    #[error("ask for the token: {0}")]
    Terminal(#[from] io::Error),
    /// It is none.
    #[error(transparent)]
    Bad(#[from] joining::Error),
}

/// Tells whether a person can be asked.
pub fn is_somebody_there() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Reads a token: from the file, or the environment, or else from whoever sits at the terminal.
pub fn read_token(file: Option<&Path>) -> Result<JoinToken, TokenInputError> {
    if let Some(file) = file {
        let failed = |source| TokenInputError::File { file: file.to_owned(), source };
        return Ok(fs::read_to_string(file).map_err(failed)?.parse()?);
    }
    if let Some(text) = env::var(TOKEN).ok().filter(|text| !text.trim().is_empty()) {
        return Ok(text.parse()?);
    }
    if !is_somebody_there() {
        return Err(TokenInputError::Missing);
    }
    Ok(hidden("Token (it is not shown): ")?.parse()?)
}

/// Asks for something that is not shown while it is typed.
pub fn hidden(question: &str) -> io::Result<String> {
    let mut stderr = io::stderr().lock();
    let before = tcgetattr(io::stdin())?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    silent.local_modes.insert(LocalModes::ECHONL);
    // Before it is asked: what is typed earlier is dropped, and a program may answer at once.
    tcsetattr(io::stdin(), OptionalActions::Flush, &silent)?;
    write!(stderr, "{}", harmless(&translate(question)))?;
    stderr.flush()?;
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    tcsetattr(io::stdin(), OptionalActions::Drain, &before)?;
    read?;
    Ok(answer.trim_end_matches(['\r', '\n']).to_owned())
}

/// Asks something; an empty answer means what is offered.
pub fn ask_openly(question: &str, offered: &str) -> io::Result<String> {
    let mut stderr = io::stderr().lock();
    let offer = if offered.is_empty() { String::new() } else { format!(" [{offered}]") };
    write!(stderr, "{}: ", harmless(&format!("{}{offer}", translate(question))))?;
    stderr.flush()?;
    let mut answer = String::new();
    if io::stdin().read_line(&mut answer)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let answer = answer.trim();
    Ok(if answer.is_empty() { offered } else { answer }.to_owned())
}

// ----
// Text in lines that fit a terminal.

/// Fewer columns than this are no terminal that somebody reads on.
const COLUMNS_MIN: usize = 40;

/// Letters with which no line of Chinese begins.
const CLOSING: &str = "，。、；：！？）》」』】”’";

/// And with which none ends.
const OPENING: &str = "（《「『【“‘";

/// Returns how many columns the terminal has that this is connected to, if it is.
pub fn columns(place: impl AsFd + IsTerminal) -> Option<usize> {
    let size = if place.is_terminal() { rustix::termios::tcgetwinsize(place).ok() } else { None };
    size.map(|size| usize::from(size.ws_col)).filter(|columns| *columns >= COLUMNS_MIN)
}

/// Returns a text as standard error should have it: in the reader's language, with lines that fit where that is a
/// terminal, and nothing in them that a terminal obeys.
pub fn for_stderr(text: &str) -> String {
    for_reader(text, columns(io::stderr()))
}

/// The same for standard output.
pub fn for_stdout(text: &str) -> String {
    for_reader(text, columns(io::stdout()))
}

fn for_reader(text: &str, columns: Option<usize>) -> String {
    let text = harmless(&translate(text)).into_owned();
    match columns {
        Some(columns) => fitted(&text, columns),
        None => text,
    }
}

/// Tells whether a terminal would do something instead of showing a letter, or show others in another order. Names of
/// files and words of other people may have some, and could hide a line or show a false one.
fn is_obeyed(letter: char) -> bool {
    let orders = ['\u{200e}'..='\u{200f}', '\u{2028}'..='\u{202e}', '\u{2066}'..='\u{2069}'];
    letter.is_control() || orders.iter().any(|range| range.contains(&letter))
}

/// Replaces letters that a terminal obeys. Ends of lines and tabs stay.
pub fn harmless(text: &str) -> Cow<'_, str> {
    let obeyed = |letter: char| is_obeyed(letter) && !matches!(letter, '\n' | '\t');
    if text.contains(obeyed) {
        Cow::Owned(text.replace(obeyed, "\u{fffd}"))
    } else {
        Cow::Borrowed(text)
    }
}

/// The same for what has to stay in one line.
pub fn harmless_line(text: &str) -> Cow<'_, str> {
    match harmless(text) {
        line if line.contains(['\n', '\t']) => Cow::Owned(line.replace(['\n', '\t'], " ")),
        line => line,
    }
}

/// Writes letters that a terminal obeys in a JSON document as `\\u009b`, which is the same for whoever reads it.
pub fn harmless_json(document: &str) -> Cow<'_, str> {
    if !document.contains(is_obeyed) {
        return Cow::Borrowed(document);
    }
    let escaped = |letter: char| {
        if is_obeyed(letter) { format!("\\u{:04x}", u32::from(letter)) } else { letter.to_string() }
    };
    Cow::Owned(document.chars().map(escaped).collect())
}

/// Filters out control characters, so that foreign text cannot drive the terminal.
#[derive(Debug)]
pub struct SanitizingWriter<W>(pub W);

impl<W: Write> Write for SanitizingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(harmless(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Breaks the lines that are too long. Their parts begin where the line began.
pub fn fitted(text: &str, columns: usize) -> String {
    let mut out = String::new();
    for line in text.split_inclusive('\n') {
        let words = line.trim_start_matches(' ');
        if line.trim_end().width() <= columns {
            out.push_str(line);
            continue;
        }
        let indent = " ".repeat(line.len() - words.len());
        let parts = wrap(words, columns.saturating_sub(indent.len()));
        let parts: Vec<String> = parts.iter().map(|part| format!("{indent}{part}")).collect();
        out.push_str(&parts.join("\n"));
        if line.ends_with('\n') {
            out.push('\n');
        }
    }
    out
}

/// Breaks text at spaces into lines of at most `width` columns, and Chinese between its letters. A longer word stands
/// alone, and a command in backticks stays in one line if there is one that is long enough, so that both can be copied.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in split_words(text, width) {
        for (at, part) in parts(&word).into_iter().enumerate() {
            let space = usize::from(at == 0 && !line.is_empty());
            if !line.is_empty() && line.width() + space + part.width() > width {
                lines.push(std::mem::take(&mut line));
            } else if space > 0 {
                line.push(' ');
            }
            line.push_str(&part);
        }
    }
    lines.push(line);
    lines
}

/// Splits text at spaces, but for those in a command that fits into a line.
fn split_words(text: &str, width: usize) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match words.last_mut() {
            Some(last)
                if last.matches('`').count() % 2 == 1
                    && last.width() + 1 + word.width() <= width =>
            {
                last.push(' ');
                last.push_str(word);
            }
            Some(_) | None => words.push(word.to_owned()),
        }
    }
    words
}

/// Splits a word where a line may end within it: beside letters that take two columns, but not in backticks.
fn parts(word: &str) -> Vec<String> {
    let is_wide = |letter: char| letter.width() == Some(2);
    let mut parts: Vec<String> = Vec::new();
    let (is_closed, mut is_quoted) = (word.matches('`').count().is_multiple_of(2), false);
    for letter in word.chars() {
        let last = parts.last().map_or("", String::as_str);
        let is_open = is_quoted || last.ends_with(|it| OPENING.contains(it));
        is_quoted ^= is_closed && letter == '`';
        let is_beside = last.chars().next_back().is_none_or(|it| is_wide(it) || is_wide(letter));
        match parts.last_mut() {
            Some(last) if is_open || !is_beside || CLOSING.contains(letter) => last.push(letter),
            Some(_) | None => parts.push(letter.to_string()),
        }
    }
    parts
}

// ----
// Manual pages and completions, made from a program's own command line so that they never say anything else.

/// Where each shell looks for completions below a `share` folder.
const SHELLS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Zsh, "zsh/site-functions"),
    (Shell::Fish, "fish/vendor_completions.d"),
];

/// Writes both below a `share` folder, such as `/usr/local/share` or `~/.local/share`.
pub fn write_manual(command: &Command, share: &Path) -> io::Result<()> {
    let pages = share.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(command.clone(), pages)?;
    let name = command.get_name();
    let mut visible = visible(command);
    for (shell, folder) in SHELLS {
        let folder = share.join(folder);
        fs::create_dir_all(&folder)?;
        let made = clap_complete::generate_to(shell, &mut visible, name, &folder)?;
        if shell == Shell::Bash {
            // Bash loads the file that has the command's name.
            fs::rename(made, folder.join(name))?;
        }
    }
    Ok(())
}

/// The command as far as completions need it, without hidden subcommands, which they would offer.
fn visible(command: &Command) -> Command {
    let name = command.get_name().to_owned();
    let about = command.get_about().cloned().unwrap_or_default();
    let version = command.get_version().map(str::to_owned);
    let subcommands = command.get_subcommands().filter(|one| !one.is_hide_set()).map(visible);
    let copy = Command::new(name).about(about).args(command.get_arguments().cloned());
    let copy = copy.subcommands(subcommands);
    match version {
        Some(version) => copy.version(version),
        None => copy,
    }
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    #[test]
    fn nothing_that_a_terminal_obeys_is_left_in_a_text() {
        let name = "data\x1b[2K\x1b]0;title\x07\u{9b}1A\r\u{202e}x\u{7f}";
        let mut written = Vec::new();
        writeln!(SanitizingWriter(&mut written), "{name}").unwrap();
        for text in [&for_stderr(name), &for_stdout(name), std::str::from_utf8(&written).unwrap()] {
            assert!(!text.trim_end().contains(is_obeyed), "{text:?}");
            assert!(text.starts_with("data\u{fffd}[2K"), "{text:?}");
        }
        assert_eq!(harmless("控制\ta\n"), "控制\ta\n");
        assert_eq!(harmless_json("[\"a\u{9b}2K\u{202e}\"]"), r#"["a\u009b2K\u202e"]"#);
        assert_eq!(harmless_line("a\nhost db9 is done"), "a host db9 is done");
    }

    #[test]
    fn chinese_is_broken_between_letters_and_never_before_a_full_stop() {
        assert_eq!(wrap("升级 数据库", 6), ["升级", "数据库"]);
        assert_eq!(wrap("license 已过期，请更新。", 14), ["license 已过", "期，请更新。"]);
        assert_eq!(wrap("请更新。", 6), ["请更", "新。"]);
    }

    #[test]
    fn commands_and_paths_can_be_copied() {
        let text = "mend it, then `grayfin rollout retry`; see /var/log/a/long/path/of/a/node.log";
        let expected = [
            "mend it, then",
            "`grayfin rollout retry`;",
            "see",
            "/var/log/a/long/path/of/a/node.log",
        ];
        assert_eq!(wrap(text, 26), expected);
        assert_eq!(wrap("`grayfin rollout retry`", 12), ["`grayfin", "rollout", "retry`"]);
    }

    #[test]
    fn lines_that_are_too_long_are_broken_and_others_stay_as_they_are() {
        let text = "a  b\n  one two three\n\nend";
        assert_eq!(fitted(text, 11), "a  b\n  one two\n  three\n\nend");
    }

    #[test]
    fn each_reader_finds_its_file_and_nothing_hidden() {
        let secret = Command::new("secret").hide(true);
        let show = Command::new("show").about("Show it").arg(Arg::new("all").long("all"));
        let command = Command::new("tool").version("1.2.3").subcommands([show, secret]);
        let folder = tempfile::tempdir().unwrap();
        let share = folder.path();
        write_manual(&command, share).unwrap();
        let read = |name: &str| fs::read_to_string(share.join(name)).unwrap();
        let page = read("man/man1/tool.1");
        assert!(page.contains("1.2.3") && page.contains("Show it"), "{page}");
        assert!(read("man/man1/tool-show.1").contains("all"));
        assert!(!share.join("man/man1/tool-secret.1").exists());
        for name in [
            "bash-completion/completions/tool",
            "zsh/site-functions/_tool",
            "fish/vendor_completions.d/tool.fish",
        ] {
            let text = read(name);
            assert!(text.contains("show") && text.contains("all"), "{name}: {text}");
            assert!(!text.contains("secret"), "{name}: {text}");
        }
    }
}
