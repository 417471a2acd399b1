//! Test fixtures for a work directory.

use super::ConfigPaths;

/// Two hosts: controllers `c1` and `c2`, agent `a1`, data node `n1`, compute node `n2`.
pub(crate) const NODES: &str = "localSite,mode\n10.0.0.1:8920:c1,controller\n\
    10.0.0.2:8920:c2,controller\n10.0.0.1:8921:a1,agent\n\n10.0.0.1:8922:n1,datanode\n\
    10.0.0.2:8922:n2,computenode,cg1\n";

/// Writes files into `config` of a temporary directory.
pub(crate) fn write_config_dir(files: &[(&str, &str)]) -> (tempfile::TempDir, ConfigPaths) {
    let dir = tempfile::tempdir().unwrap();
    let places = ConfigPaths::for_work_dir(dir.path());
    std::fs::create_dir(dir.path().join("config")).unwrap();
    for (name, text) in files {
        std::fs::write(dir.path().join("config").join(name), text).unwrap();
    }
    (dir, places)
}
