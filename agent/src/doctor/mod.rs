//! `grayfin-agent doctor`: read-only diagnosis of DolphinDB on this host.
//!
//! - [`files`] inspects a server directory. It needs neither a Grayfin configuration nor a running
//!   node, so a site can check before it installs anything.
//! - A [`DoctorReport`] is a probe of a running cluster, with the same readers as a rollout.
//!   [`evaluate`] decides what a rollout can rely on.
//! - A report file is meant to be shared: `mask` redacts the names in it.

pub mod files;
mod mask;
mod rows;

use grayfin_proto::cli::command_line::{align_cells, wrap};
use std::{
    collections::BTreeMap,
    fs::OpenOptions,
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};
use unicode_width::UnicodeWidthStr;

use grayfin_types::{
    DdbVersion, Generation, LedgerId, NodeAlias, Token,
    cluster::ClusterFacts,
    host::{AgentStatus, HostFacts, NodeSpec},
};
use serde::{Deserialize, Serialize};

use crate::probe::{ApiCheckResult, Prober};

pub use mask::redact;
pub use rows::{Row, RowCategory, evaluate};

/// The report's format version; a higher one is rejected.
const FORMAT_VERSION: u32 = 1;

/// The result of `grayfin-agent doctor`, as `--report` writes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// The report's format version.
    #[serde(rename = "form")]
    pub format_version: u32,
    /// The version of the binary that probed.
    pub grayfin: String,
    /// When the probe ran.
    pub made: String,
    /// Names and addresses are redacted.
    pub masked: bool,
    /// The result of each individual API call.
    pub tried: Vec<ApiCheckResult>,
    /// The host facts that a coordinator would receive.
    pub host: HostFacts,
    /// The cluster facts that a coordinator would receive.
    pub cluster: ClusterFacts,
}

impl DoctorReport {
    /// Probes a cluster from this host.
    pub async fn diagnose(prober: &Prober) -> Self {
        // There is no coordinator connection here, and no ledger is opened.
        let agent_status = AgentStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            generation: Generation(0),
            ledger_id: LedgerId::new("none").expect("it is a valid id"),
            ledger_position: 0,
            fenced_up_to: Token(0),
            open_lock: None,
            lent_to: None,
            wall_ms: None,
        };
        let (host, cluster) = prober.full_probe(agent_status).await;

        let live_nodes = cluster.nodes.known();
        let nodes: Vec<NodeSpec> = live_nodes.map_or_else(
            || host.configured.clone(),
            |nodes| nodes.iter().map(|node| node.spec.clone()).collect(),
        );
        let groups = cluster.raft_groups.known().map_or(&[][..], Vec::as_slice);
        let api_results = prober.check_api(&nodes, cluster.leader.known(), groups).await;

        Self {
            format_version: FORMAT_VERSION,
            grayfin: env!("CARGO_PKG_VERSION").to_owned(),
            made: jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            masked: false,
            tried: api_results,
            host,
            cluster,
        }
    }

    /// The version of every node that reported one.
    pub fn versions(&self) -> BTreeMap<&NodeAlias, &DdbVersion> {
        let local_versions = self.host.nodes.iter().map(|node| (&node.spec.alias, &node.version));
        let live_nodes = self.cluster.nodes.known().into_iter().flatten();
        let live_versions = live_nodes.map(|node| (&node.spec.alias, &node.version));
        local_versions
            .chain(live_versions)
            .filter_map(|(alias, version)| Some((alias, version.known()?)))
            .collect()
    }
}

/// A report of the largest clusters has a few megabytes.
const FILE_MAX: u64 = 64 << 20;

/// Why a report was not written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{}` exists already: name a new file", .0.display())]
    Exists(PathBuf),
    #[error("{what} `{}`", file.display())]
    Io {
        /// `write`, `read`.
        what: &'static str,
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Redaction failed, so nothing was written.
    #[error("no report was written, for the names in it could not be masked")]
    Unmasked(#[source] serde_json::Error),
    #[error("`{}` is not a report of `grayfin-agent doctor --report FILE`", file.display())]
    Other {
        file: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    #[error("`{}` was written by grayfin-agent {grayfin}: read it with that one", file.display())]
    Newer {
        file: PathBuf,
        /// The version that wrote it.
        grayfin: String,
    },
}

/// Fails if the file exists or its directory does not. Call it before a long probe.
pub fn ensure_new(file: &Path) -> Result<(), Error> {
    if file.symlink_metadata().is_ok() {
        return Err(Error::Exists(file.to_owned()));
    }
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder_check = folder.map_or(Ok(()), |folder| folder.read_dir().map(drop));
    folder_check.map_err(|source| Error::Io { what: "write", file: file.to_owned(), source })
}

/// Writes a redacted report to a new file that only its owner can read.
pub fn write_report(file: &Path, report: &DoctorReport, users: &[String]) -> Result<(), Error> {
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let masked = redact(report, users, &hostname).map_err(Error::Unmasked)?;
    let mut text = serde_json::to_vec_pretty(&masked).map_err(Error::Unmasked)?;
    text.push(b'\n');

    let write_error = |source: io::Error| {
        if source.kind() == io::ErrorKind::AlreadyExists {
            return Error::Exists(file.to_owned());
        }
        Error::Io { what: "write", file: file.to_owned(), source }
    };
    let out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    let mut out = out.map_err(write_error)?;
    out.write_all(&text).and_then(|()| out.sync_all()).map_err(|source| {
        // A partial report is useless.
        drop(std::fs::remove_file(file));
        write_error(source)
    })
}

pub fn read_report(file: &Path) -> Result<DoctorReport, Error> {
    let read_error = |source| Error::Io { what: "read", file: file.to_owned(), source };
    let mut bytes = Vec::new();
    let reader = std::fs::File::open(file).map_err(read_error)?;
    reader.take(FILE_MAX).read_to_end(&mut bytes).map_err(read_error)?;
    parse_report(file, &bytes)
}

/// The version fields of a report. They are read first: a newer build may change everything else.
#[derive(serde::Deserialize)]
struct ReportVersion {
    #[serde(rename = "form")]
    format_version: u32,
    grayfin: String,
}

/// Reads the text of a report; `file` is only named in errors.
pub fn parse_report(file: &Path, bytes: &[u8]) -> Result<DoctorReport, Error> {
    let parse_error = |source| Error::Other { file: file.to_owned(), source };
    let ReportVersion { format_version, grayfin } =
        serde_json::from_slice(bytes).map_err(parse_error)?;
    if format_version > FORMAT_VERSION {
        return Err(Error::Newer { file: file.to_owned(), grayfin });
    }
    serde_json::from_slice(bytes).map_err(parse_error)
}

/// Widths of the columns: together they fit 80 characters. A longer name widens its column.
const WIDTHS: [usize; 4] = [2, 26, 21, 23];
/// Where the details of a row begin.
const INDENT: &str = "        ";
/// The width of the details.
const DETAIL_WIDTH: usize = 72;

/// The evaluation of a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Findings {
    /// A rollout can rely on everything.
    pub well: bool,
    pub cluster: String,
    /// The host that ran the probe.
    pub host: String,
    /// When the host was probed, in UTC.
    pub made: String,
    /// One for each item that was checked.
    pub rows: Vec<Row>,
}

impl Findings {
    /// Evaluates a report.
    pub fn from_report(report: &DoctorReport) -> Self {
        let rows = evaluate(report);
        Self {
            well: rows.iter().all(|row| row.rely),
            cluster: report.host.cluster.to_string(),
            host: report.host.host.to_string(),
            made: report.made.clone(),
            rows,
        }
    }

    /// The rows that a rollout cannot rely on.
    pub fn failed_rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| !row.rely)
    }

    /// Prints a count, and each failed row with its remedy. `verbose` adds the table of all rows.
    pub fn print(&self, out: &mut impl Write, verbose: bool) -> io::Result<()> {
        let Self { cluster, host, made: probed_at, .. } = self;
        writeln!(out, "Cluster {cluster} as seen from {host}, {probed_at}")?;
        if verbose {
            self.print_rows(out)?;
        }

        let total = self.rows.len();
        let passed = total - self.failed_rows().count();
        let hint = if verbose { "" } else { "; `--verbose` lists them" };
        writeln!(out, "{passed} of {total} checks pass{hint}.")?;
        if self.well {
            return writeln!(out, "A rollout can rely on all of this.");
        }
        self.print_failures(out)
    }

    fn print_rows(&self, out: &mut impl Write) -> io::Result<()> {
        for (category, title) in [
            (RowCategory::Call, "DOLPHINDB"),
            (RowCategory::Host, "THIS HOST"),
            (RowCategory::Cluster, "THE CLUSTER"),
        ] {
            let header = ["", title, "EXPECTED", "ANSWER"].map(str::to_owned);
            let rows = self.rows.iter().filter(|row| row.part == category).map(|row| {
                let mark = if row.rely { "ok" } else { "NO" };
                [mark.to_owned(), row.about.clone(), row.expected.clone(), row.came.clone()]
            });
            let table: Vec<[String; 4]> = std::iter::once(header).chain(rows).collect();
            writeln!(out)?;
            print_table(out, &table, WIDTHS)?;
        }
        writeln!(out)
    }

    /// Prints each failed row with its answer, its effect and its remedy.
    fn print_failures(&self, out: &mut impl Write) -> io::Result<()> {
        writeln!(out, "A rollout cannot rely on these:")?;
        for row in self.failed_rows() {
            writeln!(out, "\n{}", row.about)?;
            let details = [
                ("came", Some(&row.came)),
                ("so", row.effect.as_ref()),
                ("do", row.remedy.as_ref()),
            ];
            for (label, text) in details {
                let Some(text) = text else { continue };
                for (index, line) in wrap_text(text, DETAIL_WIDTH).into_iter().enumerate() {
                    let prefix =
                        if index == 0 { format!("  {label:4}  ") } else { INDENT.to_owned() };
                    writeln!(out, "{prefix}{line}")?;
                }
            }
        }
        Ok(())
    }
}

/// How many names a list shows; the rest are counted.
const LISTED_MAX: usize = 4;

/// Joins names with commas; the rest of a long list is counted.
fn join_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.collect();
    let head = names.iter().take(LISTED_MAX).copied().collect::<Vec<_>>().join(", ");
    match names.len().checked_sub(LISTED_MAX) {
        Some(omitted_count) if omitted_count > 0 => format!("{head} and {omitted_count} more"),
        Some(_) | None => head,
    }
}

/// Prints rows in aligned columns of unlimited width.
fn print_unwrapped_table<const N: usize>(
    out: &mut impl Write,
    rows: &[[String; N]],
) -> io::Result<()> {
    print_table(out, rows, [usize::MAX; N])
}

/// Prints rows in aligned columns. A cell wider than its column's limit is wrapped.
fn print_table<const N: usize>(
    out: &mut impl Write,
    rows: &[[String; N]],
    limits: [usize; N],
) -> io::Result<()> {
    let wrapped_rows: Vec<[Vec<String>; N]> = rows
        .iter()
        .map(|row| {
            let mut cells = row.iter().zip(limits).map(|(cell, limit)| wrap_text(cell, limit));
            std::array::from_fn(|_| cells.next().unwrap_or_default())
        })
        .collect();

    let column_width = |column: usize| {
        let cells = wrapped_rows.iter().filter_map(|row| row.get(column)).flatten();
        cells.map(|line| line.width()).max().unwrap_or(0)
    };
    let widths: [usize; N] = std::array::from_fn(column_width);

    for row in &wrapped_rows {
        let row_height = row.iter().map(Vec::len).max().unwrap_or(0);
        for line_index in 0..row_height {
            let cells = row.iter().map(|cell| cell.get(line_index).map_or("", String::as_str));
            writeln!(out, "{}", align_cells(cells.zip(widths)))?;
        }
    }
    Ok(())
}

/// A line that fits keeps its spaces.
fn wrap_text(text: &str, limit: usize) -> Vec<String> {
    let fits = text.width() <= limit && !text.contains(char::is_control);
    if fits { vec![text.to_owned()] } else { wrap(text, limit) }
}

#[cfg(test)]
mod tests;
