//! Translated, wrapped text with a tone for each line. Colours never carry information that the
//! text lacks.

mod screen;

pub(crate) use self::screen::{Screen, TerminalSize};
use crate::event_text::format_timestamp;
use grayfin_language::translate;
use grayfin_proto::cli::command_line::{align_cells, sanitize_line, wrap};
use jiff::tz::TimeZone;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// The minimum readable width of a text column.
const TEXT_WIDTH_MIN: usize = 20;

/// The indent of a text that does not fit after its label.
const INDENT: usize = 4;

/// Stands for the omitted part of a text.
const OMISSION_MARK: &str = " […]";

/// Headers of columns that hold only names, commands or operators' reasons, which are never
/// translated.
const NAMES: [&str; 11] =
    ["BY", "CHECK", "CLUSTER", "HOST", "ID", "LABELS", "NODE", "WAVE", "WHO", "WHY", "YOU CAN"];

/// The style of a line, by meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Nothing special.
    Plain,
    /// A heading.
    Title,
    /// Success.
    Good,
    /// Waiting.
    Wait,
    /// Failure.
    Bad,
    /// Secondary information.
    Faint,
}

impl Tone {
    const fn ansi_code(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Title => Some("1"),
            Self::Good => Some("32"),
            Self::Wait => Some("33"),
            Self::Bad => Some("31"),
            Self::Faint => Some("2"),
        }
    }
}

/// A row of a table on the terminal.
#[derive(Debug, Clone)]
pub(crate) struct TableRow {
    tone: Tone,
    pub(crate) cells: Vec<String>,
    /// The label and text of a paragraph below the row.
    note: Option<(String, String)>,
}

impl TableRow {
    pub(crate) fn new<const N: usize>(tone: Tone, cells: [&str; N]) -> Self {
        Self::from_cells(tone, cells.map(str::to_owned).to_vec())
    }

    /// Creates a row from any number of cells.
    pub(crate) fn from_cells(tone: Tone, cells: Vec<String>) -> Self {
        Self { tone, cells, note: None }
    }

    /// Adds a labelled, full-width paragraph below the row.
    pub(crate) fn with_note(self, label: &str, text: &str) -> Self {
        Self { note: Some((label.to_owned(), text.to_owned())), ..self }
    }
}

/// Lines of text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Text {
    lines: Vec<(Tone, String)>,
}

/// Returns the width of each column's widest cell. Cells that span columns do not count.
fn column_widths(rows: &[TableRow]) -> Vec<usize> {
    let columns = rows.iter().map(|row| row.cells.len()).max().unwrap_or(0);
    let cell_width = |row: &TableRow, column: usize| {
        let is_spanning = row.cells.len() < columns && column + 1 == row.cells.len();
        if is_spanning { 0 } else { row.cells.get(column).map_or(0, |cell| cell.width()) }
    };
    (0..columns)
        .map(|column| rows.iter().map(|row| cell_width(row, column)).max().unwrap_or(0))
        .collect()
}

impl Text {
    /// Adds a line.
    pub(crate) fn line(&mut self, tone: Tone, text: impl AsRef<str>) {
        self.push(tone, translate(text.as_ref()));
    }

    /// All output passes through here, and is stripped of control characters.
    fn push(&mut self, tone: Tone, text: impl AsRef<str>) {
        self.lines.push((tone, sanitize_line(text.as_ref()).into_owned()));
    }

    /// Adds a blank line, unless the text is empty or already ends with one.
    pub(crate) fn blank_line(&mut self) {
        if self.lines.last().is_some_and(|(_, last)| !last.is_empty()) {
            self.push(Tone::Plain, "");
        }
    }

    /// Adds a label followed by a text, wrapped to `width` columns.
    pub(crate) fn paragraph(&mut self, tone: Tone, label: &str, text: &str, width: usize) {
        self.paragraph_of_names(tone, label, &translate(text), width);
    }

    /// Adds a translated text in at most `lines_max` lines. A longer one keeps its beginning and
    /// its end.
    pub(crate) fn abridged_paragraph(
        &mut self,
        tone: Tone,
        text: &str,
        lines_max: usize,
        width: usize,
    ) {
        let mut lines = wrap(text, width);
        if lines.len() > lines_max {
            lines = wrap(text, width.saturating_sub(OMISSION_MARK.width()));
            let tail = lines.split_off(lines.len().saturating_sub(lines_max / 2));
            lines.truncate(lines_max.div_ceil(2));
            if let Some(last) = lines.last_mut() {
                last.push_str(OMISSION_MARK);
            }
            lines.extend(tail);
        }

        for line in lines {
            self.push(tone, line);
        }
    }

    /// Adds a command to copy. It is neither wrapped nor translated.
    pub(crate) fn command(&mut self, command: &str) {
        self.push(Tone::Plain, format!("  {command}"));
    }

    /// Like `paragraph`, but the text consists of names and is not translated.
    pub(crate) fn paragraph_of_names(&mut self, tone: Tone, label: &str, text: &str, width: usize) {
        let translated = translate(label);
        let has_wide_colon = translated.ends_with('：');
        if translated == label || has_wide_colon && !label.ends_with("  ") {
            return self.push_wrapped(tone, &translated, text, width);
        }

        // Texts that are aligned in English stay aligned in any language.
        let translated = translated.trim_end();
        let pad =
            label.width().saturating_sub(translated.width()).max(usize::from(!has_wide_colon));
        self.push_wrapped(tone, &format!("{translated}{:pad$}", ""), text, width);
    }

    /// Like `paragraph`, but the label is a name and is not translated.
    pub(crate) fn named_paragraph(&mut self, tone: Tone, name: &str, text: &str, width: usize) {
        self.push_wrapped(tone, &format!("{name}: "), &translate(text), width);
    }

    /// Wraps a text after its label. A long text goes below a label that takes more than half of
    /// the width.
    fn push_wrapped(&mut self, tone: Tone, label: &str, text: &str, width: usize) {
        let indent = label.width();
        let is_narrow = indent > width / 2 && indent.saturating_add(text.width()) > width;
        if is_narrow && indent > INDENT {
            self.push(tone, label.trim_end());
            self.push_wrapped(tone, &" ".repeat(INDENT), text, width);
            return;
        }

        for (index, part) in wrap(text, width.saturating_sub(indent)).into_iter().enumerate() {
            let line =
                if index == 0 { format!("{label}{part}") } else { format!("{:indent$}{part}", "") };
            self.push(tone, line.trim_end());
        }
    }

    /// Adds a table whose first row is the header. Column `flex` takes the remaining width. If that
    /// is too narrow, long text goes below its row, and a table of short cells becomes a list.
    /// The last cell of a short row spans the missing columns.
    pub(crate) fn table(&mut self, rows: &[TableRow], flex: usize, width: usize) {
        let rows = &translate_rows(rows);
        let mut widths = column_widths(rows);

        let fixed_width: usize = widths
            .iter()
            .enumerate()
            .filter(|(column, _)| *column != flex)
            .map(|(_, w)| w + 2)
            .sum();
        let natural_width = widths.get(flex).copied().unwrap_or(0);
        let flex_width = width.saturating_sub(fixed_width).min(natural_width);

        // A name is never wrapped.
        let can_wrap = |cell: &String| cell.contains([' ', '，', '：', '；']);
        let is_text = rows.iter().any(|row| row.cells.get(flex).is_some_and(can_wrap));
        let needed_width = if is_text { natural_width.min(TEXT_WIDTH_MIN) } else { natural_width };
        let fits_beside = flex_width >= needed_width;
        let fits_below =
            is_text && natural_width > TEXT_WIDTH_MIN && fixed_width <= width.saturating_add(2);
        if !fits_beside && !fits_below {
            self.push_as_list(rows, width);
            return;
        }

        if let Some(column_width) = widths.get_mut(flex) {
            *column_width = if fits_beside { flex_width } else { 0 };
        }

        for (number, row) in rows.iter().enumerate() {
            let text = row.cells.get(flex).map_or("", String::as_str);
            if fits_beside {
                let mut parts = wrap(text, flex_width).into_iter();
                let first = parts.next().unwrap_or_default();
                self.push(row.tone, format_row(&row.cells, &widths, flex, &first));
                for part in parts {
                    self.push(row.tone, format_row(&[], &widths, flex, &part));
                }
            } else {
                self.push(row.tone, format_row(&row.cells, &widths, flex, ""));
                let is_header = number == 0;
                if !is_header {
                    self.push_below_row(row.tone, text, width);
                }
            }
            self.push_row_note(row, width);
        }
    }

    /// Adds the text of a cell that does not fit into its row, indented and wrapped.
    fn push_below_row(&mut self, tone: Tone, text: &str, width: usize) {
        for part in wrap(text, width.saturating_sub(4)).iter().filter(|part| !part.is_empty()) {
            self.push(tone, format!("    {part}"));
        }
    }

    fn push_row_note(&mut self, row: &TableRow, width: usize) {
        if let Some((label, text)) = &row.note {
            self.paragraph(Tone::Plain, label, text, width);
        }
    }

    /// Adds a table that is too wide as a list: each row's first cell, followed by the others,
    /// wrapped.
    fn push_as_list(&mut self, rows: &[TableRow], width: usize) {
        let name_width =
            |row: &TableRow| row.cells.first().map_or(0, |cell| cell.trim_end().width());
        let longest = rows.iter().map(name_width).max().unwrap_or(0);
        // Longer names have lines of their own.
        let fits_beside = longest <= width / 3;

        for row in rows {
            let Some((name, others)) = row.cells.split_first() else { continue };
            let name = name.trim_end();
            let others = join_cells(others, name.is_empty());
            if fits_beside {
                let pad = longest + 2 - name.width();
                self.push_wrapped(row.tone, &format!("{name}{:pad$}", ""), &others, width);
                self.push_row_note(row, width);
                continue;
            }

            if !name.is_empty() {
                self.push(row.tone, name);
            }
            if !others.is_empty() {
                self.push_wrapped(row.tone, "    ", &others, width);
            }
            self.push_row_note(row, width);
        }
    }

    /// Adds the lines of another text.
    pub(crate) fn append(&mut self, other: Self) {
        self.lines.extend(other.lines);
    }

    /// Returns the number of lines.
    pub(crate) fn height(&self) -> usize {
        self.lines.len()
    }

    /// Returns how many rows it takes in a live view. Only commands are not truncated there: the
    /// terminal wraps them.
    pub(crate) fn terminal_rows(&self, columns: usize) -> usize {
        let rows = |line: &str| if has_command(line) { count_rows(line, columns) } else { 1 };
        self.lines.iter().map(|(_, line)| rows(line)).sum()
    }

    /// Returns how many rows it takes if the terminal wraps every long line.
    pub(crate) fn wrapped_rows(&self, columns: usize) -> usize {
        self.lines.iter().map(|(_, line)| count_rows(line, columns)).sum()
    }

    /// Returns how many columns its longest line takes.
    pub(crate) fn width(&self) -> usize {
        self.lines.iter().map(|(_, line)| line.width()).max().unwrap_or(0)
    }

    /// Keeps only the first lines that fit into a live view of this size.
    pub(crate) fn truncate(&mut self, rows: usize, columns: usize) {
        self.lines.truncate(rows);
        while self.terminal_rows(columns) > rows {
            self.lines.pop();
        }
    }

    /// Returns every line, truncated to `columns` unless it has a command, and optionally coloured.
    pub(crate) fn render_lines(
        &self,
        columns: usize,
        colour: bool,
    ) -> impl Iterator<Item = String> {
        self.lines.iter().map(move |(tone, line)| {
            let line =
                truncate_to_width(line, if has_command(line) { usize::MAX } else { columns });
            match tone.ansi_code().filter(|_| colour && !line.is_empty()) {
                Some(code) => format!("\x1b[{code}m{line}\x1b[0m"),
                None => line,
            }
        })
    }

    /// Renders all lines without truncation.
    pub(crate) fn render(&self, colour: bool) -> String {
        self.render_lines(usize::MAX, colour).map(|line| line + "\n").collect()
    }
}

fn translate_rows(rows: &[TableRow]) -> Vec<TableRow> {
    let header = rows.first().map(|header| header.cells.as_slice()).unwrap_or_default();
    let is_name = |column: usize| header.get(column).is_some_and(|it| NAMES.contains(&it.as_str()));
    let mut rows = rows.to_vec();
    for (number, row) in rows.iter_mut().enumerate() {
        for (_, cell) in row.cells.iter_mut().enumerate().filter(|it| number == 0 || !is_name(it.0))
        {
            *cell = translate(cell).into_owned();
        }
    }
    rows
}

/// Joins cells into one line. An empty cell between others becomes a dash, so that columns are not
/// confused; a row that `continues` the previous one starts at its first non-empty cell.
fn join_cells(cells: &[String], continues: bool) -> String {
    let has_text = |cell: &String| !cell.trim().is_empty();
    let end = cells.iter().rposition(has_text).map_or(0, |last| last + 1);
    let begin = if continues { cells.iter().position(has_text).unwrap_or(0) } else { 0 };
    let visible = cells.get(begin..end).unwrap_or_default().iter();
    let parts: Vec<&str> =
        visible.map(|cell| if has_text(cell) { cell.trim() } else { "-" }).collect();
    parts.join("; ")
}

/// `part` stands in the column `flex`, unless that has no width.
fn format_row(cells: &[String], widths: &[usize], flex: usize, part: &str) -> String {
    let cell =
        |column| if column == flex { part } else { cells.get(column).map_or("", String::as_str) };
    let columns = widths.iter().copied().enumerate().filter(|it| *it != (flex, 0));
    align_cells(columns.map(|(column, width)| (cell(column), width)))
}

/// A truncated command may still run, without its last options.
pub(super) fn has_command(line: &str) -> bool {
    line.contains('`') || line.trim_start().starts_with("grayfin ")
}

/// How many rows a terminal makes of a line. It splits no Chinese character.
fn count_rows(line: &str, columns: usize) -> usize {
    let advance = |(rows, column): (usize, usize), width: usize| {
        if column + width > columns { (rows + 1, width) } else { (rows, column + width) }
    };
    line.chars().filter_map(UnicodeWidthChar::width).fold((1, 0), advance).0
}

/// Truncates a line to a display width; a Chinese character takes two columns.
fn truncate_to_width(line: &str, columns: usize) -> String {
    let mut used_width = 0;
    let fits = |letter: &char| {
        used_width += letter.width().unwrap_or(0);
        used_width <= columns
    };
    line.chars().take_while(fits).collect()
}

/// Formats a wall-clock timestamp in milliseconds as the time of day.
pub(crate) fn format_time(ms: u64, zone: &TimeZone) -> String {
    format_timestamp(ms, zone, "%H:%M:%S").unwrap_or_else(|| "--:--:--".to_owned())
}

/// Formats a wall-clock timestamp in milliseconds as month, day and time.
pub(crate) fn format_day_time(ms: u64, zone: &TimeZone) -> String {
    format_timestamp(ms, zone, "%m-%d %H:%M").unwrap_or_else(|| "-".to_owned())
}

/// Names the zone of a screen's times, where windows in another zone may stand beside them.
pub(crate) fn zone_note(ms: u64, zone: &TimeZone) -> String {
    let zone = format_timestamp(ms, zone, "%:Q").unwrap_or_default();
    format!("times without a zone are in {zone}")
}

/// Formats a wall-clock timestamp in milliseconds as year, month, day and time.
pub(crate) fn format_date_time(ms: u64, zone: &TimeZone) -> String {
    format_timestamp(ms, zone, "%Y-%m-%d %H:%M").unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> [TableRow; 3] {
        [
            TableRow::new(Tone::Title, ["HOST", "STEP", "TIME"]),
            TableRow::new(Tone::Plain, ["db1", "backing up, 1.2 of 3.4 GiB", "2m 10s"]),
            TableRow::new(Tone::Plain, ["db2", "", ""]),
        ]
    }

    #[test]
    fn a_table_breaks_its_widest_column_or_puts_it_below() {
        let drawn = |width| {
            let mut text = Text::default();
            text.table(&rows(), 1, width);
            text.render(false)
        };
        let wide = "\
HOST  STEP                        TIME
db1   backing up, 1.2 of 3.4 GiB  2m 10s
db2
";
        assert_eq!(drawn(80), wide);
        assert_eq!(drawn(40), wide);
        let narrow = "\
HOST  STEP                  TIME
db1   backing up, 1.2 of    2m 10s
      3.4 GiB
db2
";
        assert_eq!(drawn(34), narrow);
        let below = "HOST  TIME\ndb1   2m 10s\n    backing up, 1.2 of 3.4\n    GiB\ndb2\n";
        assert_eq!(drawn(28), below);
    }

    /// Host names with a domain are long, and a terminal cuts or breaks what does not fit.
    #[test]
    fn a_table_that_is_too_wide_becomes_a_list() {
        let drawn = |names: [&str; 2], width| {
            let [first, second] = names;
            let rows = [
                TableRow::new(Tone::Title, ["HOST", "NODE", "ROLE", "VERSION"]),
                TableRow::new(Tone::Plain, [first, "node1", "data node", "2.00.8.10"]),
                TableRow::new(Tone::Plain, ["", "ctl1", "controller", "2.00.8.10"]),
                TableRow::new(Tone::Plain, [second, "", "data node", ""]),
            ];
            let mut text = Text::default();
            text.table(&rows, 3, width);
            text.render(false)
        };
        let short = "\
HOST    NODE; ROLE; VERSION
server  node1; data node;
        2.00.8.10
        ctl1; controller;
        2.00.8.10
db2     -; data node
";
        assert_eq!(drawn(["server", "db2"], 28), short);
        let long = "\
HOST
    NODE; ROLE; VERSION
db1.trade.example
    node1; data node; 2.00.8.10
    ctl1; controller; 2.00.8.10
db2
    -; data node
";
        assert_eq!(drawn(["db1.trade.example", "db2"], 36), long);
    }

    #[test]
    fn a_name_moves_no_cursor_and_makes_no_line_of_its_own() {
        let name = "/data\x1b[1A\x1b[2K\nhost db9  done";
        let mut text = Text::default();
        text.line(Tone::Plain, name);
        text.paragraph(Tone::Plain, "directory: ", name, 80);
        text.table(&[TableRow::new(Tone::Plain, [name, "x"]).with_note(name, name)], 1, 80);
        let drawn = text.render(false);
        assert!(!drawn.contains('\x1b') && drawn.lines().count() == text.height(), "{drawn:?}");
    }

    #[test]
    fn chinese_letters_take_two_columns() {
        let mut text = Text::default();
        text.line(Tone::Bad, "升级ab");
        assert_eq!(text.render_lines(5, false).collect::<Vec<_>>(), ["升级a"]);
        assert_eq!(text.render_lines(3, true).collect::<Vec<_>>(), ["\x1b[31m升\x1b[0m"]);
    }

    #[test]
    fn a_paragraph_hangs_behind_its_label() {
        let mut text = Text::default();
        text.paragraph(Tone::Plain, "  you: ", "start it and check again", 20);
        text.blank_line();
        text.blank_line();
        assert_eq!(text.render(true), "  you: start it and\n       check again\n\n");
        let mut text = Text::default();
        text.paragraph(Tone::Plain, "db1.trade.example: ", "it is not connected", 24);
        assert_eq!(text.render(false), "db1.trade.example:\n    it is not connected\n");
    }

    #[test]
    fn a_note_below_a_table_row_uses_the_full_width() {
        let command = "`grayfin rollout retry 4f1c`";
        let rows = [
            TableRow::new(Tone::Title, ["CHECK", "WHAT WAS SEEN"]),
            TableRow::new(Tone::Bad, ["nodes-up", "node3 is down"]).with_note("  you: ", command),
        ];
        let drawn = |width| {
            let mut text = Text::default();
            text.table(&rows, 1, width);
            text.render(false)
        };
        let below = format!("nodes-up  node3 is down\n  you: {command}\n");
        assert!(drawn(40).ends_with(&below), "{}", drawn(40));
        assert!(drawn(20).contains("\n  you: `grayfin"), "{}", drawn(20));
    }

    fn text(lines: &[&str]) -> Text {
        let mut text = Text::default();
        lines.iter().for_each(|line| text.line(Tone::Plain, *line));
        text
    }

    #[test]
    fn a_block_is_drawn_over_the_one_before() {
        let (mut screen, size) = (Screen::default(), TerminalSize { rows: 10, columns: 10 });
        let first = screen.render_frame(&text(&["a", "b", "c"]), size, false);
        assert_eq!(first, "\r\x1b[2Ka\n\x1b[2Kb\n\x1b[2Kc\n\x1b[0J");
        assert_eq!(screen.render_frame(&text(&["d"]), size, false), "\x1b[3A\r\x1b[2Kd\n\x1b[0J");
        assert!(screen.render_frame(&text(&["e"]), size, false).starts_with("\x1b[1A"));
    }

    #[test]
    fn a_frame_is_truncated_to_the_terminal_size() {
        let (mut screen, size) = (Screen::default(), TerminalSize { rows: 3, columns: 4 });
        let drawn = screen.render_frame(&text(&["äbcdef", "second"]), size, false);
        assert_eq!(drawn, "\r\x1b[2Käbc\n\x1b[2Ksec\n\x1b[0J");
        let drawn = screen.render_final(&text(&["äbcdef"]), size, false);
        assert_eq!(drawn, "\x1b[2A\r\x1b[2Käbcdef\n\x1b[0J");
    }

    #[test]
    fn a_long_command_is_neither_broken_nor_cut_and_the_next_frame_covers_its_rows() {
        let command = "`grayfin rollout start trade --change '变更  单号' --pause-after each`";
        let mut text = Text::default();
        text.paragraph(Tone::Plain, "you: ", &format!("«a ` b» {command} now"), 29);
        let (mut screen, size) = (Screen::default(), TerminalSize { rows: 24, columns: 30 });
        assert!(screen.render_frame(&text, size, false).contains(command));
        assert!(screen.render_frame(&text, size, false).starts_with("\x1b[5A\r\x1b[0J"));
        text.truncate(3, size.columns);
        assert_eq!(text.height(), 1);
    }

    /// Terminals break its lines anew then, or cut them.
    #[test]
    fn a_block_begins_anew_on_a_terminal_that_became_narrower() {
        let (mut screen, wide) = (Screen::default(), TerminalSize { rows: 2, columns: 10 });
        screen.render_frame(&text(&["12345678", "b"]), wide, false);
        let same =
            screen.render_frame(&text(&["12345678"]), TerminalSize { columns: 8, ..wide }, false);
        assert!(same.starts_with("\x1b[1A\r"), "it has room: {same:?}");
        screen.render_frame(&text(&["12345678"]), wide, false);
        let anew = screen.render_frame(&text(&["c"]), TerminalSize { columns: 7, ..wide }, false);
        assert_eq!(anew, "\x1b[2B\n\n\x1b[H\r\x1b[2Kc\n\x1b[0J");
    }
}
