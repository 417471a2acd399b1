//! What a node is configured with, and where its files are.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use standin_lang::eval::CallError;
use standin_lang::value::Value;
use standin_model::meta::{ClusterConfig, Command};

use super::identity::{is_worker, texts};
use super::users::change;
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f};
use crate::config::{ControllerDirs, NodeDirs, Properties, Role};
use crate::node::{Node, start};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f("getConfig", &["key"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("loadClusterNodesConfigs", &[], AllowedNodes::Controllers, AllowedUsers::Anybody),
    f(
        "saveClusterNodesConfigs",
        &["configs"],
        AllowedNodes::Controllers,
        AllowedUsers::Administrators,
    ),
    f("getClusterNodesCfg", &[], AllowedNodes::Controllers, AllowedUsers::Anybody),
    f("getHomeDir", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("addVolumes", &["volumes"], AllowedNodes::Workers, AllowedUsers::Administrators),
    f("setMaxMemSize", &["memSizeGB"], AllowedNodes::Any, AllowedUsers::Administrators),
];

/// What was changed online. `getConfig` shows it until the process ends, and it has no other effect.
fn online_settings() -> MutexGuard<'static, BTreeMap<&'static str, String>> {
    static SETTINGS: Mutex<BTreeMap<&str, String>> = Mutex::new(BTreeMap::new());
    SETTINGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What guests are told where `enableConfigAccessControl` is on.
const FOR_GUESTS: [&str; 8] = [
    "webLoginRequired",
    "webModules",
    "oauth",
    "oauthWebType",
    "oauthAuthUri",
    "oauthRedirectUri",
    "oauthClientId",
    "oauthAllowPasswordLoginNodes",
];

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    let node = call.node;
    match call.name {
        "getConfig" => get_config(call),
        "loadClusterNodesConfigs" => {
            // The real one loads them again and writes to its audit log.
            node.shared.log.info("Loaded the configuration of the cluster's nodes again.");
            Ok(texts(node.cluster().await?.cluster_lines))
        }
        "saveClusterNodesConfigs" => {
            let config = ClusterConfig { cluster_lines: call.texts(0)?, ..node.cluster().await? };
            change(node, Command::SetConfig(config)).await
        }
        "getClusterNodesCfg" => Ok(texts(node.cluster().await?.nodes_lines)),
        "getHomeDir" if node.shared.has(Quirk::AliasInHome) => {
            Ok(Value::string(node.shared.places.own.display().to_string()))
        }
        "getHomeDir" => Ok(Value::string(node.shared.places.home.display().to_string())),
        "addVolumes" => {
            let added = call.texts(0)?;
            for volume in &added {
                std::fs::create_dir_all(volume).map_err(|it| CallError::Error(it.to_string()))?;
            }
            let current = values(node).into_iter().filter(|(key, _)| key == "volumes");
            let volumes = Vec::from_iter(current.map(|(_, value)| value).chain(added));
            online_settings().insert("volumes", volumes.join(","));
            Ok(Value::Nothing)
        }
        "setMaxMemSize" => {
            online_settings().insert("maxMemSize", call.number(0)?.to_string());
            Ok(Value::Nothing)
        }
        _ => Err(CallError::Unknown),
    }
}

fn get_config(call: &Call<'_>) -> Outcome {
    let mut all = values(call.node);
    let shared = &call.node.shared;
    if shared.has(Quirk::NoConfigDefaults) {
        all.retain(|(key, _)| shared.setting(key).is_some());
    }
    if shared.has(Quirk::MoreConfigDefaults) && is_worker(shared.role) {
        let persistence = all
            .iter()
            .find(|(key, _)| key == "persistenceDir")
            .map(|(_, dir)| ("persistenceOffsetDir", dir.clone()));
        let recovery =
            ("recoverLogDir", shared.places.work.join("log/recoverLog").display().to_string());
        let unset = persistence
            .into_iter()
            .chain([recovery])
            .filter(|(key, _)| shared.setting(key).is_none());
        all.extend(unset.map(|(key, dir)| (key.to_owned(), dir)));
    }
    if shared.has(Quirk::HiddenSecrets) {
        all.retain(|(key, _)| !["Secret", "Password", "Token"].iter().any(|it| key.contains(it)));
    }
    if shared.has(Quirk::OddElectionTick) {
        all.push(("raftElectionTick".to_owned(), "auto".to_owned()));
    }
    if call.session.user.is_empty() && call.node.shared.is_on("enableConfigAccessControl") {
        all.retain(|(key, _)| FOR_GUESTS.contains(&key.as_str()));
    }
    if matches!(call.arg(0), Value::Nothing) {
        let entries = all.into_iter().map(|(key, value)| (key, Value::string(value)));
        return Ok(Value::dictionary(entries));
    }
    let key = call.text(0)?;
    let found = all.into_iter().rev().find(|(known, _)| *known == key);
    Ok(found.map_or(Value::null(), |(_, value)| Value::string(value)))
}

/// Every key with its value: what the files say, and the places that follow from it.
fn values(node: &Node) -> Vec<(String, String)> {
    let shared = &node.shared;
    let own = |key: &String| !matches!(key.as_str(), "sites" | "standinHA" | "standinTimeScale");
    let mut all: Vec<(String, String)> = shared
        .settings
        .iter()
        .filter(|(key, _)| own(key) || shared.role == Role::DdbAgent)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let mut add = |key: &str, value: &Path| {
        all.retain(|(known, _)| known != key);
        all.push((key.to_owned(), value.display().to_string()));
    };
    add("home", &shared.places.home);
    if is_worker(shared.role) {
        let dirs = NodeDirs::new(&shared.places.home, &start::effective(shared), &shared.version);
        add("chunkMetaDir", &dirs.chunk_meta);
        add("redoLogDir", &dirs.redo_log);
        add("TSDBRedoLogDir", &dirs.tsdb_redo_log);
        add("PKEYRedoLogDir", &dirs.pkey_redo_log);
        add("PKEYMetaLogDir", &dirs.pkey_meta);
        if let Some(persistence) = &dirs.persistence {
            add("persistenceDir", persistence);
        }
        let volumes: Vec<String> =
            dirs.volumes.iter().map(|volume| volume.display().to_string()).collect();
        add("volumes", Path::new(&volumes.join(",")));
    }
    if shared.role == Role::Controller {
        let text = shared.settings.iter().map(|(key, value)| format!("{key}={value}\n"));
        let properties =
            Properties::parse("controller.cfg", &text.collect::<String>()).unwrap_or_default();
        let dirs = ControllerDirs::new(&shared.places.home, shared.alias(), shared.ha, &properties);
        add("dfsMetaDir", &dirs.dfs_meta);
    }
    let plain = [("mode", shared.role.as_str().to_owned()), ("localSite", shared.site.to_string())];
    for (key, value) in plain.into_iter().chain(online_settings().clone()) {
        all.retain(|(known, _)| known != key);
        all.push((key.to_owned(), value));
    }
    all
}
