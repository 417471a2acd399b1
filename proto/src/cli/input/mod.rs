//! Reads what people type, in options, files and prompts: durations, dates, times, selectors,
//! labels, yes and no.
//!
//! Full-width characters, either letter case, and whatever Grayfin prints give the result of the
//! clean form. What is ambiguous is refused with its cause. Stored state does not come through
//! here: it keeps the strict readers of `grayfin_types`.

mod labels;
mod time;

use grayfin_types::{DdbVersion, text::replace_lookalikes};

pub use self::{
    labels::{fold, parse_label, parse_selector, respell},
    time::{
        Duration, Moment, parse_clock_time, parse_date, parse_day, parse_moment, parse_time_of_day,
    },
};

/// Replaces full-width and other lookalike characters, and trims.
pub fn normalize(text: &str) -> String {
    replace_lookalikes(text).trim().to_owned()
}

/// Also takes `V3.00.5`, and a pasted answer of `version()`. What is no version is left for its
/// parser to refuse.
pub fn normalize_version(text: &str) -> String {
    let text = normalize(text);
    let text = text.trim_matches(['"', '\'']);
    let number = text.strip_prefix(['V', 'v']).filter(|rest| rest.starts_with(char::is_numeric));
    let text = number.unwrap_or(text);

    let has_date = text.split_whitespace().nth(1).is_some_and(|word| word.starts_with("20"));
    let pasted = DdbVersion::from_server_reply(text).ok().filter(|_| has_date);
    pasted.map_or_else(|| text.to_owned(), String::from)
}

/// Asked when an answer is neither yes nor no.
pub const YES_OR_NO: &str = "Please answer yes or no";

/// Reads the answer to a yes/no question; `None` if it is neither.
pub fn parse_yes_no(text: &str) -> Option<bool> {
    match normalize(text).to_lowercase().trim_end_matches(['.', '!']) {
        "y" | "yes" | "是" | "是的" | "好" | "好的" | "对" | "确认" | "确定" => {
            Some(true)
        }
        "n" | "no" | "否" | "不" | "不是" | "不要" | "取消" => Some(false),
        _ => None,
    }
}

/// Asks until the answer is yes or no. `ask` gets the question, and turns an empty answer into its
/// default.
pub fn ask_yes_no<E>(
    question: &str,
    mut ask: impl FnMut(&str) -> Result<String, E>,
) -> Result<bool, E> {
    let mut answer = ask(question)?;
    loop {
        match parse_yes_no(&answer) {
            Some(is_yes) => return Ok(is_yes),
            None => answer = ask(YES_OR_NO)?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_repeated_until_the_answer_is_yes_or_no() {
        for (answers, is_yes) in [
            (&["是"][..], true),
            (&["ＹＥＳ"], true),
            (&["否。"], false),
            (&["ye", "maybe", "N"], false),
        ] {
            let mut left = answers.iter();
            let asked = ask_yes_no("Start?", |_| left.next().map(|it| (*it).to_owned()).ok_or(()));
            assert_eq!((asked, left.len()), (Ok(is_yes), 0), "{answers:?}");
        }
    }
}
