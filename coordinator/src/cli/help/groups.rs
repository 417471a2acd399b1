//! The order of `--help`: commands and flags in groups. Clap has no groups of commands, so that
//! screen is put together here.

use clap::{Arg, Command, builder::StyledStr};

/// Every command that is not hidden. A name with a space is a verb of a command that stands
/// elsewhere.
const COMMAND_GROUPS: [(&str, &[&str]); 4] = [
    ("Upgrade", &["package", "assess", "preflight", "plan", "rollout", "hosts", "turn", "web"]),
    ("When it halts", &["explain", "rollout repair", "host", "lock"]),
    ("Many clusters", &["fleet", "window", "freeze"]),
    (
        "Administration",
        &[
            "setup",
            "token",
            "coordinators",
            "coordinator",
            "state",
            "pki",
            "notify",
            "serve",
            "completion",
        ],
    ),
];

/// The commands of a first upgrade, in order.
const FIRST_UPGRADE: [(&str, &str); 5] = [
    ("sudo grayfin setup", "On one server: set up the coordinator"),
    ("sudo grayfin-agent join HOST:7430", "On each server with DolphinDB: connect it"),
    ("grayfin package add FILE", "Add the packages of the running and the new version"),
    ("grayfin preflight --to VERSION", "Check whether an upgrade could start"),
    ("grayfin rollout start --to VERSION", "Upgrade the cluster, one host at a time"),
];

const CONSENT_FLAGS: [&str; 6] =
    ["override", "edited-files", "expect-back", "allow-kill", "vendor-confirmed", "confirm"];
const TUNING_FLAGS: [&str; 7] =
    ["canary", "rate", "soak", "recovery", "mode", "request-id", "until-halt"];

fn flag_heading(name: &str) -> &'static str {
    if name.starts_with("accept-") || CONSENT_FLAGS.contains(&name) {
        "Consent"
    } else if TUNING_FLAGS.contains(&name) {
        "Tuning"
    } else {
        "Usual"
    }
}

/// Groups the flags of each command that plans or starts a rollout.
pub(in crate::cli) fn group_flags(command: Command) -> Command {
    let group = |arg: Arg| match arg.get_long().map(flag_heading) {
        Some(heading) => arg.help_heading(heading),
        None => arg,
    };
    let has_options = command.get_arguments().any(|arg| arg.get_long() == Some("soak"));
    if has_options { command.mut_args(group) } else { command.mut_subcommands(group_flags) }
}

/// Renders a heading with its commands. Clap has only one heading for subcommands, so each group is
/// a command of its own.
fn render_group(heading: &'static str, entries: impl Iterator<Item = Command>) -> String {
    let mut group = Command::new("")
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .help_template("{all-args}")
        .subcommand_help_heading(heading)
        .subcommands(entries);
    group.render_help().ansi().to_string()
}

/// The screen of `grayfin --help`. That of `grayfin help` also lists the pages of the manual.
pub(in crate::cli) fn overview(root: &Command, lists_pages: bool) -> StyledStr {
    let entry = |name: &'static str| {
        let command =
            name.split(' ').try_fold(root, |parent, word| parent.find_subcommand(word))?;
        Some(Command::new(name).about(command.get_about()?.clone()))
    };
    let first_steps = FIRST_UPGRADE.iter().map(|(line, about)| Command::new(line).about(about));
    let groups = COMMAND_GROUPS
        .map(|(heading, names)| render_group(heading, names.iter().copied().filter_map(entry)));

    let template = [
        "{about-with-newline}",
        &render_group("First upgrade", first_steps),
        "{usage-heading} {usage}\n",
        &groups.join("\n"),
        "{all-args}{after-help}",
    ]
    .join("\n");
    let mut command =
        root.clone().mut_subcommands(|it| it.hide(true)).disable_help_subcommand(true);
    command = command
        .override_usage(format!("{} [OPTIONS] <COMMAND>", root.get_name()))
        .help_template(template);
    if lists_pages {
        let notes = root.get_after_help().map(ToString::to_string).unwrap_or_default();
        command = command.after_help(format!("{notes}\n\nPages: {}.", super::page_list()));
    }
    command.render_help()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::definition;

    #[test]
    fn each_command_is_in_one_group() {
        let root = definition();
        let visible: BTreeSet<&str> =
            root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
        let mut grouped = Vec::from_iter(
            COMMAND_GROUPS
                .iter()
                .flat_map(|(_, names)| *names)
                .copied()
                .filter(|it| !it.contains(' ')),
        );
        grouped.sort_unstable();
        assert_eq!(grouped, Vec::from_iter(visible));
        let screen = overview(&root, false).to_string();
        let (_, halts) = screen.split_once("When it halts:\n").unwrap();
        assert!(
            halts.lines().take(3).any(|line| line.starts_with("  rollout repair ")),
            "{screen}"
        );
    }

    #[test]
    fn help_begins_with_a_first_upgrade_and_only_the_command_lists_the_pages() {
        let screen = |word: &str| {
            let args = ["grayfin", word].map(std::ffi::OsString::from);
            crate::cli::parser(&args).try_get_matches_from(&args).unwrap_err().to_string()
        };

        let flag = screen("--help");
        let block = flag.split("\n\n").nth(1).unwrap();
        assert!(block.starts_with("First upgrade:\n  sudo grayfin setup "), "{flag}");
        let places = FIRST_UPGRADE.map(|(line, _)| block.find(line).expect(line));
        assert!(places.is_sorted(), "{flag}");
        assert!(!flag.contains("halted.md"), "{flag}");
        assert!(screen("help").contains("halted.md"));
    }

    #[test]
    fn the_manual_has_every_consent_of_a_start_and_the_groups_keep_their_order() {
        let mut root = definition();
        let start =
            root.find_subcommand_mut("rollout").unwrap().find_subcommand_mut("start").unwrap();
        let screen = start.render_help().to_string();
        let places = ["Usual:", "--to ", "Consent:", "--accept-loss ", "Tuning:", "--soak "]
            .map(|it| screen.find(it).expect(it));
        assert!(places.is_sorted(), "{screen}");
        let manual = include_str!("../../../../docs/operate/upgrade.md");
        for flag in start
            .get_arguments()
            .filter(|it| it.get_help_heading() == Some("Consent"))
            .filter_map(Arg::get_long)
        {
            assert!(
                manual
                    .lines()
                    .any(|line| line.starts_with('|') && line.contains(&format!("--{flag}"))),
                "{flag}"
            );
        }
    }
}
