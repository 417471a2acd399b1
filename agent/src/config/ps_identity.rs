//! How this process looks to the vendor's stop script.

use std::path::PathBuf;

use super::Error;
use crate::process::launch_spec::user_name;

/// The vendor's stop script kills every process whose line in `ps` contains this word.
pub(super) const FORBIDDEN: &str = "dolphindb";

/// This process as `ps` shows it. The vendor's stop script kills by that line.
#[derive(Debug, Clone)]
pub struct PsIdentity {
    /// The user's name.
    pub user: String,
    /// The executable's path.
    pub executable: PathBuf,
    /// All arguments, including the executable's name.
    pub arguments: Vec<String>,
}

impl PsIdentity {
    pub fn current() -> Self {
        let uid = rustix::process::geteuid().as_raw();
        // Without a name `ps` prints the number, which is harmless.
        let user = user_name(uid).unwrap_or_else(|| uid.to_string());
        Self {
            user,
            executable: std::env::current_exe().unwrap_or_default(),
            arguments: std::env::args_os().map(|a| a.to_string_lossy().into_owned()).collect(),
        }
    }

    /// Fails if this process's line in `ps` has the word that the vendor's stop script searches
    /// for: the script would kill the host agent too (GF0104).
    pub fn check(&self) -> Result<(), Error> {
        check_forbidden_word(
            "the user name",
            &self.user,
            "run the host agent as another user, such as root",
        )?;

        let executable = self.executable.to_string_lossy();
        check_forbidden_word(
            "the path of its own executable",
            &executable,
            "install it in another directory",
        )?;

        for argument in &self.arguments {
            let subject = format!("the argument `{argument}`");
            check_forbidden_word(&subject, argument, "move the file to another directory")?;
        }
        Ok(())
    }
}

pub(super) fn check_forbidden_word(
    subject: &str,
    text: &str,
    remedy: &'static str,
) -> Result<(), Error> {
    // Case-insensitive: a site may edit its script to grep with -i.
    if text.to_ascii_lowercase().contains(FORBIDDEN) {
        return Err(Error::ForbiddenWord { what: subject.to_owned(), remedy });
    }
    Ok(())
}
