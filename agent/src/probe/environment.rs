//! Probes a host's disk space, packages, plugins and startup script.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    Code, DdbVersion, VolumePurpose,
    host::{NodeSpec, PackageFacts, Problem, VolumeFacts},
    ids::NodeRole,
    known_problems::{FORMER_STREAM_LOG_DIR, SettingValue, SettingsFacts, setting_names},
    reason::Observed,
};
use parking_lot::Mutex;

use crate::{
    config::Installation,
    files::volumes::Headroom,
    files::{DiskSpace, HangGuard, IoControl, RealDisk, find_untrusted_dir},
    host::config_files::{DdbConfig, Properties, effective_settings},
    host::software::{FileId, file_id},
    host::state_dirs::former_stream_log_dir,
    packages::{self, Inspection, PackageFile, Plugin},
    probe::node::NodeSettings,
};

/// A package has some hundred files, and a backup more. The coordinator judges the bytes.
const HEADROOM: Headroom = Headroom { bytes: 0, inodes: 5_000 };
/// Timeout for probing a volume. Facts age by that much, and no host is stopped on facts that are
/// 15 s old.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of verifying a package, or an error code and message.
type PackageVerification = Result<Inspection, (Code, String)>;

/// Hang guards for the volumes that each probe checks. A network volume may hang for hours.
#[derive(Debug, Default)]
pub(crate) struct Volumes([HangGuard; 4]);

impl Volumes {
    /// Reads the disk space of the backup, package, installation and ledger volumes.
    pub(crate) fn probe(
        &self,
        installation: &Installation,
        state_dir: &Path,
    ) -> (Vec<VolumeFacts>, Vec<Problem>) {
        let directories: [(&Path, VolumePurpose); 4] = [
            (&installation.backup_dir, VolumePurpose::Backup),
            (&installation.package_dir, VolumePurpose::Package),
            (&installation.server_dir, VolumePurpose::Installation),
            (state_dir, VolumePurpose::Ledger),
        ];

        let mut volumes = Vec::new();
        let mut problems = Vec::new();
        for ((path, purpose), hang_guard) in directories.into_iter().zip(&self.0) {
            let directory = path.to_path_buf();
            let result =
                hang_guard.with_timeout(VOLUME_TIMEOUT, move || probe_volume(&directory, purpose));
            let (volume, volume_problems) = result.unwrap_or_else(|| {
                let unresponsive = Problem {
                    code: Code::FactUnknown,
                    subject: path.display().to_string(),
                    detail: "its volume does not answer: see whether its server runs and it is \
                             mounted"
                        .to_owned(),
                };
                (None, vec![unresponsive])
            });
            volumes.extend(volume);
            problems.extend(volume_problems);
        }
        (volumes, problems)
    }
}

/// Reads the disk space for one purpose, and the volume's problems.
fn probe_volume(path: &Path, purpose: VolumePurpose) -> (Option<VolumeFacts>, Vec<Problem>) {
    let problem = |code, detail| Problem { code, subject: path.display().to_string(), detail };
    let mut problems = Vec::new();
    // A directory that is yet to be created is on the volume of its nearest existing ancestor.
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);

    let space = DiskSpace::for_path(existing);
    if purpose != VolumePurpose::Package
        && let Some(fault) = space.as_ref().ok().and_then(|it| it.fault(HEADROOM))
    {
        problems.push(problem(Code::DiskTooSmall, fault.describe(path)));
    }

    let volume = match space {
        Ok(space) => Some(VolumeFacts {
            path: path.display().to_string(),
            purpose,
            device: space.device,
            free_bytes: space.free_bytes,
            total_bytes: space.total_bytes,
        }),
        Err(error) => {
            let detail = format!("the disk space for {purpose} cannot be read: {error}");
            problems.push(problem(Code::FactUnknown, detail));
            None
        }
    };
    (volume, problems)
}

/// Reports a problem if accounts other than root can modify the backup directory.
pub(crate) fn exposed_backups(installation: &Installation) -> Option<Problem> {
    let folder = &installation.backup_dir;
    // If it cannot be inspected, its disk space is unknown too, which is already a problem.
    let untrusted_dir = find_untrusted_dir(folder).ok().flatten()?;
    let detail = format!(
        "accounts other than root can change {}, and so replace a backup: `sudo grayfin-agent \
         backup move --cluster {}`",
        untrusted_dir.display(),
        installation.cluster
    );
    let subject = folder.display().to_string();
    Some(Problem { code: Code::BackupsExposed, subject, detail })
}

/// Reads the usage of the volumes on which data nodes store chunks, deduplicated by device.
pub(super) fn data_volumes(nodes: &[NodeSettings]) -> Vec<VolumeFacts> {
    let mut volumes: Vec<VolumeFacts> = Vec::new();
    for node in nodes.iter().filter(|node| node.source.spec.role == NodeRole::DataNode) {
        let configured = node.get("volumes").filter(|text| !text.trim().is_empty());
        let paths =
            configured.unwrap_or_else(|| node.source.home.join("storage").display().to_string());
        for path in paths.split(',').map(|path| node.source.home.join(path.trim())) {
            let Ok(space) = DiskSpace::for_path(&path) else { continue };
            if volumes.iter().all(|volume| volume.device != space.device) {
                volumes.push(VolumeFacts {
                    path: path.display().to_string(),
                    purpose: VolumePurpose::Data,
                    device: space.device,
                    free_bytes: space.free_bytes,
                    total_bytes: space.total_bytes,
                });
            }
        }
    }
    volumes
}

/// Caches the results of verifying package files.
#[derive(Debug, Default)]
pub(crate) struct Packages {
    cache: Mutex<HashMap<PathBuf, (FileId, PackageVerification)>>,
}

impl Packages {
    /// Lists the packages for this machine. Verifies the one of version `to_verify`, unless the
    /// result for that same file is cached. Blocks meanwhile.
    pub(crate) fn probe(
        &self,
        folder: &Path,
        to_verify: Option<&DdbVersion>,
    ) -> (Vec<PackageFacts>, Vec<Problem>) {
        let files = match packages::list(folder) {
            Ok(files) => files,
            Err(error) => {
                let problem = Problem {
                    code: Code::PackageMissing,
                    subject: folder.display().to_string(),
                    detail: error_chain(&error),
                };
                return (vec![], vec![problem]);
            }
        };

        let mut facts = Vec::new();
        let mut problems = Vec::new();
        for package in files.into_iter().filter(|p| p.platform == packages::local_platform()) {
            let result = self.get_or_verify(&package, to_verify == Some(&package.version));
            let file = package.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if let Some(Err((code, why))) = &result {
                let (code, detail) = (*code, why.clone());
                problems.push(Problem { code, subject: file.clone(), detail });
            }
            facts.push(package_facts(file, package.version, package.bytes, result.as_ref()));
        }
        (facts, problems)
    }

    /// The cached inspection of a version's package at this path. Does not read the package.
    pub(super) fn cached_inspection(
        &self,
        path: &Path,
        version: &DdbVersion,
    ) -> Option<Inspection> {
        let package = packages::find(path.parent()?, version).ok().filter(|it| it.path == path)?;
        self.get_or_verify(&package, false)?.ok()
    }

    /// The cached verification of this exact file. On a cache miss it is verified only if
    /// `may_verify` is set.
    fn get_or_verify(
        &self,
        package: &PackageFile,
        may_verify: bool,
    ) -> Option<PackageVerification> {
        let cache = || self.cache.lock();
        let id = file_id(&package.path).ok()?;
        let is_same_file = |(cached_id, _): &&(FileId, PackageVerification)| *cached_id == id;
        let cached =
            cache().get(&package.path).filter(is_same_file).map(|(_, cached)| cached.clone());
        if cached.is_some() || !may_verify {
            return cached;
        }

        // This can take a minute. No lock is held meanwhile, so cheap probes continue.
        let control = IoControl::default();
        let result = packages::inspect(&RealDisk, &package.path, &package.version, &control);
        let result = result.map_err(|error| (error.code(), error_chain(&error)));
        cache().insert(package.path.clone(), (id, result.clone()));
        Some(result)
    }
}

fn package_facts(
    file: String,
    version: DdbVersion,
    bytes: u64,
    result: Option<&PackageVerification>,
) -> PackageFacts {
    let (why, is_damaged) = match result {
        Some(Ok(inspection)) => {
            return PackageFacts {
                file,
                version,
                bytes,
                sha256: Observed::Known(inspection.sha256.clone()),
                intact: Observed::Known(true),
                unpacked_bytes: Observed::Known(inspection.unpacked_bytes),
                plugins: inspection.plugins.clone(),
            };
        }
        // An unreadable file is unknown, not damaged.
        Some(Err((code, why))) => {
            (why.clone(), matches!(code, Code::PackageCorrupt | Code::PackageWrongVersion))
        }
        None => ("the package has not been read through yet".to_owned(), false),
    };
    PackageFacts {
        file,
        version,
        bytes,
        sha256: Observed::Unknown(why.clone()),
        intact: if is_damaged { Observed::Known(false) } else { Observed::Unknown(why.clone()) },
        unpacked_bytes: Observed::Unknown(why),
        plugins: Vec::new(),
    }
}

/// Lists installed plugins with their versions.
pub(super) fn list_plugins(
    installation: &Installation,
    nodes: &[NodeSettings],
) -> Observed<Vec<(String, String)>> {
    let default_folder = installation.server_dir.join("plugins");
    let mut folders = vec![default_folder.clone()];
    for node in nodes {
        folders.push(node.source.home.join("plugins"));
        if let Some(path) = node.get("pluginDir") {
            for base in [&node.source.home, &installation.work_dir, &installation.server_dir] {
                folders.push(base.join(&path));
            }
        }
    }
    // Nodes share most of them.
    folders.sort();
    folders.dedup();

    let mut plugins = Vec::new();
    for folder in folders {
        let folder_plugins = match packages::list_installed_plugins(&folder) {
            Ok(installed) => installed.into_iter().map(Plugin::into_pair),
            Err(why) => return Observed::Unknown(why),
        };
        // A package does not replace plugins outside the default directory, so they get their path.
        let is_elsewhere = folder != default_folder;
        plugins.extend(folder_plugins.map(|(name, version)| match is_elsewhere {
            true => (folder.join(name).display().to_string(), version),
            false => (name, version),
        }));
    }

    plugins.sort();
    plugins.dedup();
    Observed::Known(plugins)
}

/// Lists the scripts that a script runs: `run("tables.dos")`, `run 'tables.dos'`, `#include
/// "tables.dos"`. Computed names are skipped, and so is `run{"tables.dos"}`: that is passed on,
/// mostly to a scheduled job, and runs later.
pub(super) fn included_scripts(script: &str) -> impl Iterator<Item = &str> {
    ["run", "#include"].into_iter().flat_map(move |keyword| {
        script.match_indices(keyword).filter_map(move |(offset, _)| {
            let rest = script.get(offset + keyword.len()..)?.trim_start_matches([' ', '(']);
            let quote = rest.chars().next().filter(|first| ['"', '\''].contains(first))?;
            rest.split(quote).nth(1)
        })
    })
}

/// Strips `// …` and `/* … */`: commented-out code recreates nothing. Inside a string literal they
/// begin no comment.
pub(super) fn strip_comments(text: &str) -> String {
    let mut code = String::new();
    let mut chars = text.chars();
    let mut quote = None;
    while let Some(character) = chars.next() {
        if quote.is_none()
            && character == '/'
            && let Some(rest) = skip_comment(chars.as_str())
        {
            chars = rest.chars();
            code.push('\n');
            continue;
        }

        code.push(character);
        match (quote, character) {
            (Some(_), '\\') => code.extend(chars.next()),
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => quote = Some(character),
            _ => {}
        }
    }
    code + "\n"
}

/// If a `/` before this text begins a comment, returns what follows that comment.
fn skip_comment(after_slash: &str) -> Option<&str> {
    let (body, end) = if after_slash.starts_with('/') {
        (after_slash, "\n")
    } else {
        (after_slash.strip_prefix('*')?, "*/")
    };
    Some(body.split_once(end).map_or("", |(_, after)| after))
}

/// The longest value that is reported.
const VALUE_MAX: usize = 200;

/// What this host's own nodes are configured with. A controller reads its file again when it
/// starts; what data and compute nodes start with is in the live `cluster.cfg`: see
/// [`cluster_settings`].
pub(super) fn local_settings(nodes: &[NodeSettings], configured: &DdbConfig) -> SettingsFacts {
    let mut values = Vec::new();
    for node in nodes {
        let spec = &node.source.spec;
        let file = match spec.role {
            NodeRole::Controller => &configured.controller_cfg,
            NodeRole::DdbAgent | NodeRole::DataNode | NodeRole::ComputeNode => {
                &Properties::default()
            }
        };
        let file = effective_settings(&file.pairs(), spec.alias.as_str());

        let source = if node.running { "getConfig()" } else { "configuration files" };
        values.extend(setting_names().filter_map(|name| {
            let in_file = file.get(name).map(|value| (value, "controller.cfg"));
            let (value, place) =
                in_file.or_else(|| node.source.config.get(name).map(|value| (value, source)))?;
            Some(setting_value(spec, name, value, place))
        }));
    }
    add_stream_log_dirs(nodes, &mut values);
    SettingsFacts::from_values(values)
}

/// A node may not report the default of `streamingHADir`, which the remedy of its renaming needs.
fn add_stream_log_dirs(nodes: &[NodeSettings], values: &mut Vec<SettingValue>) {
    for NodeSettings { source, .. } in nodes.iter().filter(|node| node.running) {
        let node = &source.spec.alias;
        let is_worker = matches!(source.spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
        let Some(dir) = former_stream_log_dir(source).filter(|_| is_worker) else { continue };
        values.retain(|it| it.node != *node || it.key != FORMER_STREAM_LOG_DIR);
        values.push(SettingValue {
            node: node.clone(),
            key: FORMER_STREAM_LOG_DIR.to_owned(),
            value: dir.display().to_string(),
            source_file: String::new(),
        });
    }
}

/// What the live `cluster.cfg` says for each data and compute node.
pub(super) fn cluster_settings(cfg: &Properties, nodes: &[NodeSpec]) -> SettingsFacts {
    let is_worker =
        |node: &&NodeSpec| matches!(node.role, NodeRole::DataNode | NodeRole::ComputeNode);
    file_settings("cluster.cfg", cfg, nodes.iter().filter(is_worker))
}

/// What one file says for each of these nodes.
pub(crate) fn file_settings<'a>(
    file: &str,
    cfg: &Properties,
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
) -> SettingsFacts {
    // A large cluster has lines for each node, which no other node needs to read.
    let mut shared_lines = Vec::new();
    let mut lines_by_node: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for line in cfg.pairs() {
        match line.0.rsplit_once('.').filter(|(prefix, _)| !prefix.contains(['%', '?'])) {
            Some((alias, _)) => lines_by_node.entry(alias.to_owned()).or_default().push(line),
            None => shared_lines.push(line),
        }
    }

    let mut values = Vec::new();
    for spec in nodes {
        let own_lines = lines_by_node.get(spec.alias.as_str()).map_or(&[][..], Vec::as_slice);
        let config = effective_settings(&[&shared_lines, own_lines].concat(), spec.alias.as_str());
        let value_of = |name: &str| Some(setting_value(spec, name, config.get(name)?, file));
        values.extend(setting_names().filter_map(value_of));
    }
    SettingsFacts::from_values(values)
}

fn setting_value(spec: &NodeSpec, key: &str, value: &str, place: &str) -> SettingValue {
    SettingValue {
        node: spec.alias.clone(),
        key: key.to_owned(),
        value: value.chars().take(VALUE_MAX).collect(),
        source_file: place.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::init_script::StartupScripts;

    #[test]
    fn a_silent_volume_is_reported_and_holds_nothing_up() {
        let dir = tempfile::tempdir().unwrap();
        let installation = crate::testing::installation(dir.path());
        let volumes = Volumes::default();
        let (end, never) = std::sync::mpsc::channel::<()>();
        let hangs =
            volumes.0[0].with_timeout(Duration::from_millis(20), move || never.recv().is_ok());
        assert_eq!(hangs, None);
        let (found, problems) = volumes.probe(&installation, dir.path());
        let found: Vec<&str> = found.iter().map(|it| it.purpose.as_str()).collect();
        assert_eq!(found, ["package", "installation", "ledger"]);
        let backups = installation.backup_dir.display().to_string();
        let unknown = problems.iter().find(|it| it.code == Code::FactUnknown).unwrap();
        assert!(unknown.subject == backups && unknown.detail.contains("does not answer"));
        drop(end);
    }

    #[test]
    fn objects_made_by_nested_startup_scripts_count_as_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let installation = crate::testing::installation(dir.path());
        std::fs::create_dir_all(&installation.work_dir).unwrap();
        for (name, script) in [
            (
                "startup.dos",
                "run(\"tables.dos\")\n// run(\"old.dos\")\n\
                scheduleJob(`again, `again, run{\"later.dos\"}, 08:30m, today(), 2099.12.31, 'D')\n",
            ),
            ("later.dos", "share(t, `late)\n"),
            ("tables.dos", "#include \"more.dos\"\nshare(t, `trades)\n"),
            ("more.dos", "share(t, `quotes)\nrun 'startup.dos'\n"),
            ("old.dos", "share(t, `gone)\n"),
        ] {
            std::fs::write(installation.work_dir.join(name), script).unwrap();
        }
        let startup = StartupScripts::read(&installation, &[]);
        let provided = ["trades", "quotes", "gone", "late"];
        let provided = provided.map(|it| startup.recreates("shared_table", it));
        assert_eq!(provided, [true, true, false, false]);
    }

    #[test]
    fn a_startup_script_provides_what_it_names_outside_comments() {
        let script = "share streamTable(1:0, `a, [INT]) as trades // and quotes\n/* old_engine */\n\
            subscribeTable(tableName=`trades, actionName=`agg, handler=f)\n\
            try { loadPlugin(\"zip\") } catch(e) {}\n";
        let preload = vec!["plugins::mysql".to_owned()];
        let startup =
            StartupScripts { text: strip_comments(script), preload, ..StartupScripts::default() };
        assert!(startup.recreates("stream_table", "trades"));
        assert!(!startup.recreates("stream_table", "trade"), "only whole words");
        assert!(!startup.recreates("shared_table", "quotes"));
        assert!(!startup.recreates("engine", "old_engine"));
        assert!(startup.recreates("subscription", "h:8922:n1/trades/agg"));
        assert!(!startup.recreates("subscription", "h:8922:n1/trades/other"));
        assert!(startup.recreates("plugin", "zip") && startup.recreates("plugin", "MySQL"));
        assert!(!startup.recreates("batch_job", "trades"), "a job is never made again");
    }

    #[test]
    fn only_what_upgrades_depend_on_is_reported() {
        let spec = |alias: &str, role| NodeSpec {
            alias: alias.parse().unwrap(),
            role,
            address: "10.0.0.1".to_owned(),
            port: 8902,
            compute_group: String::new(),
        };
        let text = "maxMemSize=8\nn1.OLAPCacheEngineSize=6\nworkerNum=4\n%.TSDBCacheEngineSize=2\n";
        let cfg = Properties::parse("cluster.cfg", text).unwrap();
        let nodes = [spec("c1", NodeRole::Controller), spec("n1", NodeRole::DataNode)];
        let facts = cluster_settings(&cfg, &nodes);
        let found: Vec<String> =
            facts.values.iter().map(|v| format!("{} {}={}", v.node, v.key, v.value)).collect();
        assert_eq!(
            found,
            ["n1 OLAPCacheEngineSize=6", "n1 TSDBCacheEngineSize=2", "n1 maxMemSize=8"]
        );
        assert!(facts.looked_for.contains(&"chunkCacheEngineMemSize".to_owned()));
        assert!(!facts.looked_for.contains(&"workerNum".to_owned()));
    }
}
