//! Chooses the installations that join and their cluster names. It prompts only for what it cannot find out.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use grayfin_proto::{documents, joining::JoinToken, v1::KnownCluster};
use grayfin_types::{ClusterId, Code, HostId, host::Problem};
use tokio::runtime::Runtime;
use toml::Value;

use crate::{
    config::{AgentConfig, Installation},
    ddb::{accounts::Credentials, catalogue::START_DATA_NODE},
    files::PathExt,
    joining::{
        SelectedInstallation,
        cluster_names::shares_controller,
        discovery::{DiscoveredInstallation, Discovery},
        files::FileTransaction,
    },
    probe::AccountCheck,
    terminal::{CliError, Prompter, build_prober, confirm},
};

/// The clusters and server directories given on the command line.
#[derive(Debug, Clone, Default)]
pub(super) struct NamedOnCommandLine<'a> {
    /// `NAME`, or `FOLDER=NAME`.
    pub(super) clusters: &'a [String],
    /// The server directories to use; if empty, the running installations.
    pub(super) folders: &'a [PathBuf],
}

/// Chooses installations and their clusters.
pub(super) fn select_installations(
    discovered: Discovery,
    wanted: &NamedOnCommandLine<'_>,
    known: &[KnownCluster],
    prompter: &mut impl Prompter,
) -> Result<Vec<SelectedInstallation>, CliError> {
    for note in &discovered.notes {
        prompter.print(&format!("Note: {note}."));
    }
    let all = discovered.installations;
    let named: Vec<PathBuf> = wanted.folders.iter().map(|it| canonical_or_given(it)).collect();
    let taken = |found: &DiscoveredInstallation| {
        if named.is_empty() { !found.running.is_empty() } else { named.contains(&found.server_dir) }
    };
    let (mut chosen, others): (Vec<DiscoveredInstallation>, Vec<DiscoveredInstallation>) =
        all.into_iter().partition(taken);
    if chosen.is_empty() {
        chosen = select_stopped_installation(others, prompter)?;
    } else if named.is_empty() {
        for other in &others {
            let folder = other.server_dir.display();
            prompter.print(&format!(
                "Left out, for nothing runs there: {folder} (`--server-dir` takes it)."
            ));
        }
    }
    for found in &chosen {
        let program = found.server_dir.join(&found.executable);
        if found.running.is_empty() && !program.is_regular_file() {
            let words = format!(
                "there is no `{}`: `--server-dir` names the directory with DolphinDB's executable. If yours has another name, start DolphinDB first",
                program.display()
            );
            return Err(CliError::usage(None, words));
        }
        prompter.print(&describe_installation(found));
    }
    let single = chosen.len() == 1;
    let name = |found: DiscoveredInstallation| {
        let cluster = resolve_cluster_name(&found, single, wanted.clusters, known, prompter)?;
        Ok(SelectedInstallation { found, cluster })
    };
    let chosen = chosen.into_iter().map(name).collect::<Result<Vec<_>, CliError>>()?;
    for (at, one) in chosen.iter().enumerate() {
        if let Some(other) = chosen.iter().skip(at + 1).find(|it| it.cluster == one.cluster) {
            let words = format!(
                "`{}` and `{}` both belong to cluster `{}`: Grayfin does not support several installations of one cluster on one machine. Two clusters need two names",
                one.found.server_dir.display(),
                other.found.server_dir.display(),
                one.cluster
            );
            return Err(CliError::usage(Some(Code::SharedHost), words));
        }
    }
    Ok(chosen)
}

/// Prompts for an installation when none is running: DolphinDB may be down just now, or was never started.
fn select_stopped_installation(
    others: Vec<DiscoveredInstallation>,
    prompter: &mut impl Prompter,
) -> Result<Vec<DiscoveredInstallation>, CliError> {
    let folders: Vec<String> =
        others.iter().map(|it| it.server_dir.display().to_string()).collect();
    let Some(first) = folders.first().cloned() else {
        return Err(CliError::usage(
            None,
            "no DolphinDB was found on this machine: `--server-dir DIR` names the directory with its executable".to_owned(),
        ));
    };
    if !prompter.is_interactive() {
        let folders = folders.join(", ");
        let words = format!(
            "no DolphinDB runs on this machine; `--server-dir` takes one of these all the same: {folders}"
        );
        return Err(CliError::usage(None, words));
    }
    prompter.print(&format!("No DolphinDB runs here. On the disk: {}", folders.join(", ")));
    let answer = prompter.prompt("Which directory joins?", &first)?;
    let chosen: Vec<DiscoveredInstallation> = others
        .into_iter()
        .filter(|it| it.server_dir == canonical_or_given(Path::new(&answer)))
        .collect();
    if chosen.is_empty() {
        let words = format!("`{answer}` is none of them: answer with one of these directories");
        return Err(CliError::usage(None, words));
    }
    Ok(chosen)
}

fn canonical_or_given(folder: &Path) -> PathBuf {
    folder.realpath().unwrap_or_else(|_| folder.to_owned())
}

/// Determines the name of an installation's cluster.
fn resolve_cluster_name(
    found: &DiscoveredInstallation,
    single: bool,
    said: &[String],
    known: &[KnownCluster],
    prompter: &mut impl Prompter,
) -> Result<ClusterId, CliError> {
    let read =
        |name: &str| ClusterId::new(name.trim()).map_err(|e| CliError::usage(None, e.to_string()));
    // Another host of the cluster has joined: it has the same controllers.
    let controllers = found.controller_sites();
    let same = known.iter().find(|it| shares_controller(&controllers, it));
    for entry in said {
        let name = match entry.split_once('=') {
            Some((folder, name)) if canonical_or_given(Path::new(folder)) == found.server_dir => {
                name
            }
            None if single => entry.as_str(),
            Some(_) | None => continue,
        };
        let cluster = read(name)?;
        // Two names would be two clusters, and a host of each could be down at the same time.
        if let Some(same) = same.filter(|same| same.name != cluster.as_str()) {
            let words = format!(
                "`--cluster {entry}` gives this cluster another name: other hosts with the same DolphinDB controllers have joined as `{}`. Leave the option out",
                same.name
            );
            return Err(CliError::usage(None, words));
        }
        return Ok(cluster);
    }
    if let Some(same) = same {
        prompter.print(&format!(
            "It is part of cluster `{}`, of which other hosts have joined.",
            same.name
        ));
        return read(&same.name);
    }
    let own = found.cluster.clone().filter(|name| ClusterId::new(name.as_str()).is_ok());
    let offered = own.unwrap_or_else(|| "main".to_owned());
    let taken = |name: &str| known.iter().any(|it| it.name == name && !it.controllers.is_empty());
    if !prompter.is_interactive() {
        // The first cluster of a site needs no name. A second one must not be mistaken for it, nor one that was named
        // together with a different directory.
        let seen = known.iter().all(|it| !it.controllers.is_empty());
        if single && said.is_empty() && seen && !taken(&offered) {
            prompter.print(&format!(
                "The cluster is called `{offered}`: `--cluster` gives another name."
            ));
            return read(&offered);
        }
        let folder = found.server_dir.display();
        let option =
            if single { "--cluster NAME".to_owned() } else { format!("--cluster {folder}=NAME") };
        let words =
            format!("what the cluster of `{folder}` is called is not known: `{option}` says it");
        return Err(CliError::usage(None, words));
    }
    loop {
        let offered = if taken(&offered) { "" } else { &offered };
        let answer = prompter
            .prompt("What do you call this cluster? All its hosts need the same name", offered)?;
        match read(&answer) {
            Ok(cluster) if taken(cluster.as_str()) => prompter.print(&format!(
                "`{cluster}` is another cluster: its DolphinDB controllers are others. If it is the same one, add `--cluster {cluster} --same-cluster` to the command."
            )),
            Ok(cluster) => return Ok(cluster),
            Err(failure) => prompter.print(&failure.words),
        }
    }
}

/// Determines this host's name. `of_token` is the name that the token gives it, or empty.
pub(super) fn resolve_host_name(
    given: Option<&HostId>,
    of_token: &str,
    machine: &str,
    prompter: &mut impl Prompter,
) -> Result<HostId, CliError> {
    let read = |name: &str| HostId::new(name).map_err(|e| CliError::usage(None, e.to_string()));
    if !of_token.is_empty() {
        return match given {
            Some(given) if given.as_str() != of_token => {
                let words = format!("the join token is for host `{of_token}`, not for `{given}`");
                Err(CliError::usage(None, words))
            }
            Some(_) | None => read(of_token),
        };
    }
    if let Some(given) = given {
        return Ok(given.clone());
    }
    let short = machine.split('.').next().unwrap_or_default();
    let offered = if short == "localhost" { "" } else { short };
    if !prompter.is_interactive() {
        let words = || "this machine has no name of its own: `--host NAME` gives it one".to_owned();
        return read(offered).map_err(|_| CliError::usage(None, words()));
    }
    loop {
        let answer = prompter.prompt("What do you call this host?", offered)?;
        if answer.parse::<JoinToken>().is_ok() {
            prompter.print("This is a join token. Type a name, such as `db1`.");
            continue;
        }
        match read(&answer) {
            Ok(host) => return Ok(host),
            Err(failure) => prompter.print(&failure.words),
        }
    }
}

/// Describes an installation for the user to review before anything is written.
fn describe_installation(found: &DiscoveredInstallation) -> String {
    let mut text =
        format!("DolphinDB in {}, account `{}`:", found.server_dir.display(), found.owner);
    for node in &found.running {
        let role = node.role.map_or_else(|| "node".to_owned(), |role| role.to_string());
        let alias = node.alias.as_ref().map_or("(no alias)", |alias| alias.as_str());
        let unit = if node.unit.is_empty() { String::new() } else { format!(", {}", node.unit) };
        text.push_str(&format!("\n  {role} {alias}, process {}{unit}", node.pid));
    }
    if found.running.is_empty() {
        text.push_str("\n  nothing runs");
    }
    let others = found.peer_addresses();
    if !found.nodes.is_empty() {
        let (nodes, machines) = (found.nodes.len(), others.len() + 1);
        text.push_str(&format!("\n  its cluster has {nodes} nodes on {machines} machines"));
    }
    for note in &found.notes {
        text.push_str(&format!("\n  Note: {note}"));
    }
    text
}

/// Each attempt may count as two wrong passwords in DolphinDB, which can lock an account after five.
const TRIES_MAX: u32 = 2;

/// The default account name.
const USER: &str = "grayfin";

/// Obtains and verifies credentials for each installation. `given` has credentials files, each for all clusters or, as
/// `CLUSTER=FILE`, for one.
pub(super) fn set_up_credentials(
    settings: &AgentConfig,
    given: &[PathBuf],
    runtime: &Runtime,
    written: &mut FileTransaction,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let clusters: Vec<&ClusterId> = settings.installations.iter().map(|one| &one.cluster).collect();
    let given = clusters
        .iter()
        .map(|cluster| credentials_file_for(cluster, &clusters, given).map(read_credentials));
    let given = given.map(Option::transpose).collect::<Result<Vec<_>, _>>()?;
    for (installation, given) in settings.installations.iter().zip(&given) {
        let file = &installation.credentials_file;
        if let Some(text) = given {
            written.write_secret(file, text)?;
        }
        let mut known = file.exists();
        for left in (0..TRIES_MAX).rev() {
            if !known {
                prompt_credentials(installation, written, prompter)?;
            }
            let tried = runtime.block_on(build_prober(settings, installation)?.check_accounts());
            let Some(trouble) = evaluate_credentials(installation, &tried, prompter) else { break };
            if !prompter.is_interactive() {
                return Err(trouble);
            }
            prompter.print(&trouble.words);
            if left > 0 && confirm(prompter, "Try another one?")? {
                known = false;
                continue;
            }
            let question =
                "Join without it? Grayfin can do little until there is an account that works";
            if !confirm(prompter, question)? {
                return Err(CliError { words: "nothing was changed".to_owned(), ..trouble });
            }
            let file = file.display();
            prompter.print(&format!("Put an account that works into `{file}`: it is read again."));
            break;
        }
    }
    Ok(())
}

/// Finds the file that was given for a cluster, or else for all of them.
fn credentials_file_for<'a>(
    cluster: &ClusterId,
    all: &[&ClusterId],
    given: &'a [PathBuf],
) -> Option<&'a Path> {
    let named = |file: &'a PathBuf| {
        let (name, file) = file.to_str()?.split_once('=')?;
        all.iter().any(|it| it.as_str() == name).then_some((name, Path::new(file)))
    };
    let own = given.iter().filter_map(named).find(|(name, _)| *name == cluster.as_str());
    let of_all = || given.iter().find(|file| named(file).is_none()).map(PathBuf::as_path);
    own.map(|(_, file)| file).or_else(of_all)
}

/// Reads and validates a credentials file.
fn read_credentials(file: &Path) -> Result<String, CliError> {
    let credentials = Credentials::new(file.to_owned());
    credentials.refresh();
    if let Some(complaint) = credentials.load_error() {
        return Err(CliError::usage(Some(Code::ConfigUnreadable), complaint));
    }
    let failed = |e: std::io::Error| {
        let words = format!("`{}` cannot be read: {e}", file.display());
        CliError::usage(Some(Code::ConfigUnreadable), words)
    };
    documents::read_text_file(file).map_err(failed)
}

/// Prompts for one account, which serves for both `probe` and `operate`.
fn prompt_credentials(
    installation: &Installation,
    written: &mut FileTransaction,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let cluster = &installation.cluster;
    if !prompter.is_interactive() {
        let words = format!(
            "Grayfin needs an account of DolphinDB for `{cluster}`: `--credentials FILE` names a file with `[probe]` and `[operate]`, each with `user` and `password`, that only you can read.\n{}",
            create_user_instructions(&[])
        );
        return Err(CliError::usage(Some(Code::CredentialsRefused), words));
    }
    prompter.print(&format!(
        "Grayfin needs an administrator's account in DolphinDB, best one of its own. {}",
        create_user_instructions(&[])
    ));
    let user = prompter.prompt(&format!("Account for `{cluster}`"), USER)?;
    let password = prompter.prompt_password("Its password (it is not shown): ")?;
    let (user, password) = (Value::from(user), Value::from(password));
    let one = |name: &str| format!("[{name}]\nuser = {user}\npassword = {password}\n");
    let text = format!("{}\n{}", one("probe"), one("operate"));
    written.write_secret(&installation.credentials_file, &text)
}

/// The statements that an administrator types into DolphinDB, as in its documentation. `users` are those of the
/// credentials file: the last one operates, and another one before it only probes.
fn create_user_instructions(users: &[String]) -> String {
    let quoted = |user: &str| user.replace('\\', "\\\\").replace('"', "\\\"");
    let acts = users.last().map_or(USER, String::as_str);
    let looks = users.first().filter(|looks| *looks != acts);
    let looks = looks.map(|user| format!("    createUser(\"{}\", \"PASSWORD\")\n", quoted(user)));
    format!(
        "If there is none yet, type this into DolphinDB as an administrator, with a password of your own:\n\n{}{}",
        looks.unwrap_or_default(),
        create_admin_statements(&quoted(acts))
    )
}

/// The statements that create an administrator.
fn create_admin_statements(name: &str) -> String {
    format!("    createUser(\"{name}\", \"PASSWORD\", , true)\n    grant(\"{name}\", DB_OWNER)\n")
}

/// The remedy if the operate account exists but is not an administrator: only a new account can be one. Only Grayfin's
/// default account is deleted, as people may use any other.
fn recreate_admin_instructions(user: &str) -> String {
    let gone = if user == USER { format!("    deleteUser(\"{USER}\")\n") } else { String::new() };
    format!(
        "DolphinDB makes nobody an administrator later. Give Grayfin an account of its own: type this into DolphinDB as an administrator, with a password of your own:\n\n{gone}{}",
        create_admin_statements(USER)
    )
}

/// Reports the result of the credentials check; returns what has to be fixed.
fn evaluate_credentials(
    installation: &Arc<Installation>,
    tried: &AccountCheck,
    prompter: &mut impl Prompter,
) -> Option<CliError> {
    let cluster = &installation.cluster;
    let (mut serious, mut passing) = (Vec::new(), tried.silent.clone());
    for problem in &tried.problems {
        let whose = if problem.code == Code::FactUnknown { &mut passing } else { &mut serious };
        whose.push(problem.detail.clone());
    }
    let Some(first) = tried.problems.iter().find(|problem| problem.code != Code::FactUnknown)
    else {
        if tried.asked.is_empty() {
            prompter.print(&format!(
                "No controller of `{cluster}` answers, so the account was not tried: {}. `grayfin-agent doctor` tries it later.",
                passing.join("; ")
            ));
        } else {
            prompter.print(&format!(
                "The account of `{cluster}` works, and may do what Grayfin needs."
            ));
            for unknown in passing {
                prompter.print(&format!("Note: {unknown}"));
            }
        }
        return None;
    };
    let credentials = Credentials::new(installation.credentials_file.clone());
    credentials.refresh();
    let users = credentials.users();
    let no_administrator =
        |it: &Problem| it.code == Code::RightMissing && it.subject == START_DATA_NODE.name;
    let remedy = if tried.problems.iter().any(no_administrator) {
        recreate_admin_instructions(users.last().map_or(USER, String::as_str))
    } else {
        create_user_instructions(&users)
    };
    let words = format!("{}\n{remedy}", serious.join("\n"));
    Some(CliError { exit: 1, code: Some(first.code), words })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use grayfin_proto::joining::Fingerprint;
    use grayfin_types::{host::NodeSpec, ids::NodeRole};

    use super::*;
    use crate::{
        cli::tests::configuration, joining::discovery::DiscoveredNode,
        terminal::scripted::ScriptedPrompter,
    };

    /// An installation with one controller, `ctl1`.
    pub(crate) fn discovered_installation(folder: &str, runs: bool) -> DiscoveredInstallation {
        let controller = NodeSpec {
            alias: "ctl1".parse().unwrap(),
            role: NodeRole::Controller,
            address: "10.0.0.1".to_owned(),
            port: 8900,
            compute_group: String::new(),
        };
        let running = DiscoveredNode {
            pid: 7,
            role: Some(NodeRole::Controller),
            alias: Some("ctl1".parse().unwrap()),
            unit: "ddb.service".to_owned(),
            uid: 0,
        };
        DiscoveredInstallation {
            server_dir: folder.into(),
            executable: "dolphindb".to_owned(),
            work_dir: format!("{folder}/clusterDemo").into(),
            running: if runs { vec![running] } else { Vec::new() },
            owner: "ddb".to_owned(),
            start_controller: None,
            start_ddb_agent: None,
            units: BTreeMap::new(),
            nodes: vec![controller.clone()],
            own: vec![controller],
            cluster: None,
            notes: Vec::new(),
        }
    }

    fn discovery_with(installations: Vec<DiscoveredInstallation>) -> Discovery {
        Discovery { installations, notes: Vec::new() }
    }

    fn choose(
        found: Vec<DiscoveredInstallation>,
        clusters: &[&str],
        known: &[KnownCluster],
        prompter: &mut ScriptedPrompter,
    ) -> Result<Vec<(String, String)>, String> {
        let clusters: Vec<String> = clusters.iter().map(|it| (*it).to_owned()).collect();
        let wanted = NamedOnCommandLine { clusters: &clusters, folders: &[] };
        let chosen = select_installations(discovery_with(found), &wanted, known, prompter)
            .map_err(|e| e.words)?;
        let pair = |it: SelectedInstallation| {
            (it.found.server_dir.display().to_string(), it.cluster.to_string())
        };
        Ok(chosen.into_iter().map(pair).collect())
    }

    #[test]
    fn what_runs_joins_and_its_name_is_asked_for() {
        let mut prompter = ScriptedPrompter::with_answers(&["no name", "trade"]);
        let both = vec![
            discovered_installation("/a/server", true),
            discovered_installation("/b/server", false),
        ];
        let chosen = choose(both, &[], &[], &mut prompter).unwrap();
        assert_eq!(chosen, [("/a/server".to_owned(), "trade".to_owned())]);
        let heard = prompter.heard.join("\n");
        assert!(heard.contains("Left out, for nothing runs there: /b/server"), "{heard}");
        assert!(heard.contains("controller ctl1, process 7, ddb.service"), "{heard}");
        assert!(heard.contains("`no name` is not a valid cluster name"), "{heard}");
    }

    #[test]
    fn the_next_host_of_a_cluster_is_asked_nothing() {
        let known = KnownCluster {
            name: "trade".to_owned(),
            controllers: vec!["10.0.0.1:8900:ctl1".to_owned()],
            joined: Vec::new(),
        };
        let one = discovered_installation("/a/server", true);
        // The same address, as a name would be: written in another way.
        let mut other = one.clone();
        other.nodes[0].address = "10.1".to_owned();
        for found in [one, other] {
            let known = std::slice::from_ref(&known);
            let chosen = choose(vec![found], &[], known, &mut ScriptedPrompter::default());
            assert_eq!(chosen.unwrap()[0].1, "trade");
        }
    }

    #[test]
    fn a_cluster_has_one_name() {
        let known = KnownCluster {
            name: "trade".to_owned(),
            controllers: vec!["10.0.0.1:8900:ctl1".to_owned()],
            joined: Vec::new(),
        };
        let name = |name: &str| {
            let one = vec![discovered_installation("/a/server", true)];
            choose(one, &[name], std::slice::from_ref(&known), &mut ScriptedPrompter::default())
        };
        assert_eq!(name("trade").unwrap()[0].1, "trade");
        let refused = name("tarde").unwrap_err();
        assert!(refused.contains("`--cluster tarde`") && refused.contains("`trade`"), "{refused}");
        let two = vec![
            discovered_installation("/a/server", true),
            discovered_installation("/b/server", true),
        ];
        let known = std::slice::from_ref(&known);
        let refused = choose(two, &[], known, &mut ScriptedPrompter::default()).unwrap_err();
        assert!(refused.contains("both belong to cluster `trade`"), "{refused}");
    }

    /// Two machines with the vendor's example files, each a cluster of its own.
    #[test]
    fn a_cluster_of_one_machine_is_not_taken_for_that_of_another_one() {
        let known = KnownCluster {
            name: "main".to_owned(),
            controllers: vec!["localhost:8900:ctl1".to_owned()],
            joined: vec!["localhost".to_owned()],
        };
        let mut one = discovered_installation("/a/server", true);
        one.nodes[0].address = "localhost".to_owned();
        let known = std::slice::from_ref(&known);
        let refused =
            choose(vec![one.clone()], &[], known, &mut ScriptedPrompter::default()).unwrap_err();
        assert!(refused.contains("`--cluster NAME`"), "{refused}");
        let chosen = choose(vec![one], &["test"], known, &mut ScriptedPrompter::default()).unwrap();
        assert_eq!(chosen[0].1, "test");
    }

    #[test]
    fn without_a_terminal_what_is_missing_is_named() {
        let mut nobody = ScriptedPrompter::default();
        let one = || discovered_installation("/a/server", true);
        assert_eq!(choose(vec![one()], &[], &[], &mut nobody).unwrap()[0].1, "main");
        assert_eq!(choose(vec![one()], &["trade"], &[], &mut nobody).unwrap()[0].1, "trade");
        let two = || vec![one(), discovered_installation("/b/server", true)];
        let refused = choose(two(), &["trade"], &[], &mut nobody).unwrap_err();
        assert!(refused.contains("`--cluster /a/server=NAME`"), "{refused}");
        let said = ["/a/server=trade", "/b/server=risk"];
        let chosen = choose(two(), &said, &[], &mut nobody).unwrap();
        assert_eq!((chosen[0].1.as_str(), chosen[1].1.as_str()), ("trade", "risk"));
        let refused = choose(vec![one()], &["/a=trade"], &[], &mut nobody).unwrap_err();
        assert!(refused.contains("`--cluster NAME`"), "another directory was named: {refused}");
        let refused =
            choose(vec![discovered_installation("/b/server", false)], &[], &[], &mut nobody)
                .unwrap_err();
        assert!(
            refused.contains("no DolphinDB runs") && refused.contains("/b/server"),
            "{refused}"
        );
        let refused = choose(Vec::new(), &[], &[], &mut nobody).unwrap_err();
        assert!(refused.contains("`--server-dir DIR`"), "{refused}");
    }

    #[test]
    fn a_folder_without_an_executable_does_not_join() {
        let folders = [PathBuf::from("/no/such/server")];
        let wanted = NamedOnCommandLine { clusters: &[], folders: &folders };
        let found = discovery_with(vec![discovered_installation("/no/such/server", false)]);
        let refused = select_installations(found, &wanted, &[], &mut ScriptedPrompter::default())
            .unwrap_err();
        assert!(refused.words.contains("no `/no/such/server/dolphindb`"), "{}", refused.words);
    }

    #[test]
    fn a_second_cluster_is_never_taken_for_the_first() {
        let known = |controllers: &[&str]| KnownCluster {
            name: "main".to_owned(),
            controllers: controllers.iter().map(|it| (*it).to_owned()).collect(),
            joined: vec!["10.0.0.9".to_owned()],
        };
        let one = || vec![discovered_installation("/a/server", true)];
        // With other controllers, and with some that nobody has seen yet.
        for known in [known(&["10.0.0.9:8900:ctl9"]), known(&[])] {
            let refused =
                choose(one(), &[], &[known], &mut ScriptedPrompter::default()).unwrap_err();
            assert!(refused.contains("`--cluster NAME`"), "{refused}");
        }
        let mut prompter = ScriptedPrompter::with_answers(&["main", "risk"]);
        let chosen = choose(one(), &[], &[known(&["10.0.0.9:8900:ctl9"])], &mut prompter);
        assert_eq!(chosen.unwrap()[0].1, "risk");
        assert!(
            prompter.heard.concat().contains("`main` is another cluster"),
            "{:?}",
            prompter.heard
        );
    }

    #[test]
    fn a_host_is_called_as_its_token_says_or_as_its_machine() {
        let mut nobody = ScriptedPrompter::default();
        let given: HostId = "db7".parse().unwrap();
        let name = |given, token: &str, machine: &str, prompter: &mut ScriptedPrompter| {
            resolve_host_name(given, token, machine, prompter)
                .map(|it| it.to_string())
                .map_err(|e| e.words)
        };
        assert_eq!(name(None, "db1", "x", &mut nobody).unwrap(), "db1");
        assert!(
            name(Some(&given), "db1", "x", &mut nobody).unwrap_err().contains("for host `db1`")
        );
        assert_eq!(name(Some(&given), "", "x", &mut nobody).unwrap(), "db7");
        assert_eq!(name(None, "", "db3.example", &mut nobody).unwrap(), "db3");
        assert!(
            name(None, "", "localhost.localdomain", &mut nobody).unwrap_err().contains("--host")
        );
        assert_eq!(
            name(None, "", "db3.example", &mut ScriptedPrompter::with_answers(&[""])).unwrap(),
            "db3"
        );
        let ca = Fingerprint::from_certificate(&vec![1_u8].into());
        let token = JoinToken::generate(ca, vec!["db1:7430".to_owned()], None).unwrap().encode();
        let mut mistaken = ScriptedPrompter::with_answers(&[token.leak(), "db4"]);
        assert_eq!(name(None, "", "db3.example", &mut mistaken).unwrap(), "db4");
    }

    fn installation(folder: &Path) -> Arc<Installation> {
        let text = configuration(folder);
        Arc::clone(&AgentConfig::parse(Path::new("agent.toml"), &text).unwrap().installations[0])
    }

    #[test]
    fn an_account_is_written_so_that_only_we_read_it_and_it_is_read_again() {
        let folder = tempfile::tempdir().unwrap();
        let one = installation(folder.path());
        let mut written = FileTransaction::default();
        let mut prompter = ScriptedPrompter::with_answers(&["", "a \"b\" \\ c"]);
        prompt_credentials(&one, &mut written, &mut prompter).unwrap();
        let credentials = Credentials::new(one.credentials_file.clone());
        credentials.refresh();
        assert_eq!(credentials.load_error(), None);
        assert_eq!(credentials.users(), [USER, USER]);
        assert!(prompter.heard.concat().contains("createUser(\"grayfin\", \"PASSWORD\", , true)"));
        drop(written);
        assert!(!one.credentials_file.exists(), "what nobody kept is gone");
        let refused = prompt_credentials(
            &one,
            &mut FileTransaction::default(),
            &mut ScriptedPrompter::default(),
        )
        .unwrap_err();
        assert!(refused.words.contains("`--credentials FILE`"), "{}", refused.words);
    }

    #[test]
    fn what_is_missing_comes_with_the_statements_that_make_it() {
        let folder = tempfile::tempdir().unwrap();
        let one = installation(folder.path());
        let mut prompter = ScriptedPrompter::default();
        let problem = |code, detail: &str| Problem {
            code,
            subject: String::new(),
            detail: detail.to_owned(),
        };
        let tried = |asked: &[&str], problems: &[Problem]| AccountCheck {
            asked: asked.iter().map(|it| it.parse().unwrap()).collect(),
            silent: Vec::new(),
            problems: problems.to_vec(),
        };
        assert!(evaluate_credentials(&one, &tried(&["ctl1"], &[]), &mut prompter).is_none());
        assert!(evaluate_credentials(&one, &tried(&[], &[]), &mut prompter).is_none());
        let unknown = problem(Code::FactUnknown, "hm");
        assert!(evaluate_credentials(&one, &tried(&["ctl1"], &[unknown]), &mut prompter).is_none());
        assert!(prompter.heard[0].contains("works") && prompter.heard[1].contains("was not tried"));
        let refused = problem(Code::CredentialsRefused, "wrong password");
        let failure =
            evaluate_credentials(&one, &tried(&["ctl1"], &[refused]), &mut prompter).unwrap();
        assert_eq!((failure.exit, failure.code), (1, Some(Code::CredentialsRefused)));
        assert!(failure.words.contains("wrong password") && failure.words.contains("createUser("));
        let plain = Problem {
            subject: START_DATA_NODE.name.to_owned(),
            ..problem(Code::RightMissing, "it is no administrator")
        };
        let failure =
            evaluate_credentials(&one, &tried(&["ctl1"], &[plain]), &mut prompter).unwrap();
        assert!(failure.words.contains("deleteUser(\"grayfin\")"), "{}", failure.words);
        assert!(
            !recreate_admin_instructions("ann").contains("deleteUser"),
            "others may use that account"
        );
        let both = create_user_instructions(&["watch".to_owned(), "act".to_owned()]);
        assert!(both.contains("createUser(\"watch\", \"PASSWORD\")\n"), "{both}");
        assert!(both.contains("grant(\"act\", DB_OWNER)"), "{both}");
    }

    #[test]
    fn each_cluster_of_a_host_may_have_accounts_of_its_own() {
        let (trade, risk): (ClusterId, ClusterId) =
            ("trade".parse().unwrap(), "risk".parse().unwrap());
        let of = |cluster: &ClusterId, given: &[&str]| {
            let given: Vec<PathBuf> = given.iter().map(PathBuf::from).collect();
            credentials_file_for(cluster, &[&trade, &risk], &given)
                .map(|file| file.display().to_string())
        };
        assert_eq!(of(&trade, &["all.toml"]).as_deref(), Some("all.toml"));
        assert_eq!(of(&trade, &["all.toml", "trade=own.toml"]).as_deref(), Some("own.toml"));
        assert_eq!(of(&risk, &["trade=own.toml"]), None);
        assert_eq!(of(&risk, &["a=b.toml"]).as_deref(), Some("a=b.toml"));
    }
}
