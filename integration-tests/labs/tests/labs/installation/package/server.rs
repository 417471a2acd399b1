//! A server to install things on: this machine's own files, with every change in a directory of the test.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use grayfin_proto::util::sha256::Sha256;
use lab_harness::verdict::MaybeFlaky;

/// Seconds for one script.
const LIMIT: &str = "300";
/// The exit code of `timeout` after that time.
const TIMED_OUT: i32 = 124;

/// Lays the changes over this machine's files and runs a script there. It has no network and sees only its own
/// processes, which end with it.
const ENTER: &str = r#"
set -e
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/changes,workdir=$1/work" "$1/root"
mount -t proc proc "$1/root/proc"
mount --rbind /dev "$1/root/dev"
exec chroot "$1/root" /usr/bin/env -i PATH=/root/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb \
    sh -c "exec 2>&1; cd /root; $2"
"#;

#[derive(Debug)]
pub(super) struct Server {
    folder: tempfile::TempDir,
}

/// What a script left: its exit code and everything that it said.
#[derive(Debug)]
pub(super) struct ScriptOutput {
    pub(super) code: Option<i32>,
    pub(super) text: String,
}

impl Server {
    /// A server with an unpacked tarball in `/root`.
    pub(super) fn with(tarball: &Path) -> anyhow::Result<Self> {
        let server = Self { folder: lab_harness::lab::temp_lab_dir("package-")? };
        for name in ["changes/root/bin", "work", "root"] {
            fs::create_dir_all(server.folder.path().join(name))?;
        }
        let home = server.path("root");
        let mut tar = Command::new("tar");
        tar.arg("xzf").arg(tarball).args(["--strip-components=1", "-C"]).arg(&home);
        ensure!(tar.status()?.success(), "unpack `{}`", tarball.display());
        Ok(server)
    }

    /// Where a changed file of the server is.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("changes").join(name)
    }

    /// Adds a program that is found before the machine's own.
    pub(super) fn add_program(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.path("root/bin").join(name);
        fs::write(&path, text)?;
        Ok(fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?)
    }

    /// Runs a script as root.
    pub(super) fn run(&self, script: &str) -> anyhow::Result<ScriptOutput> {
        let output = Command::new("timeout")
            .args([LIMIT, "unshare", "--mount", "--pid", "--net", "--fork", "--kill-child"])
            .args(["bash", "-c", ENTER, "enter"])
            .arg(self.folder.path())
            .arg(script)
            .stdin(Stdio::null())
            .output()
            .context("make a server; this needs root")?;
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text).into_owned();
        lab_harness::suite::print_line(&format!("$ {script}\n{text}"));
        if output.status.code() == Some(TIMED_OUT) {
            return Err(MaybeFlaky(format!("`{script}` has not ended within {LIMIT} s")).into());
        }
        Ok(ScriptOutput { code: output.status.code(), text })
    }

    /// Runs a script that must succeed; returns what it said.
    pub(super) fn must(&self, script: &str) -> anyhow::Result<String> {
        let said = self.run(script)?;
        ensure!(said.code == Some(0), "`{script}`: {said:?}");
        Ok(said.text)
    }

    /// Every file that differs from this machine's, and every new directory, with owner, mode and content. What the
    /// test itself needs is left out, and so are the lists of accounts, of which tools keep copies.
    pub(super) fn changes(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut found = BTreeMap::new();
        self.collect(Path::new(""), &mut found)?;
        Ok(found)
    }

    fn collect(&self, at: &Path, found: &mut BTreeMap<String, String>) -> anyhow::Result<()> {
        for entry in fs::read_dir(self.folder.path().join("changes").join(at))? {
            let entry = entry?;
            let name = at.join(entry.file_name());
            if ["root", "run", "dev", "proc", "tmp"].iter().any(|own| name == Path::new(own)) {
                continue;
            }
            let text = name.display().to_string();
            let account = ["passwd", "group", "shadow", "gshadow", "subuid", "subgid", ".pwd.lock"];
            if account.iter().any(|of| text.trim_end_matches('-') == format!("etc/{of}")) {
                continue;
            }
            let about = fs::symlink_metadata(entry.path())?;
            let owner = format!("{:o} {}:{}", about.mode() & 0o7777, about.uid(), about.gid());
            if about.is_dir() {
                if !Path::new("/").join(&name).is_dir() {
                    found.insert(text, owner);
                }
                self.collect(&name, found)?;
            } else {
                found.insert(text, format!("{owner} {}", content(&entry.path())?));
            }
        }
        Ok(())
    }
}

/// Where a link leads, or a hash of a file.
pub(super) fn content(path: &Path) -> anyhow::Result<String> {
    if let Ok(target) = fs::read_link(path) {
        return Ok(format!("-> {}", target.display()));
    }
    let bytes = fs::read(path).with_context(|| format!("read `{}`", path.display()))?;
    Ok(data_encoding::HEXLOWER.encode(&Sha256::digest(bytes)))
}
