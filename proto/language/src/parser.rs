//! Parses an English line back into the templates and values that it was formatted from.
//!
//! Of all possible parses, the one in which the templates' literal text explains most wins. A
//! sentence is translated as a whole or left unchanged, never word by word: messages from DolphinDB
//! or the system must stay searchable.

use std::{cmp::Reverse, collections::HashMap, rc::Rc};

use crate::{
    catalogue::{self, PlaceholderKind, Template, TemplateSegment},
    quotes::{MaskedLine, is_quote},
};

/// A longer line is left untranslated, and so is text beyond a recursion depth of `DEPTH_MAX`.
const LINE_MAX: usize = 4_000;
const DEPTH_MAX: usize = 60;

/// After this many attempts on one line, the rest of it is left untranslated.
const TRIES_MAX: usize = 200_000;

/// A template with less literal text, such as `{done} of {all}`, also matches foreign sentences. It
/// accepts only placeholder values that are plain values, or that match templates themselves.
const WEIGHT_SURE: usize = 12;

/// Punctuation between texts or at the end of one, with its full-width form.
const MARKS: [(char, &str); 4] = [(',', "，"), (';', "；"), (':', "："), ('.', "。")];

/// Text with one of these prefixes is a command, even without backticks.
const PROGRAMS: [&str; 4] = ["grayfin ", "grayfin-agent ", "sudo ", "systemctl "];

/// No space is written next to these marks.
const WIDE_MARKS: &str = "，；：。、？！（）“”";

/// One candidate parse of a part of a line.
#[derive(Debug, Clone, Default)]
struct Parse<'a> {
    translation: String,
    values: Vec<(&'static str, &'a str)>,
    /// Characters that templates explain.
    explained: usize,
    /// Spaces in the text that was left untranslated.
    foreign: usize,
    /// It is a plain value, or made of templates.
    is_understood: bool,
}

impl Parse<'_> {
    fn verbatim(text: &str) -> Self {
        // A list of names is a value too, and so are a date with its time, and a command.
        let spaces =
            collapse_backticks(text).as_bytes().windows(3).filter(|it| is_word_gap(it)).count();
        let foreign = if is_command(text) && !text.contains([',', ';']) { 0 } else { spaces };
        Self {
            translation: text.to_owned(),
            foreign,
            is_understood: foreign == 0,
            ..Self::default()
        }
    }

    const fn score(&self) -> (usize, Reverse<usize>) {
        (self.explained, Reverse(self.foreign))
    }

    fn replace_if_better(&mut self, other: Self) {
        if other.explained > 0 && other.score() > self.score() {
            *self = other;
        }
    }

    fn replace_unless_worse(&mut self, other: Self) {
        if other.explained > 0 && other.score() >= self.score() {
            *self = other;
        }
    }

    /// Concatenates two parses, and adds up their scores.
    fn joined_with(&self, separator: &str, next: &Self) -> Self {
        let mut translation = self.translation.clone();
        let is_column_gap = separator.starts_with("  ") || separator.contains('·');
        if is_column_gap {
            translation.extend([separator, &next.translation]);
        } else {
            append_spaced(&mut translation, separator);
            append_spaced(&mut translation, &next.translation);
        }
        Self {
            translation,
            values: [&self.values[..], &next.values[..]].concat(),
            explained: self.explained + next.explained,
            foreign: self.foreign + next.foreign + usize::from(!self.is_understood),
            is_understood: self.is_understood && next.is_understood,
        }
    }
}

/// Appends text with Chinese spacing: a space between Chinese and Latin characters, and none
/// elsewhere.
fn append_spaced(text: &mut String, addition: &str) {
    let (before, after) = (text.trim_end(), addition.trim_start());
    let (Some(last), Some(first)) = (before.chars().next_back(), after.chars().next()) else {
        return text.push_str(addition);
    };
    if last.is_ascii() && first.is_ascii() {
        return text.push_str(addition);
    }

    let has_wide_mark = WIDE_MARKS.contains(last) || WIDE_MARKS.contains(first);
    let space = if last.is_ascii() != first.is_ascii() && !has_wide_mark { " " } else { "" };
    // A template may already end with the separator's punctuation.
    let after =
        after.strip_prefix(['。', '：']).filter(|_| "。？！：".contains(last)).unwrap_or(after);
    *text = format!("{before}{space}{after}");
}

/// Replaces each part in backticks with a single backtick.
fn collapse_backticks(text: &str) -> String {
    text.split('`').step_by(2).collect::<Vec<_>>().join("`")
}

/// Whether three bytes are a space between two words.
fn is_word_gap(bytes: &[u8]) -> bool {
    !matches!(bytes, [b',', b' ', _] | [b'0'..=b'9', b' ', b'0'..=b'9' | b'+' | b'-'])
        && bytes.get(1) == Some(&b' ')
}

fn is_command(text: &str) -> bool {
    PROGRAMS.iter().any(|program| text.starts_with(program))
}

fn full_width(mark: char) -> Option<&'static str> {
    MARKS.iter().find(|(narrow, _)| *narrow == mark).map(|(_, wide)| *wide)
}

/// Strips the prefix `literal`, ignoring the case of its first character: a sentence may have been
/// capitalized.
fn strip_literal<'a>(text: &'a str, literal: &str) -> Option<&'a str> {
    let (head, rest) = text.split_at_checked(literal.len())?;
    let is_same = head.eq_ignore_ascii_case(literal) && head.get(1..) == literal.get(1..);
    is_same.then_some(rest)
}

/// A text, the punctuation after it in Chinese, and the rest.
type Conjunction<'a> = (&'a str, &'a str, &'a str);

/// What a text may consist of.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Unit {
    Sentence,
    /// One sentence or several.
    Sequence,
}

/// Matches an English line against the catalogue's templates, to translate it.
struct LineParser<'a> {
    templates: Vec<&'static Template>,
    cache: HashMap<(&'a str, Unit), Rc<Parse<'a>>>,
    tries: usize,
    depth: usize,
}

impl<'a> LineParser<'a> {
    fn parse_line(line: &'a str) -> Rc<Parse<'a>> {
        let templates =
            if line.len() > LINE_MAX { Vec::new() } else { catalogue::candidate_templates(line) };
        Self { templates, cache: HashMap::new(), tries: 0, depth: 0 }
            .parse_part(line, Unit::Sequence)
    }

    /// Returns the best parse of `text`, and caches it.
    fn parse_part(&mut self, text: &'a str, unit: Unit) -> Rc<Parse<'a>> {
        let text = text.trim_matches(' ');
        if let Some(cached) = self.cache.get(&(text, unit)) {
            return Rc::clone(cached);
        }

        let mut best = Parse::verbatim(text);
        if !self.templates.is_empty() && self.tries < TRIES_MAX && self.depth < DEPTH_MAX {
            self.depth += 1;
            match unit {
                Unit::Sequence => self.parse_sequence(text, &mut best),
                Unit::Sentence => self.parse_sentence(text, &mut best),
            }
            self.depth -= 1;
        }

        let best = Rc::new(best);
        self.cache.insert((text, unit), Rc::clone(&best));
        best
    }

    /// Parses sentences that punctuation or spaces separate, and keeps the best result in `best`.
    /// A parse's `explained` counts the characters that templates match. Its `foreign` measures the
    /// prose that stays untranslated.
    fn parse_sequence(&mut self, text: &'a str, best: &mut Parse<'a>) {
        if let Some(parse) = self.parse_with_outer_mark(text) {
            return best.replace_if_better(parse);
        }

        best.replace_if_better((*self.parse_part(text, Unit::Sentence)).clone());
        if best.foreign == 0 && best.explained == 0 {
            // Translate a list only if each item is quoted or translatable, as in
            // `controller, data`. Otherwise it is a list of names, such as `db1, backup`.
            let mut parts = text.split(", ");
            if !parts
                .all(|part| is_quote(part) || self.parse_part(part, Unit::Sentence).explained > 0)
            {
                return;
            }
        }

        let mut splits = self.find_separators(text);
        // Never split inside the subject in front of a colon.
        let subject_end = splits
            .iter()
            .position(|&(before, separator, _)| separator == "：" && is_subject(before, separator));
        splits.drain(..subject_end.unwrap_or(0));
        for split in splits.into_iter().rev() {
            self.tries += 1 + text.len() / 50;
            if self.tries >= TRIES_MAX {
                return;
            }
            self.parse_split(split, best);
        }
    }

    /// Splits off a leading or trailing punctuation mark, and parses the remainder. `None` if the
    /// text has no such mark.
    fn parse_with_outer_mark(&mut self, text: &'a str) -> Option<Parse<'a>> {
        let empty = Parse::verbatim("");
        let mut after_first = text.chars();
        if let Some(mark) = after_first.next().and_then(full_width)
            && after_first.as_str().starts_with(' ')
        {
            return Some(
                empty.joined_with(mark, &self.parse_part(after_first.as_str(), Unit::Sequence)),
            );
        }
        let mut before_last = text.chars();
        let mark = before_last.next_back().and_then(full_width)?;
        Some(self.parse_part(before_last.as_str(), Unit::Sequence).joined_with(mark, &empty))
    }

    /// Parses both sides of a separator, and keeps the joined result in `best` if it wins.
    fn parse_split(&mut self, (before, separator, after): Conjunction<'a>, best: &mut Parse<'a>) {
        let first = if is_subject(before, separator) {
            Rc::new(Parse::verbatim(before))
        } else {
            self.parse_part(before, Unit::Sentence)
        };
        if separator == " " && first.foreign > 0 {
            return;
        }

        let mut rest = self.parse_part(after, Unit::Sequence);
        // A short match after untranslated prose is probably a coincidence: ignore it.
        if first.foreign > 0 && rest.explained < WEIGHT_SURE && separator != "；" {
            rest = Rc::new(Parse { foreign: after.len(), ..Parse::verbatim(after.trim_start()) });
        }
        // With only a space between them, each part must match on its own.
        let is_rest_a_sentence = rest.is_understood && rest.explained > 0 && after.contains(' ');
        if separator == " " && !is_rest_a_sentence && rest.explained < WEIGHT_SURE {
            return;
        }

        // In a tie, two sentences beat one whose last placeholder swallows the second. After
        // a comma, the second must begin like a template: it could be the rest of a list.
        let starts_second_sentence = rest.explained > 0
            && separator != " "
            && (separator != "，" || self.is_template_start(after));
        let joined = first.joined_with(separator, &rest);
        if starts_second_sentence && first.explained > 0 {
            best.replace_unless_worse(joined);
        } else {
            best.replace_if_better(joined);
        }
    }

    /// Finds where one text may end and the next begin: not in backticks or parentheses.
    fn find_separators(&self, text: &'a str) -> Vec<Conjunction<'a>> {
        let mut splits = Vec::new();
        let mut depth = 0_usize;
        let mut is_quoted = false;
        for (offset, ch) in text.char_indices() {
            let (before, rest) = text.split_at(offset);
            let after = rest.get(ch.len_utf8()..).unwrap_or_default();
            if ch == '`' {
                is_quoted = !is_quoted;
                continue;
            }
            if is_quoted {
                continue;
            }

            let may_split = depth == 0 && !before.is_empty() && !before.ends_with(' ');
            let precedes_single_space = after.starts_with(' ') && !after.starts_with("  ");
            if ch == '(' {
                depth += 1;
            } else if ch == ')' {
                depth = depth.saturating_sub(1);
            } else if may_split {
                if ch == ' ' && after.starts_with([' ', '·']) {
                    let after = rest.trim_start_matches([' ', '·']);
                    let (column_gap, _) = rest.split_at(rest.len() - after.len());
                    splits.push((before, column_gap, after));
                } else if ch == ' ' && self.is_separating_space(before, after) {
                    splits.push((before, " ", after));
                } else if precedes_single_space && let Some(mark) = full_width(ch) {
                    splits.push((before, mark, after));
                }
            }
        }
        splits
    }

    /// Whether a text begins with the first words of a template.
    fn is_template_start(&self, text: &str) -> bool {
        let text = text.trim_start();
        self.templates.iter().any(|template| match template.english.first() {
            Some(TemplateSegment::Literal(literal)) => {
                literal.contains(' ') && strip_literal(text, literal).is_some()
            }
            Some(TemplateSegment::Placeholder(..)) | None => false,
        })
    }

    /// Whether a space alone may separate two texts: after a time, a code or a parenthesis, or
    /// before a template.
    fn is_separating_space(&self, before: &str, after: &str) -> bool {
        let is_value = |last: char| last.is_ascii_digit() || matches!(last, '?' | ')' | '`');
        !before.ends_with(MARKS.map(|(mark, _)| mark))
            && !PROGRAMS.iter().any(|it| is_command(before) || it.trim_end() == before)
            && (before.ends_with(is_value) || self.is_template_start(after))
    }

    /// Parses one template, optionally followed by a remark in parentheses.
    fn parse_sentence(&mut self, text: &'a str, best: &mut Parse<'a>) {
        for template in self.templates.clone().into_iter().filter(|_| !is_command(text)) {
            self.match_segments(template, &template.english, text, &mut Vec::new(), best);
        }

        let Some(unclosed) = text.strip_suffix(')') else { return };
        for (offset, _) in unclosed.match_indices('(') {
            let (before, inside) = unclosed.split_at(offset);
            let inside = inside.get(1..).unwrap_or_default();
            let is_balanced = inside.matches('(').count() == inside.matches(')').count();
            if is_balanced && (before.is_empty() || before.ends_with(' ')) {
                let joined = self
                    .parse_part(before, Unit::Sentence)
                    .joined_with("（", &self.parse_part(inside, Unit::Sequence));
                best.replace_unless_worse(Parse {
                    translation: format!("{}）", joined.translation),
                    ..joined
                });
            }
        }
    }

    /// Tries every match of a text against the remaining segments of a template. `captures` holds
    /// the placeholder values so far.
    fn match_segments(
        &mut self,
        template: &'static Template,
        segments: &'static [TemplateSegment],
        text: &'a str,
        captures: &mut Vec<(PlaceholderKind, &'static str, &'a str)>,
        best: &mut Parse<'a>,
    ) {
        if self.tries >= TRIES_MAX {
            return;
        }

        match segments {
            [] if text.is_empty() => {
                best.replace_if_better(self.fill_template(template, captures).unwrap_or_default());
            }
            [] => {}
            [TemplateSegment::Literal(literal), remaining @ ..] => {
                if let Some(rest) = strip_literal(text, literal) {
                    self.match_segments(template, remaining, rest, captures, best);
                }
            }
            [TemplateSegment::Placeholder(kind, name), remaining @ ..] => {
                let mut matched_segments = template.english.iter().rev().skip(segments.len());
                // Nested text that comes first in both languages stays in place, whatever it
                // captures.
                let stays_first = *kind == PlaceholderKind::Nested
                    && captures.is_empty()
                    && leads_translation(template, name);
                let must_not_span_sentences = !matched_segments.any(has_letters) && !stays_first;

                self.tries += 1 + text.len() / 50;
                for (value, rest) in self.value_splits(text, remaining.first()) {
                    // A repeated placeholder needs the same value each time, unless it is grammar.
                    let has_conflict = *kind != PlaceholderKind::Grammar
                        && captures.iter().any(|&(_, other_name, other_value)| {
                            other_name == name && other_value != value
                        });
                    let swallows_earlier_text = || must_not_span_sentences && has_separator(value);
                    if is_valid_value(*kind, value) && !swallows_earlier_text() && !has_conflict {
                        captures.push((*kind, name, value));
                        self.match_segments(template, remaining, rest, captures, best);
                        captures.pop();
                    }
                }
            }
        }
    }

    /// Finds where a placeholder value may end, given the next segment of its template.
    fn value_splits(
        &self,
        text: &'a str,
        next: Option<&TemplateSegment>,
    ) -> Vec<(&'a str, &'a str)> {
        let offsets = text.char_indices().map(|(at, _)| at).chain([text.len()]);
        let splits = offsets.map(|at| text.split_at(at));
        match next {
            None => vec![(text, "")],
            Some(TemplateSegment::Literal(literal)) => {
                splits.filter(|(_, rest)| rest.starts_with(literal.as_str())).collect()
            }
            // Try the longest value first: of two adjacent placeholders, the second may be empty.
            Some(TemplateSegment::Placeholder(..)) => {
                splits.rev().filter(|(value, rest)| self.is_value_boundary(value, rest)).collect()
            }
        }
    }

    /// Whether `value` may end here, where the next placeholder begins with `rest`. Between two
    /// placeholders there is punctuation, or a space that is not in the middle of prose.
    fn is_value_boundary(&self, value: &str, rest: &str) -> bool {
        if value.is_empty() || rest.is_empty() {
            return true;
        }
        let punctuation_follows =
            rest.starts_with(MARKS.map(|(mark, _)| mark)) && rest.get(1..2) == Some(" ");
        if punctuation_follows || value.ends_with(": ") {
            return true;
        }
        let is_at_space = rest.starts_with(' ') || value.ends_with(' ');
        if !is_at_space {
            return false;
        }
        let is_single_word = !value.trim().contains(' ');
        is_single_word || rest.starts_with(" (") || self.is_template_start(rest)
    }

    /// Fills the values into the Chinese template, unless they are implausible for it.
    fn fill_template(
        &mut self,
        template: &'static Template,
        captures: &[(PlaceholderKind, &'static str, &'a str)],
    ) -> Option<Parse<'a>> {
        let mut parse =
            Parse { explained: template.weight, is_understood: true, ..Parse::default() };
        // A plural `s` counts as the template's own text.
        parse.explained += captures
            .iter()
            .filter(|(kind, _, value)| *kind == PlaceholderKind::Grammar && *value == "s")
            .count();

        let mut translations = HashMap::new();
        for (kind, name, value) in
            captures.iter().copied().filter(|(kind, ..)| *kind != PlaceholderKind::Grammar)
        {
            // An amount such as `3 hosts` cannot be a name, so it is translated as nested text.
            let is_amount = value
                .split_once(' ')
                .is_some_and(|(first_word, _)| is_valid_value(PlaceholderKind::Number, first_word));
            if is_fraction(template) && !value.starts_with(|it: char| it.is_ascii_digit()) {
                return None;
            }

            let kind = if is_amount { PlaceholderKind::Nested } else { kind };
            let value_parse = if kind == PlaceholderKind::Nested {
                self.parse_part(value, Unit::Sequence)
            } else {
                Rc::new(Parse::verbatim(value))
            };
            // A short template also matches unrelated sentences. It accepts unknown prose as a
            // value only after a colon or in quotes.
            if !value_parse.is_understood
                && template.weight < WEIGHT_SURE
                && !is_delimited(template, name)
            {
                return None;
            }

            parse.explained += value_parse.explained;
            parse.foreign += value_parse.foreign;
            if !value.is_empty() {
                parse.values.push((name, value.trim_matches(' ')));
            }
            parse.values.extend(&value_parse.values);
            let text = if value_parse.explained == 0 { value } else { &value_parse.translation };
            translations.insert(name, (kind, text.to_owned()));
        }

        parse.translation = join_chinese_segments(template, &translations)?;
        Some(parse)
    }
}

/// Writes the Chinese template with the translated value of each placeholder. `None` if a
/// placeholder has no value.
fn join_chinese_segments(
    template: &Template,
    translations: &HashMap<&str, (PlaceholderKind, String)>,
) -> Option<String> {
    let mut joined = String::new();
    let mut follows_nested = false;
    for segment in &template.chinese {
        let (is_nested, text) = match segment {
            TemplateSegment::Literal(literal) => (false, literal),
            TemplateSegment::Placeholder(_, name) => {
                let (kind, translation) = translations.get(name.as_str())?;
                (*kind == PlaceholderKind::Nested, translation)
            }
        };
        if is_nested || follows_nested {
            append_spaced(&mut joined, text);
        } else {
            joined.push_str(text);
        }
        follows_nested = is_nested;
    }
    Some(joined)
}

/// Whether the text in front of a colon or a space is a subject, which may be any name.
fn is_subject(text: &str, separator: &str) -> bool {
    matches!(separator, "：" | " ") && Parse::verbatim(text).is_understood
}

fn has_letters(segment: &TemplateSegment) -> bool {
    matches!(segment, TemplateSegment::Literal(text) if text.contains(char::is_alphabetic))
}

/// Whether the Chinese template begins with the placeholder `name`.
fn leads_translation(template: &Template, name: &str) -> bool {
    matches!(template.chinese.first(), Some(TemplateSegment::Placeholder(_, it)) if it == name)
}

/// `{done} of {all}` is for amounts. Any sentence may have that word.
fn is_fraction(template: &Template) -> bool {
    matches!(template.english.as_slice(), [_, TemplateSegment::Literal(word), _] if word == " of ")
}

/// Whether a placeholder follows a colon or is in quotes, where any value is allowed.
fn is_delimited(template: &Template, name: &str) -> bool {
    template.english.windows(2).any(|pair| match pair {
        [TemplateSegment::Literal(before), TemplateSegment::Placeholder(_, placeholder)] => {
            placeholder == name && (before.ends_with(": ") || before.ends_with(['`', '"']))
        }
        _ => false,
    })
}

/// A placeholder with no word before it must not capture the preceding text: `86  canary: 0 lost`.
fn has_separator(value: &str) -> bool {
    let outside = collapse_backticks(value) + " ";
    let is_list = || {
        let ends_with_count =
            value.rsplit_once(' ').is_some_and(|it| is_valid_value(PlaceholderKind::Number, it.1));
        Parse::verbatim(value).is_understood && !ends_with_count
    };
    [": ", "; ", ". ", "  "].iter().any(|separator| outside.trim_start().contains(separator))
        || outside.contains(", ") && !is_list()
}

fn is_valid_value(kind: PlaceholderKind, value: &str) -> bool {
    let track_depth = |depth: usize, letter| match letter {
        '(' => Some(depth + 1),
        ')' => depth.checked_sub(1),
        _ => Some(depth),
    };

    match kind {
        // The value must not close a quote or parenthesis that was opened before it.
        PlaceholderKind::Verbatim | PlaceholderKind::Nested => {
            value.matches('`').count().is_multiple_of(2)
                && value.chars().try_fold(0, track_depth).is_some()
        }
        PlaceholderKind::Number => {
            value.ends_with(|it: char| it.is_ascii_digit())
                && value.matches('.').count() <= 1
                && value.chars().all(|it| it.is_ascii_digit() || matches!(it, ',' | '.'))
        }
        PlaceholderKind::Grammar => value.chars().all(|it| it.is_ascii_alphabetic()),
    }
}

/// Translates a line into Chinese.
pub(crate) fn translate_line(line: &str) -> String {
    let text = line.trim_start_matches(' ');
    let Some(masked) = MaskedLine::from_line(text) else { return line.to_owned() };
    let parse = LineParser::parse_line(&masked.line);
    if parse.explained == 0 {
        return line.to_owned();
    }

    let (indent, _) = line.split_at(line.len() - text.len());
    let (_, trailing) = text.split_at(masked.line.trim_end_matches(' ').len());
    let is_closed = parse.translation.ends_with(|last| WIDE_MARKS.contains(last));
    let trailing = if is_closed { "" } else { trailing };
    masked.unmask(format!("{indent}{}{trailing}", parse.translation.trim()))
}

/// Returns the placeholder values of a line, in order.
pub(crate) fn extract_values(line: &str) -> Vec<(&'static str, &str)> {
    let Some(MaskedLine { line: masked, .. }) = MaskedLine::from_line(line) else {
        return Vec::new();
    };
    let unmask = |(name, value): &(&'static str, &str)| {
        let offset = masked.find(value)?;
        Some((*name, line.get(offset..offset + value.len())?))
    };
    LineParser::parse_line(&masked).values.iter().filter_map(unmask).collect()
}
