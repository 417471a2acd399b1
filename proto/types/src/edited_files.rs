//! The site's edits of files that the vendor ships. Paths are relative to the installation.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::{
    DdbVersion, HostId,
    text::{join_names, quoted},
};

/// Some plugins need a newer one than the vendor ships.
pub const CPP_RUNTIME: &str = "libstdc++.so.6";

/// The directory of the trading calendars.
pub const CALENDARS: &str = "marketHoliday";

/// `--edited-files`: what becomes of an edited file that the new package changes too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EditChoice {
    Keep,
    Replace,
}

impl EditChoice {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Keep => "keep",
            Self::Replace => "replace",
        }
    }
}

impl FromStr for EditChoice {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Keep, Self::Replace]
            .into_iter()
            .find(|it| it.name() == text)
            .ok_or("write `keep` or `replace`")
    }
}

/// How a file on disk relates to the old and the new package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EditKind {
    /// Only the site has changed it, or it is one of [`EditedFiles::newer_calendars`].
    SiteOnly,
    /// Either copy may be the right one.
    Conflict,
    /// It belongs to one version.
    VersionBound,
    /// A calendar that the new one only extends. It may be unedited.
    Superseded,
}

impl EditKind {
    pub fn is_kept(self, choice: Option<EditChoice>) -> bool {
        match self {
            Self::SiteOnly => true,
            Self::Conflict => choice == Some(EditChoice::Keep),
            Self::VersionBound | Self::Superseded => false,
        }
    }

    pub const fn needs_choice(self) -> bool {
        match self {
            Self::Conflict | Self::VersionBound => true,
            Self::SiteOnly | Self::Superseded => false,
        }
    }
}

/// Whether `keep` may do harm too: a calendar would lack holidays, or the new version its library.
/// No printed command makes that choice.
pub fn is_risky_conflict(path: &str, kind: EditKind) -> bool {
    kind == EditKind::Conflict && (path == CPP_RUNTIME || Path::new(path).starts_with(CALENDARS))
}

/// A host's files, compared with two packages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditedFiles {
    /// The version of the old package. `None` if that was not available: then each file that
    /// can be kept, and differs from the new package, is a conflict.
    pub base: Option<DdbVersion>,
    pub target: DdbVersion,
    pub files: BTreeMap<String, EditKind>,
    /// Those of the files that have all dates of the package's calendar, and later ones. They may
    /// be unedited.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub newer_calendars: BTreeSet<String>,
    /// For the calendars that are in conflict, if both copies can be read.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub date_conflicts: BTreeMap<String, DateConflict>,
}

/// The dates that only one copy of a calendar has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DateConflict {
    pub installed: DateSample,
    pub packaged: DateSample,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DateSample {
    /// The latest few, the newest first.
    pub latest: Vec<String>,
    pub count: usize,
}

impl DateSample {
    fn describe(&self) -> Option<String> {
        let dates = quoted(&self.latest.join(", "));
        let omitted = self.count.saturating_sub(self.latest.len());
        (self.count > 0).then(|| with_omitted(dates, omitted))
    }
}

impl EditedFiles {
    pub const fn new(
        base: Option<DdbVersion>,
        target: DdbVersion,
        files: BTreeMap<String, EditKind>,
    ) -> Self {
        Self {
            base,
            target,
            files,
            newer_calendars: BTreeSet::new(),
            date_conflicts: BTreeMap::new(),
        }
    }

    /// Whether a file is a calendar of which one copy only extends the other.
    pub fn is_decided_by_dates(&self, path: &str) -> bool {
        self.newer_calendars.contains(path) || self.files.get(path) == Some(&EditKind::Superseded)
    }

    /// Without the old package, an upgrade of a failed host and a rollback judge only calendars:
    /// they must not wait for a choice.
    pub fn retain_calendars(&mut self) {
        self.files.retain(|path, _| Path::new(path).starts_with(CALENDARS));
    }

    /// Adds what an earlier comparison has found. The dates of a calendar count before that.
    pub fn inherit(&mut self, earlier: impl IntoIterator<Item = (String, EditKind)>) {
        for (path, kind) in earlier {
            if !self.is_decided_by_dates(&path) {
                self.files.insert(path, kind);
            }
        }
    }
}

/// The edits that a plan has named, and the operator's choice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditPlan {
    pub choice: Option<EditChoice>,
    /// Without the hosts that compared nothing.
    pub hosts: BTreeMap<HostId, EditedFiles>,
}

impl EditPlan {
    pub fn kept_files(&self, host: &HostId) -> impl Iterator<Item = &String> + use<'_> {
        let files = self.hosts.get(host).into_iter().flat_map(|it| &it.files);
        files.filter(|(_, kind)| kind.is_kept(self.choice)).map(|(path, _)| path)
    }

    /// Whether only a host agent that knows of edits can carry it out.
    pub fn keeps_files(&self) -> bool {
        self.hosts.keys().any(|host| self.kept_files(host).next().is_some())
    }

    /// Whether a file may differ only because the vendor has changed it.
    pub fn has_doubtful_conflicts(&self) -> bool {
        let without_base = self.hosts.values().filter(|it| it.base.is_none());
        without_base.flat_map(|it| it.files.values()).any(|kind| *kind == EditKind::Conflict)
    }

    /// The edits that a host loses.
    pub fn replaced_files(&self, host: &HostId) -> impl Iterator<Item = &String> + use<'_> {
        let files = self.hosts.get(host).into_iter().flat_map(|it| &it.files);
        let replaced = files.filter(|(_, kind)| kind.needs_choice() && !kind.is_kept(self.choice));
        replaced.map(|(path, _)| path)
    }

    pub fn has_risky_conflicts(&self) -> bool {
        let mut files = self.hosts.values().flat_map(|it| &it.files);
        files.any(|(path, kind)| is_risky_conflict(path, *kind))
    }

    /// Names the dates in which the copies of the first few calendars differ.
    pub fn describe_date_conflicts(&self) -> Vec<String> {
        let mut hosts_by_conflict: BTreeMap<_, Vec<&HostId>> = BTreeMap::new();
        for (host, edits) in &self.hosts {
            for conflict in &edits.date_conflicts {
                hosts_by_conflict.entry(conflict).or_default().push(host);
            }
        }

        let mut phrases = Vec::new();
        for ((path, conflict), hosts) in hosts_by_conflict.iter().take(CALENDARS_MAX) {
            let file = quoted(path);
            let hosts = join_names(hosts);
            phrases.extend(
                conflict
                    .installed
                    .describe()
                    .map(|dates| format!("only your {file} on `{hosts}` has these dates: {dates}")),
            );
            phrases.extend(conflict.packaged.describe().map(|dates| {
                format!("your {file} on `{hosts}` lacks these dates of the package: {dates}")
            }));
        }
        if let omitted @ 1.. = hosts_by_conflict.len().saturating_sub(CALENDARS_MAX) {
            phrases.push(format!("and {omitted} more like this"));
        }
        phrases
    }

    /// Lists the files of some kinds, but no newer calendars. `None` if there are none.
    pub fn describe(&self, includes: impl Fn(EditKind) -> bool) -> Option<String> {
        self.list(LISTED_MAX, |edits, path, kind| {
            includes(kind) && !edits.newer_calendars.contains(path)
        })
    }

    /// Lists the first few calendars that the package's extend.
    pub fn describe_superseded_calendars(&self) -> Option<String> {
        self.list(CALENDARS_MAX, |_, _, kind| kind == EditKind::Superseded)
    }

    /// Lists the first few calendars that extend the package's.
    pub fn describe_newer_calendars(&self) -> Option<String> {
        self.list(CALENDARS_MAX, |edits, path, _| edits.newer_calendars.contains(path))
    }

    /// Hosts that have the same files share an entry, which names `limit` of them.
    fn list(
        &self,
        limit: usize,
        includes: impl Fn(&EditedFiles, &str, EditKind) -> bool,
    ) -> Option<String> {
        let mut hosts_by_file: BTreeMap<&String, BTreeSet<&HostId>> = BTreeMap::new();
        for (host, edits) in &self.hosts {
            for (path, _) in edits.files.iter().filter(|(path, kind)| includes(edits, path, **kind))
            {
                hosts_by_file.entry(path).or_default().insert(host);
            }
        }

        let mut groups: BTreeMap<_, Vec<&String>> = BTreeMap::new();
        for (path, hosts) in hosts_by_file {
            groups.entry(hosts).or_default().push(path);
        }
        let entry = |(hosts, paths): (&BTreeSet<_>, &Vec<_>)| {
            format!("{} ({})", list_first(paths, limit), join_names(hosts))
        };
        (!groups.is_empty()).then(|| Vec::from_iter(groups.iter().map(entry)).join("; "))
    }
}

/// The vendor ships about sixty calendars.
const LISTED_MAX: usize = 100;

/// All of them change each year, so a few stand for the others.
const CALENDARS_MAX: usize = 4;

pub fn list_files(paths: &[impl std::fmt::Display]) -> String {
    list_first(paths, LISTED_MAX)
}

fn list_first(paths: &[impl std::fmt::Display], limit: usize) -> String {
    with_omitted(quoted(&join_names(paths.iter().take(limit))), paths.len().saturating_sub(limit))
}

fn with_omitted(names: String, omitted: usize) -> String {
    match omitted {
        0 => names,
        omitted => format!("{names} and {omitted} more"),
    }
}
