//! A block of lines that is redrawn in place on a terminal.

use super::Text;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TerminalSize {
    pub(crate) rows: usize,
    pub(crate) columns: usize,
}

/// What is on the terminal now.
#[derive(Debug, Default)]
pub(crate) struct Screen {
    pub(super) lines: usize,
    /// Columns of its longest line.
    pub(super) columns: usize,
    /// The width of the terminal, if it has wrapped a line.
    wrapped_at: Option<usize>,
}

impl Screen {
    /// Returns the terminal's size, or 80 by 24 if unknown.
    pub(crate) fn size() -> TerminalSize {
        rustix::termios::tcgetwinsize(std::io::stdout())
            .ok()
            .filter(|size| size.ws_row > 1 && size.ws_col > 1)
            .map_or(TerminalSize { rows: 24, columns: 80 }, |size| TerminalSize {
                rows: usize::from(size.ws_row),
                columns: usize::from(size.ws_col),
            })
    }

    /// Returns the output that replaces the previous block with `text`. Long lines are truncated,
    /// except for commands.
    pub(crate) fn render_frame(&mut self, text: &Text, size: TerminalSize, colour: bool) -> String {
        self.draw(text, size, size.columns.saturating_sub(1), colour)
    }

    /// Renders the final frame, which stays on screen and is not truncated.
    pub(crate) fn render_final(&mut self, text: &Text, size: TerminalSize, colour: bool) -> String {
        self.draw(text, size, usize::MAX, colour)
    }

    fn draw(&mut self, text: &Text, size: TerminalSize, columns: usize, colour: bool) -> String {
        let mut out = String::new();
        let is_rewrapped =
            self.columns > size.columns || self.wrapped_at.is_some_and(|it| it != size.columns);
        if is_rewrapped {
            // The terminal changed its width and rewrapped the block to an unknown number of lines:
            // scroll everything out of view.
            let lines = "\n".repeat(size.rows);
            out.push_str(&format!("\x1b[{}B{lines}\x1b[H", size.rows));
        } else if self.lines > 0 {
            // Up to the block's first line, which may have scrolled out of a terminal that became
            // smaller.
            out.push_str(&format!("\x1b[{}A", self.lines.min(size.rows.saturating_sub(1))));
        }
        out.push('\r');

        self.lines = text.terminal_rows(size.columns);
        self.wrapped_at = (self.lines > text.height()).then_some(size.columns);
        if self.wrapped_at.is_some() {
            // Erasing a line reaches only its first row.
            out.push_str("\x1b[0J");
        }
        self.columns = text.width().min(columns);

        for line in text.render_lines(columns, colour) {
            out.push_str("\x1b[2K");
            out.push_str(&line);
            out.push('\n');
        }
        // Erase the rest of the previous block.
        out.push_str("\x1b[0J");
        out
    }
}
