//! What the headers and cells of a calendar's file say about a day, in English and Chinese.

use grayfin_proto::cli::input::normalize;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::fleet) enum DayKind {
    Trading,
    Closed,
}

impl DayKind {
    /// What a flag says in a column that asks for this kind.
    const fn if_flag(self, flag: bool) -> Self {
        match (self, flag) {
            (Self::Trading, true) | (Self::Closed, false) => Self::Trading,
            (Self::Closed, true) | (Self::Trading, false) => Self::Closed,
        }
    }
}

// Lists of words, separated by `|`. An English word matches a whole word, a Chinese one any part of
// a text.
const TRUE: &str = "1|1.0|true|t|y|yes|是";
const FALSE: &str = "0|0.0|false|f|n|no|否";
const BLANK: &str = "-|--|/|none|null|nan|na|n/a|无";
const TRADING: &str = "trading|trade|tradingday|tradingdate|tradedate|open|isopen|交易|开市|开盘";
const NOT_TRADING: &str = "non trading|nontrading|non trade|no trading|not trading|not open|non \
                           business|非交易|不交易|无交易|不开市";
const CLOSED: &str = "holiday|holidays|holidaydate|isholiday|weekend|weekends|closed|closure|closures|day \
     off|休市|闭市|停市|假日|假期|放假|节日|周末|双休|休息|公休";
/// The market closes early.
const PARTIAL: &str = "half|early|afternoon|night|半日|半天|提前|上午|下午|夜盘";
/// The text is about another day, or denies what follows.
const ELSEWHERE: &str = "before|after|eve|next|prev|previous|last|pre|post|to|until|since|non|not|no|excluding|without|\
    前|后|次|明日|明天|昨|上一|下一|距|非|不含|补班";
const START: &str = "start|startdate|begin|from|first|开始|起|首日";
const END: &str = "end|enddate|to|until|through|last day|last date|结束|止|末日|最后一天";
const DATES: &str = "date|dates|tradedate|tradingdate|holidaydate|日期";
const TRADING_DAYS: &str = "trading days|trading dates|交易日";
const FESTIVAL: &str = "festival|new year|christmas|easter|good friday|thanksgiving|national \
                        day|labour day|labor day|independence day|memorial \
                        day|节|元旦|国庆|清明|端午|中秋|除夕";

/// A text in lower case, with a space around each of its words: `isHoliday` becomes ` is holiday `.
struct Words(String);

impl Words {
    fn new(text: &str) -> Self {
        let mut words = " ".to_owned();
        let mut previous = ' ';
        for letter in normalize(text).chars() {
            let is_boundary = previous.is_lowercase() && letter.is_uppercase()
                || previous.is_ascii() != letter.is_ascii();
            if is_boundary {
                words.push(' ');
            }
            words.extend(if letter.is_alphanumeric() { letter } else { ' ' }.to_lowercase());
            previous = letter;
        }
        Self(words + " ")
    }

    fn has(&self, list: &str) -> bool {
        list.split('|').any(|word| match word.is_ascii() {
            true => self.0.contains(&format!(" {word} ")),
            false => self.0.contains(word),
        })
    }

    fn kind(&self) -> Option<DayKind> {
        if self.has(PARTIAL) {
            Some(DayKind::Trading)
        } else if self.has(NOT_TRADING) {
            Some(DayKind::Closed)
        } else if self.has(ELSEWHERE) {
            None
        } else if self.has(CLOSED) {
            Some(DayKind::Closed)
        } else {
            self.has(TRADING).then_some(DayKind::Trading)
        }
    }

    fn is_festival(&self) -> bool {
        self.has(FESTIVAL) && !self.has(ELSEWHERE)
    }
}

fn is_one_of(list: &str, value: &str) -> bool {
    list.split('|').any(|word| word.eq_ignore_ascii_case(&normalize(value)))
}

fn parse_flag(value: &str) -> Option<bool> {
    is_one_of(TRUE, value).then_some(true).or_else(|| is_one_of(FALSE, value).then_some(false))
}

/// The kind of days that a column of dates is said to hold.
pub(super) fn header_kind(title: &str) -> Option<DayKind> {
    Words::new(title).kind()
}

/// Whether columns of dates with these titles give the first and the last day of ranges. Beside a
/// trading day, an end alone may be that of its month.
pub(super) fn are_bounds(titles: &[&str], expected: DayKind) -> bool {
    let any_title_has = |list| titles.iter().any(|title| Words::new(title).has(list));
    let is_first_a_start = titles.first().is_some_and(|title| Words::new(title).has(START));
    titles.len() > 1 && any_title_has(END) && (expected == DayKind::Closed || is_first_a_start)
}

pub(super) fn names_dates(title: &str) -> bool {
    Words::new(title).has(DATES)
}

/// What a title above the header says. The name of an exchange or of its calendar may speak of
/// trading.
pub(super) fn title_kind(title: &str) -> Option<DayKind> {
    let words = Words::new(title);
    words
        .kind()
        .filter(|it| *it == DayKind::Closed || words.has(TRADING_DAYS) && !words.has("日历"))
}

/// Returns the kind of day that each value of a column indicates, if any. `values` are the
/// non-empty cells, `rows` counts all rows, and `expected` is the kind that the file should list.
pub(super) fn column_kinds(
    title: &str,
    values: &[&str],
    rows: usize,
    expected: DayKind,
) -> Vec<Option<DayKind>> {
    let header = Words::new(title);
    // `half_day = 0` says nothing about the market.
    let column_kind = header.kind().filter(|_| !header.has(PARTIAL));
    let flags: Vec<bool> = values.iter().filter_map(|value| parse_flag(value)).collect();
    let has_only_flags =
        values.iter().all(|value| parse_flag(value).is_some() || header_kind(value).is_some());
    let is_mixed = flags.contains(&true) && flags.contains(&false);
    // Festivals mean closed days only if every row names one: the market trades on some festivals.
    let lists_festivals = values.len() == rows
        && !header.has(ELSEWHERE)
        && values.iter().all(|value| Words::new(value).is_festival());

    // Exchanges publish calendars with every day, and a flag for those that trade.
    let is_trading_flag = has_only_flags && (is_mixed || expected == DayKind::Trading);
    let column = ColumnTraits { titled_kind: column_kind, is_trading_flag, lists_festivals };
    values.iter().map(|value| column.kind_of(value)).collect()
}

/// What a column as a whole says about how to read its cells.
struct ColumnTraits {
    /// The kind of day that its title names.
    titled_kind: Option<DayKind>,
    is_trading_flag: bool,
    lists_festivals: bool,
}

impl ColumnTraits {
    /// Returns the kind of day that a cell indicates, if any.
    fn kind_of(&self, value: &str) -> Option<DayKind> {
        if let Some(flag) = parse_flag(value) {
            let implied_kind = self.is_trading_flag.then_some(DayKind::Trading);
            return self.titled_kind.or(implied_kind).map(|kind| kind.if_flag(flag));
        }
        if is_one_of(BLANK, value) {
            return None;
        }

        let words = Words::new(value);
        words.kind().or_else(|| {
            let names_holiday = self.titled_kind == Some(DayKind::Closed) && !words.has(ELSEWHERE);
            (names_holiday || self.lists_festivals).then_some(DayKind::Closed)
        })
    }
}
