//! Compares the settings that a node runs with and those of its next start.
//!
//! A running node also reports defaults, so a key that only it has may be a default or a removed
//! line. Such a key is listed only if the node's identity depends on it, or a version refuses it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use grayfin_types::{
    DdbVersion,
    host::{PendingSetting, SettingCaveat},
    ids::NodeRole,
    known_problems::{
        FORMER_STREAM_LOG_DIR, STREAM_LOG_DIR, has_renamed_stream_log, must_be_removed,
    },
};

use crate::{
    checks::start_command::is_same_value,
    host::{
        config_files::{NodeAddress, effective_settings, expand_alias, is_secret},
        state_dirs::{NodeSource, former_stream_log_dir, is_documented_default, state_locations},
    },
};

/// The longest value that is reported.
const VALUE_MAX: usize = 200;

/// The same for a list of volumes, which a remedy must print whole.
const VOLUMES_MAX: usize = 8_000;

const MASKED: &str = "***";

/// `getConfig` hides these even from administrators.
const HIDDEN_KEYS: [&str; 4] = [
    "clusterReplicationExecutionPassword",
    "s3SecretAccessKey",
    "oauthClientSecret",
    "metricsToken",
];

/// Lists the settings that would change if the running node restarted with the configuration
/// `lines`. `place` names their source, and `arguments` is a command line that overrides them.
/// Blocks while it resolves paths.
pub(crate) fn compare(
    node: &NodeSource,
    lines: &[(String, String)],
    place: &str,
    arguments: &[String],
) -> Vec<PendingSetting> {
    let alias = node.spec.alias.as_str();
    let next_values = configured_values(node, lines);
    // The last line of a repeated key wins, so the reversed lines give each key's first value.
    let first_values = configured_values(node, &Vec::from_iter(lines.iter().rev().cloned()));
    let keys: BTreeSet<&String> = node.config.keys().chain(next_values.keys()).collect();
    let locations = resolved_locations(node);

    let mut pending = Vec::new();
    for key in keys.into_iter().filter(|key| !is_set_elsewhere(node, key, arguments)) {
        let running = node.config.get(key).map(|value| expand_alias(value, alias));
        let values = KeyValues {
            running: running.as_deref(),
            first: first_values.get(key).map(String::as_str),
            next: next_values.get(key).map(String::as_str),
        };
        pending.extend(compare_key(node, key, values, place, &locations));
    }
    pending
}

/// The same for a data or compute node of this version. Its Raft log of stream tables is one
/// directory, whose key depends on the version. If that is unknown, neither key may change.
pub(crate) fn compare_worker(
    node: &NodeSource,
    lines: &[(String, String)],
    place: &str,
    version: Option<&DdbVersion>,
) -> Vec<PendingSetting> {
    let mut pending = compare(node, lines, place, &[]);
    let Some(is_renamed) = version.map(has_renamed_stream_log) else { return pending };
    let unread_key = if is_renamed { FORMER_STREAM_LOG_DIR } else { STREAM_LOG_DIR };
    pending.retain(|it| !it.key.eq_ignore_ascii_case(unread_key));

    // The old version ignores the new key, but the new one will look for the log there.
    let mut values = configured_values(node, lines).into_iter();
    let next = values.find(|(key, _)| key.eq_ignore_ascii_case(STREAM_LOG_DIR));
    let in_use = former_stream_log_dir(node).filter(|_| !is_renamed);
    if let Some(((key, next), in_use)) = next.zip(in_use) {
        let moves = resolve(&node.home.join(&next)) != resolve(&in_use);
        let is_listed = moves || !node.config.contains_key(&key);
        pending.extend(is_listed.then(|| PendingSetting {
            node: node.spec.alias.clone(),
            running: moves.then(|| masked(&key, &in_use.to_string_lossy())),
            next: Some(masked(&key, &next)),
            key,
            source_file: place.to_owned(),
            changes_identity: moves,
            caveat: None,
        }));
    }
    pending
}

/// The non-empty values that `lines` give the node. Keys are spelled as the node reports them.
fn configured_values(node: &NodeSource, lines: &[(String, String)]) -> BTreeMap<String, String> {
    let as_reported = |key: String| {
        node.config.keys().find(|it| it.eq_ignore_ascii_case(&key)).cloned().unwrap_or(key)
    };
    effective_settings(lines, node.spec.alias.as_str())
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (as_reported(key), value))
        .collect()
}

/// Whether the node gets this setting from its command line or from its controllers.
fn is_set_elsewhere(node: &NodeSource, key: &str, arguments: &[String]) -> bool {
    let mut options = arguments.iter().filter_map(|argument| argument.strip_prefix('-'));
    let is_argument = options.any(|option| option.eq_ignore_ascii_case(key));
    // Other nodes may report this setting of their controllers, though no file of theirs has it.
    let is_inherited =
        key.eq_ignore_ascii_case("dfsHAMode") && node.spec.role != NodeRole::Controller;
    is_argument || is_inherited
}

/// The values of one configuration key.
#[derive(Clone, Copy)]
struct KeyValues<'a> {
    /// What the running node reports.
    running: Option<&'a str>,
    /// From the key's first line.
    first: Option<&'a str>,
    /// From the key's last line, which counts at the next start.
    next: Option<&'a str>,
}

/// Reports a key that a restart would change, that is hidden, or whose lines disagree.
fn compare_key(
    node: &NodeSource,
    key: &str,
    values: KeyValues<'_>,
    place: &str,
    locations: &BTreeMap<String, PathBuf>,
) -> Option<PendingSetting> {
    let KeyValues { running, first, next } = values;
    let lines_disagree =
        first.zip(next).is_some_and(|(first, next)| !is_same_setting(node, key, first, next));
    let mut setting = PendingSetting {
        node: node.spec.alias.clone(),
        key: key.to_owned(),
        running: running.map(|value| masked(key, value)),
        next: next.map(|value| masked(key, value)),
        source_file: place.to_owned(),
        changes_identity: false,
        caveat: lines_disagree.then_some(SettingCaveat::Repeated),
    };

    let is_configured = next.is_some();
    if is_hidden(key, running) {
        setting.running = None;
        setting.caveat = Some(SettingCaveat::Hidden);
        return is_configured.then_some(setting);
    }
    let is_unchanged =
        running.zip(next).is_some_and(|(running, next)| is_same_setting(node, key, running, next));
    if is_unchanged {
        setting.next.clone_from(&setting.running);
        return lines_disagree.then_some(setting);
    }
    if !is_configured && is_documented_default(node, key) {
        return None;
    }

    setting.changes_identity =
        moves_state(node, locations, key, next) || is_identity_change(node, key, running, next);
    let is_remedy = must_be_removed(key) && running.is_some_and(|it| !it.is_empty());
    (setting.changes_identity || is_configured || is_remedy).then_some(setting)
}

/// A server may leave a secret out, blank it or mask it.
fn is_hidden(key: &str, running: Option<&str>) -> bool {
    HIDDEN_KEYS.iter().any(|it| it.eq_ignore_ascii_case(key))
        && running.is_none_or(|value| value.chars().all(|it| it == '*'))
}

/// A new directory is no move: the node keeps what it has.
fn moves_state(
    node: &NodeSource,
    before: &BTreeMap<String, PathBuf>,
    key: &str,
    next: Option<&str>,
) -> bool {
    let mut next_node = node.clone();
    match next {
        Some(value) => next_node.config.insert(key.to_owned(), value.to_owned()),
        None => next_node.config.remove(key),
    };
    let after = resolved_locations(&next_node);
    before.iter().any(|(part, path)| after.get(part) != Some(path))
}

fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn resolved_locations(node: &NodeSource) -> BTreeMap<String, PathBuf> {
    state_locations(node).into_iter().map(|(part, path)| (part, resolve(&path))).collect()
}

/// A node may report a relative path as an absolute one, and an address without the role behind it.
fn is_same_setting(node: &NodeSource, key: &str, running: &str, next: &str) -> bool {
    let is_address = ["localSite", "controllerSite"].iter().any(|it| it.eq_ignore_ascii_case(key));
    if is_address && NodeAddress::parse(running).is_ok_and(|it| NodeAddress::parse(next) == Ok(it))
    {
        return true;
    }
    let paths = |value: &str| -> Vec<PathBuf> {
        value.split(',').map(|item| resolve(&node.home.join(item.trim()))).collect()
    };
    let is_path = running.contains('/') || next.contains('/');
    if is_path { paths(running) == paths(next) } else { is_same_value(running, next) }
}

/// Whether differing values of `key` mean another address, home or Raft membership.
fn is_identity_change(
    node: &NodeSource,
    key: &str,
    running: Option<&str>,
    next: Option<&str>,
) -> bool {
    let key = key.to_ascii_lowercase();
    let is_raft = |mode: Option<&str>| mode.is_some_and(|it| it.eq_ignore_ascii_case("raft"));
    let node_groups = |groups: Option<&str>| -> BTreeSet<(String, BTreeSet<String>)> {
        let parse = |group: &str| {
            let mut parts = group.split(':').map(|part| part.trim().to_owned());
            (parts.next().unwrap_or_default(), parts.collect::<BTreeSet<_>>())
        };
        let groups = groups.unwrap_or_default().split(',').map(parse);
        groups.filter(|(_, members)| members.contains(node.spec.alias.as_str())).collect()
    };

    match key.as_str() {
        // An unset `localSite` or `home` is no change: the DolphinDB agent supplies both.
        "localsite" => running.is_some() && next.is_some(),
        "home" => next.is_some_and(|home| !resolve(&node.home).ends_with(resolve(Path::new(home)))),
        name if name.ends_with("hamode") => is_raft(running) != is_raft(next),
        name if name.ends_with("raftgroups") => node_groups(running) != node_groups(next),
        _ => false,
    }
}

/// A URL may hold a password, whatever its key is.
fn masked(key: &str, value: &str) -> String {
    let key = key.to_ascii_lowercase();
    let has_secret_name = ["pwd", "passw", "token", "credential"].iter().any(|it| key.contains(it));
    if has_secret_name || is_secret(&key) || key.ends_with("key") || value.contains('@') {
        MASKED.to_owned()
    } else {
        value.chars().take(if key == "volumes" { VOLUMES_MAX } else { VALUE_MAX }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<(String, String)> {
        let pairs = text.split_whitespace().filter_map(|line| line.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn pending(role: NodeRole, running: &str, next: &str, arguments: &str) -> Vec<PendingSetting> {
        let spec = NodeAddress::parse("db1:8902:n1").unwrap().to_spec(role);
        let config = pairs(running).into_iter().collect();
        let arguments: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
        compare(&NodeSource { spec, home: "/no/n1".into(), config }, &pairs(next), "f", &arguments)
    }

    #[test]
    fn the_stream_log_is_one_directory_whose_key_depends_on_the_version() {
        for (version, running, next, moves) in [
            ("3.00.4.3", "", "streamingHALogDir=/no/<ALIAS>/log/streamLog", false),
            ("3.00.4.3", "", "streamingHALogDir=log/streamingHALog", true),
            ("3.00.4.3", "streamingHALogDir=/b", "streamingHALogDir=/b", true),
            ("2.00.17", "streamingHADir=/a", "streamingHADir=/a streamingHALogDir=/a", false),
            ("2.00.17", "streamingHADir=/a", "streamingHALogDir=/a", true),
            ("3.00.5", "streamingHADir=/a streamingHALogDir=/a", "streamingHALogDir=/a", false),
            ("2.00.18", "", "streamingHALogDir=log/streamLog", true),
        ] {
            let with_group = |text| pairs(&format!("streamingRaftGroups=2:n1:n2:n3 {text}"));
            let node = NodeSource {
                spec: NodeAddress::parse("db1:8902:n1").unwrap().to_spec(NodeRole::DataNode),
                home: "/no/n1".into(),
                config: with_group(running).into_iter().collect(),
            };
            let pending =
                compare_worker(&node, &with_group(next), "f", Some(&version.parse().unwrap()));
            assert_eq!(pending.iter().any(|it| it.changes_identity), moves, "{version}: {next}");
        }
    }

    #[test]
    fn only_another_address_home_state_directory_or_raft_group_changes_the_identity() {
        use NodeRole::{Controller, DataNode};
        // `None`: nothing is listed.
        for (role, running, next, expected) in [
            (DataNode, "maxMemSize=32", "maxMemSize=32.0", None),
            (DataNode, "maxMemSize=32", "maxMemSize=32 n2.maxMemSize=64", None),
            (DataNode, "workerNum=8 volumes=/no/n1/storage", "", None),
            (DataNode, "volumes=/no/n1/a,/v/n1", "volumes=a/,/v/<ALIAS>", None),
            (DataNode, "localSite=db1:8902:n1 home=/no/n1", "", None),
            (DataNode, "persistenceDir=/p persistenceOffsetDir=/p", "persistenceDir=/p", None),
            (DataNode, "recoverLogDir=/no/log/recoverLog", "", None),
            (DataNode, "IMOLTPRedoFilePath=/no/n1/IMOLTP/im_oltp.redo", "", None),
            (DataNode, "recoverLogDir=/ssd/log/recoverLog", "", Some(true)),
            (DataNode, "volumes=/b", "volumes=/a volumes=/b", Some(false)),
            (DataNode, "volumes=/a", "volumes=/a volumes=/b", Some(true)),
            (DataNode, "maxMemSize=32", "n%.maxmemsize=64", Some(false)),
            (DataNode, "", "startup=/new.dos", Some(false)),
            (DataNode, "", "persistenceDir=/p", Some(false)),
            (DataNode, "volumes=/a", "volumes=/a,/b", Some(false)),
            (
                DataNode,
                "streamingRaftGroups=2:n1:n2",
                "streamingRaftGroups=2:n2:n1,3:n2:n3",
                Some(false),
            ),
            (DataNode, "volumes=/a,/b", "volumes=/a", Some(true)),
            (DataNode, "volumes=/a,/b", "volumes=/b,/a", Some(true)),
            (DataNode, "volumes=/a", "volumes=/A", Some(true)),
            (DataNode, "volumes=/a", "", Some(true)),
            (DataNode, "", "redoLogDir=/r", Some(true)),
            (DataNode, "persistenceDir=/p", "", Some(true)),
            (DataNode, "coldVolumes=file://c", "coldVolumes=file://d", Some(true)),
            (DataNode, "home=/no/n1", "n1.home=/other", Some(true)),
            (DataNode, "streamingRaftGroups=2:n1:n2", "streamingRaftGroups=2:n1:n3", Some(true)),
            (DataNode, "", "streamingRaftGroups=2:n1:n2", Some(true)),
            (Controller, "localSite=db1:8902:n1", "localSite=db1:8903:n1", Some(true)),
            (Controller, "localSite=db1:8902:n1", "localSite=db1:8902:n1,controller", None),
            (Controller, "dfsHAMode=Raft", "", Some(true)),
            (DataNode, "dfsHAMode=Raft", "", None),
            (DataNode, "", "dfsHAMode=Raft", None),
            (DataNode, "streamingHAMode=raft", "", Some(true)),
            (Controller, "dfsMetaDir=/m", "dfsMetaDir=/n", Some(true)),
        ] {
            let found: Vec<bool> =
                pending(role, running, next, "").iter().map(|it| it.changes_identity).collect();
            assert_eq!(found, Vec::from_iter(expected), "{running} -> {next}");
        }
    }

    #[test]
    fn the_command_line_overrides_the_file() {
        let found = |arguments| pending(NodeRole::Controller, "dfsMetaDir=/m", "", arguments);
        assert_eq!((found("-dfsMetaDir /m").len(), found("-mode controller").len()), (0, 1));
    }

    #[test]
    fn only_a_directory_without_data_that_no_file_names_can_be_accepted() {
        for (key, next, blocks) in [
            ("persistenceOffsetDir", "", false),
            ("persistenceOffsetDir", "persistenceOffsetDir=/b", true),
            ("redoLogDir", "", true),
            ("volumes", "", true),
        ] {
            let setting = pending(NodeRole::DataNode, &format!("{key}=/a"), next, "").remove(0);
            let name = format!("n1/setting/{key}");
            assert!(setting.blocks_stop(&[]));
            assert_eq!(
                (setting.remedy().contains(&name), setting.blocks_stop(&[name])),
                (!blocks, blocks),
                "{key}"
            );
        }
    }

    #[test]
    fn a_repeated_key_is_unapplied_only_if_its_last_line_is() {
        let is_unapplied = |running| {
            pending(NodeRole::DataNode, running, "workerNum=1 workerNum=2", "")[0].is_unapplied()
        };
        assert_eq!(["workerNum=1", "workerNum=2"].map(is_unapplied), [true, false]);
    }

    #[test]
    fn the_remedy_has_every_volume() {
        let line = format!("volumes={}", ["/hdd/hdd1/volumes/n1"; 24].join(","));
        assert!(pending(NodeRole::DataNode, &line, "", "")[0].remedy().contains(&line));
    }

    #[test]
    fn secrets_are_masked() {
        for (key, value) in
            [("s3SecretAccessKey", "hush"), ("dbPwd", "hush"), ("proxy", "http://me:hush@db1")]
        {
            let found = pending(
                NodeRole::DataNode,
                &format!("{key}={value}1"),
                &format!("{key}={value}2"),
                "",
            );
            assert_eq!(found[0].describe(), format!("`{key}` changes from «***» to «***» (f)"));
        }
    }
}
