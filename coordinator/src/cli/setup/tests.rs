//! What somebody types, and what others have read that he should type.

use std::fs;

use clap::{Parser, error::ErrorKind};
use grayfin_proto::net::joining::Fingerprint;

use super::*;
use crate::cli::Cli;

/// Pages that a newcomer follows.
const PAGES: [&str; 3] = [
    include_str!("../../../../docs/operate/install.md"),
    include_str!("../../../../docs/operate/packaging.md"),
    include_str!("../../../../docs/operate/packages.md"),
];

const PLAYBOOK: [&str; 2] = [
    include_str!("../../../../deploy/ansible/grayfin.yml"),
    include_str!("../../../../deploy/ansible/install.yml"),
];

/// What Cargo knows of the two programs.
const MANIFESTS: [&str; 2] =
    [include_str!("../../../Cargo.toml"), include_str!("../../../../agent/Cargo.toml")];

/// A command that is only mentioned may lack what it needs.
const LACKS: [ErrorKind; 3] = [
    ErrorKind::MissingRequiredArgument,
    ErrorKind::MissingSubcommand,
    ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
];

/// The command lines in the code of a page.
fn typed(page: &'static str) -> Vec<Vec<&'static str>> {
    let blocks = page.lines().filter(|line| line.starts_with("    "));
    let blocks = blocks.filter_map(|line| line.split("  #").next());
    let code = blocks.chain(page.split('`').skip(1).step_by(2));
    let lines = code.filter(|line| !line.contains('…')).map(|line| {
        line.split_whitespace().filter(|word| *word != "sudo").collect::<Vec<&'static str>>()
    });
    lines.filter(|line| line.first() == Some(&"grayfin")).collect()
}

/// The command lines in the playbook's lists; what Ansible fills in is an `x`.
fn played(file: &'static str) -> Vec<Vec<&'static str>> {
    let word = |word: &'static str| if word.contains("{{") { "x" } else { word.trim() };
    let lists = file.split('[').filter_map(|rest| rest.split(']').next());
    let lines = lists.map(|list| list.split(',').map(word).collect::<Vec<&'static str>>());
    lines.filter(|line| line.first() == Some(&"grayfin")).collect()
}

#[test]
fn commands_in_the_manual_and_the_playbook_parse() {
    let pages: Vec<_> = PAGES.into_iter().flat_map(typed).collect();
    assert!(pages.len() > 20, "{pages:?}");
    for line in pages {
        let refused = Cli::try_parse_from(line.iter().copied()).err();
        let refused =
            refused.filter(|refused| refused.use_stderr() && !LACKS.contains(&refused.kind()));
        assert!(refused.is_none(), "{line:?}: {refused:?}");
    }
    let playbook: Vec<_> = PLAYBOOK.into_iter().flat_map(played).collect();
    assert!(playbook.len() > 1, "{playbook:?}");
    for line in playbook {
        let refused = Cli::try_parse_from(line.iter().copied()).err();
        assert!(refused.is_none(), "{line:?}: {refused:?}");
    }
}

#[test]
fn cargo_installs_both_programs_by_the_names_that_the_manual_has() {
    let mut lines = PAGES.into_iter().flat_map(str::lines).map(str::trim);
    let line = lines.find(|line| line.starts_with("cargo install ")).unwrap();
    let (_, names) = line.split_once(" --git URL ").unwrap();
    let names: Vec<&str> = names.split(' ').collect();
    assert_eq!(names.len(), MANIFESTS.len(), "{line}");
    for (name, manifest) in names.into_iter().zip(MANIFESTS) {
        // The package is called like its program.
        let both = manifest.lines().filter(|line| *line == format!("name = \"{name}\"")).count();
        assert_eq!(both, 2, "{name}");
    }
}

#[test]
fn a_token_that_was_typed_as_an_address_is_refused_and_not_shown() {
    let ca = Fingerprint::from_certificate(&vec![1_u8, 2, 3].into());
    let token = JoinToken::generate(ca, vec!["db1:7430".to_owned()], None).unwrap();
    let refused = parse_join_address(&token.encode()).unwrap_err().render();
    assert!(refused.contains(&format!("`grayfin token revoke {}`", token.id)), "{refused}");
    assert!(!refused.contains(&token.encode()), "{refused}");
    assert_eq!(parse_join_address("db1").as_deref(), Ok("db1:7430"));
    // The same behind `--token-file`.
    assert!(!ensure_no_token(&token.encode()).unwrap_err().render().contains(&token.encode()));
    ensure_no_token("/root/token").unwrap();
}

#[test]
fn a_server_that_has_joined_is_known_by_its_host_agents_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let agent = folder.path().join("agent.toml");
    assert_eq!(agent_coordinators(&agent), None);
    fs::write(&agent, "host = \"db2\"\ncoordinators = [\"db1:7430\", \"db3:7430\"]\n").unwrap();
    assert_eq!(agent_coordinators(&agent).as_deref(), Some("db1:7430, db3:7430"));
}

#[test]
fn a_coordinator_that_its_group_does_not_know_yet_is_not_called_ready() {
    let dir = tempfile::tempdir().unwrap();
    let place = SetupPaths::new(Some(dir.path())).unwrap();
    let said = |join: bool, group: &str| {
        place.write_config(2, join, "db2:7430", None).unwrap();
        let config = Config::read(&place.config).unwrap();
        let greeting = Greeting { group: group.to_owned(), ..Greeting::default() };
        pending_join_hint(&config, Some(&Ok(greeting)))
    };
    let waits = said(true, "").unwrap();
    assert!(waits.contains("`grayfin coordinator add 2 db2:7430`"), "{waits}");
    assert_eq!(said(true, "a1b2"), None);
    assert_eq!(said(false, ""), None);
}

#[test]
fn setup_reports_the_options_that_it_ignores() {
    let dir = tempfile::tempdir().unwrap();
    let place = SetupPaths::new(Some(dir.path())).unwrap();
    place.write_config(1, false, "db1:7430", None).unwrap();
    let config = Config::read(&place.config).unwrap();
    let said = |address: Option<&str>, join: Option<&str>| {
        let (address, join) = (address.map(str::to_owned), join.map(str::to_owned));
        ignored_option_note(
            &SetupArgs { address, join, token_file: None, dir: None },
            &config,
            false,
        )
    };
    assert_eq!(said(None, None), None);
    assert_eq!(said(Some("db1"), None), None);
    let moved = said(Some("db2:7430"), None).unwrap();
    assert!(moved.contains("correct `advertise` in "), "{moved}");
    let joined = said(Some("db1"), Some("db3:7430")).unwrap();
    assert!(joined.contains("did not join the coordinators at db3:7430"), "{joined}");
    place.write_config(2, true, "db2:7430", None).unwrap();
    let config = Config::read(&place.config).unwrap();
    let again =
        SetupArgs { address: None, join: Some("db1".to_owned()), token_file: None, dir: None };
    assert!(ignored_option_note(&again, &config, false).unwrap().contains("joins again"));
    assert_eq!(ignored_option_note(&again, &config, true), None);
}
