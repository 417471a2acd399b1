//! The site's edits of files that the vendor ships. Paths are relative to the installation.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::{
    DdbVersion, HostId,
    text::{join_names, quoted},
};

/// Some plugins need a newer one than the vendor ships.
pub const CPP_RUNTIME: &str = "libstdc++.so.6";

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
    /// Only the site has changed it.
    SiteOnly,
    /// Either copy may be the right one.
    Conflict,
    /// It belongs to one version.
    VersionBound,
    /// A calendar that the new one only extends. Without the old package it may be unedited.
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

/// A host's files, compared with two packages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditedFiles {
    /// The version of the old package. `None` if that was not available: then only calendars are
    /// compared.
    pub base: Option<DdbVersion>,
    pub target: DdbVersion,
    pub files: BTreeMap<String, EditKind>,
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

    /// Whether a file may be in conflict only because the vendor has changed it.
    pub fn has_doubtful_conflicts(&self) -> bool {
        let without_base = self.hosts.values().filter(|it| it.base.is_none());
        without_base.flat_map(|it| it.files.values()).any(|kind| *kind == EditKind::Conflict)
    }

    /// Lists the files of some kinds. Hosts that have the same ones share an entry. `None` if there
    /// are none.
    pub fn describe(&self, includes: impl Fn(EditKind) -> bool) -> Option<String> {
        let mut hosts_by_file: BTreeMap<&String, BTreeSet<&HostId>> = BTreeMap::new();
        for (host, edits) in &self.hosts {
            for (path, _) in edits.files.iter().filter(|(_, kind)| includes(**kind)) {
                hosts_by_file.entry(path).or_default().insert(host);
            }
        }

        let mut groups: BTreeMap<_, Vec<&String>> = BTreeMap::new();
        for (path, hosts) in hosts_by_file {
            groups.entry(hosts).or_default().push(path);
        }
        let entry = |(hosts, paths): (&BTreeSet<_>, &Vec<_>)| {
            format!("{} ({})", list_files(paths), join_names(hosts))
        };
        (!groups.is_empty()).then(|| Vec::from_iter(groups.iter().map(entry)).join("; "))
    }
}

/// The vendor ships about sixty calendars.
const LISTED_MAX: usize = 100;

pub fn list_files(paths: &[impl std::fmt::Display]) -> String {
    let names = quoted(&join_names(paths.iter().take(LISTED_MAX)));
    match paths.len().saturating_sub(LISTED_MAX) {
        0 => names,
        omitted => format!("{names} and {omitted} more"),
    }
}
