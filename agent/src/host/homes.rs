//! Finds the home directory that a node's default paths are relative to.
//!
//! The vendor's documentation is inconsistent on whether `getHomeDir()` ends with the node's alias.
//! The contents of a backup depend on it, so the disk decides: the home is the candidate that holds
//! the node's metadata.

use std::path::{Path, PathBuf};

use crate::{
    files::PathExt,
    host::state_dirs::{NodeSource, required_dirs},
};

/// Returns the node with the home that holds its metadata. If no candidate does, the reported home
/// stays, and the checks name what is missing. `process_home` is the `-home` of its process.
/// Blocks.
pub(crate) fn resolve_home(reported_node: NodeSource, process_home: Option<PathBuf>) -> NodeSource {
    let has_metadata =
        |node: &NodeSource| required_dirs(node).iter().all(|folder| folder.is_directory());
    if has_metadata(&reported_node) {
        return reported_node;
    }

    let alias = reported_node.spec.alias.as_str();
    let reported_home = &reported_node.home;
    let without_alias = if reported_home.ends_with(alias) {
        reported_home.parent().map(Path::to_owned)
    } else {
        None
    };
    let with_alias = Some(reported_home.join(alias));
    let candidates = [without_alias, with_alias, process_home].into_iter().flatten();
    let resolved_node = candidates.map(|home| with_home(&reported_node, home)).find(has_metadata);
    resolved_node.unwrap_or(reported_node)
}

/// Gives a node another home. Configured directories that exist under the old one stay there.
fn with_home(node: &NodeSource, home: PathBuf) -> NodeSource {
    let mut config = node.config.clone();
    for (_, value) in config.iter_mut().filter(|(key, _)| key.ends_with("Dir")) {
        let folder = node.home.join(&*value);
        if folder.is_directory() {
            *value = folder.display().to_string();
        }
    }
    NodeSource { spec: node.spec.clone(), home, config }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use grayfin_types::ids::NodeRole;

    use super::*;
    use crate::host::config_files::NodeAddress;

    #[test]
    fn the_home_is_where_the_metadata_lie() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        fs::create_dir_all(data.join("c1/raft")).unwrap();
        fs::create_dir_all(data.join("n1/storage/CHUNK_METADATA")).unwrap();
        let home = |alias: &str, role, told: &str, started_in: Option<&PathBuf>| {
            let spec = NodeAddress::parse(&format!("h:1:{alias}")).unwrap().to_spec(role);
            let config = [("dfsHAMode".to_owned(), "Raft".to_owned())].into();
            let told = NodeSource { spec, home: dir.path().join(told), config };
            resolve_home(told, started_in.cloned()).home
        };
        for told in ["data", "data/c1"] {
            assert_eq!(home("c1", NodeRole::Controller, told, None), data, "{told}");
        }
        assert_eq!(home("c1", NodeRole::Controller, "elsewhere", Some(&data)), data);
        for told in ["data", "data/n1"] {
            assert_eq!(home("n1", NodeRole::DataNode, told, None), data.join("n1"), "{told}");
        }
        assert_eq!(home("c2", NodeRole::Controller, "data/c2", Some(&data)), data.join("c2"));
    }
}
