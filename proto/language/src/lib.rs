//! Translates Grayfin's messages into the reader's language.
//!
//! Everything that is decided, stored, logged or sent is in English. Only for display,
//! [`translate`] finds the catalogue templates (`zh/*.toml`) that a text was formatted from,
//! extracts the placeholder values by name, and fills them into the other language's templates. So
//! it also works for stored texts. Unknown text is left unchanged.

pub mod catalogue;
mod legacy;
mod parser;
mod quotes;

use std::{borrow::Cow, cell::Cell, collections::BTreeMap, str::FromStr, sync::OnceLock};

use serde::{Deserialize, Serialize};

pub use self::quotes::find_quote;

/// A supported language.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Language {
    /// The language of the source.
    #[default]
    #[serde(rename = "en")]
    English,
    /// Simplified Chinese.
    #[serde(rename = "zh")]
    Chinese,
}

/// The language of the user who started this process.
static OF_PROCESS: OnceLock<Language> = OnceLock::new();

thread_local! {
    /// Overrides the process's language while this thread renders for another user.
    static OF_THREAD: Cell<Option<Language>> = const { Cell::new(None) };
}

impl Language {
    /// The language code, as `--lang` takes it.
    pub const fn code(self) -> &'static str {
        match self {
            Self::English => "en",
            Self::Chinese => "zh",
        }
    }

    /// Translates a text into this language. Line breaks and indentation are preserved.
    pub fn translate(self, text: &str) -> Cow<'_, str> {
        match self {
            Self::English => Cow::Borrowed(text),
            Self::Chinese => {
                text.split('\n').map(parser::translate_line).collect::<Vec<_>>().join("\n").into()
            }
        }
    }

    /// Chooses the language for a command. Unless it is requested, only a terminal gets Chinese:
    /// scripts read English. `locale` is what [`locale`] returns. A GBK or GB18030 terminal
    /// would garble UTF-8, so it gets English.
    pub fn choose(requested: Option<Self>, locale: &str, is_terminal: bool) -> Self {
        let locale = locale.to_ascii_lowercase().replace('-', "");
        let is_chinese = locale.starts_with("zh");
        let is_utf8 = locale.contains(".utf8");
        match requested {
            _ if is_chinese && !is_utf8 && is_terminal => Self::English,
            Some(requested) => requested,
            None if is_chinese && is_terminal => Self::Chinese,
            None => Self::English,
        }
    }

    /// Sets the language of this process. Only the first call has an effect.
    pub fn set_language(self) {
        OF_PROCESS.get_or_init(|| self);
    }

    /// Runs `draw` with this language set for the current thread.
    pub fn with_language<T>(self, draw: impl FnOnce() -> T) -> T {
        /// Restores the thread's previous language on drop.
        struct LanguageGuard(Option<Language>);
        impl Drop for LanguageGuard {
            fn drop(&mut self) {
                OF_THREAD.set(self.0);
            }
        }
        let _guard = LanguageGuard(OF_THREAD.replace(Some(self)));
        draw()
    }

    /// The reader's language: the thread's, or else the process's.
    pub fn current_language() -> Self {
        OF_THREAD.get().or_else(|| OF_PROCESS.get().copied()).unwrap_or_default()
    }
}

impl FromStr for Language {
    type Err = String;

    /// Also takes the name of a locale, such as `zh_CN.UTF-8`.
    fn from_str(text: &str) -> Result<Self, String> {
        let code = text.split(['_', '-', '.']).next().unwrap_or(text);
        let mut languages = [Self::English, Self::Chinese].into_iter();
        languages
            .find(|it| it.code().eq_ignore_ascii_case(code))
            .ok_or_else(|| "Grayfin speaks `en` (English) and `zh` (中文)".to_owned())
    }
}

/// Returns the message locale, resolved as the C library does.
pub fn locale() -> String {
    let values =
        ["LC_ALL", "LC_MESSAGES", "LANG"].into_iter().filter_map(|it| std::env::var(it).ok());
    values.into_iter().find(|value| !value.is_empty()).unwrap_or_default()
}

/// Keeps names from being translated on this thread: a cluster may be called `backup`. Where
/// Grayfin itself uses such a word alone, it stays English too.
pub fn keep_names<'a>(names: impl IntoIterator<Item = &'a str>) {
    if Language::current_language() != Language::English {
        names.into_iter().for_each(catalogue::keep_name);
    }
}

/// Translates a text into the reader's language.
pub fn translate(text: &str) -> Cow<'_, str> {
    Language::current_language().translate(text)
}

/// Returns the placeholder values that the texts were formatted from, by name. For a duplicate name
/// the first value wins.
pub fn placeholder_values<'a>(
    texts: impl IntoIterator<Item = &'a str>,
) -> BTreeMap<&'static str, &'a str> {
    let mut values = BTreeMap::new();
    for (name, value) in texts.into_iter().flat_map(parser::extract_values) {
        values.entry(name).or_insert(value);
    }
    values
}

#[cfg(test)]
mod tests {
    use super::{Language::*, *};

    #[test]
    fn composed_lines_have_no_english_left() {
        for (english, chinese) in [
            (
                "db1: it is not ready yet (also /a/1, /a/2, /a/3 and 5 more)",
                "db1：尚未就绪（还有 /a/1, /a/2, /a/3 及另外 5 个）",
            ),
            (
                "db1, db2: it is not ready yet (other findings: 9)",
                "db1, db2：尚未就绪（另有 9 条其他发现）",
            ),
            ("process 2311 (datanode)", "进程 2311（数据节点）"),
            (
                "1500 rows in 3 objects, only in memory, will be lost unless your scripts save or \
                 reload them: «a»",
                "3 个对象中的 1500 行只存在于内存中，除非你的脚本保存或重新加载它们，否则将会丢失：«a»",
            ),
            (
                "2 subscriptions without both `persistOffset` and the offset -2 will skip \
                 messages: «a»",
                "2 个订阅没有同时设置 `persistOffset` 和偏移量 -2，将会跳过消息：«a»",
            ),
            (
                "no maintenance window is open; the next one that fits opens Sat 2027-01-02 18:00 \
                 (Asia/Shanghai)",
                "当前没有开启的变更窗口；下一个时长足够的窗口于 2027-01-02 \
                 18:00（周六，Asia/Shanghai）开启",
            ),
        ] {
            assert_eq!(Chinese.translate(english), chinese);
        }
    }

    #[test]
    fn only_a_terminal_that_can_show_it_gets_chinese_unasked() {
        for (requested, locale, is_terminal, chosen) in [
            (None, "zh_CN.UTF-8", true, Chinese),
            (None, "zh_CN.utf8", true, Chinese),
            (None, "zh_CN.UTF-8", false, English),
            (None, "zh_CN.GB18030", true, English),
            (None, "zh_CN", true, English),
            (None, "en_US.UTF-8", true, English),
            (Some(English), "zh_CN.UTF-8", true, English),
            (Some(Chinese), "", false, Chinese),
            (Some(Chinese), "C", true, Chinese),
            (Some(Chinese), "zh_CN.GBK", true, English),
        ] {
            assert_eq!(
                Language::choose(requested, locale, is_terminal),
                chosen,
                "{requested:?} {locale}"
            );
        }
    }

    #[test]
    fn names_commands_and_other_peoples_words_stay_as_they_came() {
        for (text, kept) in [
            ("backup: a node is down", "backup："),
            ("db1, backup, done: a node is down", "db1, backup, done："),
            (
                "open `/data/no such: file`: No such file or directory (os error 2)",
                "`/data/no such: file`",
            ),
            (
                "open `/x`: No such file or directory (os error 2)",
                "：No such file or directory (os error 2)",
            ),
            ("09:19:25   86  canary: 0 lost of 4,108 rows read back", "09:19:25   86  写入探测："),
            (
                "`n.log` says: <ERROR> :The fault keeps 2.00.8.12 from starting, state: running",
                "<ERROR> :The fault keeps 2.00.8.12 from starting, state: running",
            ),
            ("upgrading stop, host 2 of 3; then it pauses", " stop"),
        ] {
            let said = Chinese.translate(text);
            assert!(said.contains(kept) && !said.is_ascii(), "{text}: {said}");
        }
        for text in [
            "grayfin-agent join db1:7430",
            "grayfin rollout retry 933f2e6c",
            "Some reason of a newer program, and it has a stop in the middle of it",
            "from hosts",
        ] {
            assert_eq!(Chinese.translate(text), text);
        }
    }

    #[test]
    fn a_quote_stays_whole_whichever_words_of_ours_it_has() {
        for quote in [
            "2026-12-26 15:38:52.116269 <ERROR> :The fault refuse_start_version keeps 2.00.8.12 \
             from starting.",
            "db1: a node is down, 节点 stopped",
        ] {
            for (before, after) in [
                ("node44: this data node has no process; `/log/n.log` says: ", " (GF0207)"),
                ("`node44` has ended after its start; `/log/n.log` says: ", ""),
                ("the upgrade script said: ", "; a node is down"),
            ] {
                let text = format!("{before}{quote}{after}");
                let said = Chinese.translate(&text);
                let (ours, behind) = said.split_once(quote).unwrap_or_else(|| panic!("{said}"));
                assert!(ours.ends_with('：') && !behind.contains(char::is_lowercase), "{said}");
                assert!(
                    placeholder_values([text.as_str()]).values().any(|fact| *fact == quote),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn marked_quotes_stay_whole() {
        for quote in [
            "«backup»",
            "«a node is down; done (up), `it»",
            "«a »» b: a node is down»",
            "«a node is d…",
        ] {
            let said = Chinese.translate(&format!("freeze 2 is in force: {quote}")).into_owned();
            assert!(said.starts_with("封网期") && said.ends_with(quote), "{said}");
        }
        let many = "a node is down: «done», ".repeat(11);
        assert_eq!(Chinese.translate(&many), many);
    }

    #[test]
    fn a_composed_line_is_translated_as_a_whole() {
        let text =
            "  0 lost of 1,509 rows read back in OLAP and TSDB, longest gap 2m 10s (GF0414)\n";
        let said = Chinese.translate(text);
        assert!(
            said.starts_with("  ") && said.ends_with("，最长中断 2 分 10 秒（GF0414）\n"),
            "{said}"
        );
        assert!(!said.contains(char::is_lowercase) && said.contains("1,509"), "{said}");
        for (text, words) in [
            ("upgrading db3, host 2 of 3", "第 2 台，共 3 台"),
            ("this step: 0.1 s, 11m 00s at most", "0.1 秒，最多 11 分 00 秒"),
        ] {
            assert!(Chinese.translate(text).contains(words), "{}", Chinese.translate(text));
        }
        assert_eq!(
            placeholder_values(["2m 10s"]),
            BTreeMap::from([("minutes", "2"), ("seconds", "10")])
        );
    }

    #[test]
    fn only_amounts_become_a_fraction() {
        let exit =
            Chinese.translate("node43: this data node has exited after the upgrade of host43");
        assert_eq!(exit, "node43：host43 升级后，该数据节点退出了");
        assert_eq!(Chinese.translate("2m 10s of 11m 00s"), "2 分 10 秒 / 11 分 00 秒");
    }

    #[test]
    fn translation_terminates_on_a_line_of_any_length() {
        for unit in ["1 of ", "(", "`", "waits, ", "3 hosts ", "节 ", ". ", ".", "a (b) "] {
            for times in [99, 570, 3_900, 100_000] {
                assert!(!Chinese.translate(&unit.repeat(times)).is_empty());
            }
        }
    }
}
