//! Known keys in another letter case. Grayfin ignores the case; whether DolphinDB does is unknown.

use grayfin_types::{Code, host::Problem, known_problems::setting_names};

use super::{ConfigPaths, DdbConfig};

/// The keys that Grayfin reads, beside those of the release notes, as the vendor's manual spells them.
#[rustfmt::skip]
const KEYS: &[&str] = &[
    "batchJobDir", "chunkMetaDir", "clusterReplicationWorkDir", "coldVolumes",
    "computeNodeCacheDir", "controllerSite", "dfsHAMode", "dfsMetaDir", "dfsRecoveryWaitTime",
    "dfsReplicaReliabilityLevel", "dfsReplicationFactor", "enableHTTPS", "init", "localSite",
    "logFile", "logLevel", "marketHolidayDir", "mode", "moduleDir", "mvccTableHADir",
    "mvccTableRaftGroups", "persistenceOffsetDir", "PKEYMetaLogDir", "PKEYRedoLogDir", "pluginDir",
    "postStart", "raftElectionTick", "recoverLogDir", "redoLogDir", "sites", "startup",
    "streamingHAMode", "subPort", "TDEKeyDir", "TSDBRedoLogDir", "volumes",
];

/// The manual's spelling of a known key that is spelled otherwise.
fn usual_spelling(key: &str) -> Option<&'static str> {
    let mut known = KEYS.iter().copied().chain(setting_names());
    known.find(|it| it.eq_ignore_ascii_case(key)).filter(|it| *it != key)
}

impl DdbConfig {
    /// One warning for each line with such a key.
    pub fn key_case_warnings(&self, paths: &ConfigPaths) -> Vec<Problem> {
        let files = [
            (&paths.controller, &self.controller_cfg),
            (&paths.ddb_agent, &self.agent_cfg),
            (&paths.cluster, &self.cluster_cfg),
        ];

        let mut warnings = Vec::new();
        for (path, properties) in files {
            for (line, key) in properties.bare_keys() {
                warnings.extend(usual_spelling(key).map(|usual| Problem {
                    code: Code::ConfigUnreadable,
                    subject: format!("{}:{line}", path.display()),
                    detail: format!(
                        "Grayfin reads `{key}` as `{usual}`, but DolphinDB may ignore it"
                    ),
                }));
            }
        }
        warnings
    }
}
