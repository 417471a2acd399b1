//! Generates `docs/reference/commands.md` from both command lines.

use clap::{Arg, Command};
use named_commands::root;

const HEAD: &str = "\
# Commands

Every command of both programs, with its arguments. Those under a program's own heading apply to all its commands.
[scripts.md](../operate/scripts.md) has the exit codes and the JSON documents. This page is generated from the code.
";

fn argument_row(argument: &Arg) -> String {
    let mut meaning = Vec::from_iter(argument.get_help().map(ToString::to_string));
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values().into_iter().filter(|it| !it.is_hide_set());
        let values = Vec::from_iter(values.map(|it| format!("`{}`", it.get_name()))).join(", ");
        meaning.extend((!values.is_empty()).then(|| format!("One of {values}")));
        let defaults = argument.get_default_values().iter().filter(|it| !it.is_empty());
        meaning.extend(defaults.map(|it| format!("Default: `{}`", it.display())));
    }
    meaning.extend(argument.get_env().map(|it| format!("Variable: `{}`", it.display())));
    meaning.extend(argument.is_required_set().then(|| "Required".to_owned()));
    let [name, meaning] =
        [argument.to_string(), meaning.join(". ")].map(|it| it.replace('|', "\\|"));
    format!("| `{name}` | {meaning} |\n")
}

/// Appends a command and those below it. `inherited` are the global arguments of those above it.
fn describe(page: &mut String, name: &str, command: &Command, inherited: &[&Arg]) {
    let level = if name.contains(' ') { "###" } else { "##" };
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    page.push_str(&format!("\n{level} {name}\n\n{}.\n", about.trim_end_matches('.')));
    let own = command
        .get_arguments()
        .filter(|it| !it.is_hide_set() && it.get_id() != "help" && !inherited.contains(it));
    let rows: String = own.map(argument_row).collect();
    if !rows.is_empty() {
        page.push_str(&format!("\n| argument | meaning |\n|---|---|\n{rows}"));
    }
    let global = Vec::from_iter(command.get_arguments().filter(|it| it.is_global_set()));
    for child in command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help")
    {
        describe(page, &format!("{name} {}", child.get_name()), child, &global);
    }
}

#[test]
fn the_reference_is_current() {
    let mut page = HEAD.to_owned();
    for mut program in [grayfin_coordinator::cli::definition(), grayfin_agent::cli::definition()] {
        program.build();
        describe(&mut page, program.get_name(), &program, &[]);
    }
    expect_test::expect_file![root().join("docs/reference/commands.md")].assert_eq(&page);
}
