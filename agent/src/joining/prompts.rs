//! Chooses the installations that join and their cluster names. It prompts only for what it cannot
//! find out.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use grayfin_proto::{net::joining::JoinToken, v1::KnownCluster, wire::documents};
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
        discovery::{DiscoveredInstallation, DiscoveredNode, Discovery},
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
    discovery: Discovery,
    selection: &NamedOnCommandLine<'_>,
    known_clusters: &[KnownCluster],
    prompter: &mut impl Prompter,
) -> Result<Vec<SelectedInstallation>, CliError> {
    for note in &discovery.notes {
        prompter.print(&format!("Note: {note}."));
    }

    let installations = pick_installations(discovery.installations, selection.folders, prompter)?;
    for installation in &installations {
        let program = installation.server_dir.join(&installation.executable);
        if installation.running.is_empty() && !program.is_regular_file() {
            let message = format!(
                "there is no `{}`: `--server-dir` names the directory with DolphinDB's \
                 executable. If yours has another name, start DolphinDB first",
                program.display()
            );
            return Err(CliError::usage(None, message));
        }
        prompter.print(&describe_installation(installation));
    }

    let is_single = installations.len() == 1;
    let mut selected = Vec::new();
    for discovered in installations {
        let cluster = resolve_cluster_name(
            &discovered,
            is_single,
            selection.clusters,
            known_clusters,
            prompter,
        )?;
        selected.push(SelectedInstallation { discovered, cluster });
    }
    ensure_distinct_clusters(&selected)?;
    Ok(selected)
}

/// Picks the installations in `folders`, or the running ones if no folder is given. Asks the user
/// if that leaves none.
fn pick_installations(
    candidates: Vec<DiscoveredInstallation>,
    folders: &[PathBuf],
    prompter: &mut impl Prompter,
) -> Result<Vec<DiscoveredInstallation>, CliError> {
    let server_dirs: Vec<PathBuf> = folders.iter().map(|it| canonical_or_given(it)).collect();
    let is_selected = |installation: &DiscoveredInstallation| {
        if server_dirs.is_empty() {
            !installation.running.is_empty()
        } else {
            server_dirs.contains(&installation.server_dir)
        }
    };
    let (picked, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(is_selected);
    if picked.is_empty() {
        return select_stopped_installation(others, prompter);
    }
    if server_dirs.is_empty() {
        for other in &others {
            let folder = other.server_dir.display();
            prompter.print(&format!(
                "Left out, for nothing runs there: {folder} (`--server-dir` takes it)."
            ));
        }
    }
    Ok(picked)
}

/// Fails if two installations belong to the same cluster.
fn ensure_distinct_clusters(installations: &[SelectedInstallation]) -> Result<(), CliError> {
    for (index, installation) in installations.iter().enumerate() {
        if let Some(other) =
            installations.iter().skip(index + 1).find(|it| it.cluster == installation.cluster)
        {
            let message = format!(
                "`{}` and `{}` both belong to cluster `{}`: Grayfin does not support several \
                 installations of one cluster on one machine. Two clusters need two names",
                installation.discovered.server_dir.display(),
                other.discovered.server_dir.display(),
                installation.cluster
            );
            return Err(CliError::usage(Some(Code::SharedHost), message));
        }
    }
    Ok(())
}

/// Prompts for an installation when none is running: DolphinDB may be down just now, or was never
/// started.
fn select_stopped_installation(
    candidates: Vec<DiscoveredInstallation>,
    prompter: &mut impl Prompter,
) -> Result<Vec<DiscoveredInstallation>, CliError> {
    let folders: Vec<String> =
        candidates.iter().map(|it| it.server_dir.display().to_string()).collect();
    let Some(default_folder) = folders.first().cloned() else {
        return Err(CliError::usage(
            None,
            "no DolphinDB was found on this machine: `--server-dir DIR` names the directory with \
             its executable"
                .to_owned(),
        ));
    };

    if !prompter.is_interactive() {
        let folders = folders.join(", ");
        let message = format!(
            "no DolphinDB runs on this machine; `--server-dir` takes one of these all the same: \
             {folders}"
        );
        return Err(CliError::usage(None, message));
    }

    prompter.print(&format!("No DolphinDB runs here. On the disk: {}", folders.join(", ")));
    let answer = prompter.prompt("Which directory joins?", &default_folder)?;
    let selection: Vec<DiscoveredInstallation> = candidates
        .into_iter()
        .filter(|it| it.server_dir == canonical_or_given(Path::new(&answer)))
        .collect();
    if selection.is_empty() {
        let message = format!("`{answer}` is none of them: answer with one of these directories");
        return Err(CliError::usage(None, message));
    }
    Ok(selection)
}

fn canonical_or_given(folder: &Path) -> PathBuf {
    folder.realpath().unwrap_or_else(|_| folder.to_owned())
}

/// Determines the name of an installation's cluster: from `--cluster`, from hosts that have joined,
/// or else by a prompt or default. `is_single` means that only one installation joins.
fn resolve_cluster_name(
    installation: &DiscoveredInstallation,
    is_single: bool,
    cluster_args: &[String],
    known_clusters: &[KnownCluster],
    prompter: &mut impl Prompter,
) -> Result<ClusterId, CliError> {
    // If another host of this cluster has joined, a known cluster shares a controller with it.
    let controllers = installation.controller_sites();
    let joined_cluster = known_clusters.iter().find(|it| shares_controller(&controllers, it));

    for entry in cluster_args {
        let Some(name) = cluster_name_in(entry, installation, is_single) else { continue };
        let cluster = parse_cluster_name(name)?;
        // Two names would be two clusters, and a host of each could be down at the same time.
        if let Some(existing) = joined_cluster.filter(|existing| existing.name != cluster.as_str())
        {
            let message = format!(
                "`--cluster {entry}` gives this cluster another name: other hosts with the same \
                 DolphinDB controllers have joined as `{}`. Leave the option out",
                existing.name
            );
            return Err(CliError::usage(None, message));
        }
        return Ok(cluster);
    }

    if let Some(existing) = joined_cluster {
        prompter.print(&format!(
            "It is part of cluster `{}`, of which other hosts have joined.",
            existing.name
        ));
        return parse_cluster_name(&existing.name);
    }

    let configured_name =
        installation.cluster.clone().filter(|name| ClusterId::new(name.as_str()).is_ok());
    let default_name = configured_name.unwrap_or_else(|| "main".to_owned());
    if prompter.is_interactive() {
        return prompt_cluster_name(&default_name, known_clusters, prompter);
    }

    // Use the default name only if it cannot be meant for another cluster, known or local.
    let are_all_identified = known_clusters.iter().all(|it| !it.controllers.is_empty());
    let is_default_free = are_all_identified && !is_name_taken(&default_name, known_clusters);
    if is_single && cluster_args.is_empty() && is_default_free {
        prompter.print(&format!(
            "The cluster is called `{default_name}`: `--cluster` gives another name."
        ));
        return parse_cluster_name(&default_name);
    }

    let folder = installation.server_dir.display();
    let option =
        if is_single { "--cluster NAME".to_owned() } else { format!("--cluster {folder}=NAME") };
    let message =
        format!("what the cluster of `{folder}` is called is not known: `{option}` says it");
    Err(CliError::usage(None, message))
}

/// The name in a `--cluster [DIR=]NAME`, if that is meant for this installation.
fn cluster_name_in<'a>(
    argument: &'a str,
    installation: &DiscoveredInstallation,
    is_single: bool,
) -> Option<&'a str> {
    let Some((folder, name)) = argument.split_once('=') else {
        return is_single.then_some(argument);
    };
    (canonical_or_given(Path::new(folder)) == installation.server_dir).then_some(name)
}

fn parse_cluster_name(name: &str) -> Result<ClusterId, CliError> {
    ClusterId::new(name.trim()).map_err(|e| CliError::usage(None, e.to_string()))
}

fn is_name_taken(name: &str, known_clusters: &[KnownCluster]) -> bool {
    known_clusters.iter().any(|it| it.name == name && !it.controllers.is_empty())
}

/// Asks until the answer is a valid name that no other cluster has.
fn prompt_cluster_name(
    default_name: &str,
    known_clusters: &[KnownCluster],
    prompter: &mut impl Prompter,
) -> Result<ClusterId, CliError> {
    let is_taken = |name: &str| is_name_taken(name, known_clusters);
    let default_name = if is_taken(default_name) { "" } else { default_name };
    loop {
        let answer = prompter.prompt(
            "What do you call this cluster? All its hosts need the same name",
            default_name,
        )?;
        match parse_cluster_name(&answer) {
            Ok(cluster) if is_taken(cluster.as_str()) => prompter.print(&format!(
                "`{cluster}` is another cluster: its DolphinDB controllers are others. If it is \
                 the same one, add `--cluster {cluster} --same-cluster` to the command."
            )),
            Ok(cluster) => return Ok(cluster),
            Err(failure) => prompter.print(&failure.message),
        }
    }
}

/// Determines this host's name. `token_host` is the name that the token gives it, or empty.
pub(super) fn resolve_host_name(
    host_arg: Option<&HostId>,
    token_host: &str,
    hostname: &str,
    prompter: &mut impl Prompter,
) -> Result<HostId, CliError> {
    let parse = |name: &str| HostId::new(name).map_err(|e| CliError::usage(None, e.to_string()));
    if !token_host.is_empty() {
        return match host_arg {
            Some(host) if host.as_str() != token_host => {
                let message =
                    format!("the join token is for host `{token_host}`, not for `{host}`");
                Err(CliError::usage(None, message))
            }
            Some(_) | None => parse(token_host),
        };
    }
    if let Some(host) = host_arg {
        return Ok(host.clone());
    }

    let short_name = hostname.split('.').next().unwrap_or_default();
    let default_name = if short_name == "localhost" { "" } else { short_name };
    if !prompter.is_interactive() {
        let message =
            || "this machine has no name of its own: `--host NAME` gives it one".to_owned();
        return parse(default_name).map_err(|_| CliError::usage(None, message()));
    }

    loop {
        let answer = prompter.prompt("What do you call this host?", default_name)?;
        if answer.parse::<JoinToken>().is_ok() {
            prompter.print("This is a join token. Type a name, such as `db1`.");
            continue;
        }
        match parse(&answer) {
            Ok(host) => return Ok(host),
            Err(failure) => prompter.print(&failure.message),
        }
    }
}

/// Describes an installation for the user to review before anything is written.
fn describe_installation(installation: &DiscoveredInstallation) -> String {
    let mut text = format!(
        "DolphinDB in {}, account `{}`:",
        installation.server_dir.display(),
        installation.owner
    );
    let describe_node = |node: &DiscoveredNode| {
        let name = match &node.alias {
            Some(alias) => alias.to_string(),
            None => format!("process {}", node.pid),
        };
        if node.unit.is_empty() { name } else { format!("{name} ({})", node.unit) }
    };
    let nodes = Vec::from_iter(installation.running.iter().map(describe_node)).join(", ");
    if installation.running.is_empty() {
        text.push_str("\n  nothing runs");
    } else {
        text.push_str(&format!("\n  running nodes: {nodes}"));
    }

    let peers = installation.peer_addresses();
    if !installation.nodes.is_empty() && installation.knows_all_nodes() {
        let nodes = installation.nodes.len();
        let machines = peers.len() + 1;
        text.push_str(&format!("\n  its cluster has {nodes} nodes on {machines} machines"));
    }
    for note in &installation.notes {
        text.push_str(&format!("\n  Note: {note}"));
    }
    text
}

/// Each attempt may count as two wrong passwords in DolphinDB, which can lock an account after
/// five.
const TRIES_MAX: u32 = 2;

/// The default account name.
const USER: &str = "grayfin";

/// Obtains and verifies credentials for each installation. `file_args` has credentials files, each
/// for all clusters or, as `CLUSTER=FILE`, for one.
pub(super) fn set_up_credentials(
    settings: &AgentConfig,
    file_args: &[PathBuf],
    known_clusters: &[KnownCluster],
    runtime: &Runtime,
    transaction: &mut FileTransaction,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let clusters: Vec<&ClusterId> = settings.installations.iter().map(|it| &it.cluster).collect();
    let contents = clusters
        .iter()
        .map(|cluster| credentials_file_for(cluster, &clusters, file_args).map(read_credentials));
    let contents = contents.map(Option::transpose).collect::<Result<Vec<_>, _>>()?;

    for (installation, content) in settings.installations.iter().zip(&contents) {
        let file = &installation.credentials_file;
        if let Some(text) = content {
            transaction.write_secret(file, text)?;
        }

        let is_first_host = !is_name_taken(installation.cluster.as_str(), known_clusters);
        verify_or_prompt_credentials(
            settings,
            installation,
            is_first_host,
            runtime,
            transaction,
            prompter,
        )?;
    }
    Ok(())
}

/// Tries an installation's account, and asks for another until one works or the user gives up.
fn verify_or_prompt_credentials(
    settings: &AgentConfig,
    installation: &Arc<Installation>,
    is_first_host: bool,
    runtime: &Runtime,
    transaction: &mut FileTransaction,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let file = &installation.credentials_file;
    if !file.exists() {
        if is_first_host && prompter.is_interactive() {
            prompter.print(&format!(
                "Grayfin needs an administrator's account in DolphinDB. To make one, run there:\n{}",
                create_admin_statements(USER).trim_end()
            ));
        }
        prompt_credentials(installation, transaction, prompter)?;
    }
    for tries_left in (0..TRIES_MAX).rev() {
        let check = runtime.block_on(build_prober(settings, installation)?.check_accounts());
        let Some(error) = evaluate_credentials(installation, &check, prompter) else { break };
        if !prompter.is_interactive() {
            return Err(error);
        }

        prompter.print(&error.message);
        if tries_left > 0 && confirm(prompter, "Try another one?")? {
            prompt_credentials(installation, transaction, prompter)?;
            continue;
        }

        let question =
            "Join without it? Grayfin can do little until there is an account that works";
        if !confirm(prompter, question)? {
            return Err(CliError { message: "nothing was changed".to_owned(), ..error });
        }
        let file = file.display();
        prompter.print(&format!("Put an account that works into `{file}`: it is read again."));
        break;
    }
    Ok(())
}

/// Finds the file that was given for a cluster, or else for all of them.
fn credentials_file_for<'a>(
    cluster: &ClusterId,
    clusters: &[&ClusterId],
    file_args: &'a [PathBuf],
) -> Option<&'a Path> {
    let split_cluster = |file: &'a PathBuf| {
        let (name, file) = file.to_str()?.split_once('=')?;
        clusters.iter().any(|it| it.as_str() == name).then_some((name, Path::new(file)))
    };
    let cluster_file =
        file_args.iter().filter_map(split_cluster).find(|(name, _)| *name == cluster.as_str());
    let shared_file =
        || file_args.iter().find(|file| split_cluster(file).is_none()).map(PathBuf::as_path);
    cluster_file.map(|(_, file)| file).or_else(shared_file)
}

/// Reads and validates a credentials file.
fn read_credentials(file: &Path) -> Result<String, CliError> {
    let credentials = Credentials::new(file.to_owned());
    credentials.refresh();
    if let Some(message) = credentials.load_error() {
        return Err(CliError::usage(Some(Code::ConfigUnreadable), message));
    }
    let read_error = |e: std::io::Error| {
        let message = format!("`{}` cannot be read: {e}", file.display());
        CliError::usage(Some(Code::ConfigUnreadable), message)
    };
    documents::read_text_file(file).map_err(read_error)
}

/// Prompts for one account, which serves for both `probe` and `operate`.
fn prompt_credentials(
    installation: &Installation,
    transaction: &mut FileTransaction,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let cluster = &installation.cluster;
    if !prompter.is_interactive() {
        let message = format!(
            "Grayfin needs an account of DolphinDB for `{cluster}`: `--credentials FILE` names a \
             file with `[probe]` and `[operate]`, each with `user` and `password`, that only you \
             can read.\n{}",
            create_user_instructions(&[])
        );
        return Err(CliError::usage(Some(Code::CredentialsRefused), message));
    }

    let user = prompter.prompt(&format!("Account for `{cluster}`"), USER)?;
    let password = prompter.prompt_password("Its password (it is not shown): ")?;

    let (user, password) = (Value::from(user), Value::from(password));
    let section = |name: &str| format!("[{name}]\nuser = {user}\npassword = {password}\n");
    let text = format!("{}\n{}", section("probe"), section("operate"));
    transaction.write_secret(&installation.credentials_file, &text)
}

/// The statements that an administrator types into DolphinDB, as in its documentation. `users` are
/// those of the credentials file: the last one operates, and another one before it only probes.
fn create_user_instructions(users: &[String]) -> String {
    let escape = |user: &str| user.replace('\\', "\\\\").replace('"', "\\\"");
    let operate_user = users.last().map_or(USER, String::as_str);
    let probe_user = users.first().filter(|probe_user| *probe_user != operate_user);
    let probe_statement =
        probe_user.map(|user| format!("    createUser(\"{}\", \"PASSWORD\")\n", escape(user)));
    format!(
        "If there is none yet, type this into DolphinDB as an administrator, with a password of \
         your own:\n\n{}{}",
        probe_statement.unwrap_or_default(),
        create_admin_statements(&escape(operate_user))
    )
}

/// The statements that create an administrator.
fn create_admin_statements(name: &str) -> String {
    format!("    createUser(\"{name}\", \"PASSWORD\", , true)\n    grant(\"{name}\", DB_OWNER)\n")
}

/// The remedy if the operate account exists but is not an administrator: only a new account can be
/// one. Only Grayfin's default account is deleted, as people may use any other.
fn recreate_admin_instructions(user: &str) -> String {
    let delete_statement =
        if user == USER { format!("    deleteUser(\"{USER}\")\n") } else { String::new() };
    format!(
        "DolphinDB makes nobody an administrator later. Give Grayfin an account of its own: type \
         this into DolphinDB as an administrator, with a password of your \
         own:\n\n{delete_statement}{}",
        create_admin_statements(USER)
    )
}

/// Reports the result of the credentials check; returns what has to be fixed.
fn evaluate_credentials(
    installation: &Arc<Installation>,
    check: &AccountCheck,
    prompter: &mut impl Prompter,
) -> Option<CliError> {
    let cluster = &installation.cluster;
    let mut errors = Vec::new();
    let mut notes = check.silent.clone();
    for problem in &check.problems {
        let messages = if problem.code == Code::FactUnknown { &mut notes } else { &mut errors };
        messages.push(problem.detail.clone());
    }

    let Some(first_error) = check.problems.iter().find(|problem| problem.code != Code::FactUnknown)
    else {
        if check.queried_nodes.is_empty() {
            prompter.print(&format!(
                "No controller of `{cluster}` answers, so the account was not tried: {}. \
                 `grayfin-agent doctor` tries it later.",
                notes.join("; ")
            ));
        } else {
            for note in notes {
                prompter.print(&format!("Note: {note}"));
            }
        }
        return None;
    };

    let credentials = Credentials::new(installation.credentials_file.clone());
    credentials.refresh();
    let users = credentials.users();
    let is_not_admin =
        |it: &Problem| it.code == Code::RightMissing && it.subject == START_DATA_NODE.name;
    let remedy = if check.problems.iter().any(is_not_admin) {
        recreate_admin_instructions(users.last().map_or(USER, String::as_str))
    } else {
        create_user_instructions(&users)
    };
    let message = format!("{}\n{remedy}", errors.join("\n"));
    Some(CliError { exit: 1, code: Some(first_error.code), message })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use grayfin_proto::net::joining::Fingerprint;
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
            local_nodes: vec![controller],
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
            .map_err(|e| e.message)?;
        let pair = |it: SelectedInstallation| {
            (it.discovered.server_dir.display().to_string(), it.cluster.to_string())
        };
        Ok(chosen.into_iter().map(pair).collect())
    }

    #[test]
    fn the_running_installation_is_chosen_and_its_cluster_name_is_prompted_for() {
        let mut prompter = ScriptedPrompter::with_answers(&["no name", "trade"]);
        let both = vec![
            discovered_installation("/a/server", true),
            discovered_installation("/b/server", false),
        ];
        let chosen = choose(both, &[], &[], &mut prompter).unwrap();
        assert_eq!(chosen, [("/a/server".to_owned(), "trade".to_owned())]);
        let heard = prompter.heard.join("\n");
        assert!(heard.contains("Left out, for nothing runs there: /b/server"), "{heard}");
        assert!(heard.contains("running nodes: ctl1 (ddb.service)"), "{heard}");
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
        assert!(refused.message.contains("no `/no/such/server/dolphindb`"), "{}", refused.message);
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
                .map_err(|e| e.message)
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
        drop(written);
        assert!(!one.credentials_file.exists(), "what nobody kept is gone");
        let refused = prompt_credentials(
            &one,
            &mut FileTransaction::default(),
            &mut ScriptedPrompter::default(),
        )
        .unwrap_err();
        assert!(refused.message.contains("`--credentials FILE`"), "{}", refused.message);
    }

    #[test]
    fn account_problems_come_with_the_statements_that_fix_them() {
        let folder = tempfile::tempdir().unwrap();
        let one = installation(folder.path());
        let mut prompter = ScriptedPrompter::default();
        let problem = |code, detail: &str| Problem {
            code,
            subject: String::new(),
            detail: detail.to_owned(),
        };
        let tried = |asked: &[&str], problems: &[Problem]| AccountCheck {
            queried_nodes: asked.iter().map(|it| it.parse().unwrap()).collect(),
            silent: Vec::new(),
            problems: problems.to_vec(),
        };
        assert!(evaluate_credentials(&one, &tried(&["ctl1"], &[]), &mut prompter).is_none());
        assert!(evaluate_credentials(&one, &tried(&[], &[]), &mut prompter).is_none());
        let unknown = problem(Code::FactUnknown, "hm");
        assert!(evaluate_credentials(&one, &tried(&["ctl1"], &[unknown]), &mut prompter).is_none());
        assert!(prompter.heard[0].contains("was not tried"));
        let refused = problem(Code::CredentialsRefused, "wrong password");
        let failure =
            evaluate_credentials(&one, &tried(&["ctl1"], &[refused]), &mut prompter).unwrap();
        assert_eq!((failure.exit, failure.code), (1, Some(Code::CredentialsRefused)));
        assert!(
            failure.message.contains("wrong password") && failure.message.contains("createUser(")
        );
        let plain = Problem {
            subject: START_DATA_NODE.name.to_owned(),
            ..problem(Code::RightMissing, "it is no administrator")
        };
        let failure =
            evaluate_credentials(&one, &tried(&["ctl1"], &[plain]), &mut prompter).unwrap();
        assert!(failure.message.contains("deleteUser(\"grayfin\")"), "{}", failure.message);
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
