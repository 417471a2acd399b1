//! The keys and values of a `.cfg` file, and which of them apply to a node.

use std::collections::BTreeMap;

use grayfin_proto::wire::documents::DecodedText;

use super::{BadLine, quote_unless_secret, strip_comment};

/// Keys and values of a `.cfg` file, in order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Properties {
    lines: Vec<(usize, String, String)>,
}

impl Properties {
    /// Parses the valid lines, and returns the bad ones too.
    pub fn parse_lenient(file: &str, text: &DecodedText) -> (Self, Vec<BadLine>) {
        let mut lines = Vec::new();
        let mut bad_lines = Vec::new();
        if text.text.starts_with("site,mode") {
            let why = "this is a list of nodes, of a DolphinDB that is older than any that \
                       Grayfin upgrades";
            return (Self { lines }, vec![BadLine::new(file, 1, why.to_owned())]);
        }
        if text.text.lines().next().is_some_and(|line| line.trim().is_empty()) {
            bad_lines.push(BadLine::blank_first_line(file));
        }

        for (index, line) in text.text.lines().enumerate() {
            let content = strip_comment(line);
            if content.is_empty() {
                continue;
            }
            match parse_pair(content) {
                Ok((_, value)) if text.guessed && !value.is_ascii() => {
                    bad_lines.push(BadLine::not_utf8(file, index + 1));
                }
                Ok((key, value)) => lines.push((index + 1, key.to_owned(), value.to_owned())),
                Err(why) => bad_lines.push(BadLine::new(file, index + 1, why)),
            }
        }
        (Self { lines }, bad_lines)
    }

    /// Parses a text in which every line must be valid.
    pub fn parse(file: &str, text: &str) -> Result<Self, BadLine> {
        let (properties, bad_lines) =
            Self::parse_lenient(file, &DecodedText { text: text.to_owned(), guessed: false });
        bad_lines.into_iter().next().map_or(Ok(properties), Err)
    }

    /// Returns the last value of a key (case-insensitive), with its line number.
    pub fn get_with_line(&self, key: &str) -> Option<(usize, &str)> {
        let entry = self.lines.iter().rev().find(|(_, name, _)| name.eq_ignore_ascii_case(key));
        entry.map(|(line, _, value)| (*line, value.as_str()))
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
                let bare_key =
                    name.rsplit_once('.').map_or(name.as_str(), |(_, bare_key)| bare_key);
                bare_key.eq_ignore_ascii_case(key)
            })
            .map(|(_, _, value)| value.as_str())
    }

    /// Returns each line's number and its key, without a prefix.
    pub(super) fn bare_keys(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines.iter().map(|(line, key, _)| (*line, key.rsplit('.').next().unwrap_or(key)))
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
// A running node's own responses always take precedence; in HA mode the file may be out of date.
// For a node that is down (a repair) it is the best source.

/// Resolves a node's settings: `alias.key` overrides a wildcard (`%`, `?`), which overrides the
/// plain key. A later line overrides an earlier one, and `<ALIAS>` is expanded in values.
pub fn effective_settings(lines: &[(String, String)], alias: &str) -> BTreeMap<String, String> {
    let mut ranked_values: BTreeMap<String, (u8, String)> = BTreeMap::new();
    for (full_key, value) in lines {
        let (rank, key) = match full_key.rsplit_once('.') {
            Some((prefix, key)) if prefix == alias => (2, key),
            Some((prefix, key))
                if prefix.contains(['%', '?']) && matches_wildcard(prefix, alias) =>
            {
                (1, key)
            }
            Some(_) => continue,
            None => (0, full_key.as_str()),
        };
        let (best_rank, best_value) = ranked_values.entry(key.to_owned()).or_default();
        if rank >= *best_rank {
            *best_rank = rank;
            *best_value = expand_alias(value, alias);
        }
    }
    ranked_values.into_iter().map(|(key, (_, value))| (key, value)).collect()
}

/// Replaces the macro for the node's alias.
pub fn expand_alias(value: &str, alias: &str) -> String {
    value.replace("<ALIAS>", alias)
}

/// `%` stands for any characters, `?` for one.
pub(super) fn matches_wildcard(pattern: &str, text: &str) -> bool {
    wildmatch::WildMatchPattern::<'%', '?'>::new(pattern).matches(text)
}
