//! The calls of `subscribeTable` in startup scripts. `persistOffset` only stores an offset: a new
//! subscription resumes there if it asks for the offset -2, which no node shows.

const FUNCTION: &str = "subscribeTable";

#[derive(Debug, Clone)]
pub(super) struct SubscribeCalls(Vec<SubscribeCall>);

#[derive(Debug, Clone)]
struct SubscribeCall {
    /// `None` if the script computes it, as for `action`.
    table: Option<String>,
    action: Option<String>,
    resumes: bool,
}

impl SubscribeCalls {
    /// Takes a script without comments.
    pub(super) fn parse(script: &str) -> Self {
        let calls = script.match_indices(FUNCTION).filter_map(|(at, _)| {
            let (before, call) = script.split_at_checked(at)?;
            let rest = call.strip_prefix(FUNCTION)?.trim_start().strip_prefix('(')?;
            (!before.ends_with(is_word_char)).then(|| SubscribeCall::new(&split_arguments(rest)))
        });
        Self(calls.collect())
    }

    /// Whether every call that may make this subscription resumes, and there is one. A call that
    /// spells both names out makes it, so that those which compute a name cannot.
    pub(super) fn resumes(&self, topic: &str) -> bool {
        let mut names = topic.split('/').skip(1);
        let table = names.next().unwrap_or_default();
        let action = names.next().unwrap_or_default();
        let may_match = |call: &&SubscribeCall| {
            call.table.as_ref().is_none_or(|it| it == table)
                && call.action.as_ref().is_none_or(|it| it == action)
        };

        let (spelled, computed): (Vec<_>, Vec<_>) = self
            .0
            .iter()
            .filter(may_match)
            .partition(|it| it.table.is_some() && it.action.is_some());
        let calls = if spelled.is_empty() { computed } else { spelled };
        !calls.is_empty() && calls.iter().all(|it| it.resumes)
    }
}

impl SubscribeCall {
    fn new(arguments: &[&str]) -> Self {
        let argument = |position: usize, name: &str| {
            let mut named = arguments.iter().filter_map(|it| split_keyword(it));
            let by_name = named.find_map(|(keyword, value)| (keyword == name).then_some(value));
            let by_position = arguments.get(position).filter(|it| split_keyword(it).is_none());
            by_name.or_else(|| by_position.copied()).unwrap_or_default()
        };
        Self {
            table: literal(argument(1, "tableName")),
            action: literal(argument(2, "actionName")),
            resumes: matches!(argument(3, "offset"), "-2" | "-2l"),
        }
    }
}

fn is_word_char(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Splits the text after an opening parenthesis into the arguments of its call.
fn split_arguments(text: &str) -> Vec<&str> {
    let mut arguments = Vec::new();
    let mut start = 0;
    let mut depth = 0_usize;
    let mut quote = None;
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match (quote, letter) {
            (Some(_), '\\') => drop(letters.next()),
            (Some(open), _) if open == letter => quote = None,
            (None, '"' | '\'') => quote = Some(letter),
            (None, '(' | '[' | '{') => depth += 1,
            (None, ')' | ']' | '}') if depth > 0 => depth -= 1,
            (None, ',' | ')') if depth == 0 => {
                arguments.extend(text.get(start..at).map(str::trim));
                start = at + 1;
                if letter == ')' {
                    break;
                }
            }
            _ => {}
        }
    }
    arguments
}

/// Splits `keyword=value`.
fn split_keyword(argument: &str) -> Option<(&str, &str)> {
    let (keyword, value) = argument.split_once('=')?;
    let keyword = keyword.trim_end();
    (keyword.chars().all(is_word_char) && !value.starts_with('=')).then(|| (keyword, value.trim()))
}

/// The text of an argument that is one string, or is left out.
fn literal(argument: &str) -> Option<String> {
    let text = ['"', '\'']
        .into_iter()
        .find_map(|quote| argument.strip_prefix(quote)?.strip_suffix(quote))
        .filter(|it| !it.contains(['"', '\'']))
        .or_else(|| argument.strip_prefix('`').filter(|it| it.chars().all(is_word_char)));
    text.or_else(|| argument.is_empty().then_some("")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_offset_of_the_call_that_makes_a_subscription_counts() {
        for (script, resumes) in [
            (r#"subscribeTable(tableName="trades", actionName="save", offset=-2)"#, true),
            ("subscribeTable (\r\n offset = -2, actionName=`save, tableName='trades')", true),
            ("subscribeTable(, `trades, `save, -2, append!{t, 1}, true)", true),
            (r#"subscribeTable(pick(1, ")"), "trades", "save", offset=-2)"#, true),
            (r#"subscribeTable(, "tra" + "des", "sa" + x, -2)"#, true),
            ("subscribeTable(, `trades, `save, -2); subscribeTable(, name, action)", true),
            ("subscribeTable(, `trades, `save, -2); unsubscribeTable(, `trades, `save)", true),
            ("subscribeTable(, `trades, `save, persistOffset=true)", false),
            ("subscribeTable(, `trades, `save, -1, handler, hash=-2)", false),
            ("subscribeTable(, `trades, `save, -20)", false),
            ("subscribeTable(, `trades, `save, offset)", false),
            ("subscribeTable(, `trades, `other, -2); subscribeTable(, `trades, `save)", false),
            ("subscribeTable(, `quotes, `save, -2)", false),
            ("subscribeTable(tableName=`trades, offset=-2)", false),
            ("subscribeTable(, a, b, -2); subscribeTable(, c, d, 0)", false),
            ("subscribeTable(, `trades, `save, -2", false),
            ("", false),
        ] {
            let calls = SubscribeCalls::parse(script);
            assert_eq!(calls.resumes("db1:8902:node1/trades/save"), resumes, "{script}");
        }
    }
}
