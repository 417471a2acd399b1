//! Reads trading days from a text file: one in each line, or a column of a spreadsheet's export.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_proto::input::parse_date;

/// The values by which a column tells trading days from others.
const OPEN: [&str; 10] = ["1", "true", "y", "yes", "open", "是", "开市", "交易", "交易日", "开盘"];
const CLOSED: [&str; 5] = ["0", "false", "n", "no", "否"];
/// These count whatever else their column has.
const CLOSED_WORDS: [&str; 3] = ["closed", "休市", "非交易日"];

/// An error has the number of its line.
pub(super) fn parse(text: &str) -> Result<BTreeSet<String>, (usize, String)> {
    let mut rows = read_rows(text)?;
    // A mistyped first date is no header.
    let is_label = |field: &String| !field.starts_with(char::is_numeric);
    let has_header =
        rows.len() > 1 && rows.first().is_some_and(|(_, fields)| fields.iter().all(is_label));
    rows.drain(..usize::from(has_header));
    let is_date = |field: &String| parse_date(field).is_ok();
    let column = rows.iter().find_map(|(_, fields)| fields.iter().position(is_date)).unwrap_or(0);
    if let Some(line) = first_closed_day(&rows) {
        return Err((
            line,
            "a column seems to mark this day as closed: keep only the rows of trading days, or remove that column".to_owned(),
        ));
    }
    let day = |(line, fields): &(usize, Vec<String>)| {
        if !has_header && fields.iter().filter(|it| is_date(it)).count() > 1 {
            return Err((*line, "it has several dates: write one in each line".to_owned()));
        }
        let field = fields.get(column).map_or("", String::as_str);
        parse_date(field).map(|day| day.to_string()).map_err(|why| (*line, why))
    };
    rows.iter().map(day).collect()
}

type Rows = Vec<(usize, Vec<String>)>;

fn read_rows(text: &str) -> Result<Rows, (usize, String)> {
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

/// Exchanges publish calendars with every day and a flag. Read as trading days, they would open wrong windows.
fn first_closed_day(rows: &Rows) -> Option<usize> {
    let mut columns: BTreeMap<usize, Vec<(usize, String)>> = BTreeMap::new();
    for (line, fields) in rows {
        for (column, field) in fields.iter().enumerate().filter(|(_, it)| !it.is_empty()) {
            columns.entry(column).or_default().push((*line, field.to_lowercase()));
        }
    }
    let is_flag = |(_, value): &(usize, String)| OPEN.iter().chain(&CLOSED).any(|it| it == value);
    let flags = columns.values().filter(|values| values.iter().all(is_flag)).flatten();
    let words =
        columns.values().flatten().filter(|(_, value)| CLOSED_WORDS.contains(&value.as_str()));
    flags
        .filter(|(_, value)| CLOSED.contains(&value.as_str()))
        .chain(words)
        .map(|(line, _)| *line)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spreadsheets_export_is_read() {
        for text in [
            "2026-01-05 # Monday\n\n2026.01.06\n",
            "日期\r\n\"2026/1/5\"\r\n\"2026/1/6\"\r\n",
            "sep=;\nmarket;date;open;before\n\"Shanghai, main\";20260105;1;20251231\nSSE;20260106;1;20260105\n;;;\n",
            "2026-01-05\t周一\n2026-01-06\t周二\n",
        ] {
            assert_eq!(
                Vec::from_iter(parse(text).unwrap()),
                ["2026-01-05", "2026-01-06"],
                "{text}"
            );
        }
    }

    #[test]
    fn what_could_be_misread_is_refused_with_its_line() {
        for (text, line) in [
            ("2026-13-05\n2026-01-06\n", 1),
            ("2026-01-05,2026-01-06\n", 1),
            ("date\n2026-01-05\ntomorrow\n", 3),
            ("2026-01-09,半日\n2026-01-10,休市\n", 2),
            ("date,is_open\n2026-01-09,1\n2026-01-10,0\n", 3),
        ] {
            assert_eq!(parse(text).unwrap_err().0, line, "{text}");
        }
    }
}
