//! Reads trading days or holidays from a text file: one in each line, or a column of a
//! spreadsheet's export.
//!
//! Read as their opposite, they would open windows during trading. So a file is refused if its
//! header or a column contradicts what it is given as.

mod labels;

use std::collections::{BTreeMap, BTreeSet};

use grayfin_proto::cli::input::parse_date;
use grayfin_types::text::{quoted, truncate_foreign};
use jiff::civil::Date;

pub(super) use labels::DayKind;

/// The number of a line, and what is wrong there.
type LineError = (usize, String);

const RANGE: &str = "it gives a range of days: write each day in a line of its own";
const RANGE_SEPARATORS: [&str; 10] = ["-", "–", "—", "－", "~", "～", "至", "到", "..", " to "];
const YEAR_DIGITS: usize = 4;

/// Parses a CSV-like list of days of one kind. Fails on ranges of days, and if a title, the header
/// or a cell says that days are of the other kind.
pub(super) fn parse(text: &str, kind: DayKind) -> Result<BTreeSet<Date>, LineError> {
    let mut rows = read_rows(text)?;
    let mut headings = Vec::from_iter(rows.drain(..count_headings(&rows)));
    let (header_line, header) = headings.pop().unwrap_or_default();
    let column = date_column(&header, &rows, kind).map_err(|why| (header_line, why))?;

    let header_names_kind = header.get(column).and_then(|it| labels::header_kind(it)).is_some();
    if !header_names_kind {
        check_titles(&headings, kind)?;
    }

    if let Some((line, _)) =
        rows.iter().find(|(_, fields)| fields.get(column).is_some_and(|it| is_range(it)))
    {
        return Err((*line, RANGE.to_owned()));
    }
    if let Some((line, value)) = first_contradiction(&header, &rows, kind) {
        return Err((line, describe_mark(value, kind)));
    }

    rows.iter()
        .map(|(line, fields)| parse_row(fields, &header, column).map_err(|why| (*line, why)))
        .collect()
}

/// Fails if a title above the header announces the other kind of days.
fn check_titles(headings: &Rows, expected: DayKind) -> Result<(), LineError> {
    for (line, fields) in headings {
        let Some(title) = fields.first() else { continue };
        if labels::title_kind(title).is_some_and(|kind| kind != expected) {
            return Err((*line, describe_header(title, expected)));
        }
    }
    Ok(())
}

/// Parses the date of a row. Fails if a further date stands in a column without a title.
fn parse_row(fields: &[String], header: &[String], date_index: usize) -> Result<Date, String> {
    let is_titled = |column: usize| header.get(column).is_some_and(|title| !title.is_empty());
    let date_cells = fields.iter().enumerate().filter(|(_, it)| is_date(it));
    let has_untitled_extra_date = date_cells.skip(1).any(|(column, _)| !is_titled(column));
    if has_untitled_extra_date {
        return Err("it has several dates: write one in each line".to_owned());
    }
    parse_date(fields.get(date_index).map_or("", String::as_str))
}

fn is_date(field: &str) -> bool {
    parse_date(field).is_ok()
}

/// A day, a separator, and all or a part of another day.
fn is_range(field: &str) -> bool {
    let is_split_at = |at: usize| {
        let (first, rest) = field.split_at(at);
        is_date(first) && rest.contains(char::is_numeric)
    };
    let mut separators = RANGE_SEPARATORS.iter().flat_map(|it| field.match_indices(it));
    !is_date(field) && separators.any(|(at, _)| is_split_at(at))
}

/// How many rows are titles or the header. A mistyped date is neither.
fn count_headings(rows: &Rows) -> usize {
    // A title may begin with its year, and with no more of a date.
    let is_label = |field: &String| {
        let digit_count = field.chars().filter(|it| it.is_numeric()).count();
        let is_title_with_year = digit_count <= YEAR_DIGITS
            && field.chars().take(YEAR_DIGITS).all(char::is_numeric)
            && field.contains(char::is_alphabetic);
        !field.starts_with(char::is_numeric) || is_title_with_year
    };
    let candidates = rows.iter().take(rows.len().saturating_sub(1));
    let labels = Vec::from_iter(
        candidates.map(|(_, fields)| fields).take_while(|it| it.iter().all(is_label)),
    );

    // What follows the header is data, however it is spelt.
    let is_header = |fields: &&Vec<String>| !fields.concat().contains(char::is_numeric);
    let names_dates = |fields: &&Vec<String>| fields.iter().any(|it| labels::names_dates(it));
    let header =
        labels.iter().rposition(names_dates).or_else(|| labels.iter().rposition(is_header));
    header.map_or_else(|| labels.len().min(1), |index| index + 1)
}

/// Picks the column to read: the first one with dates. In a list of holidays, a date column whose
/// header names holidays takes precedence.
fn date_column(header: &[String], rows: &Rows, kind: DayKind) -> Result<usize, String> {
    let cells = rows.iter().flat_map(|(_, fields)| fields.iter().enumerate());
    let columns: BTreeSet<usize> =
        cells.filter(|(_, it)| is_date(it) || is_range(it)).map(|(column, _)| column).collect();
    let title = |column: &usize| header.get(*column).map_or("", String::as_str);
    let first = columns.first().copied().unwrap_or(0);

    if labels::header_kind(title(&first)).is_some_and(|it| it != kind) {
        return Err(describe_header(title(&first), kind));
    }
    if labels::are_bounds(&Vec::from_iter(columns.iter().map(title)), kind) {
        return Err(RANGE.to_owned());
    }

    Ok(columns
        .into_iter()
        .find(|it| kind == DayKind::Closed && labels::header_kind(title(it)) == Some(kind))
        .unwrap_or(first))
}

fn describe_header(title: &str, expected: DayKind) -> String {
    let title = quoted(&truncate_foreign(title));
    match expected {
        DayKind::Trading => format!(
            "the header {title} says that these days are closed: name the file with \
             `holidays_file` instead of `file`"
        ),
        DayKind::Closed => format!(
            "the header {title} says that these are trading days: name the file with `file` \
             instead of `holidays_file`"
        ),
    }
}

fn describe_mark(value: &str, expected: DayKind) -> String {
    let value = quoted(&truncate_foreign(value));
    match expected {
        DayKind::Trading => format!(
            "{value} seems to mark this day as closed: keep only the rows of trading days, or \
             remove that column. Name a list of holidays with `holidays_file`"
        ),
        DayKind::Closed => format!(
            "{value} seems to mark this day as a trading day: keep only the rows of holidays, or \
             remove that column. Name a list of trading days with `file`"
        ),
    }
}

type Rows = Vec<(usize, Vec<String>)>;

/// Splits each line into fields. Skips comments, empty lines and Excel's `sep=` line.
fn read_rows(text: &str) -> Result<Rows, LineError> {
    let mut rows = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line =
            line.split(['#', '＃']).next().unwrap_or_default().replace([';', '\t', '，'], ",");
        let mut reader =
            csv::ReaderBuilder::new().has_headers(false).from_reader(line.trim().as_bytes());
        let record =
            reader.records().next().transpose().map_err(|error| (number, error.to_string()))?;
        let fields: Vec<String> = record
            .iter()
            .flatten()
            .map(|it| it.trim().trim_matches(['"', '\'', '“', '”']).to_owned())
            .collect();
        if fields.iter().any(|it| !it.is_empty()) && !line.starts_with("sep=") {
            rows.push((number, fields));
        }
    }
    Ok(rows)
}

/// The first row that a column marks as the other kind of day, with that mark.
fn first_contradiction<'a>(
    header: &[String],
    rows: &'a Rows,
    kind: DayKind,
) -> Option<(usize, &'a str)> {
    let mut columns: BTreeMap<usize, Vec<(usize, &str)>> = BTreeMap::new();
    for (line, fields) in rows {
        for (column, field) in fields.iter().enumerate() {
            if !field.is_empty() && parse_date(field).is_err() {
                columns.entry(column).or_default().push((*line, field));
            }
        }
    }

    let contradiction = |(column, cells): (usize, Vec<(usize, &'a str)>)| {
        let values: Vec<&str> = cells.iter().map(|(_, value)| *value).collect();
        let title = header.get(column).map_or("", String::as_str);
        let marks = labels::column_kinds(title, &values, rows.len(), kind);
        let index = marks.iter().position(|mark| mark.is_some_and(|it| it != kind))?;
        cells.get(index).copied()
    };
    columns.into_iter().filter_map(contradiction).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spreadsheets_export_is_read() {
        for text in [
            "2026-01-05 # Monday\n\n2026.01.06\n",
            "日期\r\n\"2026/1/5\"\r\n\"2026/1/6\"\r\n",
            "sep=;\nmarket;date;open;before\n\"Shanghai, \
             main\";20260105;1;20251231\nSSE;20260106;1;20260105\n;;;\n",
            "日期,夜盘日期\n2026-01-05,2026-01-02\n2026-01-06,2026-01-05\n",
            "date,is_holiday\n2026-01-05,0\n2026-01-06,false\n",
            "2026-01-05\t周一\n2026-01-06\t周二\n",
        ] {
            assert_eq!(
                Vec::from_iter(parse(text, DayKind::Trading).unwrap().iter().map(Date::to_string)),
                ["2026-01-05", "2026-01-06"],
                "{text}"
            );
        }
    }

    #[test]
    fn ambiguous_calendar_input_is_refused_with_its_line() {
        for (text, line) in [
            ("2026-13-05\n2026-01-06\n", 1),
            ("2026-01-05,2026-01-06\n", 1),
            ("date\nJan 5 2026\n2026-01-06\n", 2),
            ("市场,日期\n上海,待定\n上海,2026-01-06\n", 2),
            ("date\n2026-01-05\ntomorrow\n", 3),
            ("2026-01-09,半日\n2026-01-10,休市\n", 2),
            ("date,is_open\n2026-01-09,1\n2026-01-10,0\n", 3),
        ] {
            assert_eq!(parse(text, DayKind::Trading).unwrap_err().0, line, "{text}");
        }
    }
}
