//! What `deploy/package` makes: programs that start on old systems, and an `install.sh` that installs, upgrades and
//! removes them.
//!
//! The system calls of Linux 3.10 and the `systemctl` of systemd 219 are imitated; neither was to be had. What is
//! installed are this workspace's programs, in a tarball that is made as the real one is. The real one is looked at
//! if `deploy/package` has made it, or `GRAYFIN_TARBALL` names it; then that is installed as well. So is the `.deb`
//! beside it.

mod ansible;
mod server;
mod switches;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use lab_harness::binaries::Binaries;
use lab_harness::suite::{self, CANARY, FROM, TO};
use lab_harness::verdict::Verdict;
use lab_harness::{Options, Target};
use seccompiler::{SeccompAction, SeccompFilter};

use self::server::{Server, content};

/// The glibc of CentOS 7.
const OLDEST: [u32; 2] = [2, 17];
/// `finit_module`, the last system call of Linux 3.10 on x86-64.
const LAST_CALL: i64 = 313;
/// More than any kernel has.
const CALLS_MAX: i64 = 511;
/// "Function not implemented".
const ENOSYS: u32 = 38;

const SYSTEMCTL: &str = include_str!("systemctl");
const WITHOUT_SYSTEMD: &str = include_str!("without_systemd.sh");
const BY_HAND: &str = include_str!("by_hand.sh");
/// One that starts what it is told to.
const LIVE_SYSTEMCTL: &str = include_str!("../../../../src/lab/systemctl.sh");
/// What `install.sh` makes besides the files of the tarball.
const MADE: [&str; 5] = [
    "etc/grayfin",
    "opt/grayfin/install.sh",
    "opt/grayfin/installed",
    "var/lib/grayfin",
    "var/lib/grayfin-agent",
];
/// What is left when the programs are removed.
const STATE: [&str; 4] =
    ["etc/grayfin", "etc/grayfin/agent.toml", "var/lib/grayfin", "var/lib/grayfin-agent"];

/// How the names of two of the packages end.
const TAR: &str = "-linux-x86_64.tar.gz";
const DEB: &str = "_amd64.deb";

/// Finds a package in a directory.
fn package(folder: &Path, ending: &str) -> Option<PathBuf> {
    let names = fs::read_dir(folder).ok()?.filter_map(Result::ok).map(|entry| entry.path());
    names.into_iter().find(|path| path.to_string_lossy().ends_with(ending))
}

/// Names a tarball to install in tests, such as the one that `deploy/package` makes.
const TARBALL: &str = "GRAYFIN_TARBALL";

/// The tarball that `deploy/package` has made, if it has. The other packages lie beside it.
fn real_tarball() -> anyhow::Result<Option<PathBuf>> {
    if let Some(named) = std::env::var_os(TARBALL) {
        return Ok(Some(named.into()));
    }
    let profile = Binaries::ensure()?.folder;
    let target = profile.parent().context("a profile is in a target directory")?;
    Ok(package(&target.join("package"), TAR))
}

/// The released programs, unpacked, if there are any.
fn released() -> anyhow::Result<Option<(tempfile::TempDir, PathBuf)>> {
    let Some(tarball) = real_tarball()? else { return Ok(None) };
    let folder = lab_harness::lab::temp_lab_dir("released-")?;
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(&tarball).args(["--strip-components=1", "-C"]).arg(folder.path());
    ensure!(tar.status()?.success(), "unpack `{}`", tarball.display());
    let programs = folder.path().join("files/opt/grayfin/bin");
    Ok(Some((folder, programs)))
}

/// A tarball of this workspace's programs, unless somebody names another one; it goes with its directory.
pub(crate) fn packed() -> anyhow::Result<(tempfile::TempDir, PathBuf)> {
    let folder = lab_harness::lab::temp_lab_dir("programs-")?;
    if let Some(named) = std::env::var_os(TARBALL) {
        return Ok((folder, named.into()));
    }
    let binaries = Binaries::ensure()?;
    for program in [binaries.grayfin(), binaries.grayfin_agent()] {
        symlink(&program, folder.path().join(program.file_name().context("a name")?))?;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/package");
    let made = Command::new(&script).env("GRAYFIN_PROGRAMS", folder.path()).output()?;
    ensure!(made.status.success(), "`{}`: {made:?}", script.display());
    let tarball = package(&folder.path().join("package"), TAR).context("no tarball was made")?;
    Ok((folder, tarball))
}

/// A server with the tarball, and systemd 219.
fn server() -> anyhow::Result<Server> {
    let (_folder, tarball) = packed()?;
    let server = Server::with(&tarball)?;
    server.add_program("systemctl", SYSTEMCTL)?;
    fs::create_dir_all(server.path("run/systemd/system"))?;
    Ok(server)
}

/// Fails if a test does, with everything that went wrong.
#[expect(clippy::panic, reason = "it fails the test")]
fn report(outcome: anyhow::Result<()>) {
    if let Err(error) = outcome {
        Verdict::from_error(&error).report();
        panic!("{error:#}");
    }
}

/// What the tarball has, as it must lie on the server.
fn expected(server: &Server) -> anyhow::Result<BTreeMap<String, String>> {
    let tree = server.path("root/files");
    let mut expected = BTreeMap::new();
    let mut folders = vec![tree.clone()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() && !path.is_symlink() {
                folders.push(path);
            } else {
                let name = path.strip_prefix(&tree)?.display().to_string();
                expected.insert(name, content(&path)?);
            }
        }
    }
    Ok(expected)
}

#[test]
#[ignore = "needs root: `cargo lab suite` runs it"]
fn the_installer_is_idempotent_and_uninstalling_leaves_only_state() {
    report(installs_and_leaves());
}

fn installs_and_leaves() -> anyhow::Result<()> {
    let server = server()?;
    let said = server.must("umask 077; sh install.sh")?;
    ensure!(said.contains("is installed") && said.contains("sudo grayfin setup"), "{said}");
    let first = server.changes()?;
    let expected = expected(&server)?;
    ensure!(expected.len() > 50, "only {} files in the tarball", expected.len());
    for (name, content) in &expected {
        let found = first.get(name).with_context(|| format!("`{name}` is not installed"))?;
        let program = ["/bin/", "/init.d/grayfin"].iter().any(|part| name.contains(part))
            || ["/manage", ".py", ".sh"].iter().any(|end| name.ends_with(end));
        let mode = match (content.starts_with("->"), program) {
            (true, _) => "777",
            (false, true) => "755",
            (false, false) => "644",
        };
        ensure!(
            *found == format!("{mode} 0:0 {content}"),
            "`{name}` is {found}, not {mode} {content}"
        );
    }
    let above = |name: &str| expected.keys().any(|file| file.starts_with(&format!("{name}/")));
    let more: Vec<&str> = first.keys().map(String::as_str).collect();
    let more: Vec<&str> =
        more.into_iter().filter(|name| !expected.contains_key(*name) && !above(name)).collect();
    ensure!(more == MADE, "besides its files it made {more:?}");
    server.must("grayfin --version && grayfin-agent --version && zcat /usr/share/man/man1/grayfin.1.gz | grep -i rollout")?;

    let said = server.must("systemctl start grayfin-agent.service; sh install.sh")?;
    ensure!(said.contains("as it was before") && !said.contains("restarted"), "{said}");
    ensure!(server.changes()? == first, "the second time differs");

    // A host agent that does not run when its host leaves: its service must not begin at the next boot.
    fs::write(server.path("etc/grayfin/agent.toml"), include_str!("by_hand/agent.toml"))?;
    server.must("systemctl stop grayfin-agent.service && grayfin-agent leave --alone --yes")?;
    let calls = fs::read_to_string(server.path("root/calls"))?;
    ensure!(calls.contains("disable grayfin-agent.service"), "{calls}");
    server.must("systemctl start grayfin-agent.service")?;

    // A site's own configuration, and a unit that was edited in place.
    fs::write(server.path("etc/grayfin/agent.toml"), "host = \"db1\"\n")?;
    let unit = "usr/lib/systemd/system/grayfin-agent.service";
    let text = fs::read_to_string(server.path(unit))?;
    fs::write(server.path(unit), format!("{text}# ours\n"))?;
    let said = server.must("sh install.sh")?;
    ensure!(said.contains("restarted grayfin-agent. No DolphinDB node was touched"), "{said}");
    ensure!(fs::read_to_string(server.path("etc/grayfin/agent.toml"))? == "host = \"db1\"\n");
    ensure!(fs::read_to_string(server.path(&format!("{unit}.saved")))?.ends_with("# ours\n"));
    fs::remove_file(server.path(&format!("{unit}.saved")))?;

    // Whether a rollout is at work on the host is unknown: the configuration names no ledger.
    let refused = server.run("/opt/grayfin/install.sh --uninstall")?;
    ensure!(refused.code == Some(1) && refused.text.contains("nothing was removed"), "{refused:?}");
    ensure!(refused.text.contains("agent.toml"), "{refused:?}");
    server.must("systemctl is-active grayfin-agent.service; grayfin --version")?;

    // One that can be read, of a host that has not left: somebody has to tell the coordinators.
    fs::write(server.path("etc/grayfin/agent.toml"), include_str!("by_hand/agent.toml"))?;
    let said = server.must("/opt/grayfin/install.sh --uninstall")?;
    ensure!(said.contains("grayfin host remove db1"), "{said}");
    let left: Vec<String> = server.changes()?.into_keys().collect();
    ensure!(left == STATE, "left behind: {left:?}");
    let calls = fs::read_to_string(server.path("root/calls"))?;
    ensure!(calls.contains("stop grayfin-agent.service"), "{calls}");
    ensure!(
        calls.lines().all(|call| call == "daemon-reload" || call.contains("grayfin-")),
        "{calls}"
    );

    server.must("sh install.sh --uninstall --purge; ! getent passwd grayfin")?;
    let left = server.changes()?;
    ensure!(left.is_empty(), "left behind: {left:?}");
    Ok(())
}

#[test]
#[ignore = "installs what `deploy/package` has made: `cargo lab suite` runs it"]
fn the_package_for_debian_is_installed_upgraded_and_removed() {
    report(debian_package());
}

fn debian_package() -> anyhow::Result<()> {
    let package = real_tarball()?.and_then(|tarball| package(tarball.parent()?, DEB));
    let Some(package) = package.filter(|_| Path::new("/usr/bin/dpkg").exists()) else {
        suite::skip("there is no .deb in target/package, or no dpkg to install it");
        return Ok(());
    };
    let server = server()?;
    fs::copy(&package, server.path("root/grayfin.deb"))?;
    // What other packages do then takes long, and shows nothing.
    let install = "dpkg --no-triggers -i grayfin.deb";
    server.must(&format!("{install} && grayfin --version && grayfin-agent --version"))?;
    let said = server.must(&format!("systemctl start grayfin-agent.service && {install}"))?;
    ensure!(said.contains("restarted grayfin-agent. No DolphinDB node was touched"), "{said}");
    let refused = server.run("sh install.sh")?;
    ensure!(refused.code == Some(1) && refused.text.contains("dpkg -i"), "{refused:?}");
    let kept = "[ ! -e /opt/grayfin ] && [ -d /var/lib/grayfin ] && getent passwd grayfin";
    server.must(&format!("dpkg --no-triggers -r grayfin && {kept}"))?;
    let calls = fs::read_to_string(server.path("root/calls"))?;
    ensure!(calls.contains("stop grayfin-agent.service"), "{calls}");
    let gone = "[ ! -e /etc/grayfin ] && [ ! -e /var/lib/grayfin ] && ! getent passwd grayfin";
    server.must(&format!("dpkg --no-triggers -P grayfin && {gone}"))?;
    Ok(())
}

#[test]
#[ignore = "needs root: `cargo lab suite` runs it"]
fn without_systemd_a_coordinator_is_kept_running() {
    let outcome = server().and_then(|server| {
        fs::write(server.path("root/script"), WITHOUT_SYSTEMD)?;
        let said = server.must("sh script")?;
        ensure!(said.contains("== all is well"), "{said}");
        Ok(())
    });
    report(outcome);
}

#[test]
#[ignore = "needs root: `cargo lab suite` runs it"]
fn a_site_that_was_set_up_by_hand_works_as_it_is() {
    let outcome = server().and_then(|server| {
        server.add_program("systemctl", LIVE_SYSTEMCTL)?;
        let files =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/labs/installation/package/by_hand");
        let to = server.path("root/by_hand");
        fs::create_dir(&to)?;
        for entry in fs::read_dir(files)? {
            let entry = entry?;
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
        fs::write(server.path("root/script"), BY_HAND)?;
        let said = server.must("sh script")?;
        ensure!(said.contains("== all is well"), "{said}");
        Ok(())
    });
    report(outcome);
}

#[test]
#[ignore = "needs root: `cargo lab suite` runs it"]
fn the_installer_refuses_an_unsupported_system_and_changes_nothing() {
    let outcome = server().and_then(|server| {
        let arm = "#!/bin/sh\n[ \"$1\" = -m ] && echo aarch64 || echo Linux\n";
        let refusals = [
            ("uname", arm, "sh install.sh", "this server is Linux on aarch64"),
            ("getconf", "#!/bin/sh\necho glibc 2.12\n", "sh install.sh", "this server has 2.12"),
            ("getconf", "#!/bin/sh\nexit 1\n", "sh install.sh", "another C library"),
            ("id", "#!/bin/sh\necho 1000\n", "sh install.sh", "this needs root"),
            ("rpm", "#!/bin/sh\nexit 0\n", "sh install.sh", "rpm -U"),
            ("true", "#!/bin/sh\n", "sh install.sh --unistall", "there is no option --unistall"),
            ("true", "#!/bin/sh\n", "sh install.sh --uninstall", "nothing to remove"),
        ];
        for (name, text, script, words) in refusals {
            server.add_program(name, text)?;
            let said = server.run(script)?;
            fs::remove_file(server.path("root/bin").join(name))?;
            ensure!(said.code != Some(0) && said.text.contains(words), "no `{words}`: {said:?}");
        }
        // Whether its programs start is known only when they are copied.
        let broken = "cd files/opt/grayfin/bin && mv grayfin /root && cp /bin/false grayfin";
        server.must(broken)?;
        let said = server.run("sh install.sh")?;
        let words = "the new grayfin does not start on this server";
        ensure!(said.code == Some(1) && said.text.contains(words), "{said:?}");
        let changed = server.changes()?;
        ensure!(changed.is_empty(), "{changed:?}");
        // Its programs would show the word by which DolphinDB's own script stops processes.
        let moved = "mkdir -p /srv/dolphindb/opt && rm -rf /opt && ln -s /srv/dolphindb/opt /opt";
        server.must(moved)?;
        let said = server.run("sh install.sh")?;
        ensure!(said.code == Some(1) && said.text.contains("contains \"dolphindb\""), "{said:?}");
        Ok(())
    });
    report(outcome);
}

#[test]
#[ignore = "looks at what `deploy/package` has made: `cargo lab suite` runs it"]
fn the_released_programs_need_no_newer_glibc_than_that_of_centos_7() {
    report(released().and_then(|released| {
        let Some((_folder, programs)) = released else {
            suite::skip("there is no tarball in target/package; `deploy/package` makes it");
            return Ok(());
        };
        for name in ["grayfin", "grayfin-agent"] {
            let output = Command::new("objdump").arg("-T").arg(programs.join(name)).output()?;
            let text = String::from_utf8(output.stdout)?;
            let versions: Vec<Vec<u32>> =
                text.split("GLIBC_").skip(1).filter_map(version).collect();
            ensure!(versions.len() > 50, "`{name}` has only {} symbols of glibc", versions.len());
            let newest = versions.into_iter().max().unwrap_or_default();
            ensure!(newest.as_slice() <= &OLDEST[..], "`{name}` needs glibc {newest:?}");
            suite::print_line(&format!("`{name}` needs glibc {newest:?}"));
        }
        Ok(())
    }));
}

/// Reads the numbers in front of a text, such as `2.17) memcpy`.
fn version(text: &str) -> Option<Vec<u32>> {
    let numbers = text.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next()?;
    numbers.split('.').map(|number| number.parse().ok()).collect()
}

/// `rseq`. A newer C library has asked for it before the others are refused, and ends every thread that does not get
/// it then.
const RSEQ: i64 = 334;

/// From now on this program, and all that it starts, gets no system call that is newer than Linux 3.10.
fn refuse_newer_calls() -> anyhow::Result<()> {
    let newer = (LAST_CALL + 1..=CALLS_MAX).filter(|call| *call != RSEQ);
    let newer = newer.map(|call| (call, Vec::new())).collect();
    let (allow, refuse) = (SeccompAction::Allow, SeccompAction::Errno(ENOSYS));
    let filter = SeccompFilter::new(newer, allow, refuse, std::env::consts::ARCH.try_into()?)?;
    let program: seccompiler::BpfProgram = filter.try_into()?;
    seccompiler::apply_filter_all_threads(&program)?;
    let here = rustix::fs::CWD;
    let flags = rustix::fs::OFlags::PATH;
    let newer = rustix::fs::openat2(
        here,
        ".",
        flags,
        rustix::fs::Mode::empty(),
        rustix::fs::ResolveFlags::empty(),
    );
    ensure!(newer.is_err_and(|error| error == rustix::io::Errno::NOSYS), "newer calls still work");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_rollout_needs_no_newer_system_calls_than_those_of_linux_3_10() {
    let released = released().expect("the tarball can be unpacked");
    refuse_newer_calls().expect("system calls can be refused");
    let build = released.as_ref().map(|(_, programs)| programs.clone());
    let parts = [Target::Coordinator(1), Target::Agent(1), Target::Agent(2), Target::Agent(3)];
    let options = Options {
        version: FROM.to_owned(),
        other: if build.is_some() { parts.to_vec() } else { Vec::new() },
        other_build: build,
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}
