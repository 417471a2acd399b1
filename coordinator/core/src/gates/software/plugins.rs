//! Plugins: which added archives an upgrade installs, and whether every installed plugin then fits
//! (S5).

use std::collections::BTreeMap;

use grayfin_types::{
    Code, HostId, ObjectKind, Remedy,
    assessment::compatibility::{is_of_release, version_numbers},
    host::{HostFacts, MemoryObject, PackageFacts},
    packages::{Platform, PluginArchiveName, TransferState, is_plugin_dir, parse_name},
    plan::Package,
    reason::{Observed, Reason},
};

use crate::gates::{
    Findings, GateInput, GateResult, check_each_host, host_version,
    software::{added_packages, check_package, package_of, transfer_state},
};

fn cluster_platform(input: &GateInput<'_>) -> Platform {
    let facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let mut names = facts.filter_map(|it| parse_name(&package_of(it, input.target)?.file));
    names.next().map_or(Platform::Linux64, |(platform, _)| platform)
}

/// The added archives that the upgrade installs: of each plugin the newest that fits the target,
/// unless the package or a host has a newer one.
pub(crate) fn archives(input: &GateInput<'_>) -> Vec<(PluginArchiveName, Package)> {
    let platform = cluster_platform(input);
    let mut fitting: Vec<(PluginArchiveName, Package)> = Vec::new();
    for (file, added) in &input.state.packages {
        if let Some(name) = PluginArchiveName::parse(file)
            && name.fits(platform, input.target)
        {
            let package =
                Package { file: file.clone(), sha256: added.sha256.clone(), bytes: added.bytes };
            fitting.push((name, package));
        }
    }

    fitting.sort_by(|(a, _), (b, _)| a.numbers.cmp(&b.numbers));
    // In the map, each plugin's newer archive replaces its older one.
    let newest: BTreeMap<String, _> = fitting
        .into_iter()
        .map(|(name, package)| (name.plugin.to_ascii_lowercase(), (name, package)))
        .collect();
    newest.into_values().filter(|(name, _)| !is_superseded(input, name)).collect()
}

/// Whether a host or its package has a newer version of an archive's plugin that fits the target.
fn is_superseded(input: &GateInput<'_>, archive: &PluginArchiveName) -> bool {
    let hosts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let mut plugins = hosts.flat_map(|facts| {
        let bundled = package_of(facts, input.target).map(|package| &package.plugins);
        facts.plugins.known().into_iter().chain(bundled).flatten()
    });
    plugins.any(|(plugin, version)| {
        plugin.eq_ignore_ascii_case(&archive.plugin)
            && is_of_release(version, input.target.release())
            && version_numbers(version) > archive.numbers
    })
}

pub(in crate::gates) fn package_and_archives(input: &GateInput<'_>) -> GateResult {
    let mut findings = check_package(input);
    check_arrival(input, &mut findings);
    Ok(findings)
}

/// Adds to `verdict` which archives are not on their hosts yet.
fn check_arrival(input: &GateInput<'_>, findings: &mut Findings) {
    for (_, Package { file, .. }) in archives(input) {
        for host in input.hosts {
            let subject = format!("{host}: {file}");
            match transfer_state(input.state, input.view, host, input.cluster, &file) {
                // Other checks say why a host cannot be upgraded.
                TransferState::Present
                | TransferState::NotNeeded
                | TransferState::OtherPlatform => {}
                TransferState::InTransit { .. } => {
                    let remedy = Remedy::automatic("it comes automatically")
                        .then("`grayfin package list` shows how far it is");
                    findings.wait(Reason::new(
                        Code::PackageTravels,
                        subject,
                        "it is on its way",
                        remedy,
                    ));
                }
                TransferState::Stuck { why } => {
                    let remedy =
                        "fix that and it comes automatically; or put the file there yourself";
                    findings.block(Reason::new(Code::PackageMissing, subject, why, remedy));
                }
                TransferState::Unknown => findings.wait(Reason::new(
                    Code::AgentMissing,
                    subject,
                    "its host agent has not asked for it",
                    "if this stays, see whether it is connected: `grayfin hosts`",
                )),
            }
        }
    }
}

/// From this release on, nodes report which plugins they have loaded.
const LISTS_LOADED_PLUGINS: [u16; 3] = [3, 0, 2];

/// Tells whether it is known that no node of a host has loaded a plugin.
fn is_unused(
    from: Option<&grayfin_types::DdbVersion>,
    facts: &HostFacts,
    name: &str,
    version: &str,
) -> bool {
    let Some(from) = from else { return false };
    let is_loaded =
        |it: &MemoryObject| it.kind == ObjectKind::Plugin && is_plugin_dir(name, &it.name);
    let cannot_be_loaded = !version.is_empty() && !is_of_release(version, from.release());
    match facts.memory.known() {
        Some(memory) if memory.iter().any(is_loaded) => false,
        Some(_) => cannot_be_loaded || from.release() >= LISTS_LOADED_PLUGINS,
        None => cannot_be_loaded,
    }
}

/// Returns the plugins of a host that neither match a version nor are replaced by its package or an
/// archive. The vendor bundles a few that lag behind: those count unless they are known to be
/// unused.
pub(crate) fn mismatched_plugins<'a>(
    input: &GateInput<'_>,
    host: &'a HostId,
    facts: &'a HostFacts,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    let target = input.target;
    let archives = archives(input);
    let target_release = target.release();
    let from = host_version(input.state, host, facts).ok();
    let bundled = package_of(facts, target).map_or(&[][..], |package| &package.plugins);

    let stays_mismatched = move |(name, version): &&(String, String)| {
        let mut bundled = bundled.iter().filter(|(other, _)| other == name);
        // Up to 2.00.8 a package's plugins name no version.
        let is_acceptable = |(_, bundled_version): &(String, String)| {
            bundled_version.is_empty()
                || is_of_release(bundled_version, target_release)
                || is_unused(from.as_ref(), facts, name, version)
        };
        let is_added = archives.iter().any(|(it, _)| it.plugin.eq_ignore_ascii_case(name));
        !is_of_release(version, target_release) && !is_added && !bundled.any(is_acceptable)
    };

    let installed = facts.plugins.known().into_iter().flatten();
    installed.filter(stays_mismatched).map(|(name, version)| (name.as_str(), version.as_str()))
}

/// A plugin outside the installation's own `plugins` is named by its path.
fn plugin_dir_name(plugin: &str) -> &str {
    plugin.rsplit('/').next().unwrap_or(plugin)
}

/// Checks that every plugin in use fits the server's version. A restart installs nothing, but a
/// plugin may have been replaced on disk, or newly set to be preloaded.
fn restarted_plugins(input: &GateInput<'_>) -> Findings {
    check_each_host(input, |host, facts, findings| {
        let target = input.target_of(host);
        let preloaded = facts.preloaded_plugins.iter().map(String::as_str);
        let loaded = facts
            .known_memory()
            .iter()
            .filter(|it| it.kind == ObjectKind::Plugin)
            .map(|it| it.name.as_str());
        let used: Vec<&str> = preloaded.chain(loaded).collect();

        let installed = || facts.plugins.known().into_iter().flatten();
        let fits = |version: &str| version.is_empty() || is_of_release(version, target.release());
        for (name, version) in installed().filter(|(name, _)| used.contains(&plugin_dir_name(name)))
        {
            // A node's own directory may have another copy.
            let has_fitting_copy = installed().any(|(other, version)| {
                plugin_dir_name(other) == plugin_dir_name(name) && fits(version)
            });
            if !has_fitting_copy {
                let evidence = format!(
                    "a node would load it, but it is for {version}, and the server is {target}"
                );
                findings.block(Reason::new(
                    Code::PluginMismatch,
                    format!("{host}: {name}"),
                    evidence,
                    "install the matching plugin",
                ));
            }
        }
        Ok(())
    })
}

/// Every installed plugin fits the target, or the rollout replaces it with one that does.
pub(in crate::gates) fn plugins(input: &GateInput<'_>) -> GateResult {
    if input.kind.is_restart() {
        return Ok(restarted_plugins(input));
    }

    Ok(check_each_host(input, |host, facts, findings| {
        if let Observed::Unknown(why) = &facts.plugins {
            return Err(GateInput::unknown_host_fact(host, "the list of plugins", why));
        }
        let package = package_of(facts, input.target);
        if package.is_none() && added_packages(input.state, input.target).next().is_some() {
            // The package is being transferred, and its plugins are unknown until it arrives.
            return Ok(());
        }

        // An uninspected package's plugins are unknown; the check that needs the package reports
        // that.
        let is_inspected = package.is_some_and(|package| package.sha256.known().is_some());
        for (name, version) in mismatched_plugins(input, host, facts) {
            let names_version = !version.is_empty();
            if is_inspected || names_version {
                findings.block(mismatch_reason(input, host, package, name, version));
            }
        }
        Ok(())
    }))
}

/// Describes a plugin that does not fit the target. `version` is empty if the plugin names none.
fn mismatch_reason(
    input: &GateInput<'_>,
    host: &HostId,
    package: Option<&PackageFacts>,
    name: &str,
    version: &str,
) -> Reason {
    let version_text = if version.is_empty() {
        "its description names no version".to_owned()
    } else {
        format!("installed is {version}")
    };
    let evidence =
        format!("{version_text}; its first three numbers must be those of {}", input.target);

    let is_bundled =
        package.is_some_and(|package| package.plugins.iter().any(|(bundled, _)| bundled == name));
    let archive = PluginArchiveName::pattern(name, cluster_platform(input), input.target);
    // The name includes a path if the plugin is outside the installation's `plugins`.
    let remedy = if name.contains('/') {
        "have the matching plugin ready and install it with the new version, then `--override \
         plugins=REASON`; or remove the plugin"
            .to_owned()
    } else if is_bundled {
        format!(
            "the package brings it with an older number too: `grayfin package add {archive}`; if \
             no node loads it, `--override plugins=REASON` continues"
        )
    } else {
        format!(
            "no archive was added for it: `grayfin package add {archive}`; if no node loads it, \
             `--override plugins=REASON` continues"
        )
    };
    Reason::new(Code::PluginMismatch, format!("{host}: {name}"), evidence, remedy)
}
