//! Renders a page of the manual on a terminal.

use std::mem::take;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::cli::text::{TableRow, Text, Tone};

pub(super) fn render_page(markdown: &str, width: usize) -> Text {
    let mut page = MarkdownRenderer { width, ..MarkdownRenderer::default() };
    for (event, range) in Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter() {
        if let Event::Start(
            Tag::Paragraph | Tag::Heading { .. } | Tag::CodeBlock(_) | Tag::Table(_) | Tag::Item,
        ) = event
        {
            page.flush(Tone::Plain);
            let before = markdown.get(..range.start).unwrap_or_default();
            if before.trim_end_matches(' ').ends_with("\n\n") {
                page.out.blank_line();
            }
        }
        page.push(event);
    }
    page.out
}

#[derive(Default)]
struct MarkdownRenderer {
    out: Text,
    width: usize,
    /// That of the open paragraph, heading, cell or code block.
    text: String,
    /// What goes before it: the marker of an item, or its indentation.
    label: String,
    /// For each open list, the next item's number if it has numbers, and its indentation.
    lists: Vec<(Option<u64>, usize)>,
    /// Where the open link begins in `text`, and its target.
    link: (usize, String),
    cells: Vec<String>,
    rows: Vec<TableRow>,
}

impl MarkdownRenderer {
    fn push(&mut self, event: Event<'_>) {
        if let Event::Start(tag) = event {
            self.open(tag);
        } else if let Event::End(tag) = event {
            self.close(tag);
        } else if let Event::Code(code) = event {
            self.text.extend(["`", &code, "`"]);
        } else if let Event::Text(text) | Event::InlineHtml(text) = event {
            self.text.push_str(&text);
        } else if matches!(event, Event::SoftBreak | Event::HardBreak) {
            self.text.push(' ');
        }
    }

    fn open(&mut self, tag: Tag<'_>) {
        if let Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } = &tag {
            self.link = (self.text.len(), dest_url.to_string());
        } else if let Tag::List(first) = tag {
            self.flush(Tone::Plain);
            self.lists.push((first, self.label.len()));
        } else if let (Tag::Item, Some((number, indent))) = (tag, self.lists.last_mut()) {
            let marker = number.map_or_else(|| "- ".to_owned(), |it| format!("{it}. "));
            self.label = " ".repeat(*indent) + &marker;
            *number = number.map(|it| it + 1);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a terminal shows no other markup")]
    fn close(&mut self, tag: TagEnd) {
        match tag {
            TagEnd::Heading(_) => self.flush(Tone::Title),
            TagEnd::Paragraph | TagEnd::Item => self.flush(Tone::Plain),
            TagEnd::List(_) => {
                self.label = " ".repeat(self.lists.pop().map_or(0, |(_, indent)| indent));
            }
            TagEnd::CodeBlock => {
                for line in take(&mut self.text).lines() {
                    self.out.line(Tone::Plain, format!("    {}{line}", self.label));
                }
            }
            TagEnd::Link | TagEnd::Image => {
                let name = self.text.split_off(self.link.0);
                self.text.push_str(&render_link(&name, &self.link.1));
            }
            TagEnd::TableCell => self.cells.push(take(&mut self.text)),
            TagEnd::TableHead | TagEnd::TableRow => {
                let tone = if tag == TagEnd::TableHead { Tone::Title } else { Tone::Plain };
                self.rows.push(TableRow::from_cells(tone, take(&mut self.cells)));
            }
            TagEnd::Table => self.flush_table(),
            _ => {}
        }
    }

    fn flush_table(&mut self) {
        let rows = take(&mut self.rows);
        let column_size = |column: &usize| -> usize {
            rows.iter().filter_map(|row| row.cells.get(*column)).map(String::len).sum()
        };
        let columns = rows.first().map_or(0, |header| header.cells.len());
        // A long text may go below its row. That of the first column would leave its row nameless.
        let widest = (1..columns).max_by_key(column_size).unwrap_or(0);
        self.out.table(&rows, widest, self.width);
    }

    fn flush(&mut self, tone: Tone) {
        if !self.text.is_empty() {
            self.out.paragraph(tone, &self.label, &take(&mut self.text), self.width);
            self.label = " ".repeat(self.label.len());
        }
    }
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
