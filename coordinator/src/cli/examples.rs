//! The example in the `--help` of each daily command.

use clap::Command;

/// Each line belongs to the command that it begins with.
const EXAMPLES: &str = include_str!("examples.txt");

/// Adds the examples to the definition of the command line.
pub(super) fn with_examples(definition: Command) -> Command {
    EXAMPLES.lines().fold(definition, |command, line| {
        add_example(command, &line.split(' ').skip(1).collect::<Vec<_>>(), line)
    })
}

fn add_example(command: Command, words: &[&str], line: &str) -> Command {
    match words.split_first().filter(|(word, _)| command.find_subcommand(word).is_some()) {
        // `mut_subcommand` would move it to the end of the list.
        Some((name, rest)) => command.mut_subcommands(|inner| {
            if inner.get_name() == *name { add_example(inner, rest, line) } else { inner }
        }),
        None => {
            let rest =
                command.get_after_help().map(|text| format!("\n\n{text}")).unwrap_or_default();
            command.after_help(format!("Example:\n  {line}{rest}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{check_syntax, definition};

    #[test]
    fn each_example_parses_and_is_in_the_help_of_its_command() {
        for line in EXAMPLES.lines() {
            let typed = line.split(" > ").next().unwrap().split('"').step_by(2);
            let typed = typed.collect::<Vec<_>>().join("REASON");
            let words: Vec<&str> = typed.split(' ').collect();
            check_syntax(words.iter().map(Into::into)).expect(line);
            let own = words.iter().take_while(|word| !word.starts_with('-'));
            let help = definition().try_get_matches_from(own.chain(&["--help"])).unwrap_err();
            let help = help.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(help.contains(line), "{help}");
            let (own, connection) = help.split_once("Connection:").expect(line);
            assert!(connection.contains("--cert") && !own.contains("--cert"), "{help}");
        }
    }
}
