//! Shared by both CLIs: language selection, prompts, text wrapping, man pages.

mod man_pages;
mod stdout;
mod wrap;

use std::{
    env,
    io::{self, BufRead, IsTerminal, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use grayfin_language::{Language, locale, translate};
use rustix::{
    process::{Signal, getpgrp, kill_current_process_group},
    termios::{
        LocalModes, OptionalActions, QueueSelector, SpecialCodeIndex, tcflush, tcgetattr,
        tcgetpgrp, tcsetattr,
    },
};

pub use self::man_pages::{Shell, completion_script, write_manual};
pub use self::stdout::Stdout;
pub use self::wrap::{
    SanitizingWriter, align_cells, format_for_stderr, format_for_stdout, sanitize, sanitize_json,
    sanitize_line, terminal_width, wrap, wrap_long_lines,
};
use crate::net::joining::{self, JoinToken};

/// The environment variable that holds what `--lang` takes.
pub const LANGUAGE: &str = "GRAYFIN_LANG";

/// The heading in `--help` of the options that shape the output.
pub const OUTPUT_HEADING: &str = "Output";

/// The language that somebody wishes for.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct LanguageOption {
    /// The language of screens, `en` or `zh` (中文); if not given, a terminal gets that of the
    /// locale
    #[arg(long, global = true, env = LANGUAGE, value_name = "en|zh", help_heading = OUTPUT_HEADING)]
    pub lang: Option<Language>,
}

impl LanguageOption {
    /// Sets the language of this process, and prints a warning if it is not the requested one.
    pub fn apply(self) {
        let language = Language::choose(self.lang, &locale(), io::stdout().is_terminal());
        if self.lang.is_some_and(|requested| requested != language) {
            let why = "This locale is not UTF-8, so the language is English. For Chinese, set the \
                       terminal to UTF-8, and `export LC_ALL=zh_CN.UTF-8`.";
            drop(writeln!(io::stderr(), "{}", format_for_stderr(why)));
        }
        language.set_language();
    }
}

/// Adds a commit to a command's `--version`; an empty one is unknown.
///
/// Only the `main.rs` of a program names the commit, so that a new commit recompiles nothing else.
pub fn with_commit(command: clap::Command, commit: &str) -> clap::Command {
    match command.get_version().filter(|_| !commit.is_empty()) {
        Some(version) => {
            let version = format!("{version} ({commit})");
            command.version(version)
        }
        None => command,
    }
}

/// The environment variable that holds a token.
pub const TOKEN: &str = "GRAYFIN_TOKEN";

/// Why no join token could be read.
#[derive(Debug, thiserror::Error)]
pub enum TokenInputError {
    #[error(
        "no join token was given, and there is no terminal to ask on: set `{TOKEN}` (`sudo` does \
         not pass it on), or use `--token-file`"
    )]
    Missing,
    #[error("read the join token from `{}`: {source}", file.display())]
    File {
        /// The file that was named.
        file: PathBuf,
        source: io::Error,
    },
    #[error("ask for the join token: {0}")]
    Terminal(#[from] io::Error),
    /// The input is not a valid token.
    #[error(transparent)]
    Bad(#[from] joining::Error),
}

/// Whether stdin and stderr are terminals, so that the user can be prompted.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Reads a token from the file, or the environment, or else by prompting at the terminal.
pub fn read_token(file: Option<&Path>) -> Result<JoinToken, TokenInputError> {
    if let Some(file) = file {
        let file_error = |source| TokenInputError::File { file: file.to_owned(), source };
        return Ok(crate::wire::documents::read_text_file(file).map_err(file_error)?.parse()?);
    }
    if let Some(text) = env::var(TOKEN).ok().filter(|text| !text.trim().is_empty()) {
        return Ok(text.parse()?);
    }
    if !is_interactive() {
        return Err(TokenInputError::Missing);
    }
    Ok(prompt_secret("Join token (it is not shown): ")?.parse()?)
}

/// Prompts for input with echo turned off.
pub fn prompt_secret(question: &str) -> io::Result<String> {
    let mut stderr = io::stderr().lock();
    let original = tcgetattr(io::stdin())?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    no_echo.local_modes.insert(LocalModes::ECHONL);
    // Ctrl-C only ends the line, so that the echo is on again before its signal ends the program.
    let interrupt = original.special_codes[SpecialCodeIndex::VINTR];
    no_echo.special_codes[SpecialCodeIndex::VINTR] = 0;
    no_echo.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    // `Flush` discards pending input. It must precede the prompt, or a script's immediate answer
    // would be lost.
    tcsetattr(io::stdin(), OptionalActions::Flush, &no_echo)?;

    write!(stderr, "{}", sanitize(&translate(question)))?;
    stderr.flush()?;
    // A terminal gives one whole line for each read.
    let mut stdin = io::stdin().lock();
    let line = stdin.fill_buf().map(<[u8]>::to_vec);
    tcsetattr(io::stdin(), OptionalActions::Drain, &original)?;
    let line = line?;
    stdin.consume(line.len());

    if line.last() == Some(&interrupt) {
        writeln!(stderr)?;
        kill_current_process_group(Signal::INT)?;
        return Err(io::ErrorKind::Interrupted.into());
    }
    let answer = crate::wire::documents::decode(&line).text;
    Ok(answer.trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts for a line, which a terminal may send in GBK. `None` at the end of the input.
pub fn prompt_line(question: &str) -> io::Result<Option<String>> {
    open_question(question)?;
    read_answer(io::stdin().lock())
}

/// Whether a question can be asked beside other work: a background job that touches the terminal
/// is stopped.
pub fn is_foreground() -> bool {
    is_interactive() && tcgetpgrp(io::stdin()).is_ok_and(|group| group == getpgrp())
}

/// Prints a question. What was typed at a terminal before does not answer it; what a pipe holds does.
pub fn open_question(question: &str) -> io::Result<()> {
    if io::stdin().is_terminal() {
        tcflush(io::stdin(), QueueSelector::IFlush)?;
    }
    write!(io::stderr(), "{}", sanitize(question))
}

/// The answer, once a whole line is typed. It never blocks.
pub fn poll_answer() -> io::Result<Option<String>> {
    if rustix::io::ioctl_fionread(io::stdin())? == 0 {
        return Ok(None);
    }
    read_answer(io::stdin().lock())
}

fn read_answer(mut input: impl BufRead) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line)?;
    Ok((!line.is_empty()).then(|| crate::wire::documents::decode(&line).text.trim().to_owned()))
}

/// Prompts for a line; an empty answer means `default_answer`.
pub fn prompt_with_default(question: &str, default_answer: &str) -> io::Result<String> {
    let hint =
        if default_answer.is_empty() { String::new() } else { format!(" [{default_answer}]") };
    let answer = prompt_line(&format!("{}{hint}: ", translate(question)))?;
    let answer = answer.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(if answer.is_empty() { default_answer.to_owned() } else { answer })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::{Arg, Command};

    use super::{wrap::is_terminal_control, *};

    #[test]
    fn an_answer_may_be_in_gbk() {
        assert_eq!(read_answer(&b"\xca\xc7\r\nmore"[..]).unwrap().as_deref(), Some("是"));
        assert_eq!(read_answer(&b""[..]).unwrap(), None);
    }

    #[test]
    fn terminal_control_characters_are_removed_from_output() {
        let name = "data\x1b[2K\x1b]0;title\x07\u{9b}1A\r\u{202e}x\u{7f}";
        let mut written = Vec::new();
        writeln!(SanitizingWriter(&mut written), "{name}").unwrap();
        for text in [
            &format_for_stderr(name),
            &format_for_stdout(name),
            std::str::from_utf8(&written).unwrap(),
        ] {
            assert!(!text.trim_end().contains(is_terminal_control), "{text:?}");
            assert!(text.starts_with("data\u{fffd}[2K"), "{text:?}");
        }
        assert_eq!(sanitize("控制\ta\n"), "控制\ta\n");
        assert_eq!(sanitize_json("[\"a\u{9b}2K\u{202e}\"]"), r#"["a\u009b2K\u202e"]"#);
        assert_eq!(sanitize_line("a\nhost db9 is done"), "a host db9 is done");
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
        assert_eq!(wrap("`grayfin rollout retry`", 12), ["`grayfin rollout retry`"]);
    }

    #[test]
    fn lines_that_are_too_long_are_broken_and_others_stay_as_they_are() {
        let text = "a  b\n  one two three\n\nend";
        assert_eq!(wrap_long_lines(text, 11), "a  b\n  one two\n  three\n\nend");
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
