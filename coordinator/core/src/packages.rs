//! Added packages: which host needs which, and the progress of their transfer.

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId,
    assessment::compatibility::is_same_release,
    events::EventBody,
    packages::{HostCopy, PackageInfo, TransferState, parse_added_name, parse_name},
    plan::Package,
};

use crate::{
    apply::Applier,
    gates::{
        GateInput,
        software::{added_packages, is_needed, transfer_state},
    },
    state::{
        PackageRecord, State, UpgradeRecord,
        commands::{PackageAction, PackageRequest, Response},
    },
    view::View,
};

/// A package that a host agent may download.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageOffer {
    /// For the installation of this cluster.
    pub cluster: ClusterId,
    /// File name.
    pub file: String,
    pub package: PackageRecord,
    /// The installation may be upgraded to this package, so it is to be fetched.
    pub needed: bool,
}

/// Returns all packages, for each cluster of a host.
pub fn offers_for(state: &State, view: &View, host: &HostId) -> Vec<PackageOffer> {
    let clusters = state.hosts.get(host).map(|registration| &registration.clusters);
    let mut offers = Vec::new();
    for cluster in clusters.into_iter().flatten() {
        for (file, package) in &state.packages {
            let needed = is_needed(state, view, host, cluster, file).unwrap_or(false);
            let cluster = cluster.clone();
            let file = file.clone();
            offers.push(PackageOffer { cluster, file, package: package.clone(), needed });
        }
    }

    // Hosts fetch packages in this order. Those of the installed version go last, so that they do
    // not delay a repair.
    offers.sort_by_cached_key(|offer| {
        let installed = view.facts(host, &offer.cluster).and_then(|it| it.value.installed.known());
        installed
            .zip(parse_name(&offer.file))
            .is_some_and(|(it, (_, version))| it.has_same_numbers(&version))
    });
    offers
}

/// Lists every package with its transfer state on each host. The coordinators' own copies are not
/// known here.
pub fn package_lines(state: &State, view: &View) -> Vec<PackageInfo> {
    let rollback_targets =
        Vec::from_iter(state.clusters().into_iter().filter_map(|cluster| {
            rollback_target(state, &cluster).map(|version| (cluster, version))
        }));

    let mut lines = Vec::new();
    for (file, package) in &state.packages {
        let Some((_, version)) = parse_added_name(file) else { continue };
        let hosts =
            state.hosts.values().filter(|registration| registration.declared_dead.is_none());
        let copies = hosts.flat_map(|registration| {
            registration.clusters.iter().map(|cluster| HostCopy {
                host: registration.host.clone(),
                cluster: cluster.clone(),
                connected: view.is_connected(&registration.host),
                transfer_state: transfer_state(state, view, &registration.host, cluster, file),
            })
        });

        lines.push(PackageInfo {
            file: file.clone(),
            unused: is_unused(state, view, file, &version),
            rollback_for: rollback_targets
                .iter()
                .filter(|(_, it)| is_for_version(file, &version, it))
                .map(|(cluster, _)| cluster.clone())
                .collect(),
            version,
            bytes: package.bytes,
            sha256: package.sha256.clone(),
            by: package.by.clone(),
            at_ms: package.at_ms,
            coordinators: Vec::new(),
            hosts: copies.collect(),
        });
    }
    lines
}

/// The version that a cluster could be rolled back to, now or once its running upgrade has reached
/// a host.
fn rollback_target(state: &State, cluster: &ClusterId) -> Option<DdbVersion> {
    let mut record = state.upgrade_record(cluster);
    if let Some(upgrade) = state.active_rollout(cluster).filter(|it| it.plan.kind().is_upgrade()) {
        record = UpgradeRecord::after(state, record, &upgrade.plan);
    }
    record.filter(|it| is_same_release(&it.previous, &it.newest)).map(|it| it.previous)
}

/// A plugin archive serves every patch of its release.
fn is_for_version(file: &str, file_version: &DdbVersion, version: &DdbVersion) -> bool {
    version.has_same_numbers(file_version)
        || parse_name(file).is_none() && version.release() == file_version.release()
}

/// Whether every host runs a newer version than the package's, and no rollback needs the package.
/// A host of unknown version may need any package.
fn is_unused(state: &State, view: &View, file: &str, version: &DdbVersion) -> bool {
    let is_package_for = |it: &DdbVersion| is_for_version(file, version, it);
    let runs_newer = |host: &HostId, cluster: &ClusterId| {
        view.facts(host, cluster).is_some_and(|observed| {
            let mut versions = observed.value.running_versions();
            versions.extend(observed.value.installed.known());
            !versions.is_empty()
                && versions
                    .into_iter()
                    .all(|it| it.numbers() > version.numbers() && !is_package_for(it))
        })
    };
    let is_unused_in = |cluster: &ClusterId| {
        state.upgrade_record(cluster).is_none_or(|record| !is_package_for(&record.previous))
            && state.hosts_of(cluster).all(|it| runs_newer(&it.host, cluster))
    };

    let clusters = state.clusters();
    !clusters.is_empty() && clusters.iter().all(is_unused_in)
}

/// Returns the package that a plan will have once it is on the hosts.
pub(crate) fn incoming_package(input: &GateInput<'_>) -> Option<Package> {
    let fits = |file: &str| {
        let mut hosts = input.hosts.iter();
        hosts.any(|host| {
            transfer_state(input.state, input.view, host, input.cluster, file)
                != TransferState::OtherPlatform
        })
    };
    let (file, added) = added_packages(input.state, input.target).find(|(file, _)| fits(file))?;
    Some(Package { file: file.clone(), sha256: added.sha256.clone(), bytes: added.bytes })
}

/// The maximum number of packages stored at a time. A release has some forty plugins.
const ADDED_MAX: usize = 200;

impl Applier<'_> {
    pub(crate) fn apply_package(&mut self, request: &PackageRequest) -> Response {
        let file = &request.file;
        let (verb, response) = match &request.what {
            PackageAction::Add { sha256, bytes } => {
                ("add", self.add_package(request, sha256, *bytes))
            }
            PackageAction::Remove => ("remove", self.remove_package(file)),
        };

        if response == Response::Done {
            let action = format!("package {verb} {file}");
            let reason = request.reason.clone();
            self.broadcast_action(&request.by, &EventBody::Operator { action, reason });
        }
        response
    }

    fn add_package(&mut self, request: &PackageRequest, sha256: &str, bytes: u64) -> Response {
        let file = &request.file;
        if parse_added_name(file).is_none() {
            return Response::refused(Code::BadRequest, format!("`{file}` is no package's name"));
        }
        if let Some(existing) = self.state.packages.get(file) {
            if existing.sha256 == sha256 {
                return Response::Done;
            }
            return Response::refused(
                Code::PackageDiffers,
                format!(
                    "another `{file}` was added before, with SHA-256 {}: `grayfin package remove \
                     {file}` first",
                    existing.sha256
                ),
            );
        }
        if self.state.packages.len() >= ADDED_MAX {
            return Response::refused(
                Code::WrongState,
                format!(
                    "{ADDED_MAX} packages are there already: `grayfin package remove` old ones"
                ),
            );
        }

        let sha256 = sha256.to_owned();
        let by = request.by.clone();
        let at_ms = self.at_ms;
        self.state.packages.insert(file.clone(), PackageRecord { sha256, bytes, by, at_ms });
        Response::Done
    }

    fn remove_package(&mut self, file: &str) -> Response {
        if !self.state.packages.contains_key(file) {
            return Response::refused(Code::NoSuchObject, format!("no package `{file}` was added"));
        }
        let dependent = self
            .state
            .unfinished_rollouts()
            .find(|rollout| rollout.plan.files().any(|it| it.file == file));
        if let Some(rollout) = dependent {
            return Response::refused(
                Code::WrongState,
                format!("rollout `{}` needs `{file}` and has not ended", rollout.id),
            );
        }

        self.state.packages.remove(file);
        Response::Done
    }
}
