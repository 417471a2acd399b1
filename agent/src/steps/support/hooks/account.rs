//! Chooses the Unix account for hooks and scripts, and for starting a node that was down.
//!
//! Anyone who can write under an installation could choose an account by putting another file
//! there. So it is the one that `agent.toml` names, or that the installation's running processes
//! have. A file that non-root users can change never runs as root.

use std::path::Path;

use grayfin_types::Code;

use crate::{
    checks::account::check_root_command,
    config::Installation,
    process::{LaunchSpec, Owner, launch::Program, launch_spec::with_login_env},
    step_context::{Context, StepError, process_error},
    steps::support::records::launch_specs,
};

/// The account for one of the site's commands in this lock.
pub(in crate::steps) fn script_account(
    ctx: &Context,
    command: &[String],
) -> Result<Owner, StepError> {
    let installation = ctx.installation();
    let launches = launch_specs(ctx)?;
    let owner = choose_account(installation, &launches)?;
    reject_guessed_root(&owner, installation, &launches)?;
    check_root_command(&owner, installation, command)?;
    Ok(owner)
}

/// One of the site's commands, run as that account with a login environment.
pub(in crate::steps) fn site_program(
    installation: &Installation,
    owner: Owner,
    command: &[String],
    folder: &Path,
) -> Program {
    let program = Program::new(command, folder).with_env("PATH", &installation.path);
    let program = with_login_env(program.with_env("TERM", "xterm"), owner.uid);
    Program { owner: Some(owner), ..program }
}

/// The configured account; else that of a node, preferably one that was running and not as root;
/// else the executable's owner.
pub(in crate::steps) fn choose_account(
    installation: &Installation,
    launches: &[LaunchSpec],
) -> Result<Owner, StepError> {
    let to_step_error =
        |e: crate::process::Error| process_error(&e, "find the account for scripts");
    if let Some(name) = &installation.user {
        return Owner::from_name(name).map_err(to_step_error);
    }
    let preferred =
        launches.iter().min_by_key(|launch| (launch.identity.is_none(), launch.owner.uid == 0));
    match preferred {
        Some(launch) => Ok(launch.owner.clone()),
        None => Owner::from_file(&installation.executable_path()).map_err(to_step_error),
    }
}

/// Refuses root if the only evidence for it is the executable's owner. Software is often unpacked
/// by another user than it runs as, and a node started as root leaves files that the right account
/// cannot use.
pub(in crate::steps) fn reject_guessed_root(
    owner: &Owner,
    installation: &Installation,
    launches: &[LaunchSpec],
) -> Result<(), StepError> {
    let is_known =
        installation.user.is_some() || launches.iter().any(|launch| launch.identity.is_some());
    if owner.uid != 0 || is_known {
        return Ok(());
    }
    let text = "as whom DolphinDB runs here is unknown: no node runs, and its executable belongs \
                to root. Name the account with `user` below `[[installation]]` in agent.toml, and \
                restart the host agent";
    Err(StepError::new(Code::FactUnknown, text))
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{PermissionsExt, chown, symlink},
    };

    use grayfin_types::ids::NodeRole;

    use super::*;
    use crate::{
        checks::account::check_no_su, host::config_files::NodeAddress, testing::installation,
    };

    fn owner(uid: u32) -> Owner {
        Owner { uid, gid: uid, groups: vec![uid] }
    }

    #[test]
    fn root_is_not_guessed_as_the_node_account_from_file_ownership() {
        let mut site = installation(Path::new("/s"));
        let spec = NodeAddress::parse("h:1:c1").unwrap().to_spec(NodeRole::Controller);
        let down = LaunchSpec::for_stopped_node(&spec, owner(0), "boot");
        let identity = crate::process::identify(std::process::id()).unwrap();
        let runs = LaunchSpec { identity, ..down.clone() };
        let refused =
            reject_guessed_root(&owner(0), &site, std::slice::from_ref(&down)).unwrap_err();
        assert!(refused.message.contains("`user`"), "{refused}");
        reject_guessed_root(&owner(4321), &site, std::slice::from_ref(&down)).unwrap();
        reject_guessed_root(&owner(0), &site, &[down.clone(), runs]).unwrap();
        site.user = Some("root".to_owned());
        reject_guessed_root(&owner(0), &site, &[down]).unwrap();
    }

    /// As `/etc/rc.local` calls it.
    #[test]
    fn a_start_script_that_only_root_can_run_is_found_before_its_node_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let site = installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        let refused = |script: &str, uid: u32| {
            fs::write(site.work_dir.join("startController.sh"), script).unwrap();
            check_no_su(&owner(uid), &site, &site.start_controller).err()
        };
        for script in [
            "#!/bin/sh\nsu - ddb -c 'cd /opt/ddb && sh start.sh'\n",
            "cd /opt/ddb && exec /sbin/runuser -u ddb ./start.sh",
            "case $1 in start) su - ddb -c ./start.sh;; esac",
        ] {
            let error = refused(script, 4321).unwrap();
            assert!(error.message.contains("`start_controller`"), "{error}");
            assert_eq!(refused(script, 0), None, "root may");
        }
        for fine in [
            "# su - ddb\nnohup ./../dolphindb -mode controller &",
            "if [ `whoami` = root ]; then exec su ddb -c \"$0\"; fi\n./../dolphindb &",
            "ps -ef | grep $USER | grep su",
            "echo 'once: cd /opt; su - ddb'; ./../dolphindb &",
            "if su ddb -c ./start.sh; then exit; fi\n./../dolphindb &",
        ] {
            assert_eq!(refused(fine, 4321), None, "{fine}");
        }
    }

    /// The account of somebody who put a link to a file of root's in place of the executable.
    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn replacing_the_executable_or_a_script_does_not_gain_root() {
        let dir = tempfile::tempdir().unwrap();
        let mut site = installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        fs::write(site.work_dir.join("upgrade.sh"), "").unwrap();
        let executable = site.executable_path();
        drop(fs::remove_file(&executable));
        symlink("/etc/passwd", &executable).unwrap();
        let mine = Some(rustix::fs::Uid::from_raw(4321));
        let flags = rustix::fs::AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::chownat(rustix::fs::CWD, &executable, mine, None, flags).unwrap();
        assert_eq!(choose_account(&site, &[]).unwrap().uid, 4321);

        site.user = Some("root".to_owned());
        let root = choose_account(&site, &[]).unwrap();
        assert_eq!(root.uid, 0);
        let command = ["bash".to_owned(), "upgrade.sh".to_owned()];
        check_root_command(&root, &site, &command).unwrap();
        let script = site.work_dir.join("upgrade.sh");
        fs::set_permissions(&script, fs::Permissions::from_mode(0o664)).unwrap();
        let refused = check_root_command(&root, &site, &command).unwrap_err();
        assert_eq!(refused.code, Code::RootScript);
        assert!(refused.message.contains("upgrade.sh"), "{}", refused.message);
        fs::set_permissions(&script, fs::Permissions::from_mode(0o644)).unwrap();
        chown(&site.work_dir, Some(4321), None).unwrap();
        check_root_command(&root, &site, &command).unwrap_err();
        check_root_command(&owner(4321), &site, &command).unwrap();

        site.user = Some("nobody-has-this-name".to_owned());
        let unknown = choose_account(&site, &[]).unwrap_err();
        assert!(unknown.message.contains("nobody-has-this-name"), "{}", unknown.message);
    }
}
