//! Runs scripts: variables, operators, queries, and the functions that need no node.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use regex::Regex;

use crate::node::Node;
use crate::script::{Expression, Query, parse};
use crate::value::{
    self, BOOL, Cell, INT, LONG, STRING, TIMESTAMP, Table, Value, flag, number, rows, scalar,
};

pub(crate) struct Session {
    pub(crate) node: &'static Node,
    pub(crate) is_admin: bool,
    variables: BTreeMap<String, Value>,
}

/// Arguments, each with its name, if it has one.
pub(crate) type Arguments = [(String, Value)];

impl Session {
    pub(crate) const fn new(node: &'static Node, is_admin: bool) -> Self {
        Self { node, is_admin, variables: BTreeMap::new() }
    }

    pub(crate) fn run(&mut self, source: &str) -> Result<Value> {
        let mut last = Value::Void;
        for (name, statement) in parse(source)? {
            last = self.eval(&statement, &Table::new())?;
            if !name.is_empty() {
                self.variables.insert(name, std::mem::replace(&mut last, Value::Void));
            }
        }
        Ok(last)
    }

    fn eval(&self, expression: &Expression, within: &Table) -> Result<Value> {
        match expression {
            Expression::Constant(value) => Ok(value.clone()),
            Expression::Name(name) => self.resolve_name(name, within),
            Expression::Query(query) => self.query(query),
            Expression::Call(name, all) => {
                let all = all.iter().map(|(name, it)| Ok((name.clone(), self.eval(it, within)?)));
                self.call(name, &all.collect::<Result<Vec<_>>>()?)
            }
        }
    }

    /// Types, shared tables and the like stand for themselves by their names.
    fn resolve_name(&self, name: &str, within: &Table) -> Result<Value> {
        if let Some((_, kind, cells)) = within.iter().find(|it| it.0 == name) {
            return Ok(Value::Many(*kind, cells.clone()));
        }
        Ok(match (name, self.variables.get(name)) {
            (_, Some(value)) => value.clone(),
            ("*", _) => scalar(INT, rows(within)),
            ("true" | "false", _) => flag(name == "true"),
            ("NULL", _) => Value::Void,
            ("VALUE" | "SHARED" | "version", _) => scalar(STRING, name),
            _ if value::type_code(name).is_some() || self.node.lookup(name).is_ok() => {
                scalar(STRING, name)
            }
            _ => bail!("Syntax Error: [line #1] Cannot recognize the token {name}"),
        })
    }

    fn query(&self, query: &Query) -> Result<Value> {
        let from = self.eval(&query.from, &Table::new())?;
        let mut table =
            from.table().cloned().or_else(|_| self.node.lookup(from.text()).map(|it| it.1))?;
        let mut chosen: Vec<usize> = (0..rows(&table)).collect();
        if let Some(condition) = &query.condition {
            let holds = self.eval(condition, &table)?;
            chosen.retain(|at| cell(&holds, *at) == "1");
        }
        for (_, key) in query.order.iter().rev() {
            let key = self.eval(key, &table)?;
            chosen.sort_by_key(|at| cell(&key, *at));
        }
        table = select_rows(&table, &chosen);
        let mut found = self.columns(query, &table)?;
        if !query.groups.is_empty() {
            let keys: Result<Vec<_>> =
                query.groups.iter().map(|it| self.eval(&it.1, &table)).collect();
            let (keys, mut groups) = (keys?, BTreeMap::<Vec<&str>, Vec<usize>>::new());
            for at in 0..rows(&table) {
                groups.entry(keys.iter().map(|key| cell(key, at)).collect()).or_default().push(at);
            }
            found = select_rows(&found, &[]);
            for group in groups.values() {
                append(
                    &mut found,
                    &select_rows(&self.columns(query, &select_rows(&table, group))?, &[0]),
                );
            }
        }
        let top: Vec<usize> = (query.top.start..query.top.end.min(rows(&found))).collect();
        let found = select_rows(&found, &top);
        let ([(_, kind, cells)], true) = (found.as_slice(), query.is_exec) else {
            return Ok(Value::Table(found));
        };
        let is_one = matches!(self.eval(&query.columns[0].1, &table)?, Value::One(..));
        Ok(if is_one { scalar(*kind, cells.concat()) } else { Value::Many(*kind, cells.clone()) })
    }

    fn columns(&self, query: &Query, table: &Table) -> Result<Table> {
        let mut found = Table::new();
        for (given, expression) in query.groups.iter().chain(&query.columns) {
            let name = match expression {
                Expression::Name(name) if name == "*" => return Ok(table.clone()),
                Expression::Name(name) | Expression::Call(name, _) if given.is_empty() => name,
                Expression::Name(_)
                | Expression::Call(..)
                | Expression::Constant(_)
                | Expression::Query(_) => given,
            };
            let value = self.eval(expression, table)?;
            found.push((name.clone(), value.cells().0, value.cells().1.to_vec()));
        }
        Ok(found)
    }

    pub(crate) fn call(&self, name: &str, all: &Arguments) -> Result<Value> {
        let at = |at: usize| all.get(at).map_or(&Value::Void, |it| &it.1);
        let (kind, cells) = at(0).cells();
        let each = |kind, make: &dyn Fn(&str, &str, &str) -> Cell| {
            let made = |row| make(cell(at(0), row), cell(at(1), row), cell(at(2), row));
            let count = all
                .iter()
                .find(|it| matches!(it.1, Value::Many(..)))
                .map(|it| it.1.cells().1.len());
            count.map_or_else(
                || Value::One(kind, made(0)),
                |count| Value::Many(kind, (0..count).map(made).collect()),
            )
        };
        let test = |holds: &dyn Fn(&str, &str) -> bool| {
            each(BOOL, &|a, b, _| u8::from(holds(a, b)).to_string())
        };
        Ok(match name {
            "==" | "=" => test(&|a, b| a == b),
            "!=" => test(&|a, b| a != b),
            "<" => test(&|a, b| number(a) < number(b)),
            "<=" => test(&|a, b| number(a) <= number(b)),
            ">" => test(&|a, b| number(a) > number(b)),
            ">=" => test(&|a, b| number(a) >= number(b)),
            "and" => test(&|a, b| a == "1" && b == "1"),
            "or" => test(&|a, b| a == "1" || b == "1"),
            "in" => test(&|a, _| at(1).cells().1.iter().any(|it| it == a)),
            "isNull" => test(&|a, _| a.is_empty()),
            "+" if kind == STRING => each(kind, &|a, b, _| format!("{a}{b}")),
            "+" => each(kind, &|a, b, _| number(a).saturating_add(number(b)).to_string()),
            ":" => Value::Void,
            ".." => Value::Many(
                kind,
                (number(at(0).text())..=number(at(1).text())).map(|it| it.to_string()).collect(),
            ),
            "." => at(0).key(at(1).text()).clone(),
            "[]" => Value::Many(kind, all.iter().map(|it| it.1.text().to_owned()).collect()),
            "iif" => each(at(1).cells().0, &|is, a, b| if is == "1" { a } else { b }.to_owned()),
            "string" => each(STRING, &|a, _, _| a.to_owned()),
            "timestamp" => {
                each(TIMESTAMP, &|a, _, _| number(a).saturating_mul(86_400_000).to_string())
            }
            "regexReplace" => {
                let pattern = Regex::new(at(1).text())?;
                each(STRING, &|text, _, by| pattern.replace_all(text, by).into_owned())
            }
            "count" => at(0).clone(),
            "first" => scalar(kind, at(0).text()),
            "sum" => scalar(LONG, cells.iter().map(|it| number(it).max(0)).sum::<i64>()),
            "now" => scalar(TIMESTAMP, jiff::Timestamp::now().as_millisecond()),
            "throwIf" => {
                ensure!(at(0).text() != "1", "{}", at(1).text());
                Value::Void
            }
            "streamTable" => Value::Stream(self.call("table", all)?.table()?.clone()),
            "table" if cells.is_empty() => {
                let columns = at(1).cells().1.iter().zip(at(2).cells().1).map(|(name, kind)| {
                    Ok((
                        name.clone(),
                        value::type_code(kind).context("Invalid data type")?,
                        Vec::new(),
                    ))
                });
                Value::Table(columns.collect::<Result<_>>()?)
            }
            "table" => Value::Table(
                all.iter()
                    .map(|(name, it)| (name.clone(), it.cells().0, it.cells().1.to_vec()))
                    .collect(),
            ),
            _ => self.node.call(name, all, self.is_admin)?,
        })
    }
}

/// One value stands in every row.
fn cell(value: &Value, row: usize) -> &str {
    let cells = value.cells().1;
    cells.get(if cells.len() == 1 { 0 } else { row }).map_or("", String::as_str)
}

fn select_rows(table: &Table, rows: &[usize]) -> Table {
    let cells = |all: &[Cell]| rows.iter().filter_map(|at| all.get(*at).cloned()).collect();
    table.iter().map(|(name, kind, all)| (name.clone(), *kind, cells(all))).collect()
}

pub(crate) fn append(table: &mut Table, more: &Table) {
    table.iter_mut().zip(more).for_each(|(column, more)| column.2.extend_from_slice(&more.2));
}
