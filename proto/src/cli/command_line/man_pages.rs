//! Man pages and shell completions, generated from the clap definition so that they always match
//! it.

use std::{
    fs,
    io::{self},
    path::Path,
};

use clap::Command;
pub use clap_complete::Shell;

/// Where each shell finds completions under a `share` directory.
const SHELLS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Zsh, "zsh/site-functions"),
    (Shell::Fish, "fish/vendor_completions.d"),
];

/// Writes man pages and completions under a `share` directory, such as `/usr/local/share` or
/// `~/.local/share`.
pub fn write_manual(command: &Command, share: &Path) -> io::Result<()> {
    let pages = share.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(command.clone(), pages)?;

    let name = command.get_name();
    let mut visible = without_hidden(command);
    for (shell, folder) in SHELLS {
        let folder = share.join(folder);
        fs::create_dir_all(&folder)?;
        let script_path = clap_complete::generate_to(shell, &mut visible, name, &folder)?;
        if shell == Shell::Bash {
            // Bash loads the file that has the command's name.
            fs::rename(script_path, folder.join(name))?;
        }
    }
    Ok(())
}

/// Returns the script with which a shell completes the command.
pub fn completion_script(command: &Command, shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut without_hidden(command), command.get_name(), &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// A copy of the command for completions, without the hidden subcommands, which they would
/// otherwise offer.
fn without_hidden(command: &Command) -> Command {
    let name = command.get_name().to_owned();
    let about = command.get_about().cloned().unwrap_or_default();
    let version = command.get_version().map(str::to_owned);
    let subcommands = command.get_subcommands().filter(|it| !it.is_hide_set()).map(without_hidden);
    let copy = Command::new(name).about(about).args(command.get_arguments().cloned());
    let copy = copy.subcommands(subcommands);
    match version {
        Some(version) => copy.version(version),
        None => copy,
    }
}
