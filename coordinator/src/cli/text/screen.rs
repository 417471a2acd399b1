//! A block of lines that is drawn over again on a terminal.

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
}

impl Screen {
    /// Returns how large the terminal is, or a usual size where it does not say.
    pub(crate) fn size() -> TerminalSize {
        rustix::termios::tcgetwinsize(std::io::stdout())
            .ok()
            .filter(|size| size.ws_row > 1 && size.ws_col > 1)
            .map_or(TerminalSize { rows: 24, columns: 80 }, |size| TerminalSize {
                rows: usize::from(size.ws_row),
                columns: usize::from(size.ws_col),
            })
    }

    /// Returns what to write so that `text` stands where the block before stood. What would wrap is cut, or counting
    /// lines fails.
    pub(crate) fn frame(&mut self, text: &Text, size: TerminalSize, colour: bool) -> String {
        self.draw(text, size, size.columns.saturating_sub(1), colour)
    }

    /// Returns the same for the text that stays there: nothing is cut.
    pub(crate) fn last(&mut self, text: &Text, size: TerminalSize, colour: bool) -> String {
        self.draw(text, size, usize::MAX, colour)
    }

    fn draw(&mut self, text: &Text, size: TerminalSize, columns: usize, colour: bool) -> String {
        let mut out = String::new();
        if self.columns > size.columns {
            // The terminal became narrower, and nobody knows how many lines it has made of the block: all that it
            // shows moves up and out.
            let lines = "\n".repeat(size.rows);
            out.push_str(&format!("\x1b[{}B{lines}\x1b[H", size.rows));
        } else if self.lines > 0 {
            // Up to the block's first line, which may have scrolled out of a terminal that became smaller.
            out.push_str(&format!("\x1b[{}A", self.lines.min(size.rows.saturating_sub(1))));
        }
        out.push('\r');
        self.lines = 0;
        self.columns = text.width().min(columns);
        for line in text.cut(columns, colour) {
            out.push_str("\x1b[2K");
            out.push_str(&line);
            out.push('\n');
            self.lines += 1;
        }
        // What the block before had below.
        out.push_str("\x1b[0J");
        out
    }
}
