//! What a trial records for comparison with the simulated server: packages, calls, logs, directories, the upgrade
//! script.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_agent::ddb::catalogue::ResponseSchema;
use grayfin_agent::doctor;
use grayfin_agent::host::logs::{IN_ORDER, MARKERS, SCRIPT_BEGINS, SCRIPT_ENDS, is_error};
use grayfin_agent::probe::ApiCheckOutcome;
use standin::config::Role;
use standin::package::trailer;
use standin_lang::value::Value;
use walkdir::WalkDir;

use super::{Trial, assumptions, manual_steps, record::ScanTime};
use lab_harness::topology::Node;
use lab_harness::vendor::{self, LICENCE, PROGRAM};
use lab_harness::{Lab, ddb};

/// So many of a node's last errors are kept, and of its lines about starts and stops.
const ERRORS_KEPT: usize = 5;
const LINES_KEPT: usize = 30;

/// As deep as `clusterDemo/data/ALIAS/storage/CHUNKS`: below it come the names of databases.
const DEPTH: usize = 5;

pub(super) const fn role_name(role: Role) -> &'static str {
    match role {
        Role::Controller => "controller",
        Role::DdbAgent => "DolphinDB agent",
        Role::DataNode => "data node",
        Role::ComputeNode => "compute node",
    }
}

/// Whether a package is one of our two imitations. It needs no running node.
pub(super) fn is_stand_in(package: &Path) -> anyhow::Result<bool> {
    let mut zip = vendor::open(package)?;
    let (mut program, mut licence) = (Vec::new(), String::new());
    zip.by_name(PROGRAM)?
        .read_to_end(&mut program)
        .with_context(|| format!("`{}` is damaged: download it again", package.display()))?;
    let is_text = zip.by_name(LICENCE).is_ok_and(|mut it| it.read_to_string(&mut licence).is_ok());
    Ok(trailer::program_length(&program) < program.len()
        || is_text && licence.contains("imitation for tests"))
}

/// Scripts and configuration files, and whether the program can be run as it comes.
pub(super) fn record_packages(trial: &mut Trial, packages: [&Path; 2]) -> anyhow::Result<()> {
    let mut strange = Vec::new();
    for package in packages {
        let mut zip = vendor::open(package)?;
        for at in 0..zip.len() {
            let entry = zip.by_index_raw(at)?;
            let name = String::from_utf8_lossy(entry.name_raw()).into_owned();
            let is_below = name.starts_with("server/");
            if entry.is_symlink() || name.contains('\u{fffd}') || !is_below && name.contains('/') {
                strange.push(name.clone());
            }
            let is_told = [".sh", ".cfg", ".nodes", ".lic", "dolphindb.dos"]
                .iter()
                .any(|it| name.ends_with(it));
            if name == PROGRAM {
                let runs = entry.unix_mode().is_some_and(|mode| mode & 0o100 != 0);
                trial.record_observation(
                    "a package",
                    &name,
                    if runs { "executable" } else { "not executable" },
                );
            } else if is_told && !name.contains("/plugins/") && !name.contains("/web/") {
                trial.record_observation("a package", &name, "there");
            }
        }
    }
    strange.truncate(ERRORS_KEPT);
    trial.record_answer(
        &assumptions::PLAIN_PACKAGE,
        Ok((strange.is_empty(), format!("other entries: {strange:?}"))),
    );
    Ok(())
}

/// Finds the names that identify the site, beyond its machine and its directories.
pub(super) async fn find_site_names(lab: &Lab, trial: &mut Trial) {
    trial.redact(&lab.paths().root().display().to_string(), "LAB");
    let Ok(leader) = lab.leader(lab.cluster()).await else { return };
    let licence =
        ddb::Ddb::for_address(leader.site.address()).text("license()[\"clientName\"]").await;
    trial.redact(&licence.unwrap_or_default(), "CLIENT");
}

pub(super) async fn run_doctor(
    lab: &Lab,
    host: u8,
    name: &str,
) -> anyhow::Result<doctor::DoctorReport> {
    let file = lab.paths().root().join(format!("doctor-{name}.json"));
    let done = lab.agent_cli(host, &["doctor", "--report", &file.display().to_string()]).await?;
    ensure!(file.exists(), "{}", done.output);
    Ok(doctor::read_report(&file)?)
}

/// The report of `doctor` on the first host, and from it the columns and types of each call.
pub(super) async fn record_doctor(lab: &Lab, trial: &mut Trial, when: &str) {
    if lab.options().hosts > lab.options().controllers {
        let name = format!("{when}-without-controller");
        let report = run_doctor(lab, assumptions::restarted_host(lab), &name).await;
        let report = trial.record_error("run `doctor` on the host without a controller", report);
        trial.doctor.extend(report.map(|it| (name, serde_json::json!(it))));
    }
    let Some(record) = trial.record_error("run `doctor`", run_doctor(lab, 1, when).await) else {
        return;
    };
    for tried in &record.tried {
        let call = format!("the call {}({})", tried.function, tried.arguments);
        match &tried.outcome {
            ApiCheckOutcome::Failed { why, .. } => {
                trial.record_observation(&call, "answer", format!("none ({why:?})"));
            }
            ApiCheckOutcome::Answered(form) => {
                trial.record_observation(&call, "answer", shape(form));
                // Of the settings there are hundreds, and each site has others.
                if let (
                    ResponseSchema::Table(entries) | ResponseSchema::Dictionary(entries),
                    false,
                ) = (form, tried.function == "getConfig")
                {
                    for entry in entries {
                        trial.record_observation(
                            &call,
                            &format!("`{}`", entry.column),
                            shape(&entry.holds),
                        );
                    }
                }
            }
        }
    }
    if let Some(scan) = record.cluster.chunks.known() {
        trial.scans.insert(when.to_owned(), ScanTime { chunks: scan.total, scan_ms: scan.scan_ms });
    }
    trial.doctor.insert(when.to_owned(), serde_json::json!(record));
    // These can be large, so `doctor` only asks what Grayfin makes of them.
    for call in ["getClusterChunksStatus()", "getRecoveryTaskStatus()"] {
        let answer = async { assumptions::leader(lab).await?.eval(call).await };
        let Ok(Value::Table(table)) = answer.await else {
            trial.record_observation(&format!("the call {call}"), "answer", "no table");
            continue;
        };
        for (name, column) in table.columns() {
            trial.record_observation(
                &format!("the call {call}"),
                &format!("`{name}`"),
                column.ty.name(),
            );
        }
    }
}

fn shape(form: &ResponseSchema) -> String {
    match form {
        ResponseSchema::Nothing => "nothing".to_owned(),
        ResponseSchema::Scalar(it) => format!("one {:?}", it.kind),
        ResponseSchema::Vector(it) => format!("{:?}", it.kind),
        ResponseSchema::Matrix => "matrix".to_owned(),
        ResponseSchema::Dictionary(_) => "dictionary".to_owned(),
        ResponseSchema::Table(_) => "table".to_owned(),
    }
}

/// All that a node has written, wherever its start script has it log: also to standard output.
pub(super) fn node_log(lab: &Lab, node: &Node) -> String {
    let Ok(host) = lab.host(node.host) else { return String::new() };
    let word = match node.role {
        Role::Controller | Role::DdbAgent => node.role.as_str(),
        Role::DataNode | Role::ComputeNode => node.alias(),
    };
    let all =
        WalkDir::new(lab.paths().work(&host.name, lab.cluster())).max_depth(2).sort_by_file_name();
    let is_own =
        |name: &str| [".log", ".nohup"].iter().any(|end| name.ends_with(&format!("{word}{end}")));
    let files = all.into_iter().flatten().filter(|it| is_own(&it.file_name().to_string_lossy()));
    files
        .filter_map(|it| fs::read(it.path()).ok())
        .map(|it| String::from_utf8_lossy(&it).into_owned())
        .collect()
}

/// The last line in which a node complains about the licence. We know no wording of a real refusal.
pub(super) fn licence_complaint(text: &str) -> Option<String> {
    let is_complaint = |line: &&str| {
        let line = line.to_ascii_lowercase();
        let has = |words: &[&str]| words.iter().any(|word| line.contains(word));
        has(&["licens"])
            && has(&["<error>", "<fatal>", "exceed", "invalid", "allow", "limit"])
            && !has(&["<debug>", "<info>", "<warning>"])
    };
    text.lines()
        .rfind(is_complaint)
        .map(|it| grayfin_types::text::truncate_foreign(it).into_owned())
}

/// The lines that Grayfin waits for. Their absence says something only if the nodes were started and stopped.
pub(super) fn record_log_lines(lab: &Lab, trial: &mut Trial, have_run: bool) {
    let awaited: [(&str, &[&str]); 4] = [
        ("a complete start", &MARKERS),
        ("a start script begins", &SCRIPT_BEGINS),
        ("a start script ends", &[SCRIPT_ENDS]),
        ("a proper stop", &[IN_ORDER]),
    ];
    for node in &lab.cluster().nodes {
        let text = node_log(lab, node);
        let last = |count: usize, wanted: &dyn Fn(&str) -> bool| {
            let all: Vec<&str> = text.lines().filter(|line| wanted(line)).collect();
            all.split_at(all.len().saturating_sub(count)).1.to_vec()
        };
        let is_awaited =
            |line: &str| awaited.iter().flat_map(|it| it.1).any(|words| line.contains(words));
        let is_warning = |line: &str| line.contains("<WARNING>");
        let lines = [
            last(LINES_KEPT, &is_awaited),
            last(ERRORS_KEPT, &is_warning),
            last(ERRORS_KEPT, &is_error),
        ]
        .concat();
        let cut = |line: &str| grayfin_types::text::truncate_foreign(line).into_owned();
        trial.logs.entry(node.alias().to_owned()).or_default().extend(lines.into_iter().map(cut));
        if have_run && assumptions::node(lab, node.role).is_ok_and(|it| it == node) {
            let thing = format!("the log of a {}", role_name(node.role));
            for (what, all) in awaited {
                let is_there = all.iter().any(|words| text.contains(words));
                trial.record_observation(&thing, what, if is_there { "said" } else { "not said" });
            }
            if let Some(line) = text.lines().find(|line| line.contains("<INFO>")) {
                let head = line.split("<INFO>").next().unwrap_or_default();
                let time = head.split(',').next().unwrap_or(head).trim();
                trial.record_observation(
                    &thing,
                    "its time",
                    time.replace(|it: char| it.is_ascii_digit(), "0"),
                );
            }
        }
    }
}

/// Records the directories that belong neither to a package nor to us, on the host whose controller was restarted.
pub(super) fn record_dirs(lab: &Lab, trial: &mut Trial) -> anyhow::Result<()> {
    let host = lab.host(assumptions::node(lab, Role::Controller)?.host)?;
    let server = lab.paths().server(&host.name, lab.cluster());
    let mut shipped = Vec::new();
    for package in lab.options().vendor.packages().into_iter().flatten() {
        let mut zip = vendor::open(package)?;
        for at in 0..zip.len() {
            shipped.push(String::from_utf8_lossy(zip.by_index_raw(at)?.name_raw()).into_owned());
        }
    }
    let all = WalkDir::new(&server).min_depth(1).max_depth(DEPTH).into_iter();
    let is_theirs = |it: &walkdir::DirEntry| {
        ![".grayfin", "standin"]
            .iter()
            .any(|ours| it.file_name().to_string_lossy().starts_with(ours))
    };
    for entry in all.filter_entry(|it| it.file_type().is_dir() && is_theirs(it)).flatten() {
        let inside = entry.path().strip_prefix(&server)?.display().to_string();
        if !shipped.iter().any(|name| name.starts_with(&format!("server/{inside}/"))) {
            let by_role = |path: String, node: &Node| {
                path.replace(node.alias(), &format!("<{}>", role_name(node.role)))
            };
            let (subject, path) =
                ("the directory `server`", lab.cluster().nodes.iter().fold(inside, by_role));
            if lab.options().controllers > 1 {
                trial.record_observation(subject, &path, "appeared");
            } else {
                // Our beliefs are about high availability: one controller keeps its files elsewhere.
                trial.logs.entry(subject.to_owned()).or_default().push(path);
            }
        }
    }
    Ok(())
}

/// Gives the old package's `upgrade.sh` the answers that Grayfin gives, on a copy, on a machine where no node runs.
pub(super) async fn record_upgrade_dialogue(lab: &Lab, trial: &mut Trial) -> anyhow::Result<()> {
    let vendor = &lab.options().vendor;
    let [old, new] = vendor.packages().context("no packages are named")?;
    let copy = lab.paths().root().join("copy");
    let work = copy.join("server/clusterDemo");
    vendor.install(old, &copy)?;
    vendor::link_package(new, &work)?;
    let marked = [
        PROGRAM,
        LICENCE,
        "server/dolphindb.cfg",
        "server/dolphindb.dos",
        "server/clusterDemo/config/cluster.cfg",
    ];
    marked.iter().try_for_each(|file| fs::write(copy.join(file), "mine"))?;
    let script = manual_steps::upgrade_command(new)?;
    let machine = &lab.coordinator(1)?.name;
    let done =
        lab.run_on(machine, work.clone(), &["sh", "-c", &script], Duration::from_mins(5)).await?;
    let thing = "upgrade.sh, answered y, 2 and the version";
    trial.record_observation(thing, "its end", assumptions::describe_exit(&done));
    for file in marked {
        let is_kept = fs::read(copy.join(file)).is_ok_and(|it| it == b"mine");
        trial.record_observation(thing, file, if is_kept { "kept" } else { "replaced" });
    }
    trial.record_observation(
        thing,
        "the package",
        if work.join(vendor::name(new)).exists() { "kept" } else { "removed" },
    );
    let lines = done
        .output
        .lines()
        .take(LINES_KEPT)
        .map(|it| grayfin_types::text::truncate_foreign(it).into_owned());
    trial.logs.insert("upgrade.sh".to_owned(), lines.collect());
    Ok(())
}
