//! Hosts as a new user of Grayfin finds them: they run the database, and have their own service manager and system
//! directories. Nothing is written into those of the underlying machine.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Lab;
use super::grayfin::{AGENT, COORDINATOR};
use crate::binaries::Binaries;
use crate::hostns::{Command, Finished, Isolation};
use crate::topology::Host;

/// The stand-in for `systemctl`.
const SYSTEMCTL: &str = include_str!("systemctl.sh");
/// What gives a host its directories.
const OWN_ROOT: &str = include_str!("own_root.sh");
/// For copying some thousand small files.
const COPY_LIMIT: Duration = Duration::from_secs(60);

impl Lab {
    /// Says why hosts of this lab cannot be like new servers, if they cannot.
    pub fn fresh_unsupported_reason(&self) -> Option<&'static str> {
        let why =
            "only root can give hosts system directories of their own, and only in namespaces";
        self.database_user().is_none().then_some(why)
    }

    /// Makes every host of a lab without Grayfin one on which it can be set up, as on a server.
    pub async fn make_fresh(&self) -> anyhow::Result<()> {
        if let Some(why) = self.fresh_unsupported_reason() {
            anyhow::bail!(why);
        }
        ensure!(self.options().no_grayfin, "this lab has Grayfin already");
        let systemctl = self.paths.bin_dir().join("systemctl");
        fs::write(&systemctl, SYSTEMCTL)
            .and_then(|()| fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)))
            .with_context(|| format!("write `{}`", systemctl.display()))?;
        for host in &self.spec.topology.hosts {
            self.set_up_private_root(&host.name).await?;
        }
        Ok(())
    }

    /// Puts our binaries into the path of every host, for use without installing a package.
    pub async fn add_binaries(&self) -> anyhow::Result<()> {
        let binaries = tokio::task::spawn_blocking(Binaries::ensure).await??;
        for (from, name) in [(binaries.grayfin(), COORDINATOR), (binaries.grayfin_agent(), AGENT)] {
            fs::copy(&from, self.paths.bin_dir().join(name))
                .with_context(|| format!("copy `{}`", from.display()))?;
        }
        Ok(())
    }

    /// The root of a host's private directories: the host's `/etc` is `etc` under it.
    pub fn private_root(&self, machine: &str) -> PathBuf {
        self.paths.machine(machine).join("own")
    }

    /// Puts a host's private directories back in place after a boot, if it has any.
    pub(super) async fn restore_private_root(&self, machine: &str) -> anyhow::Result<()> {
        if self.private_root(machine).is_dir() {
            self.set_up_private_root(machine).await
        } else {
            Ok(())
        }
    }

    async fn set_up_private_root(&self, machine: &str) -> anyhow::Result<()> {
        let (own, programs) = (self.private_root(machine), self.paths.bin_dir());
        let id = uuid::Uuid::new_v4().simple().to_string();
        let (own, programs) = (own.display().to_string(), programs.display().to_string());
        let argv = ["sh", "-c", OWN_ROOT, "own_root", &own, &programs, &id];
        let done = self.run_on(machine, self.paths.machine(machine), &argv, COPY_LIMIT).await?;
        ensure!(done.is_success(), "give `{machine}` directories of its own: {done:?}");
        Ok(())
    }

    /// What root's shell has on such a host.
    fn root_environment(&self, host: &Host) -> BTreeMap<String, String> {
        let mut env = self.environment();
        let path = env.entry("PATH".to_owned()).or_default();
        path.push_str(":/usr/sbin:/sbin");
        env.insert(
            "HOME".to_owned(),
            self.private_root(&host.name).join("home").display().to_string(),
        );
        env
    }

    /// Runs a shell line on a host as root. Secrets are passed in variables.
    pub async fn run_shell(
        &self,
        host: &Host,
        line: &str,
        variables: &[(&str, &str)],
        limit: Duration,
    ) -> anyhow::Result<Finished> {
        let mut env = self.root_environment(host);
        env.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        let argv = ["bash", "-c", line].map(str::to_owned).to_vec();
        let cwd = self.private_root(&host.name).join("home");
        let command = Command { argv, cwd, env, user: None };
        self.machine(&host.name).run(command, limit).await
    }

    /// Runs a line on a terminal of a host and answers its prompts, each once its text has been read. Returns the whole
    /// terminal output.
    pub async fn run_interactive(
        &self,
        host: &Host,
        line: &str,
        answers: &[(&str, &str)],
        limit: Duration,
    ) -> anyhow::Result<String> {
        let argv = ["script", "--quiet", "--return", "--flush", "--command", line, "/dev/null"];
        let command = self.terminal_command(host, &argv.map(str::to_owned))?;
        let mut command = tokio::process::Command::from(command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("run `script`, which makes a terminal")?;
        let mut keyboard = child.stdin.take().context("it has an input")?;
        let mut terminal = child.stdout.take().context("it has an output")?;
        let (mut seen, mut from, mut left) = (Vec::new(), 0, answers.iter());
        let mut next = left.next();
        let conversation = async {
            while terminal.read_buf(&mut seen).await? > 0 {
                let text = String::from_utf8_lossy(&seen);
                if let Some((question, answer)) = next
                    && let Some(at) = text.get(from..).and_then(|rest| rest.find(question))
                {
                    from += at + question.len();
                    next = left.next();
                    keyboard.write_all(format!("{answer}\n").as_bytes()).await?;
                }
            }
            anyhow::Ok(child.wait().await?)
        };
        let ended = tokio::time::timeout(limit, conversation).await;
        let text = String::from_utf8_lossy(&seen).replace('\r', "");
        match ended {
            Ok(Ok(status)) if status.success() && next.is_none() => Ok(text),
            Ok(Ok(status)) => bail!("`{line}`: {status}, not asked: {next:?}\n{text}"),
            Ok(Err(error)) => Err(error.context(format!("`{line}`\n{text}"))),
            Err(_) => bail!("`{line}` does not end, not asked: {next:?}\n{text}"),
        }
    }

    /// A command that runs something on a host at this terminal; a shell, if nothing is named.
    pub fn terminal_command(
        &self,
        host: &Host,
        argv: &[String],
    ) -> anyhow::Result<std::process::Command> {
        let init = self.machine(&host.name).init();
        let init = init.with_context(|| format!("`{}` is switched off", host.name))?;
        let networks = match self.isolation() {
            Isolation::Namespaces => None,
            Isolation::Networks => Some("--net"),
            Isolation::UserNamespaces | Isolation::Signals => {
                anyhow::bail!("this lab's hosts have nothing of their own to enter: it needs root")
            }
        };
        let mut command = std::process::Command::new("nsenter");
        command.args(["--target", &init.pid.to_string(), "--pid", "--mount"]).args(networks);
        command.args(["--", "sh", "-c", "cd \"$HOME\" && exec \"$@\"", "sh"]);
        if argv.is_empty() {
            command.args(["bash", "--norc"]);
        }
        let mut env = self.root_environment(host);
        env.insert("PS1".to_owned(), format!("root@{}# ", host.name));
        env.extend(std::env::var("TERM").map(|term| ("TERM".to_owned(), term)));
        if !self.private_root(&host.name).is_dir() {
            env.insert("HOME".to_owned(), self.paths.machine(&host.name).display().to_string());
        }
        command.args(argv).env_clear().envs(env);
        Ok(command)
    }
}
