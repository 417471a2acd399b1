//! Turns Grayfin's sentences into markup. What others have written stays as it was typed.

use grayfin_language::{find_quote, translate};
use maud::{Html, Output, ToHtml, html, html_lazy};

/// A text to render in the reader's language. Backticks mark names and commands, except in `«…»`.
pub(super) struct LocalizedText<'a>(pub(super) &'a str);

impl ToHtml for LocalizedText<'_> {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html_lazy! {
            @for span in split_spans(&translate(self.0)) {
                @match span {
                    TextSpan::Plain(text) => (text),
                    TextSpan::Quote(quote) => (unescape_quote(quote)),
                    TextSpan::Code(text) => (code(text)),
                }
            }
        });
    }
}

/// Browsers would break a line at any hyphen, even between `--` and an option's name.
pub(super) fn code(text: &str) -> Html {
    html! {
        code {
            @for (index, word) in text.split(' ').enumerate() {
                @if index > 0 { " " }
                @if word.contains('-') && word != text { span { (word) } } @else { (word) }
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum TextSpan<'a> {
    Plain(&'a str),
    /// With its marks.
    Quote(&'a str),
    /// Without its backticks.
    Code(&'a str),
}

fn split_spans(mut text: &str) -> Vec<TextSpan<'_>> {
    let mut spans = Vec::new();
    while let Some(start) = text.find(['`', '«']) {
        let (plain, rest) = text.split_at(start);
        spans.push(TextSpan::Plain(plain));

        let (span, after) = match rest.strip_prefix('`') {
            Some(inner) => match split_code(inner) {
                Some((code, after)) => (TextSpan::Code(code), after),
                None => (TextSpan::Plain("`"), inner),
            },
            None => {
                let (quote, after) =
                    rest.split_at(find_quote(rest).map_or(rest.len(), |it| it.end));
                (TextSpan::Quote(quote), after)
            }
        };
        spans.push(span);
        text = after;
    }
    spans.push(TextSpan::Plain(text));
    spans
}

/// Splits a text at the backtick that ends its code. A printed command repeats what an operator
/// has typed in a shell's quotes, and a backtick in there ends nothing.
fn split_code(text: &str) -> Option<(&str, &str)> {
    let is_command = text.starts_with("grayfin");
    let mut is_quoted = false;
    let mut letters = text.char_indices();
    while let Some((index, letter)) = letters.next() {
        match letter {
            '\'' if is_command => is_quoted = !is_quoted,
            '\\' if is_command && !is_quoted => drop(letters.next()),
            '`' if !is_quoted => return Some((text.get(..index)?, text.get(index + 1..)?)),
            _ => {}
        }
    }
    None
}

/// A quote has its inner `»` doubled.
fn unescape_quote(quote: &str) -> String {
    quote.replace("»»", "»")
}

#[cfg(test)]
mod tests {
    use grayfin_types::text::{quoted, shell_quote};

    use super::*;

    fn render(text: &str) -> String {
        html! { (LocalizedText(text)) }.into_string()
    }

    #[test]
    fn only_our_own_backticks_are_markup() {
        for typed in ["`IBM`MSFT`AAPL", "a » `b»", "«`"] {
            let text = format!("`db1`: {}, `db2`", quoted(typed));
            assert_eq!(render(&text), format!("<code>db1</code>: «{typed}», <code>db2</code>"));
        }
        assert_eq!(render("`db1`: «cut `a`…"), "<code>db1</code>: «cut `a`…");
        assert_eq!(render("sym = `IBM"), "sym = `IBM");
    }

    #[test]
    fn a_command_keeps_its_arguments_and_breaks_only_between_words() {
        let ticket = shell_quote("it's `7`");
        let markup = render(&format!("`grayfin plan --change {ticket}` or `x`"));
        let command = html! { code { "grayfin plan " span { "--change" } " " (ticket) } };
        assert_eq!(markup, command.into_string() + " or <code>x</code>");
    }
}
