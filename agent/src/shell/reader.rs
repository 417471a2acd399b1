//! The shell parser. It makes one pass and does not recurse: accounts other than root can write
//! these files, and one with a million brackets must not crash the host agent.

use crate::shell::{
    Connector, Flow, SUM, Script, ShellCommand, ShellScope, UnsupportedSyntax, Word, WordPart,
    is_variable_name,
};

/// Maximum bytes of a script that are parsed. No start script is larger; parsed words take much
/// more memory than their text.
const BYTES_MAX: usize = 256 << 10;

/// Maximum nesting depth.
const LEVELS_MAX: usize = 50;

/// Parses a script. Never fails, whatever the text.
pub(crate) fn parse_script(text: &str) -> Script {
    let head = text.get(..text.floor_char_boundary(BYTES_MAX)).unwrap_or_default();
    let mut parser = ShellParser::new(head, 1);
    parser.parse();
    if head.len() < text.len() {
        parser.mark_unsupported("more than can be read");
    }

    let mut embedded_scripts = std::mem::take(&mut parser.heredocs);
    let commands = parser.script.commands.iter();
    embedded_scripts
        .extend(commands.filter_map(|command| Some((command.line, command.inline_script()?))));
    // Also parse here-documents and inline scripts, but not the scripts nested in those.
    for (line, text) in embedded_scripts {
        let mut inner = ShellParser::new(&text, line);
        inner.pipelines = parser.pipelines;
        inner.parse();
        parser.pipelines = inner.pipelines;
        let commands = inner.script.commands.into_iter();
        let commands = commands.map(|command| ShellCommand { is_quoted: true, ..command });
        parser.script.commands.extend(commands);
    }
    parser.script
}

/// The construct that is being parsed: the script, or one nested in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Nesting {
    Script,
    /// `$(…)`
    Brackets,
    /// `` `…` ``
    Backquotes,
    /// `$((…))`, with the number of open parentheses
    Sum(usize),
}

/// The parser's state for one level of [`Nesting`].
#[derive(Debug)]
struct ParserFrame {
    nesting: Nesting,
    /// Between double quotes.
    is_quoted: bool,
    /// The number of open subshell parentheses.
    open_subshells: usize,
    /// Inside the parentheses of `name=(…)`.
    in_array: bool,
    line: usize,
    pipeline: usize,
    /// The pipelines that it has run.
    pipelines: Vec<usize>,
    words: Vec<Word>,
    word: Option<Word>,
    redirections: Vec<Word>,
    target: Option<RedirectTarget>,
    /// What joins the next command to the last one.
    connector: Connector,
    /// The function that the next command begins.
    function: Option<String>,
}

/// The role of the word that follows a redirection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RedirectTarget {
    File,
    /// The text of a here-string.
    Text,
    /// The delimiter of a here-document, and whether tabs may precede it.
    Document(bool),
}

/// Parses a site's shell script without running it.
#[derive(Debug)]
struct ShellParser {
    text: Vec<char>,
    position: usize,
    line: usize,
    pipelines: usize,
    frames: Vec<ParserFrame>,
    /// The delimiters of the here-documents that begin on the next line.
    pending_heredocs: Vec<(String, bool)>,
    /// The here-documents read so far, with their first line numbers.
    heredocs: Vec<(usize, String)>,
    script: Script,
}

/// Where the command after this one belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextCommand {
    SamePipeline,
    NewPipeline,
}

impl ShellParser {
    fn new(text: &str, line: usize) -> Self {
        Self {
            text: text.chars().collect(),
            position: 0,
            line,
            pipelines: 0,
            frames: Vec::new(),
            pending_heredocs: Vec::new(),
            heredocs: Vec::new(),
            script: Script::default(),
        }
    }

    fn parse(&mut self) {
        self.push_frame(Nesting::Script);
        while let Some(letter) = self.next_char() {
            let frame = self.current_frame();
            match (frame.nesting, frame.is_quoted) {
                (Nesting::Sum(depth), _) => self.parse_arithmetic(letter, depth),
                (_, true) => self.parse_double_quoted(letter),
                (_, false) => self.parse_unquoted(letter),
            }
        }

        let frame = self.current_frame();
        let is_open = frame.is_quoted || frame.in_array || frame.open_subshells > 0;
        if is_open || self.frames.len() > 1 {
            self.mark_unsupported("a quote or bracket that does not end");
        }
        while self.frames.len() > 1 {
            self.pop_frame();
        }
        self.end_command(NextCommand::NewPipeline);
    }

    fn next_char(&mut self) -> Option<char> {
        let letter = self.text.get(self.position).copied()?;
        // A newline belongs to the line that it ends.
        let begins_line =
            self.position.checked_sub(1).and_then(|index| self.text.get(index)) == Some(&'\n');
        self.line += usize::from(begins_line);
        self.position += 1;
        Some(letter)
    }

    fn peek(&self) -> Option<char> {
        self.text.get(self.position).copied()
    }

    /// Consumes the next character if it is this one.
    fn consume_if(&mut self, letter: char) -> bool {
        let is_next = self.peek() == Some(letter);
        if is_next {
            self.next_char();
        }
        is_next
    }

    fn mark_unsupported(&mut self, what: &'static str) {
        let line = self.line;
        self.script.unclear.get_or_insert(UnsupportedSyntax { line, what });
    }

    fn current_frame(&mut self) -> &mut ParserFrame {
        if self.frames.is_empty() {
            self.push_frame(Nesting::Script);
        }
        let last = self.frames.len() - 1;
        &mut self.frames[last]
    }

    fn push_frame(&mut self, nesting: Nesting) {
        if self.frames.len() >= LEVELS_MAX {
            self.mark_unsupported("so many brackets");
            return self.push_part(WordPart::Unknown);
        }

        self.pipelines += 1;
        self.frames.push(ParserFrame {
            nesting,
            is_quoted: false,
            open_subshells: 0,
            in_array: false,
            line: self.line,
            pipeline: self.pipelines,
            pipelines: Vec::new(),
            words: Vec::new(),
            word: None,
            redirections: Vec::new(),
            target: None,
            connector: Connector::Sequence,
            function: None,
        });
    }

    /// Ends a substitution, and adds its output to the enclosing word.
    fn pop_frame(&mut self) {
        if matches!(self.current_frame().nesting, Nesting::Sum(_)) {
            self.current_frame().words.clear();
            self.current_frame().word = None;
        }
        self.end_command(NextCommand::NewPipeline);
        if let Some(inner) = self.frames.pop() {
            let part = match inner.nesting {
                Nesting::Sum(_) | Nesting::Script => WordPart::Unknown,
                Nesting::Brackets | Nesting::Backquotes => WordPart::Output(inner.pipelines),
            };
            self.push_part(part);
        }
    }

    /// The word that is being parsed; starts one if there is none.
    fn current_word(&mut self) -> &mut Word {
        let line = self.line;
        let frame = self.current_frame();
        if frame.words.is_empty() && frame.word.is_none() {
            frame.line = line;
        }
        frame.word.get_or_insert_with(|| Word(Vec::with_capacity(1)))
    }

    fn push_part(&mut self, part: WordPart) {
        self.current_word().0.push(part);
    }

    fn push_char(&mut self, letter: char) {
        let word = self.current_word();
        if let Some(WordPart::Text(text)) = word.0.last_mut() {
            text.push(letter);
        } else {
            word.0.push(WordPart::Text(letter.into()));
        }
    }

    /// Ends the current word. It becomes the target of a pending redirection, the name in
    /// `function NAME`, or the next word of the command.
    fn end_word(&mut self) {
        let frame = self.current_frame();
        let Some(mut word) = frame.word.take() else { return };
        if word.0.is_empty() {
            word.0.push(WordPart::Text(String::new()));
        }

        match frame.target.take() {
            None => {
                frame.words.push(word);
                if let [first, name] = frame.words.as_slice()
                    && first.is_literal("function")
                {
                    let name = name.literal();
                    frame.words.clear();
                    frame.function.clone_from(&name);
                    self.script.functions.extend(name);
                }
            }
            Some(RedirectTarget::Text) => {}
            Some(RedirectTarget::File) => frame.redirections.push(word),
            Some(RedirectTarget::Document(strips_tabs)) => match word.literal() {
                Some(delimiter) => self.pending_heredocs.push((delimiter, strips_tabs)),
                None => self.mark_unsupported("a here-document whose end only a shell knows"),
            },
        }
    }

    fn end_command(&mut self, next: NextCommand) {
        self.end_word();
        let next_pipeline = self.pipelines + 1;
        let frame = self.current_frame();
        frame.target = None;
        let redirections = std::mem::take(&mut frame.redirections);
        if frame.words.is_empty() && redirections.is_empty() {
            return;
        }

        let scope = match frame.nesting {
            Nesting::Script if frame.open_subshells == 0 => ShellScope::Script,
            Nesting::Script => ShellScope::Subshell,
            Nesting::Brackets | Nesting::Backquotes | Nesting::Sum(_) => ShellScope::Substitution,
        };
        let connector = std::mem::take(&mut frame.connector);
        let flow = Flow { connector, scope, is_background: false, function: frame.function.take() };
        let pipeline = frame.pipeline;

        let mut words = std::mem::take(&mut frame.words);
        // A command with only redirections, such as `> file`, is the same as `true > file`.
        if words.is_empty() {
            words.push(Word(vec![WordPart::Text("true".to_owned())]));
        }
        let command = ShellCommand {
            line: frame.line,
            pipeline,
            is_quoted: false,
            words,
            flow,
            redirections,
        };

        if frame.pipelines.last() != Some(&pipeline) {
            frame.pipelines.push(pipeline);
        }
        if next == NextCommand::NewPipeline {
            frame.pipeline = next_pipeline;
            self.pipelines = next_pipeline;
        }
        self.script.commands.push(command);
    }

    /// Consumes the here-documents that begin here.
    fn read_heredocs(&mut self) {
        for (delimiter, strips_tabs) in std::mem::take(&mut self.pending_heredocs) {
            let first_line = self.line + 1;
            let mut body = String::new();
            let mut is_terminated = false;
            while self.peek().is_some() {
                let mut line = String::new();
                while let Some(letter) = self.next_char().filter(|letter| *letter != '\n') {
                    line.push(letter);
                }
                let content = if strips_tabs { line.trim_start_matches('\t') } else { &line };
                is_terminated = content.trim_end_matches('\r') == delimiter;
                if is_terminated {
                    break;
                }
                body.push_str(&line);
                body.push('\n');
            }

            if !is_terminated {
                self.mark_unsupported("a here-document that does not end");
            }
            self.heredocs.push((first_line, body));
        }
    }
}

impl ShellParser {
    /// Parses the rest of `&&`, or of the `&` that sends a command to the background.
    fn parse_ampersand(&mut self) {
        let is_and = self.consume_if('&');
        self.end_command(NextCommand::NewPipeline);
        if is_and {
            self.current_frame().connector = Connector::And;
        } else if let Some(last) = self.script.commands.last_mut() {
            last.flow.is_background = true;
        }
    }

    /// Parses the rest of `||`, or of a pipe.
    fn parse_vertical_bar(&mut self) {
        let is_or = self.consume_if('|');
        if !is_or {
            // `|&` is a pipe too.
            self.consume_if('&');
        }
        self.end_command(if is_or { NextCommand::NewPipeline } else { NextCommand::SamePipeline });
        self.current_frame().connector = if is_or { Connector::Or } else { Connector::Pipe };
    }

    /// Parses what `letter` begins outside of quotes.
    fn parse_unquoted(&mut self, letter: char) {
        let in_array = self.current_frame().in_array;
        match letter {
            ' ' | '\t' | '\r' | '\n' if in_array => self.push_char(' '),
            ' ' | '\t' | '\r' => self.end_word(),
            '\n' => {
                self.end_command(NextCommand::NewPipeline);
                self.read_heredocs();
            }
            '#' if self.current_frame().word.is_none() => {
                while self.peek().is_some_and(|next| next != '\n') {
                    self.next_char();
                }
            }
            '\\' => self.parse_escape(),
            '\'' => self.parse_single_quoted(),
            '"' => {
                // Begin a word now, so that `""` yields an empty one.
                self.current_word();
                self.current_frame().is_quoted = true;
            }
            '$' => self.parse_dollar(),
            '`' => self.parse_backquote(),
            ';' => self.end_command(NextCommand::NewPipeline),
            '&' if self.peek() == Some('>') => self.end_word(),
            '&' => self.parse_ampersand(),
            '|' => self.parse_vertical_bar(),
            '<' | '>' => self.parse_redirection(letter),
            '(' => self.parse_open_paren(),
            ')' => self.parse_close_paren(),
            other => self.push_char(other),
        }
    }

    fn parse_double_quoted(&mut self, letter: char) {
        match letter {
            '"' => self.current_frame().is_quoted = false,
            '\\' => match self.peek() {
                Some('\n') => drop(self.next_char()),
                Some(next @ ('$' | '`' | '"' | '\\')) => {
                    self.next_char();
                    self.push_char(next);
                }
                Some(_) | None => self.push_char('\\'),
            },
            '$' => self.parse_dollar(),
            '`' => self.parse_backquote(),
            other => self.push_char(other),
        }
    }

    /// A backslash outside of quotes.
    fn parse_escape(&mut self) {
        match self.next_char() {
            // A line continuation.
            Some('\n') | None => {}
            Some('\r') if self.consume_if('\n') => {}
            Some('`') if self.current_frame().nesting == Nesting::Backquotes => {
                self.mark_unsupported("backquotes within backquotes");
            }
            Some(letter) => self.push_char(letter),
        }
    }

    fn parse_single_quoted(&mut self) {
        self.current_word();
        let in_backquotes = self.current_frame().nesting == Nesting::Backquotes;
        loop {
            match self.next_char() {
                Some('\'') => return,
                Some('`') if in_backquotes => {
                    self.mark_unsupported("backquotes within backquotes");
                }
                Some(letter) => self.push_char(letter),
                None => return self.mark_unsupported("a quote or bracket that does not end"),
            }
        }
    }

    fn parse_backquote(&mut self) {
        if self.current_frame().nesting != Nesting::Backquotes {
            return self.push_frame(Nesting::Backquotes);
        }
        if self.current_frame().is_quoted {
            self.mark_unsupported("a quote or bracket that does not end");
        }
        self.pop_frame();
    }

    fn parse_dollar(&mut self) {
        let is_quoted = self.current_frame().is_quoted;
        match self.peek() {
            Some('(') => {
                self.next_char();
                if self.consume_if('(') {
                    self.push_frame(Nesting::Sum(2));
                } else {
                    self.push_frame(Nesting::Brackets);
                }
            }
            Some('{') => {
                self.next_char();
                self.parse_braces();
            }
            Some('\'') if !is_quoted => {
                self.push_part(WordPart::Unknown);
                self.mark_unsupported("a quote of the form `$'…'`");
            }
            // A locale-translated string, `$"…"`.
            Some('"') if !is_quoted => {}
            Some(letter) if letter.is_ascii_alphabetic() || letter == '_' => {
                let mut name = String::new();
                while let Some(next) =
                    self.peek().filter(|c| c.is_ascii_alphanumeric() || *c == '_')
                {
                    name.push(next);
                    self.next_char();
                }
                self.push_part(WordPart::Variable(name));
            }
            Some(letter) if letter.is_ascii_digit() || "@*#?$!-".contains(letter) => {
                self.next_char();
                self.push_part(WordPart::Variable(letter.into()));
            }
            Some(_) | None => self.push_char('$'),
        }
    }

    /// `${NAME}`, or another parameter expansion, which only a shell can evaluate.
    fn parse_braces(&mut self) {
        let mut content = String::new();
        let mut depth = 1;
        while let Some(letter) = self.next_char() {
            match letter {
                '{' => depth += 1,
                '}' => depth -= 1,
                '`' | '(' | '\'' | '"' | '\\' => {
                    self.mark_unsupported("what stands between `${` and `}`");
                }
                _ => {}
            }
            if depth == 0 {
                let is_plain = is_variable_name(&content);
                return self.push_part(if is_plain {
                    WordPart::Variable(content)
                } else {
                    WordPart::Unknown
                });
            }
            content.push(letter);
        }
        self.mark_unsupported("a quote or bracket that does not end");
    }

    /// Parses a character inside `((…))`. `depth` counts the open parentheses, and begins at 2.
    fn parse_arithmetic(&mut self, letter: char, depth: usize) {
        match letter {
            '(' => self.current_frame().nesting = Nesting::Sum(depth + 1),
            ')' if depth > 1 => {
                self.current_frame().nesting = Nesting::Sum(depth - 1);
                // Without a closing `))`, the text was nested subshells instead of arithmetic.
                if depth == 2 && self.peek() != Some(')') {
                    self.mark_unsupported("a sum that does not end with `))`");
                }
            }
            ')' => self.pop_frame(),
            '$' => self.parse_dollar(),
            '`' => self.parse_backquote(),
            _ => {}
        }
    }

    /// Parses what follows `<` or `>`: a process substitution, or a redirection operator. After an
    /// operator, the next word is its target instead of an argument.
    fn parse_redirection(&mut self, sign: char) {
        if self.peek() == Some('(') {
            self.next_char();
            self.end_word();
            return self.push_frame(Nesting::Brackets);
        }

        let frame = self.current_frame();
        // In `2>` the number is a file descriptor.
        let is_number = |word: &Word| {
            word.literal().is_some_and(|text| text.chars().all(|letter| letter.is_ascii_digit()))
        };
        if frame.word.as_ref().is_some_and(is_number) {
            frame.word = None;
        }
        self.end_word();

        let mut target = RedirectTarget::File;
        if sign == '<' && self.consume_if('<') {
            // `<<<` begins a here-string, `<<` a here-document, and `<<-` one that strips tabs.
            target = match self.consume_if('<') {
                true => RedirectTarget::Text,
                false => RedirectTarget::Document(self.consume_if('-')),
            };
        }
        while self.peek().is_some_and(|next| ['>', '&', '|'].contains(&next)) {
            self.next_char();
        }
        self.current_frame().target = Some(target);
    }

    /// Parses `(`, which begins an array, a function definition, arithmetic or a subshell.
    fn parse_open_paren(&mut self) {
        let is_list = |word: &Word| matches!(word.0.as_slice(), [WordPart::Text(name)] if name.ends_with('='));
        if self.current_frame().word.as_ref().is_some_and(is_list) {
            self.current_frame().in_array = true;
            return;
        }

        self.end_word();
        if self.current_frame().words.len() <= 1 && self.consume_if(')') {
            // `stop() {`
            let words = std::mem::take(&mut self.current_frame().words);
            if let Some(name) = words.first().and_then(Word::literal) {
                self.current_frame().function = Some(name.clone());
                self.script.functions.push(name);
            }
        } else if self.consume_if('(') {
            // `((count += 1))` runs no program. The prefix `SUM` marks its word as arithmetic.
            SUM.chars().for_each(|letter| self.push_char(letter));
            self.push_frame(Nesting::Sum(2));
        } else {
            self.end_command(NextCommand::NewPipeline);
            self.current_frame().open_subshells += 1;
        }
    }

    fn parse_close_paren(&mut self) {
        let frame = self.current_frame();
        if frame.in_array {
            frame.in_array = false;
        } else if frame.open_subshells > 0 {
            self.end_command(NextCommand::NewPipeline);
            self.current_frame().open_subshells -= 1;
        } else if frame.nesting == Nesting::Brackets {
            self.pop_frame();
        } else {
            // This ends a `case` pattern such as `start | restart)`. Its alternatives were parsed
            // as a pipeline of commands, so remove them.
            frame.words.clear();
            frame.word = None;
            frame.connector = Connector::Pattern;
            let pipeline = frame.pipeline;
            while self.script.commands.last().is_some_and(|last| last.pipeline == pipeline) {
                self.script.commands.pop();
            }
        }
    }
}
