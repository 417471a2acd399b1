//! The table in `clauses.txt` says how each clause of the safety
//! rules is found broken. It names what exists, and all of it.

use std::collections::BTreeSet;

use grayfin_sim::mutations;
use lock_model::rules::Rule;
use mutation_tests::JUDGED;

const TABLE: &str = include_str!("clauses.txt");

/// The rules, as the table names them.
fn rules() -> BTreeSet<String> {
    (1..=15).map(|number| format!("S{number}")).chain(["Commitment".to_owned()]).collect()
}

/// Rule, clause, and what finds it broken.
fn rows() -> Vec<[&'static str; 3]> {
    let lines = TABLE.lines().filter(|line| line.starts_with('|')).skip(2);
    lines
        .map(|line| {
            let cells: Vec<&str> = line.trim_matches('|').splitn(3, " | ").map(str::trim).collect();
            cells.try_into().expect("a row has three cells")
        })
        .collect()
}

/// Words in backticks.
fn named(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Tells whether a word has the form of a mutation's name: `s4-…`, `commitment-…`.
fn looks_like_a_mutation(word: &str) -> bool {
    let rule = word.split_once('-').map(|(rule, _)| rule);
    rule.is_some_and(|rule| rules().iter().any(|known| known.eq_ignore_ascii_case(rule)))
}

#[test]
fn every_clause_names_a_mutation_or_a_rule_of_the_model_and_none_is_forgotten() {
    let simulated = mutations::all().into_iter().map(|(name, _)| name);
    let mutations: BTreeSet<&str> = simulated.chain(JUDGED.iter().map(|one| one.name)).collect();
    let model: BTreeSet<String> = Rule::ALL.iter().map(|rule| format!("{rule:?}")).collect();
    let mut told = BTreeSet::new();
    let mut covered = BTreeSet::new();
    for [rule, clause, finders] in rows() {
        let known = |word: &&str| mutations.contains(word) || model.contains(*word);
        assert!(named(finders).any(|word| known(&word)), "{rule}, {clause}: nothing breaks it");
        let unknown: Vec<&str> =
            named(finders).filter(|word| looks_like_a_mutation(word) && !known(word)).collect();
        assert!(unknown.is_empty(), "{rule}, {clause}: there is no {unknown:?}");
        told.extend(named(finders));
        covered.insert(rule.to_owned());
    }
    assert_eq!(covered, rules(), "rules in the table, and all rules");
    let missing: Vec<&str> = mutations.into_iter().filter(|name| !told.contains(name)).collect();
    assert!(missing.is_empty(), "say in the table which clause these break: {missing:?}");
}
