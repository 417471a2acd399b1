//! Renders a page of the manual on a terminal. Supports only the subset of Markdown that `docs`
//! uses.

use crate::cli::text::{TableRow, Text, Tone};

pub(super) fn render_page(markdown: &str, width: usize) -> Text {
    let mut page = MarkdownRenderer { out: Text::default(), width, block: MarkdownBlock::None };
    let mut is_fenced = false;
    for line in markdown.lines() {
        if line.trim_start().starts_with("```") {
            page.flush_block();
            is_fenced = !is_fenced;
        } else if is_fenced {
            page.out.line(Tone::Plain, format!("    {line}"));
        } else {
            page.push_line(line);
        }
    }
    page.flush_block();
    page.out
}

/// The kind of Markdown block that is being rendered.
enum MarkdownBlock {
    None,
    /// A paragraph or an item of a list: its label and its text.
    Paragraph(String, String),
    Rows(Vec<TableRow>),
    Code,
}

/// Renders a page of the manual for the terminal.
struct MarkdownRenderer {
    out: Text,
    width: usize,
    block: MarkdownBlock,
}

impl MarkdownRenderer {
    fn push_line(&mut self, line: &str) {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if text.is_empty() {
            self.flush_block();
            self.out.blank_line();
        } else if let Some(title) = text.strip_prefix('#') {
            self.flush_block();
            self.out.paragraph(
                Tone::Title,
                "",
                &strip_markup(title.trim_start_matches('#')),
                self.width,
            );
        } else if let Some(cells) = text.strip_prefix('|') {
            self.push_row(cells.trim_end().trim_end_matches('|'));
        } else if indent >= 4 && matches!(self.block, MarkdownBlock::None | MarkdownBlock::Code) {
            self.block = MarkdownBlock::Code;
            self.out.line(Tone::Plain, line);
        } else if let Some((label, text)) = split_list_item(text) {
            self.flush_block();
            let label = format!("{:indent$}{label}", "");
            self.block = MarkdownBlock::Paragraph(label, text.to_owned());
        } else if let MarkdownBlock::Paragraph(_, paragraph) = &mut self.block {
            paragraph.push(' ');
            paragraph.push_str(text);
        } else {
            self.flush_block();
            self.block = MarkdownBlock::Paragraph(" ".repeat(indent), text.to_owned());
        }
    }

    fn push_row(&mut self, line: &str) {
        // The separator between a table's header and body.
        if line.chars().all(|letter| "-|: ".contains(letter)) {
            return;
        }

        let cells: Vec<String> = line.split('|').map(|cell| strip_markup(cell.trim())).collect();
        let is_header = !matches!(self.block, MarkdownBlock::Rows(_));
        let tone = if is_header { Tone::Title } else { Tone::Plain };
        if is_header {
            self.flush_block();
            self.block = MarkdownBlock::Rows(Vec::new());
        }
        if let MarkdownBlock::Rows(rows) = &mut self.block {
            rows.push(TableRow::from_cells(tone, cells));
        }
    }

    /// Renders the pending block.
    fn flush_block(&mut self) {
        match std::mem::replace(&mut self.block, MarkdownBlock::None) {
            MarkdownBlock::None | MarkdownBlock::Code => {}
            MarkdownBlock::Paragraph(label, text) => {
                self.out.paragraph(Tone::Plain, &label, &strip_markup(&text), self.width);
            }
            MarkdownBlock::Rows(rows) => {
                let column_size = |column: usize| -> usize {
                    rows.iter().filter_map(|row| row.cells.get(column)).map(String::len).sum()
                };
                let columns = rows.iter().map(|row| row.cells.len()).max().unwrap_or(0);
                let widest = (0..columns).max_by_key(|column| column_size(*column)).unwrap_or(0);
                self.out.table(&rows, widest, self.width);
            }
        }
    }
}

/// Splits a list item's marker from its text.
fn split_list_item(text: &str) -> Option<(&str, &str)> {
    let end = text.find(' ')? + 1;
    let (mark, rest) = text.split_at_checked(end)?;
    let number = mark.trim_end().strip_suffix('.');
    let is_numbered =
        number.is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
    (mark == "- " || is_numbered).then_some((mark, rest))
}

/// Removes markup that only a browser renders. A link to another page keeps its text, and gets the
/// command that prints it.
fn strip_markup(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text.trim();
    while let Some((before, link)) = rest.split_once('[') {
        out.push_str(before);
        let Some((name, target, after)) = split_link(link) else {
            out.push('[');
            rest = link;
            continue;
        };

        out.push_str(&render_link(name, target));
        rest = after;
    }
    out.push_str(rest);

    strip_emphasis(&out)
}

/// Removes asterisks, except in code.
fn strip_emphasis(text: &str) -> String {
    // The parts with an odd index are between backticks.
    let parts = text.split('`').enumerate();
    let parts: Vec<String> = parts
        .map(|(index, part)| if index % 2 == 0 { part.replace('*', "") } else { part.to_owned() })
        .collect();
    parts.join("`")
}

/// Splits what follows a link's opening bracket into its name, its target, and the text after it.
fn split_link(link: &str) -> Option<(&str, &str, &str)> {
    let (name, rest) = link.split_once("](")?;
    let (target, after) = rest.split_once(')')?;
    Some((name, target, after))
}

/// Renders the link `[name](target)` for a terminal.
fn render_link(name: &str, target: &str) -> String {
    if target.starts_with("http") {
        return format!("{name} ({target})");
    }
    let file = target.rsplit('/').next().unwrap_or(target);
    let Some((page, _)) = file.split_once(".md") else { return name.to_owned() };

    let is_error_page = page.starts_with("GF");
    let suffix = if is_error_page { "" } else { ".md" };
    let command = format!("`grayfin help {page}{suffix}`");
    // The command replaces a file name or an error code. Other text is part of the sentence.
    let is_file_name = name.strip_suffix(".md") == Some(page) || (name == page && is_error_page);
    if is_file_name { command } else { format!("{name} ({command})") }
}
