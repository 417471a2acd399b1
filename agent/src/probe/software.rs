//! The installed software: its version, and whether the nodes run it.
//!
//! The version is that of a process which runs the same files. It is persisted in the state
//! directory, for a host whose nodes are all down when its agent restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use grayfin_types::{
    Code, DdbVersion,
    host::{NodeSpec, Problem, ProcessIdentity},
    reason::Observed,
    text::shell_quote,
};

use crate::{
    config::Installation,
    files::{RealDisk, write_durably},
    host::software::{FileId, InstalledFiles, file_id},
    probe::{Inner, LocalFacts, NodeResponse, to_observed},
    process::{has_exited, proc_path},
};

/// The last comparison of the processes with the disk. It holds until either changes.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    inputs: (InstalledFiles, Vec<ProcessIdentity>),
    replaced: BTreeMap<u32, BTreeSet<String>>,
}

/// An upgrade would find the link in its way.
pub(super) fn linked_executable(installation: &Installation) -> Option<Problem> {
    let link = Some(installation.executable_path()).filter(|it| it.is_symlink())?;
    let [from, to] =
        [&link.canonicalize().ok()?, &link].map(|it| shell_quote(&it.to_string_lossy()));
    let detail = format!(
        "it is a link, and an upgrade replaces only a file: `cp -p --remove-destination {from} \
         {to}`. The nodes may keep running"
    );
    Some(Problem { code: Code::UpgradeFailed, subject: link.display().to_string(), detail })
}

impl Inner {
    /// By pid, the files that have other content than the process runs. Blocks.
    pub(super) fn replaced_files(&self, local: &LocalFacts) -> BTreeMap<u32, BTreeSet<String>> {
        let processes =
            Vec::from_iter(local.processes.as_slice().iter().map(|it| it.identity.clone()));
        let inputs = (InstalledFiles::list(&self.installation), processes);
        if let Some(cached) =
            Some(&self.host_cache.state().software).filter(|it| it.inputs == inputs)
        {
            return cached.replaced.clone();
        }
        let replaced: BTreeMap<_, _> =
            inputs.1.iter().map(|it| (it.pid, inputs.0.replaced_under(it))).collect();
        self.host_cache.state().software = Comparison { inputs, replaced: replaced.clone() };
        replaced
    }

    /// The version of the executable on disk, from the responses of this host's nodes.
    pub(super) fn installed_version(
        &self,
        local: &LocalFacts,
        local_nodes: &[NodeSpec],
        responses: &[NodeResponse],
    ) -> Observed<DdbVersion> {
        let path = self.installation.executable_path();
        let id = match file_id(&path) {
            Ok(id) => id,
            Err(error) => return Observed::Unknown(format!("`{}`: {error}", path.display())),
        };

        let replaced = self.replaced_files(local);
        // Yields each running node's version, and whether it runs the files that are now on disk.
        let running_versions = || {
            local_nodes.iter().zip(responses).filter_map(|(spec, response)| {
                let process = &local.processes.for_node(spec)?.identity;
                let is_installed = replaced.get(&process.pid)?.is_empty();
                Some((response.version.known().filter(|_| !has_exited(process))?, is_installed))
            })
        };

        if let Some((version, _)) = running_versions().find(|(_, is_installed)| *is_installed) {
            self.store_version(id, version.clone());
        } else if let Some(recorded) = self.version_of_file(id)
            && running_versions().any(|(version, _)| *version == recorded)
        {
            // The executable is unchanged, so a library was replaced. Store an id that matches no
            // file, so that the version stays unknown when the nodes are down.
            self.store_version(FileId::default(), recorded);
        }

        to_observed(self.version_of_file(id).ok_or_else(|| {
            format!("no node that runs `{}` has answered with its version", path.display())
        }))
    }

    /// The same without a query, also while the executable is held.
    pub(super) fn recorded_version(&self) -> Option<DdbVersion> {
        let (_, id) =
            *InstalledFiles::list(&self.installation).get(&self.installation.executable)?;
        self.version_of_file(id)
    }

    fn version_of_file(&self, id: FileId) -> Option<DdbVersion> {
        let cached = self.host_cache.state().installed.clone();
        cached
            .or_else(|| self.load_version())
            .filter(|(cached_id, _)| *cached_id == id)
            .map(|(_, version)| version)
    }

    /// The version that a process of the same executable has reported.
    pub(super) fn version_of_executable(&self, pid: u32) -> Option<DdbVersion> {
        self.version_of_file(file_id(&proc_path(pid, "exe")).ok()?)
    }

    pub(super) fn store_version(&self, id: FileId, version: DdbVersion) {
        let record = Some((id, version));
        let mut state = self.host_cache.state();
        if state.installed == record {
            return;
        }
        state.installed.clone_from(&record);
        drop(state);

        let result = serde_json::to_vec(&record).map_err(|e| e.to_string()).and_then(|text| {
            write_durably(&RealDisk, &self.version_file(), &text, 0o600).map_err(|e| e.to_string())
        });
        if let Err(error) = result {
            tracing::debug!(error, "the installed version is known until the next restart only");
        }
    }

    fn load_version(&self) -> Option<(FileId, DdbVersion)> {
        serde_json::from_slice(&fs::read(self.version_file()).ok()?).ok()?
    }

    fn version_file(&self) -> PathBuf {
        self.state_dir.join(format!("installed-{}.json", self.installation.cluster))
    }
}
