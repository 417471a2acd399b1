//! The keys and values of a `.cfg` file, and which of them apply to a node.

use std::collections::BTreeMap;

use grayfin_proto::documents::DecodedText;

use super::{BadLine, quote_unless_secret, strip_comment};

/// Keys and values of a `.cfg` file, in order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Properties {
    lines: Vec<(usize, String, String)>,
}

impl Properties {
    /// Parses the valid lines, and returns the bad ones too.
    pub fn parse_lenient(file: &str, text: &DecodedText) -> (Self, Vec<BadLine>) {
        let (mut lines, mut bad) = (Vec::new(), Vec::new());
        if text.text.starts_with("site,mode") {
            let why = "this is a list of nodes, of a DolphinDB that is older than any that Grayfin upgrades";
            return (Self { lines }, vec![BadLine::new(file, 1, why.to_owned())]);
        }
        if text.text.lines().next().is_some_and(|line| line.trim().is_empty()) {
            bad.push(BadLine::blank_first_line(file));
        }
        for (at, line) in text.text.lines().enumerate() {
            let said = strip_comment(line);
            if said.is_empty() {
                continue;
            }
            match parse_pair(said) {
                Ok((_, value)) if text.guessed && !value.is_ascii() => {
                    bad.push(BadLine::not_utf8(file, at + 1));
                }
                Ok((key, value)) => lines.push((at + 1, key.to_owned(), value.to_owned())),
                Err(why) => bad.push(BadLine::new(file, at + 1, why)),
            }
        }
        (Self { lines }, bad)
    }

    /// Parses a text in which every line must be valid.
    pub fn parse(file: &str, text: &str) -> Result<Self, BadLine> {
        let (read, bad) =
            Self::parse_lenient(file, &DecodedText { text: text.to_owned(), guessed: false });
        bad.into_iter().next().map_or(Ok(read), Err)
    }

    /// Returns the last value of a key (case-insensitive), with its line number.
    pub fn get_with_line(&self, key: &str) -> Option<(usize, &str)> {
        let found = self.lines.iter().rev().find(|(_, name, _)| name.eq_ignore_ascii_case(key));
        found.map(|(line, _, value)| (*line, value.as_str()))
    }

    /// Returns the last value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.get_with_line(key).map(|(_, value)| value)
    }

    /// Returns every value of a key, case-insensitively and with any prefix (`alias.key`, `%.key`).
    pub fn get_all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.lines
            .iter()
            .filter(move |(_, name, _)| {
                let last = name.rsplit_once('.').map_or(name.as_str(), |(_, last)| last);
                last.eq_ignore_ascii_case(key)
            })
            .map(|(_, _, value)| value.as_str())
    }

    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Returns keys and values in order.
    pub fn pairs(&self) -> Vec<(String, String)> {
        self.lines.iter().map(|(_, key, value)| (key.clone(), value.clone())).collect()
    }
}

fn parse_pair(line: &str) -> Result<(&str, &str), String> {
    let (key, value) = line
        .split_once('=')
        .ok_or_else(|| format!("{} is not `key=value`", quote_unless_secret(line)))?;
    let key = key.trim();
    if key.is_empty() || key.contains(char::is_whitespace) {
        return Err(format!("{} is not a key", quote_unless_secret(key)));
    }
    Ok((key, value.trim()))
}

// The settings of one node from `cluster.cfg`, for nodes that cannot be queried.
//
// A running node's own responses always take precedence; in HA mode the file may be out of date. For a node that is
// down (a repair) it is the best source.

/// Resolves a node's settings: `alias.key` overrides a wildcard (`%`, `?`), which overrides the plain key. A later line
/// overrides an earlier one, and `<ALIAS>` is expanded in values.
pub fn effective_settings(lines: &[(String, String)], alias: &str) -> BTreeMap<String, String> {
    let mut best: BTreeMap<String, (u8, String)> = BTreeMap::new();
    for (left, value) in lines {
        let (rank, key) = match left.rsplit_once('.') {
            Some((whose, key)) if whose == alias => (2, key),
            Some((whose, key)) if whose.contains(['%', '?']) && matches_wildcard(whose, alias) => {
                (1, key)
            }
            Some(_) => continue,
            None => (0, left.as_str()),
        };
        let entry = best.entry(key.to_owned()).or_default();
        if rank >= entry.0 {
            *entry = (rank, expand_alias(value, alias));
        }
    }
    best.into_iter().map(|(key, (_, value))| (key, value)).collect()
}

/// Replaces the macro for the node's alias.
pub fn expand_alias(value: &str, alias: &str) -> String {
    value.replace("<ALIAS>", alias)
}

/// `%` stands for any characters, `?` for one.
pub(super) fn matches_wildcard(pattern: &str, text: &str) -> bool {
    let (pattern, text): (Vec<char>, Vec<char>) =
        (pattern.chars().collect(), text.chars().collect());
    // Two-pointer matching: on a mismatch the last `%` takes one more character.
    let (mut p, mut t) = (0, 0);
    let mut retry: Option<(usize, usize)> = None;
    while t < text.len() {
        match pattern.get(p) {
            Some('%') => {
                retry = Some((p, t));
                p += 1;
            }
            Some(c) if *c == '?' || text.get(t) == Some(c) => {
                p += 1;
                t += 1;
            }
            Some(_) | None => match retry {
                Some((star, from)) => {
                    retry = Some((star, from + 1));
                    p = star + 1;
                    t = from + 1;
                }
                None => return false,
            },
        }
    }
    pattern.get(p..).unwrap_or_default().iter().all(|c| *c == '%')
}
