//! Values, and how they are written on the wire.

use std::io::BufRead;

use anyhow::{Context, Result, bail};

pub(crate) const BOOL: u8 = 1;
pub(crate) const INT: u8 = 4;
pub(crate) const LONG: u8 = 5;
pub(crate) const DATE: u8 = 6;
pub(crate) const TIMESTAMP: u8 = 12;
pub(crate) const STRING: u8 = 18;
const DOUBLE: u8 = 16;
const ANY: u8 = 25;

/// The code of a type by its name. Symbols are kept as strings.
pub(crate) fn type_code(name: &str) -> Option<u8> {
    Some(match name {
        "BOOL" => BOOL,
        "INT" => INT,
        "LONG" => LONG,
        "DATE" => DATE,
        "MINUTE" => 9,
        "TIMESTAMP" => TIMESTAMP,
        "DOUBLE" => DOUBLE,
        "SYMBOL" | "STRING" => STRING,
        _ => return None,
    })
}

/// One element, as text whatever its type. The empty text is null.
pub(crate) type Cell = String;

pub(crate) fn number(cell: &str) -> i64 {
    cell.parse().unwrap_or(i64::MIN)
}

pub(crate) type Table = Vec<(String, u8, Vec<Cell>)>;

pub(crate) fn rows(table: &Table) -> usize {
    table.first().map_or(0, |it| it.2.len())
}

#[derive(Debug, Clone)]
pub(crate) enum Value {
    Void,
    One(u8, Cell),
    Many(u8, Vec<Cell>),
    Dictionary(Vec<(String, Self)>),
    Table(Table),
    /// A stream table that has no name yet.
    Stream(Table),
}

pub(crate) fn scalar(kind: u8, cell: impl ToString) -> Value {
    Value::One(kind, cell.to_string())
}

pub(crate) fn flag(is: bool) -> Value {
    scalar(BOOL, u8::from(is))
}

pub(crate) fn dictionary<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Dictionary(entries.map(|(key, value)| (key.to_owned(), value)).into())
}

/// A table with the columns that `columns.txt` has for a name. A row is `column=cell` between blanks; the rest is null.
pub(crate) fn result_table(name: &str, rows: impl IntoIterator<Item = String>) -> Value {
    let rows: Vec<String> = rows.into_iter().collect();
    let columns = include_str!("columns.txt").lines().filter_map(|it| it.split_once(' '));
    let columns = columns.filter(|it| it.0 == name).flat_map(|it| it.1.split(' ')).map(|column| {
        let (name, of) = column.split_once(':').unwrap_or((column, ""));
        let cell = |row: &String| {
            let found = row.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
            found.unwrap_or_default().to_owned()
        };
        (name.to_owned(), type_code(of).unwrap_or(STRING), rows.iter().map(cell).collect())
    });
    Value::Table(columns.collect())
}

impl Value {
    pub(crate) fn cells(&self) -> (u8, &[Cell]) {
        match self {
            Self::One(kind, cell) => (*kind, std::slice::from_ref(cell)),
            Self::Many(kind, cells) => (*kind, cells),
            Self::Void | Self::Dictionary(_) | Self::Table(_) | Self::Stream(_) => (0, &[]),
        }
    }

    /// The first element.
    pub(crate) fn text(&self) -> &str {
        self.cells().1.first().map_or("", String::as_str)
    }

    pub(crate) fn key(&self, name: &str) -> &Self {
        let Self::Dictionary(entries) = self else { return &Self::Void };
        entries.iter().find(|it| it.0 == name).map_or(&Self::Void, |it| &it.1)
    }

    pub(crate) fn table(&self) -> Result<&Table> {
        let (Self::Table(table) | Self::Stream(table)) = self else { bail!("A table is needed.") };
        Ok(table)
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Void => out.extend([0, 0, 1]),
            Self::One(kind, cell) => {
                out.extend([*kind, 0]);
                write_cell(out, *kind, cell);
            }
            Self::Many(kind, cells) => {
                write_head(out, [*kind, 1], cells.len(), 1);
                cells.iter().for_each(|cell| write_cell(out, *kind, cell));
            }
            Self::Dictionary(entries) => {
                out.extend([ANY, 5]);
                Self::Many(STRING, entries.iter().map(|it| it.0.clone()).collect()).write(out);
                write_head(out, [ANY, 1], entries.len(), 1);
                entries.iter().for_each(|it| it.1.write(out));
            }
            Self::Table(table) | Self::Stream(table) => {
                write_head(out, [0, 6], rows(table), table.len());
                out.push(0);
                table.iter().for_each(|it| write_cell(out, STRING, &it.0));
                table.iter().for_each(|it| Self::Many(it.1, it.2.clone()).write(out));
            }
        }
    }

    pub(crate) fn read(from: &mut dyn BufRead) -> Result<Self> {
        let [kind, form] = read_bytes(from)?;
        Ok(match form {
            0 => Self::One(kind, read_cell(from, kind)?),
            1 => {
                let (count, _) = (u32::from_le_bytes(read_bytes(from)?), read_bytes::<4>(from)?);
                Self::Many(kind, (0..count).map(|_| read_cell(from, kind)).collect::<Result<_>>()?)
            }
            5 => {
                let (keys, _) = (Self::read(from)?, read_bytes::<10>(from)?);
                let entries = keys.cells().1.iter().map(|key| Ok((key.clone(), Self::read(from)?)));
                Self::Dictionary(entries.collect::<Result<_>>()?)
            }
            6 => {
                let (_, count) = (read_bytes::<4>(from)?, u32::from_le_bytes(read_bytes(from)?));
                let names: Result<Vec<_>> = (0..=count).map(|_| read_cell(from, STRING)).collect();
                let columns = names?.into_iter().skip(1).map(|name| {
                    let column = Self::read(from)?;
                    Ok((name, column.cells().0, column.cells().1.to_vec()))
                });
                Self::Table(columns.collect::<Result<_>>()?)
            }
            _ => bail!("Invalid data form {form} type {kind}"),
        })
    }
}

fn write_head(out: &mut Vec<u8>, word: [u8; 2], rows: usize, columns: usize) {
    out.extend(word);
    out.extend([rows, columns].iter().flat_map(|it| it.to_le_bytes().into_iter().take(4)));
}

fn write_cell(out: &mut Vec<u8>, kind: u8, cell: &str) {
    match kind {
        STRING => out.extend(cell.bytes().chain([0])),
        0 | BOOL => out.push(cell.parse().unwrap_or(0x80)),
        LONG | TIMESTAMP => out.extend(number(cell).to_le_bytes()),
        DOUBLE => out.extend(cell.parse().unwrap_or(f64::MIN).to_le_bytes()),
        _ => out.extend(cell.parse().unwrap_or(i32::MIN).to_le_bytes()),
    }
}

fn read_bytes<const N: usize>(from: &mut dyn BufRead) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_cell(from: &mut dyn BufRead, kind: u8) -> Result<Cell> {
    Ok(match kind {
        0 => read_bytes::<1>(from).map(|_| String::new())?,
        BOOL => read_bytes::<1>(from)?[0].to_string(),
        INT | DATE => i32::from_le_bytes(read_bytes(from)?).to_string(),
        LONG | TIMESTAMP => i64::from_le_bytes(read_bytes(from)?).to_string(),
        DOUBLE => f64::from_le_bytes(read_bytes(from)?).to_string(),
        STRING => {
            let mut text = Vec::new();
            from.read_until(0, &mut text)?;
            text.pop().context("The text is cut off.")?;
            String::from_utf8(text)?
        }
        _ => bail!("Invalid data type {kind}"),
    })
}
