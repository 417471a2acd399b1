//! The shell parser. It makes one pass and does not recurse: accounts other than root can write these files, and one
//! with a million brackets must not crash the host agent.

use crate::shell::{SUM, Script, ShellCommand, UnsupportedSyntax, Word, WordPart, is_name};

/// Maximum bytes of a script that are parsed. No start script is larger; parsed words take much more memory than their
/// text.
const BYTES_MAX: usize = 256 << 10;

/// Maximum nesting depth.
const LEVELS_MAX: usize = 50;

/// Parses a script. Never fails, whatever the text.
pub(crate) fn read(text: &str) -> Script {
    let known = text.get(..text.floor_char_boundary(BYTES_MAX)).unwrap_or_default();
    let mut reader = ShellParser::new(known, 1);
    reader.read();
    if known.len() < text.len() {
        reader.unclear("more than can be read");
    }
    let mut quoted = std::mem::take(&mut reader.documents);
    let given = reader.script.commands.iter();
    quoted.extend(given.filter_map(|command| Some((command.line, command.given()?))));
    // One level only: no text is parsed more than twice.
    for (line, text) in quoted {
        let mut inner = ShellParser::new(&text, line);
        inner.pipelines = reader.pipelines;
        inner.read();
        reader.pipelines = inner.pipelines;
        let commands = inner.script.commands.into_iter();
        let commands = commands.map(|command| ShellCommand { is_quoted: true, ..command });
        reader.script.commands.extend(commands);
    }
    reader.script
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
    within: Nesting,
    /// Between double quotes.
    quoted: bool,
    /// The number of open subshell parentheses.
    groups: usize,
    /// Inside the parentheses of `name=(…)`.
    list: bool,
    line: usize,
    pipeline: usize,
    /// The pipelines that it has run.
    ran: Vec<usize>,
    words: Vec<Word>,
    word: Option<Word>,
    target: Option<RedirectTarget>,
}

/// The role of the word that follows a redirection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RedirectTarget {
    File,
    /// The delimiter of a here-document, and whether tabs may precede it.
    Document(bool),
}

/// Parses a site's shell script without running it.
#[derive(Debug)]
struct ShellParser {
    text: Vec<char>,
    at: usize,
    line: usize,
    pipelines: usize,
    levels: Vec<ParserFrame>,
    /// The delimiters of the here-documents that begin on the next line.
    expected: Vec<(String, bool)>,
    /// The here-documents read so far, with their first line numbers.
    documents: Vec<(usize, String)>,
    script: Script,
}

impl ShellParser {
    fn new(text: &str, line: usize) -> Self {
        Self {
            text: text.chars().collect(),
            at: 0,
            line,
            pipelines: 0,
            levels: Vec::new(),
            expected: Vec::new(),
            documents: Vec::new(),
            script: Script::default(),
        }
    }

    fn read(&mut self) {
        self.open(Nesting::Script);
        while let Some(letter) = self.next() {
            let level = self.level();
            match (level.within, level.quoted) {
                (Nesting::Sum(open), _) => self.in_sum(letter, open),
                (_, true) => self.in_quotes(letter),
                (_, false) => self.plain(letter),
            }
        }
        let last = self.level();
        let is_open = last.quoted || last.list || last.groups > 0;
        if is_open || self.levels.len() > 1 {
            self.unclear("a quote or bracket that does not end");
        }
        while self.levels.len() > 1 {
            self.close();
        }
        self.end_command(false);
    }

    fn next(&mut self) -> Option<char> {
        let letter = self.text.get(self.at).copied()?;
        // A newline belongs to the line that it ends.
        let begins_line = self.at.checked_sub(1).and_then(|at| self.text.get(at)) == Some(&'\n');
        self.line += usize::from(begins_line);
        self.at += 1;
        Some(letter)
    }

    fn peek(&self) -> Option<char> {
        self.text.get(self.at).copied()
    }

    /// Consumes the next character if it is this one.
    fn passes(&mut self, letter: char) -> bool {
        let is_next = self.peek() == Some(letter);
        if is_next {
            self.next();
        }
        is_next
    }

    fn unclear(&mut self, what: &'static str) {
        let line = self.line;
        self.script.unclear.get_or_insert(UnsupportedSyntax { line, what });
    }

    fn level(&mut self) -> &mut ParserFrame {
        if self.levels.is_empty() {
            self.open(Nesting::Script);
        }
        let last = self.levels.len() - 1;
        &mut self.levels[last]
    }

    fn open(&mut self, within: Nesting) {
        if self.levels.len() >= LEVELS_MAX {
            self.unclear("so many brackets");
            return self.part(WordPart::Unknown);
        }
        self.pipelines += 1;
        self.levels.push(ParserFrame {
            within,
            quoted: false,
            groups: 0,
            list: false,
            line: self.line,
            pipeline: self.pipelines,
            ran: Vec::new(),
            words: Vec::new(),
            word: None,
            target: None,
        });
    }

    /// Ends a substitution, and adds its output to the enclosing word.
    fn close(&mut self) {
        if matches!(self.level().within, Nesting::Sum(_)) {
            self.level().words.clear();
            self.level().word = None;
        }
        self.end_command(false);
        if let Some(inner) = self.levels.pop() {
            let part = match inner.within {
                Nesting::Sum(_) | Nesting::Script => WordPart::Unknown,
                Nesting::Brackets | Nesting::Backquotes => WordPart::Output(inner.ran),
            };
            self.part(part);
        }
    }

    /// The word that is being parsed; starts one if there is none.
    fn word(&mut self) -> &mut Word {
        let line = self.line;
        let level = self.level();
        if level.words.is_empty() && level.word.is_none() {
            level.line = line;
        }
        level.word.get_or_insert_with(|| Word(Vec::with_capacity(1)))
    }

    fn part(&mut self, part: WordPart) {
        self.word().0.push(part);
    }

    fn letter(&mut self, letter: char) {
        let word = self.word();
        if let Some(WordPart::Text(text)) = word.0.last_mut() {
            text.push(letter);
        } else {
            word.0.push(WordPart::Text(letter.into()));
        }
    }

    fn end_word(&mut self) {
        let level = self.level();
        let Some(mut word) = level.word.take() else { return };
        if word.0.is_empty() {
            word.0.push(WordPart::Text(String::new()));
        }
        match level.target.take() {
            None => {
                level.words.push(word);
                if let [first, name] = level.words.as_slice()
                    && first.is("function")
                {
                    let name = name.text();
                    level.words.clear();
                    self.script.functions.extend(name);
                }
            }
            Some(RedirectTarget::File) => {}
            Some(RedirectTarget::Document(tabs)) => match word.text() {
                Some(end) => self.expected.push((end, tabs)),
                None => self.unclear("a here-document whose end only a shell knows"),
            },
        }
    }

    /// Ends a command. The next one is in the same pipeline only if `pipe` is set.
    fn end_command(&mut self, pipe: bool) {
        self.end_word();
        let next = self.pipelines + 1;
        let level = self.level();
        level.target = None;
        if level.words.is_empty() {
            return;
        }
        let pipeline = level.pipeline;
        let words = std::mem::take(&mut level.words);
        let command = ShellCommand { line: level.line, pipeline, is_quoted: false, words };
        if level.ran.last() != Some(&pipeline) {
            level.ran.push(pipeline);
        }
        if !pipe {
            level.pipeline = next;
            self.pipelines = next;
        }
        self.script.commands.push(command);
    }

    /// Consumes the here-documents that begin here.
    fn documents(&mut self) {
        for (end, tabs) in std::mem::take(&mut self.expected) {
            let (first, mut body, mut ends) = (self.line + 1, String::new(), false);
            while self.peek().is_some() {
                let mut line = String::new();
                while let Some(letter) = self.next().filter(|letter| *letter != '\n') {
                    line.push(letter);
                }
                let own = if tabs { line.trim_start_matches('\t') } else { &line };
                ends = own.trim_end_matches('\r') == end;
                if ends {
                    break;
                }
                body.push_str(&line);
                body.push('\n');
            }
            if !ends {
                self.unclear("a here-document that does not end");
            }
            self.documents.push((first, body));
        }
    }
}

impl ShellParser {
    fn plain(&mut self, letter: char) {
        let in_list = self.level().list;
        match letter {
            ' ' | '\t' | '\r' | '\n' if in_list => self.letter(' '),
            ' ' | '\t' | '\r' => self.end_word(),
            '\n' => {
                self.end_command(false);
                self.documents();
            }
            '#' if self.level().word.is_none() => {
                while self.peek().is_some_and(|next| next != '\n') {
                    self.next();
                }
            }
            '\\' => self.escaped(),
            '\'' => self.single_quotes(),
            '"' => {
                self.word();
                self.level().quoted = true;
            }
            '$' => self.dollar(),
            '`' => self.backquote(),
            ';' => self.end_command(false),
            '&' if self.peek() == Some('>') => self.end_word(),
            '&' => {
                self.passes('&');
                self.end_command(false);
            }
            '|' => {
                let is_or = self.passes('|');
                if !is_or {
                    self.passes('&');
                }
                self.end_command(!is_or);
            }
            '<' | '>' => self.redirection(letter),
            '(' => self.bracket(),
            ')' => self.end_bracket(),
            other => self.letter(other),
        }
    }

    fn in_quotes(&mut self, letter: char) {
        match letter {
            '"' => self.level().quoted = false,
            '\\' => match self.peek() {
                Some('\n') => drop(self.next()),
                Some(next @ ('$' | '`' | '"' | '\\')) => {
                    self.next();
                    self.letter(next);
                }
                Some(_) | None => self.letter('\\'),
            },
            '$' => self.dollar(),
            '`' => self.backquote(),
            other => self.letter(other),
        }
    }

    /// A backslash outside of quotes.
    fn escaped(&mut self) {
        match self.next() {
            // A line continuation.
            Some('\n') | None => {}
            Some('\r') if self.passes('\n') => {}
            Some('`') if self.level().within == Nesting::Backquotes => {
                self.unclear("backquotes within backquotes");
            }
            Some(letter) => self.letter(letter),
        }
    }

    fn single_quotes(&mut self) {
        self.word();
        let in_backquotes = self.level().within == Nesting::Backquotes;
        loop {
            match self.next() {
                Some('\'') => return,
                Some('`') if in_backquotes => {
                    self.unclear("backquotes within backquotes");
                }
                Some(letter) => self.letter(letter),
                None => return self.unclear("a quote or bracket that does not end"),
            }
        }
    }

    fn backquote(&mut self) {
        if self.level().within != Nesting::Backquotes {
            return self.open(Nesting::Backquotes);
        }
        if self.level().quoted {
            self.unclear("a quote or bracket that does not end");
        }
        self.close();
    }

    fn dollar(&mut self) {
        let is_quoted = self.level().quoted;
        match self.peek() {
            Some('(') => {
                self.next();
                if self.passes('(') {
                    self.open(Nesting::Sum(2));
                } else {
                    self.open(Nesting::Brackets);
                }
            }
            Some('{') => {
                self.next();
                self.braces();
            }
            Some('\'') if !is_quoted => {
                self.part(WordPart::Unknown);
                self.unclear("a quote of the form `$'…'`");
            }
            // A locale-translated string, `$"…"`.
            Some('"') if !is_quoted => {}
            Some(letter) if letter.is_ascii_alphabetic() || letter == '_' => {
                let mut name = String::new();
                while let Some(next) =
                    self.peek().filter(|c| c.is_ascii_alphanumeric() || *c == '_')
                {
                    name.push(next);
                    self.next();
                }
                self.part(WordPart::Variable(name));
            }
            Some(letter) if letter.is_ascii_digit() || "@*#?$!-".contains(letter) => {
                self.next();
                self.part(WordPart::Variable(letter.into()));
            }
            Some(_) | None => self.letter('$'),
        }
    }

    /// `${NAME}`, or another parameter expansion, which only a shell can evaluate.
    fn braces(&mut self) {
        let (mut inside, mut open) = (String::new(), 1);
        while let Some(letter) = self.next() {
            match letter {
                '{' => open += 1,
                '}' => open -= 1,
                '`' | '(' | '\'' | '"' | '\\' => self.unclear("what stands between `${` and `}`"),
                _ => {}
            }
            if open == 0 {
                let is_plain = is_name(&inside);
                return self.part(if is_plain {
                    WordPart::Variable(inside)
                } else {
                    WordPart::Unknown
                });
            }
            inside.push(letter);
        }
        self.unclear("a quote or bracket that does not end");
    }

    /// A character inside an arithmetic expansion.
    fn in_sum(&mut self, letter: char, open: usize) {
        match letter {
            '(' => self.level().within = Nesting::Sum(open + 1),
            ')' if open > 1 => {
                self.level().within = Nesting::Sum(open - 1);
                // Otherwise these are commands in two pairs of parentheses.
                if open == 2 && self.peek() != Some(')') {
                    self.unclear("a sum that does not end with `))`");
                }
            }
            ')' => self.close(),
            '$' => self.dollar(),
            '`' => self.backquote(),
            _ => {}
        }
    }

    /// A redirection and its target are not arguments.
    fn redirection(&mut self, sign: char) {
        if self.peek() == Some('(') {
            self.next();
            self.end_word();
            return self.open(Nesting::Brackets);
        }
        let level = self.level();
        // In `2>` the number is a file descriptor.
        let is_number = |word: &Word| {
            word.text().is_some_and(|text| text.chars().all(|letter| letter.is_ascii_digit()))
        };
        if level.word.as_ref().is_some_and(is_number) {
            level.word = None;
        }
        self.end_word();
        let mut target = RedirectTarget::File;
        if sign == '<' && self.passes('<') && !self.passes('<') {
            target = RedirectTarget::Document(self.passes('-'));
        }
        while self.peek().is_some_and(|next| ['>', '&', '|'].contains(&next)) {
            self.next();
        }
        self.level().target = Some(target);
    }

    fn bracket(&mut self) {
        let is_list = |word: &Word| matches!(word.0.as_slice(), [WordPart::Text(name)] if name.ends_with('='));
        if self.level().word.as_ref().is_some_and(is_list) {
            self.level().list = true;
            return;
        }
        self.end_word();
        if self.level().words.len() <= 1 && self.passes(')') {
            // `stop() {`
            let words = std::mem::take(&mut self.level().words);
            self.script.functions.extend(words.first().and_then(Word::text));
        } else if self.passes('(') {
            // `((count += 1))` runs nothing: its word gets this prefix.
            SUM.chars().for_each(|letter| self.letter(letter));
            self.open(Nesting::Sum(2));
        } else {
            self.end_command(false);
            self.level().groups += 1;
        }
    }

    fn end_bracket(&mut self) {
        let level = self.level();
        if level.list {
            level.list = false;
        } else if level.groups > 0 {
            level.groups -= 1;
            self.end_command(false);
        } else if level.within == Nesting::Brackets {
            self.close();
        } else {
            // `start | restart)`: a `case` pattern.
            level.words.clear();
            level.word = None;
            let pipeline = level.pipeline;
            while self.script.commands.last().is_some_and(|last| last.pipeline == pipeline) {
                self.script.commands.pop();
            }
        }
    }
}
