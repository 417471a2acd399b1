//! Output routing: results to stdout, everything else to stderr.

mod value_parsers;

use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
};

use grayfin_coordinator_core::status_view::join_alike;
use grayfin_language::translate;
use grayfin_proto::{
    cli::{
        command_line::{self, Stdout},
        input,
    },
    v1::ControlResponse,
};
use grayfin_types::{Code, reason::Reason};
use serde::Serialize;
use serde_json::json;

pub(crate) use self::value_parsers::{
    CanaryChoice, ClusterHost, HostInCluster, Override, parse_version,
};
use crate::cli::text::Text;

/// The maximum width of text, in characters.
pub(crate) const WIDTH: usize = 100;

/// How stdout and stderr are written to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    /// Results are JSON.
    pub(crate) json: bool,
    /// Nothing but results and errors.
    pub(crate) quiet: bool,
    /// Stdout is a terminal.
    pub(crate) terminal: bool,
    /// Colours may be used.
    pub(crate) colour: bool,
}

impl Output {
    /// Detects terminal and colour support from the environment.
    pub(crate) fn new(json: bool, quiet: bool) -> Self {
        let terminal = io::stdout().is_terminal();
        let colour = terminal && std::env::var_os("NO_COLOR").is_none_or(|it| it.is_empty());
        Self { json, quiet, terminal, colour }
    }

    /// Prints a result in the user's language, with control characters sanitized.
    pub(crate) fn print_result(self, text: &str) -> Result<(), Error> {
        self.print_raw(&command_line::sanitize(&translate(text)))
    }

    /// Prints text rendered for a terminal, with its colours and cursor movements. Text from hosts
    /// and people has entered it through [`Text`].
    pub(crate) fn print_raw(self, text: &str) -> Result<(), Error> {
        let result = Stdout.write_all(text.as_bytes()).and_then(|()| Stdout.flush());
        result.map_err(|e| Error::from_chain(Exit::Internal, &e).hint("the disk may be full"))
    }

    /// Ends the command silently if nobody reads its output any more. Call this where it would go
    /// on without a verdict: in a watch, and before a question.
    pub(crate) fn ensure_reader(self) -> Result<(), Error> {
        if Stdout::is_closed() {
            return Err(Error { exit: Exit::BrokenPipe, ..Error::usage("") });
        }
        Ok(())
    }

    /// Prints one JSON document on one line.
    pub(crate) fn print_json<T: Serialize>(self, document: &T) -> Result<(), Error> {
        let line =
            serde_json::to_string(document).map_err(|e| Error::from_chain(Exit::Internal, &e))?;
        self.print_json_line(&line)
    }

    /// Prints a document that is encoded already.
    pub(crate) fn print_json_line(self, line: &str) -> Result<(), Error> {
        self.print_raw(&format!("{}\n", command_line::sanitize_json(line)))
    }

    /// Prints a result, as JSON or as text.
    pub(crate) fn print_json_or_text<T: Serialize>(
        self,
        document: &T,
        text: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        if self.json { self.print_json(document) } else { self.print_result(&text()) }
    }

    /// Prints a result, as JSON or rendered to fit the terminal.
    pub(crate) fn print_view<T: Serialize>(
        self,
        document: &T,
        draw: impl FnOnce(usize) -> Text,
    ) -> Result<(), Error> {
        if self.json {
            return self.print_json(document);
        }
        self.print_raw(&draw(self.width()).render(self.colour))
    }

    /// Prints a message that is not a result: to stderr, unless quiet.
    pub(crate) fn print_note(self, text: &str) {
        if !self.quiet {
            // There is nowhere to report that stderr is gone.
            drop(writeln!(io::stderr().lock(), "{}", command_line::format_for_stderr(text)));
        }
    }

    /// Prints a warning to stderr, even if quiet.
    pub(crate) fn print_warning(self, text: &str) {
        Self { quiet: false, ..self }.print_note(&format!("warning: {text}"));
    }

    /// Returns how many columns text may have: those of the terminal, and not so many that lines
    /// are hard to read.
    pub(crate) fn width(self) -> usize {
        command_line::terminal_width(io::stdout()).unwrap_or(WIDTH).min(WIDTH)
    }

    /// Returns whether the user can be prompted.
    pub(crate) fn is_interactive(self) -> bool {
        command_line::is_interactive()
    }

    /// Prompts for whether something may start, and says so if nothing does.
    pub(crate) fn confirm_start(self, question: &str) -> Result<bool, Error> {
        let is_confirmed = self.confirm(question)?;
        if !is_confirmed {
            self.print_note("Nothing was started.");
        }
        Ok(is_confirmed)
    }

    /// Asks a yes/no question, and returns whether the answer is yes.
    pub(crate) fn confirm(self, question: &str) -> Result<bool, Error> {
        input::ask_yes_no(question, |question| {
            let answer = self.prompt(&format!("{} [y/N] ", translate(question)))?;
            Ok(if answer.is_empty() { "no".to_owned() } else { answer })
        })
    }

    /// Prompts, and returns the answer without its line ending.
    pub(crate) fn prompt(self, question: &str) -> Result<String, Error> {
        self.ensure_reader()?;
        let answer = command_line::prompt_line(&translate(question));
        answer.map(Option::unwrap_or_default).map_err(|e| Error::from_chain(Exit::Internal, &e))
    }
}

/// Prints an error, as text or as JSON.
pub(crate) fn print_error(error: &Error, json: bool) {
    let text = if json {
        format!("{}\n", error.to_json())
    } else {
        // A command is neither translated nor wrapped.
        let command =
            error.command.iter().map(|it| format!("  {}\n", command_line::sanitize_line(it)));
        command_line::format_for_stderr(&error.render()) + &String::from_iter(command)
    };
    drop(write!(io::stderr().lock(), "{text}"));
}

/// How a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// What was asked for is done.
    Done,
    /// Refused or failed, and the operator can fix it.
    Refused,
    /// Bad command line or configuration.
    Usage,
    /// It waits, nothing is wrong.
    Waiting,
    /// This coordinator was removed from its group: restarting it is pointless.
    Removed,
    /// The rollout that was watched halted: a person has to decide.
    Halted,
    /// A fault in Grayfin.
    Internal,
    /// The user pressed CTRL-C; the code that shells use.
    Interrupted,
    /// The reader of stdout left before the verdict; the code that shells use.
    BrokenPipe,
    /// The exit code of a command that was run in a turn.
    OfCommand(u8),
}

impl Exit {
    const fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Refused => 1,
            Self::Usage => 2,
            Self::Waiting => 3,
            Self::Removed => 4,
            Self::Halted => 5,
            Self::Internal => 70,
            Self::Interrupted => 130,
            Self::BrokenPipe => 141,
            Self::OfCommand(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

/// An error with everything that is printed about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    /// The exit code.
    pub(crate) exit: Exit,
    /// The error code, if it has a page.
    pub(crate) code: Option<Code>,
    /// What failed, and on what.
    pub(crate) message: String,
    /// Why, outermost first.
    pub(crate) causes: Vec<String>,
    /// What to do, with the exact command where there is one.
    pub(crate) hints: Vec<String>,
    /// The refused command with the consents that it lacked. It is printed last.
    pub(crate) command: Option<String>,
}

impl Error {
    /// Creates an error that the operator can act on.
    pub(crate) fn refused(code: Code, message: impl Into<String>) -> Self {
        let exit = if code == Code::Internal { Exit::Internal } else { Exit::Refused };
        Self {
            exit,
            code: Some(code),
            message: message.into(),
            causes: Vec::new(),
            hints: Vec::new(),
            command: None,
        }
    }

    /// Creates an error about the command line or a file that it names.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self {
            exit: Exit::Usage,
            code: None,
            message: message.into(),
            causes: Vec::new(),
            hints: Vec::new(),
            command: None,
        }
    }

    /// Creates the error for a confirmation that was not given. No page could add anything.
    pub(crate) fn unconfirmed(message: impl Into<String>) -> Self {
        Self { exit: Exit::Refused, ..Self::usage(message) }
    }

    /// Creates the error for a prompt without a terminal.
    pub(crate) fn no_terminal(hint: impl Into<String>) -> Self {
        Self::usage("cannot ask you: this is not a terminal").hint(hint)
    }

    /// Creates an error from a source with its chain of causes.
    pub(crate) fn from_chain(exit: Exit, error: &dyn std::error::Error) -> Self {
        let mut causes = Vec::new();
        let mut source = error.source();
        while let Some(cause) = source {
            causes.push(cause.to_string());
            source = cause.source();
        }
        Self {
            exit,
            code: None,
            message: error.to_string(),
            causes,
            hints: Vec::new(),
            command: None,
        }
    }

    /// Creates an error from the reasons of checks: their evidence becomes the causes, their
    /// remedies the hints.
    pub(crate) fn from_reasons(message: impl Into<String>, reasons: &[Reason]) -> Self {
        let code = reasons.first().map_or(Code::WrongState, |first| first.code);
        let mut error = Self::refused(code, message);
        // Deduplicate what is the same on many hosts.
        error.causes.extend(distinct_causes(reasons));
        error.hints.extend(distinct_remedies(reasons));
        error
    }

    /// Returns whether the error may clear automatically: another coordinator is about to become
    /// the leader.
    pub(crate) const fn is_transient(&self) -> bool {
        matches!(self.code, Some(Code::Unreachable | Code::NoQuorum))
    }

    /// Adds a cause.
    pub(crate) fn cause(mut self, cause: impl Into<String>) -> Self {
        self.causes.push(cause.into());
        self
    }

    /// Adds a hint.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Renders the error for people.
    pub(crate) fn render(&self) -> String {
        let mut text = String::from("error");
        let mut line = |args: std::fmt::Arguments<'_>| text.push_str(&args.to_string());
        match self.code {
            Some(code) => line(format_args!(" {code}: {}\n", self.message)),
            None => line(format_args!(": {}\n", self.message)),
        }
        for cause in &self.causes {
            line(format_args!("  cause: {cause}\n"));
        }
        for hint in &self.hints {
            line(format_args!("hint: {hint}\n"));
        }
        if let Some(code) = self.code {
            line(format_args!("hint: `grayfin help {code}` explains: {}\n", code.title()));
        }
        if self.command.is_some() {
            text.push_str("Only your consent is missing. If you agree to all of the above:\n");
        }
        text
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        json!({
            "error": {
                "code": self.code,
                "message": self.message,
                "causes": self.causes,
                "hints": Vec::from_iter(self.hints.iter().chain(&self.command)),
                "exit": self.exit.code(),
            }
        })
    }
}

/// Returns one line for each group of reasons with the same code and evidence.
fn distinct_causes(reasons: &[Reason]) -> Vec<String> {
    let mut causes = Vec::new();
    for (index, reason) in reasons.iter().enumerate() {
        let is_alike =
            |other: &&Reason| other.code == reason.code && other.evidence == reason.evidence;
        let is_repeat = reasons.iter().take(index).any(|earlier| is_alike(&earlier));
        if !is_repeat {
            let group: Vec<&Reason> = reasons.iter().filter(is_alike).collect();
            causes.push(format!("{} {}", reason.code, join_alike(&group)));
        }
    }
    causes
}

/// Returns each remedy once, with its subject if it has only one.
fn distinct_remedies(reasons: &[Reason]) -> Vec<String> {
    let mut hints = Vec::new();
    for (index, reason) in reasons.iter().enumerate() {
        let has_same_remedy = |other: &&Reason| other.remedy == reason.remedy;
        let is_repeat = reasons.iter().take(index).any(|earlier| has_same_remedy(&earlier));
        if reason.remedy.is_empty() || is_repeat {
            continue;
        }
        let has_one_subject =
            reasons.iter().filter(has_same_remedy).all(|it| it.subject == reason.subject);
        let subject = if has_one_subject { format!("{}: ", reason.subject) } else { String::new() };
        hints.push(format!("{subject}{}", reason.remedy));
    }
    hints
}

/// Returns an error if a response refuses the request; `otherwise` says what did not happen.
pub(crate) fn ensure_accepted(
    answer: ControlResponse,
    otherwise: impl Into<String>,
) -> Result<(), Error> {
    if answer.accepted {
        return Ok(());
    }
    let code = Code::from_text(&answer.code).unwrap_or(Code::WrongState);
    Err(Error::refused(code, otherwise).cause(answer.why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_code_cause_and_hint() {
        let error = Error::refused(Code::WrongState, "rollout `4f1c` cannot be resumed")
            .cause("it is not paused but running")
            .hint("`grayfin rollout status 4f1c` shows its state");
        let expected = "\
error GF0705: rollout `4f1c` cannot be resumed
  cause: it is not paused but running
hint: `grayfin rollout status 4f1c` shows its state
hint: `grayfin help GF0705` explains: the present state must change first
";
        assert_eq!(error.render(), expected);
        assert_eq!(error.exit, Exit::Refused);
    }

    #[test]
    fn a_reason_shared_by_many_hosts_is_printed_once() {
        let reason = |host: &str, evidence: &str, remedy: &str| {
            Reason::new(Code::PackageMissing, host, evidence, remedy)
        };
        let mut reasons: Vec<Reason> = (1..=50)
            .map(|number| reason(&format!("db{number}"), "it has none", "add it"))
            .collect();
        reasons.push(reason("db51", "it is damaged", "copy it again"));
        let error = Error::from_reasons("not started", &reasons);
        let (first, last) = (error.causes.first().unwrap(), error.causes.last().unwrap());
        assert!(
            first.starts_with("GF0303 db1, db2, ") && first.ends_with(": it has none"),
            "{first}"
        );
        assert_eq!((error.causes.len(), last.as_str()), (2, "GF0303 db51: it is damaged"));
        assert_eq!(error.hints, ["add it", "db51: copy it again"]);
    }

    #[test]
    fn a_usage_error_has_no_code() {
        assert_eq!(Error::usage("bad").render(), "error: bad\n");
        let document = Error::usage("bad").hint("good").to_json().to_string();
        let expected =
            r#"{"error":{"causes":[],"code":null,"exit":2,"hints":["good"],"message":"bad"}}"#;
        assert_eq!(document, expected);
    }

    #[test]
    fn a_host_of_a_cluster_has_one_slash() {
        let place: ClusterHost = "trade/db2".parse().unwrap();
        assert_eq!((place.cluster.as_str(), place.host.as_str()), ("trade", "db2"));
        for bad in ["", "db2", "trade/", "/db2", "a/b/c"] {
            assert!(bad.parse::<ClusterHost>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_version_may_begin_with_a_letter() {
        for (text, read) in [
            ("V2.00.8.12", "2.00.8.12"),
            (" v3.00.5", "3.00.5"),
            ("2.00.8", "2.00.8"),
            ("vx", "vx"),
        ] {
            assert_eq!(parse_version(text).as_deref(), Ok(read));
        }
    }

    #[test]
    fn an_override_needs_a_gate_and_a_reason() {
        assert!("partition-capacity=we know".parse::<Override>().is_ok());
        for bad in ["", "room", "room=", "room= ", "=why"] {
            assert!(bad.parse::<Override>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_canary_is_new_off_or_a_table() {
        assert_eq!("new".parse(), Ok(CanaryChoice::New));
        let table = CanaryChoice::Table { database: "dfs://c".to_owned(), table: "t".to_owned() };
        assert_eq!("table:dfs://c.t".parse(), Ok(table.clone()));
        assert_eq!("table:c.t".parse(), Ok(table));
        for bad in ["", "yes", "table", "table:", "table:c", "table:.t"] {
            assert!(bad.parse::<CanaryChoice>().is_err(), "{bad}");
        }
    }
}
