//! Reads the little of the language that Grayfin and the lab send.

use std::sync::LazyLock;

use anyhow::{Context, Result, bail, ensure};
use jiff::civil::{Date, date};
use regex::Regex;

use crate::value::{DATE, INT, LONG, STRING, Value, scalar};

/// From the loosest to the tightest.
const OPERATORS: [&[&str]; 5] =
    [&["or"], &["and"], &["==", "=", "!=", "<", "<=", ">", ">=", "in"], &["+"], &["..", ":"]];

static TOKEN: LazyLock<Result<Regex, regex::Error>> = LazyLock::new(|| {
    Regex::new(
        r#"//.*|"[^"]*"|'[^']*'|(`\w+)+|\d{4}\.\d\d\.\d\d|\d\d:\d\dm|\w+|\.\.|[=!<>]=|\S|\n"#,
    )
});

/// Expressions, each with the name that it was given, if any.
pub(crate) type NamedExpressions = Vec<(String, Expression)>;

#[derive(Debug)]
pub(crate) enum Expression {
    Constant(Value),
    Name(String),
    /// Operators and statements are calls too.
    Call(String, NamedExpressions),
    Query(Box<Query>),
}

#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) is_exec: bool,
    pub(crate) top: std::ops::Range<usize>,
    pub(crate) columns: NamedExpressions,
    pub(crate) from: Expression,
    pub(crate) condition: Option<Expression>,
    pub(crate) groups: NamedExpressions,
    pub(crate) order: NamedExpressions,
}

/// Days since 1970.
pub(crate) fn parse_day(text: &str) -> Result<i32> {
    Ok((Date::strptime("%Y.%m.%d", text)? - date(1970, 1, 1)).get_days())
}

fn call(name: &str, arguments: impl IntoIterator<Item = Expression>) -> Expression {
    Expression::Call(name.to_owned(), arguments.into_iter().map(|it| (String::new(), it)).collect())
}

fn word(text: &str) -> Expression {
    Expression::Constant(scalar(STRING, text))
}

/// The statements, each with the variable that it sets.
pub(crate) fn parse(source: &str) -> Result<NamedExpressions> {
    let tokens = TOKEN.as_ref().map_err(Clone::clone)?.find_iter(source).map(|it| it.as_str());
    let tokens: Vec<&str> = tokens.filter(|it| !it.starts_with("//")).collect();
    let (mut reader, mut all) = (Parser(&tokens), Vec::new());
    while !reader.0.is_empty() {
        if !reader.eat("\n") && !reader.eat(";") {
            all.push(reader.named()?);
        }
    }
    Ok(all)
}

struct Parser<'a>(&'a [&'a str]);

impl<'a> Parser<'a> {
    fn next(&mut self) -> Result<&'a str> {
        self.0.split_off_first().copied().context("Syntax Error: the script ends too early")
    }

    fn eat(&mut self, token: &str) -> bool {
        self.0.first() == Some(&token) && self.next().is_ok()
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        ensure!(self.eat(token), "Syntax Error: [line #1] {token} expected");
        Ok(())
    }

    /// `name = x`, `x as name` or `x`.
    fn named(&mut self) -> Result<(String, Expression)> {
        if let [name, "=", rest @ ..] = self.0 {
            self.0 = rest;
            return Ok(((*name).to_owned(), self.expression(0)?));
        }
        let found = self.expression(0)?;
        Ok((if self.eat("as") { self.next()? } else { "" }.to_owned(), found))
    }

    fn list(&mut self) -> Result<NamedExpressions> {
        let mut all = vec![self.named()?];
        while self.eat(",") {
            all.push(self.named()?);
        }
        Ok(all)
    }

    fn list_until(&mut self, end: &str) -> Result<NamedExpressions> {
        let all = if self.0.first() == Some(&end) { Vec::new() } else { self.list()? };
        self.expect(end).map(|()| all)
    }

    fn expression(&mut self, level: usize) -> Result<Expression> {
        let Some(operators) = OPERATORS.get(level) else { return self.member() };
        let mut left = self.expression(level + 1)?;
        while let Some(operator) = operators.iter().find(|it| self.eat(it)) {
            left = call(operator, [left, self.expression(level + 1)?]);
        }
        Ok(left)
    }

    fn member(&mut self) -> Result<Expression> {
        let mut left = self.primary()?;
        loop {
            if self.eat("[") {
                left = call(".", [left, self.expression(0)?]);
                self.expect("]")?;
            } else if self.eat(".") {
                let name = self.next()?;
                left = if self.eat("(") {
                    let all = [(String::new(), left)].into_iter().chain(self.list_until(")")?);
                    Expression::Call(name.to_owned(), all.collect())
                } else {
                    call(".", [left, word(name)])
                };
            } else {
                return Ok(left);
            }
        }
    }

    fn primary(&mut self) -> Result<Expression> {
        let token = self.next()?;
        Ok(match (token, token.chars().next().unwrap_or(' ')) {
            ("select" | "exec", _) => Expression::Query(Box::new(self.query(token == "exec")?)),
            ("(", _) => self.expression(0).and_then(|it| self.expect(")").map(|()| it))?,
            ("[", _) => Expression::Call("[]".to_owned(), self.list_until("]")?),
            ("share", _) => self.named().map(|(name, table)| call(token, [table, word(&name)]))?,
            ("if", _) => {
                let condition = self.primary()?;
                self.expect("{").and_then(|()| self.expect("throw"))?;
                let thrown = call("throwIf", [condition, self.primary()?]);
                self.expect("}").map(|()| thrown)?
            }
            (_, quote @ ('"' | '\'')) => word(token.trim_matches(quote)),
            (_, '`') => call("[]", token.split('`').skip(1).map(word)),
            (_, '0'..='9') => Expression::Constant(match token.strip_suffix('l') {
                Some(long) => scalar(LONG, long),
                None if token.contains('.') => scalar(DATE, parse_day(token)?),
                None => scalar(INT, token),
            }),
            (_, first) if !first.is_alphabetic() && first != '*' => {
                bail!("Syntax Error: [line #1] Cannot recognize the token {}", token.trim())
            }
            _ if self.eat("(") => Expression::Call(token.to_owned(), self.list_until(")")?),
            _ => Expression::Name(token.to_owned()),
        })
    }

    fn query(&mut self, is_exec: bool) -> Result<Query> {
        let mut top = 0..if self.eat("top") { self.next()?.parse()? } else { usize::MAX };
        if self.eat(":") {
            top = top.end..self.next()?.parse()?;
        }
        let (columns, from) = (self.list_until("from")?, self.member()?);
        let condition = self.eat("where").then(|| self.expression(0)).transpose()?;
        let mut by = |word| match self.eat(word) && self.eat("by") {
            true => self.list(),
            false => Ok(Vec::new()),
        };
        let (groups, order) = (by("group")?, by("order")?);
        Ok(Query { is_exec, top, columns, from, condition, groups, order })
    }
}
