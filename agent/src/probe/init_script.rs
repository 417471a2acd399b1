//! The script that every node runs first, `dolphindb.dos`. It belongs to a version and is replaced
//! with it, and yet sites add lines to it, or have nodes run another file in its place.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use grayfin_proto::wire::documents::{self, FILE_MAX};
use grayfin_types::{
    Code, DdbVersion, NodeAlias,
    host::{MemoryObject, Problem, job_stem},
    ids::NodeRole,
    reason::Observed,
};

use crate::{
    config::Installation,
    files::{self, RealDisk},
    packages::{self, read_file},
    probe::{
        environment::{included_scripts, strip_comments},
        node::NodeSettings,
        subscribe_calls::SubscribeCalls,
    },
};

const NAME: &str = "dolphindb.dos";
/// Maximum number of lines shown; the rest are counted.
const SHOWN_MAX: usize = 3;
/// Calls that sites add and no vendor script has. Without the original to compare with, they
/// identify a site's own lines.
const SITE_ONLY_CALLS: [&str; 2] = ["loadPlugin(", "loadModule("];

/// Reports the files that nodes run instead of the package's script. They are not upgraded, and
/// from 3.00.0 on a node does not start with another version's. A file in the home or work
/// directory takes precedence over the one next to the executable, and `init` may name any file.
pub(super) fn shadowing_scripts(
    installation: &Installation,
    nodes: &[NodeSettings],
) -> Vec<Problem> {
    // Each file, with the setting that names it, if one does.
    let mut scripts: BTreeMap<PathBuf, Option<String>> = BTreeMap::new();
    for node in nodes {
        if let Some(file) = custom_init_file(installation, node) {
            let setting =
                format!("`init` of `{}` names this file, and so ", node.source.spec.alias);
            scripts.entry(file).or_insert(Some(setting));
        }
    }

    let homes = nodes.iter().map(|node| &node.source.home);
    for folder in homes.chain([&installation.work_dir]) {
        scripts
            .extend(foreign_script_path(installation, &folder.join(NAME)).map(|copy| (copy, None)));
    }

    scripts.into_iter().map(|(file, cause)| shadowing_problem(&file, cause.as_deref())).collect()
}

/// `cause` describes the setting that names `file`. Without one, it is run because of its place.
fn shadowing_problem(file: &Path, cause: Option<&str>) -> Problem {
    Problem {
        code: Code::InitScriptHidden,
        subject: file.display().to_string(),
        detail: format!(
            "{cause}DolphinDB runs it instead of the `{NAME}` that the package brings: {}",
            if cause.is_none() { "move it away" } else { "remove that setting" },
            cause = cause.unwrap_or_default()
        ),
    }
}

/// Returns the file that a node runs first, if its configuration names one that no package
/// replaces.
fn custom_init_file(installation: &Installation, node: &NodeSettings) -> Option<PathBuf> {
    let name = node.get("init")?;
    // A node also reports the default.
    let name = Some(name.trim()).filter(|name| !name.is_empty() && *name != NAME)?;
    let folders = [&node.source.home, &installation.work_dir, &installation.server_dir];
    let mut candidates = folders.into_iter().map(|folder| folder.join(name));
    foreign_script_path(installation, &candidates.find(|path| path.is_file())?)
}

/// A file's canonical path, unless it is the package's own script.
fn foreign_script_path(installation: &Installation, file: &Path) -> Option<PathBuf> {
    let packaged_script = fs::canonicalize(installation.server_dir.join(NAME)).ok();
    fs::canonicalize(file).ok().filter(|file| packaged_script.as_ref() != Some(file))
}

/// Reports the site's own lines in the installed script: an upgrade to `target` would replace them.
pub(crate) fn local_edits(
    installation: &Installation,
    installed: &Observed<DdbVersion>,
    target: Option<&DdbVersion>,
) -> Option<Problem> {
    let file = installation.server_dir.join(NAME);
    let current = files::read_text(&file, FILE_MAX).ok()??.text;
    let packaged_script = |version: &DdbVersion| {
        let package = packages::find(&installation.package_dir, version).ok()?;
        let bytes = read_file(&RealDisk, &package.path, NAME, FILE_MAX).ok()??;
        Some(documents::decode(&bytes).text)
    };
    let original = installed.known().and_then(packaged_script);
    if original.as_ref() == Some(&current) {
        return None;
    }

    let site_lines =
        added_lines(&current, original.as_deref(), target.and_then(packaged_script).as_deref());
    let excerpts: Vec<String> = site_lines
        .iter()
        .take(SHOWN_MAX)
        .map(|(number, line)| format!("line {number}, `{}`", redact_values(line)))
        .collect();
    let omitted_count = site_lines.len().saturating_sub(SHOWN_MAX);
    let suffix =
        if omitted_count == 0 { String::new() } else { format!("; and {omitted_count} more") };

    (!site_lines.is_empty()).then(|| Problem {
        code: Code::InitScriptChanged,
        subject: file.display().to_string(),
        detail: format!(
            "the upgrade replaces this file, and with it what was added here: {}{suffix}. \
             Function views and jobs that need it would keep nodes from starting: move it to \
             another place first",
            excerpts.join("; ")
        ),
    })
}

/// Lists the lines, with their numbers, that are in neither the installed version's script nor the
/// new one's.
fn added_lines<'a>(
    current: &'a str,
    old: Option<&str>,
    new: Option<&str>,
) -> Vec<(usize, &'a str)> {
    let vendor_lines: BTreeSet<&str> =
        old.iter().chain(&new).flat_map(|text| text.lines()).map(str::trim).collect();
    let is_site_line = |line: &str| {
        let is_code = !line.is_empty() && !line.starts_with("//");
        // Without the old script to compare with, only calls that sites typically add count.
        let is_recognizable =
            old.is_some() || SITE_ONLY_CALLS.iter().any(|call| line.contains(call));
        is_code && !vendor_lines.contains(line) && is_recognizable
    };
    let lines = current.lines().map(str::trim).enumerate().map(|(index, line)| (index + 1, line));
    lines.filter(|(_, line)| is_site_line(line)).collect()
}

/// Truncates a line at its first value, which may be a password.
fn redact_values(line: &str) -> String {
    let is_value = |letter: char| ['(', '=', '"', '\'', '`'].contains(&letter);
    let end = line.find(is_value).unwrap_or(line.len());
    let prefix: String = line.get(..end).unwrap_or_default().chars().take(60).collect();
    if prefix.len() < line.len() { format!("{}…", prefix.trim_end()) } else { prefix }
}

/// The installation's startup scripts, which may recreate memory-only objects (S13).
#[derive(Debug, Clone, Default)]
pub(crate) struct StartupScripts {
    pub(super) text: String,
    /// The files of `text`, each with its part of it.
    pub(super) files: Vec<(PathBuf, Range<usize>)>,
    pub(super) preload: Vec<String>,
    /// Each node's `startup.dos` and `postStart.dos`, with what they include.
    pub(super) node_scripts: BTreeMap<NodeAlias, [String; 2]>,
    /// `streamingRaftGroups`: a script may subscribe to whichever member leads.
    pub(super) stream_groups: String,
    /// The words of `text`: thousands of names are looked up in megabytes.
    pub(super) words: OnceLock<HashSet<String>>,
    pub(super) subscribe_calls: OnceLock<SubscribeCalls>,
}

/// A script's file, and the home directory of the node that runs it.
struct NodeScript<'a> {
    home: Option<&'a Path>,
    file: PathBuf,
}

impl<'a> NodeScript<'a> {
    /// A relative name is searched in the home directory, the work directory and next to the
    /// executable; only the first match is run.
    fn find(installation: &Installation, home: Option<&'a Path>, name: &str) -> Option<Self> {
        let folders = [home, Some(&*installation.work_dir), Some(&*installation.server_dir)];
        let mut paths = folders.into_iter().flatten().map(|folder| folder.join(name));
        let file = paths.find(|path| path.is_file())?;
        Some(Self { home, file })
    }
}

/// A node's `startup.dos` and `postStart.dos`: the scripts whose runs it logs.
fn logged_scripts<'a>(
    installation: &Installation,
    node: &'a NodeSettings,
) -> [Option<NodeScript<'a>>; 2] {
    ["startup", "postStart"].map(|key| {
        let name = node.get(key).unwrap_or_else(|| format!("{key}.dos"));
        NodeScript::find(installation, Some(&node.source.home), &name)
    })
}

/// Finds the scripts that DolphinDB itself runs at a start; the default ones if `nodes` is empty.
fn entry_scripts<'a>(
    installation: &Installation,
    nodes: &'a [NodeSettings],
) -> Vec<NodeScript<'a>> {
    if nodes.is_empty() {
        let default_names = ["startup.dos", "postStart.dos"].into_iter();
        return default_names
            .filter_map(|name| NodeScript::find(installation, None, name))
            .collect();
    }

    let mut scripts = Vec::new();
    for node in nodes {
        let home = Some(node.source.home.as_path());
        scripts.extend(logged_scripts(installation, node).into_iter().flatten());
        // Only a custom `init` script counts: the upgrade replaces the default one.
        scripts.extend(custom_init_file(installation, node).map(|file| NodeScript { home, file }));
    }
    scripts
}

/// Reads the scripts and all that they include, without comments.
fn read_each(
    installation: &Installation,
    mut unread: Vec<NodeScript<'_>>,
) -> BTreeMap<PathBuf, io::Result<String>> {
    let mut texts = BTreeMap::new();
    let mut visited = BTreeSet::new();
    while let Some(NodeScript { home, file }) = unread.pop() {
        // Nodes share most scripts, and two scripts may include each other.
        let is_first_visit = visited.insert((home, file.clone()));
        if !is_first_visit {
            continue;
        }
        let text = texts.entry(file).or_insert_with_key(|file| {
            Ok(strip_comments(&files::read_text(file, FILE_MAX)?.unwrap_or_default().text))
        });
        let included = text.iter().flat_map(|text| included_scripts(text));
        unread.extend(included.filter_map(|name| NodeScript::find(installation, home, name)));
    }
    texts
}

/// Returns the joined text of those that can be read.
fn read_with_includes(installation: &Installation, scripts: Vec<NodeScript<'_>>) -> String {
    read_each(installation, scripts).into_values().flatten().collect()
}

/// Reports the startup scripts that are too large, or cannot be read.
pub(super) fn unreadable_scripts(
    installation: &Installation,
    nodes: &[NodeSettings],
) -> Vec<Problem> {
    let to_problem = |(file, text): (PathBuf, io::Result<String>)| {
        let error = text.err()?;
        Some(Problem {
            code: Code::CannotCheck,
            subject: file.display().to_string(),
            detail: format!(
                "this startup script cannot be read, so it is unknown what it creates: {error}"
            ),
        })
    };
    let scripts = read_each(installation, entry_scripts(installation, nodes));
    scripts.into_iter().filter_map(to_problem).collect()
}

/// Finds the data and compute nodes that have no startup script, or only one of comments.
pub(super) fn nodes_without_script(
    installation: &Installation,
    nodes: &[NodeSettings],
) -> BTreeSet<NodeAlias> {
    let lacks_script = |node: &&NodeSettings| {
        let scripts = entry_scripts(installation, std::slice::from_ref(node));
        matches!(node.source.spec.role, NodeRole::DataNode | NodeRole::ComputeNode)
            && read_each(installation, scripts)
                .into_values()
                .all(|text| text.is_ok_and(|it| it.trim().is_empty()))
    };
    nodes.iter().filter(lacks_script).map(|node| node.source.spec.alias.clone()).collect()
}

impl StartupScripts {
    /// Reads the nodes' startup scripts and the scripts that those include.
    /// Blocks for a few small files.
    pub(crate) fn read(installation: &Installation, nodes: &[NodeSettings]) -> Self {
        let mut text = String::new();
        let mut files = Vec::new();
        for (file, content) in read_each(installation, entry_scripts(installation, nodes)) {
            let start = text.len();
            text.extend(content);
            files.push((file, start..text.len()));
        }

        let mut preload: Vec<String> = Vec::new();
        for node in nodes {
            let modules = node.get("preloadModules").unwrap_or_default();
            preload.extend(modules.split(',').map(|module| module.trim().to_ascii_lowercase()));
        }

        let mut node_scripts = BTreeMap::new();
        for node in nodes.iter().filter(|_| !text.is_empty()) {
            let texts = logged_scripts(installation, node)
                .map(|script| read_with_includes(installation, Vec::from_iter(script)));
            node_scripts.insert(node.source.spec.alias.clone(), texts);
        }

        let mut groups = nodes.iter().filter_map(|node| node.get("streamingRaftGroups"));
        let stream_groups = groups.find(|it| !it.is_empty()).unwrap_or_default();
        Self { text, files, preload, node_scripts, stream_groups, ..Self::default() }
    }

    /// The files that name one of these objects. All of them if none does: names may be computed.
    pub(super) fn files_creating(&self, objects: &[&MemoryObject]) -> Vec<PathBuf> {
        let names_one = |part: &Range<usize>| {
            let text = self.text.get(part.clone()).unwrap_or_default().to_owned();
            let script = Self { text, ..Self::default() };
            objects.iter().any(|it| script.recreates(it.kind.as_str(), &it.name))
        };
        let (naming, others): (Vec<_>, Vec<_>) =
            self.files.iter().partition(|(_, part)| names_one(part));
        let files = if naming.is_empty() { others } else { naming };
        files.into_iter().map(|(file, _)| file.clone()).collect()
    }

    /// Whether the scripts subscribe to this topic with the offset -2.
    pub(super) fn resumes(&self, topic: &str) -> bool {
        self.subscribe_calls.get_or_init(|| SubscribeCalls::parse(&self.text)).resumes(topic)
    }

    /// Which of a node's scripts submit a job of this name: 0 is `startup.dos`, 1 `postStart.dos`.
    pub(super) fn scripts_naming_job(&self, node: &NodeAlias, id: &str) -> Vec<usize> {
        let scripts = self.node_scripts.get(node).into_iter().flatten().enumerate();
        scripts.filter(|(_, text)| names_job(text, id)).map(|(script, _)| script).collect()
    }

    pub(super) fn has_logged_script(&self, node: &NodeAlias) -> bool {
        self.node_scripts.get(node).into_iter().flatten().any(|text| !text.trim().is_empty())
    }

    /// Whether an object is recreated on start: a preloaded plugin, or an object that the scripts
    /// name.
    pub(super) fn recreates(&self, kind: &str, name: &str) -> bool {
        if kind == "plugin" {
            let module = format!("plugins::{}", name.to_ascii_lowercase());
            return self.preload.contains(&module)
                || (self.text.contains("loadPlugin") && self.contains_word(name));
        }

        // `host:port:alias/table/action`: table and action.
        let parts: Vec<&str> = name.split('/').skip(usize::from(name.contains('/'))).collect();
        let parts = if parts.is_empty() { vec![name] } else { parts };
        matches!(kind, "stream_table" | "shared_table" | "shared_dict" | "subscription" | "engine")
            && parts.iter().filter(|part| !part.is_empty()).all(|part| self.contains_word(part))
    }

    /// Whether a name occurs in the scripts as a whole word.
    fn contains_word(&self, name: &str) -> bool {
        let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
        if name.chars().all(is_word_char) {
            let words = || self.text.split(|c| !is_word_char(c)).map(str::to_owned).collect();
            return self.words.get_or_init(words).contains(name);
        }
        self.text.match_indices(name).any(|(offset, _)| {
            let before = self.text.get(..offset).and_then(|text| text.chars().next_back());
            let after = self.text.get(offset + name.len()..).and_then(|text| text.chars().next());
            !before.is_some_and(is_word_char) && !after.is_some_and(is_word_char)
        })
    }
}

/// Whether a script submits a job with this ID. The script or DolphinDB may append digits to it.
fn names_job(script: &str, id: &str) -> bool {
    let mut names = script.split("submitJob").skip(1).filter_map(|call| {
        let arguments = call.split_once(['(', '{'])?.1.trim_start();
        let literal = arguments.trim_start_matches("jobId").trim_start_matches([' ', '=']);
        literal.strip_prefix(['"', '\'', '`'])?.split(['"', '\'', ',', '+', ' ']).next()
    });
    names.any(|name| !name.is_empty() && id.starts_with(name) && job_stem(id) == job_stem(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_startup_script_is_read_up_to_the_stated_limit_and_reported_beyond_it() {
        let dir = tempfile::tempdir().unwrap();
        let site = crate::testing::installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        for (mebibytes, is_read) in [(2, true), (8, false)] {
            let script = format!("{}share t as trades", "\n".repeat(mebibytes << 20));
            fs::write(site.work_dir.join("startup.dos"), script).unwrap();
            assert_eq!(
                StartupScripts::read(&site, &[]).recreates("shared_table", "trades"),
                is_read
            );
            let code = unreadable_scripts(&site, &[]).pop().map(|it| it.code);
            assert_eq!(code, (!is_read).then_some(Code::CannotCheck));
        }
    }

    #[test]
    fn a_job_is_named_only_by_the_id_that_a_script_submits() {
        let script = r#"submitJob("plc1", "load data", backfill); submitJob(`opc, "", read, `t)"#;
        for id in ["plc1", "plc120270103001", "opc", "opc000"] {
            assert!(names_job(script, id), "{id}");
        }
        for id in ["plc", "plc2", "op", "load", "backfill", "t", "7", ""] {
            assert!(!names_job(script, id), "{id}");
        }
    }

    const OLD: &str = "// 2.00.8.10\ndef covarp(x) {\n  return x\n}\n";
    const NEW: &str = "// 2.00.8.12\r\ndef covarp(x, y) {\r\n  return x\r\n}\r\n";

    #[test]
    fn only_what_a_site_has_added_is_its_own() {
        let own = |text: &str, old, new| -> String {
            added_lines(text, old, new).into_iter().map(|(number, _)| number.to_string()).collect()
        };
        let changed =
            format!("{OLD}\n// ours\nloadPlugin(\"/p/mysql.txt\")\ndef twice(x) {{\n}}\n");
        assert_eq!(own(OLD, Some(OLD), Some(NEW)), "");
        assert_eq!(own(&OLD.replace('\n', "\r\n"), Some(OLD), None), "");
        assert_eq!(own(&changed, Some(OLD), Some(NEW)), "78");
        // The package of the installed version is gone.
        assert_eq!(own(&changed, None, Some(NEW)), "7");
        assert_eq!(own(OLD, None, Some(NEW)), "");
        // Somebody has put the lines into the new package.
        let new = format!("{NEW}loadPlugin(\"/p/mysql.txt\")\ndef twice(x) {{\n}}\n");
        assert_eq!(own(&changed, Some(OLD), Some(&new)), "");
    }

    #[test]
    fn comment_marks_in_strings_hide_nothing() {
        for (script, is_made) in [
            ("db = \"dfs://trade\"; share t as positions", true),
            ("load(\"/data/in/*.csv\")\nshare t as positions", true),
            ("load('/data/in/*.csv')\nshare t as positions", true),
            ("x = \"a \\\" // b\"; share t as positions", true),
            ("// see /data/*.csv\nshare t as positions", true),
            ("// don't\nshare/* it */positions", true),
            ("x = '\"' // share t as positions", false),
            ("x = \"C:\\\\\" // share t as positions", false),
            ("/* \" */ x = 1 /*\nshare t as positions */", false),
            ("/*/ share t as positions", false),
        ] {
            let scripts = StartupScripts {
                text: strip_comments(script),
                preload: Vec::new(),
                ..StartupScripts::default()
            };
            assert_eq!(scripts.recreates("shared_table", "positions"), is_made, "{script}");
        }
    }

    #[test]
    fn a_line_is_named_without_what_may_be_a_secret() {
        for (line, shown) in [
            ("login(\"admin\", \"hunter2\")", "login…"),
            ("password = \"hunter2\"", "password…"),
            ("loadPlugin(\"/p/mysql.txt\")", "loadPlugin…"),
            ("use ta", "use ta"),
        ] {
            assert_eq!(redact_values(line), shown);
        }
    }
}
