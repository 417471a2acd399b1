//! Labels and selectors.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    text::{replace_lookalikes, truncate_foreign},
    windows::Selector,
};

/// Cleans a label's name or value: full-width letters and digits become ASCII. Case and punctuation
/// stay as typed.
pub fn parse_label(text: &str) -> String {
    let clean = |letter: char| {
        let ascii = replace_lookalikes(&letter.to_string()).chars().next();
        ascii.filter(|it| it.is_ascii_alphanumeric() || "-_. ".contains(*it)).unwrap_or(letter)
    };
    text.trim().chars().map(clean).collect()
}

/// The form in which names that differ only in width or letter case are equal.
pub fn fold(text: &str) -> String {
    super::normalize(text).to_lowercase()
}

/// Reads `LABEL=VALUE`, several with commas.
pub fn parse_selector(text: &str) -> Result<Selector, String> {
    let refuse = |why: &str| format!("`{}` is no selector: {why}", truncate_foreign(text));
    let mut parts = Vec::new();
    for part in text.replace('＝', "=").replace("==", "=").split([',', '，', '、']) {
        if super::normalize(part).contains("!=") {
            return Err(refuse("`!=` is not supported; name the labels that a cluster must have"));
        }
        if part.matches('=').count() > 1 {
            return Err(refuse(
                "separate several labels with commas, such as `env=prod,region=sh`",
            ));
        }
        parts.push(parse_label(part));
    }
    parts.join(",").parse().map_err(|error: grayfin_types::windows::BadSelector| error.to_string())
}

/// Spells a selector as the clusters' labels are spelt, where they differ only in width or letter
/// case. Selectors match exactly, so a label that is spelt in several ways stays as typed.
pub fn respell<'a>(
    selector: &Selector,
    clusters: impl Iterator<Item = &'a BTreeMap<String, String>>,
) -> Selector {
    let labels: BTreeSet<(&String, &String)> = clusters.flatten().collect();
    let spell = |(name, value): (&String, &String)| {
        let folded = (fold(name), fold(value));
        let spellings: Vec<_> =
            labels.iter().filter(|(name, value)| (fold(name), fold(value)) == folded).collect();
        match spellings.as_slice() {
            [(name, value)] => format!("{name}={value}"),
            _ => format!("{name}={value}"),
        }
    };
    let parts: Vec<String> = selector.labels().iter().map(spell).collect();
    parts.join(",").parse().unwrap_or_else(|_| selector.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_takes_the_spelling_of_the_labels_unless_there_are_several() {
        let labels = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
        };
        let clusters: [BTreeMap<_, _>; 2] = [
            labels(&[("Env", "Prod"), ("room", "机房（一）"), ("tier", "a")]),
            labels(&[("tier", "A")]),
        ];
        for (typed, spelt) in [
            ("env=PROD", "Env=Prod"),
            ("room＝机房(一)，x=Y", "room=机房（一）,x=Y"),
            ("tier=A", "tier=A"),
            (" ", ""),
        ] {
            assert_eq!(
                respell(&parse_selector(typed).unwrap(), clusters.iter()).to_string(),
                spelt
            );
        }
    }
}
