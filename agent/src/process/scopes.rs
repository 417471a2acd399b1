//! A systemd scope for each node that we have started.
//!
//! Such a node lives in the host agent's service, which kills only the host agent. At a reboot it
//! would get its signal last of all, without a network and with 10 to 90 s to live. A node that
//! somebody started over SSH has a scope, and is stopped in time. So ours are moved into one once
//! they run; if that fails, they keep running.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_types::host::{NodeSpec, ProcessIdentity};
use tokio::time::{Instant, sleep};

use crate::process::{
    self, Error,
    cgroup::SCOPE_PREFIX,
    installation::with_descendants,
    units::{RUNS, Systemctl},
};

/// The targets that stop after the nodes, in addition to every mount.
const UNITS_STOPPED_LATER: [&str; 4] =
    ["network.target", "network-online.target", "local-fs.target", "remote-fs.target"];

/// Timeout for systemd to move the processes.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates scopes. Each one is stopped before those of earlier calls of [`Self::assign`].
#[derive(Debug)]
pub struct Scopes {
    systemctl: Systemctl,
    stop_limit: Duration,
    /// The host agent's own service.
    service: String,
    /// The scope names and pids of the nodes handled so far.
    names: Vec<String>,
    pids: Vec<u32>,
}

impl Scopes {
    /// `None` unless systemd runs the host agent as a Grayfin service; otherwise nodes are already
    /// where they would be without Grayfin.
    pub fn new(systemctl: Systemctl, stop_limit: Duration) -> Option<Self> {
        let cgroups = process::read_cgroups(std::process::id()).ok()?;
        let service =
            process::service_name(&cgroups).filter(|name| name.contains("grayfin"))?.to_owned();
        let scopes = Self { systemctl, stop_limit, service, names: Vec::new(), pids: Vec::new() };
        Path::new(RUNS).is_dir().then_some(scopes)
    }

    /// Moves each of these nodes into its own scope, unless it is in a cgroup of the site's.
    pub async fn assign(&mut self, nodes: &[(NodeSpec, ProcessIdentity)]) -> Result<(), Error> {
        let earlier_scopes = self.names.clone();
        for (spec, node) in nodes {
            let name = format!("{SCOPE_PREFIX}{}-{}.scope", spec.port, node.pid);
            // A node that has just exited needs none.
            let Ok(groups) = process::read_cgroups(node.pid) else { continue };
            let group = process::systemd_cgroup(&groups).unwrap_or_default();
            // A data node starts in the scope of its DolphinDB agent.
            let is_in_grayfin_cgroup = process::service_name(&groups) == Some(&self.service)
                || group.contains(SCOPE_PREFIX);
            if !is_in_grayfin_cgroup {
                continue;
            }

            let mut pids = process_tree(node.pid);
            pids.retain(|pid| !self.pids.contains(pid));
            if !group.ends_with(&name) {
                self.create(&name, spec, &pids, &earlier_scopes).await?;
                // With cgroup v1, systemd also moves the node out of the site's cgroups. Undo that.
                for file in process::procs_files(&groups) {
                    pids.iter().for_each(|pid| drop(fs::write(&file, pid.to_string())));
                }
            }
            self.names.push(name);
            self.pids.extend(pids);
        }
        Ok(())
    }

    /// Creates the systemd scope `name`, and waits until `pids` are in it. Fails unless a shutdown
    /// would stop the scope before it unmounts the file systems.
    async fn create(
        &self,
        name: &str,
        spec: &NodeSpec,
        pids: &[u32],
        earlier_scopes: &[String],
    ) -> Result<(), Error> {
        let mounts = self.systemctl.call(&["show", "--property=Id", "--", "*.mount"]).await?;
        write_drop_in(Path::new(RUNS), name, spec, &mounts)?;
        // Ask for a unit that does not exist. The search makes systemd rescan its cached unit
        // directories, and find the new drop-in.
        self.systemctl.call(&["show", "--property=Id", "--", "grayfin-none.service"]).await?;

        let query = ["show", "--property=TasksMax,OOMPolicy", "--", "grayfin-none.scope"];
        let supported_properties = self.systemctl.call(&query).await?;
        let arguments =
            start_scope_args(name, pids, earlier_scopes, self.stop_limit, &supported_properties);
        Systemctl::new("busctl")
            .call(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
            .await?;

        let deadline = Instant::now() + MOVE_TIMEOUT;
        let is_in_scope =
            |pid: &u32| process::read_cgroups(*pid).ok().is_none_or(|groups| groups.contains(name));
        while !pids.iter().all(is_in_scope) {
            if Instant::now() >= deadline {
                return Err(Error::Unknown(format!("`{}` is not in `{name}`", spec.alias)));
            }
            sleep(Duration::from_millis(20)).await;
        }

        let ordering = self.systemctl.call(&["show", "--property=After", "--", name]).await?;
        if !ordering.contains(".mount") {
            return Err(Error::Unknown(format!("`{name}` is not stopped before the mounts")));
        }
        Ok(())
    }
}

/// A process and all its descendants.
fn process_tree(pid: u32) -> Vec<u32> {
    let pids = process::pids().unwrap_or_default().into_iter();
    let stats: Vec<_> = pids.filter_map(|pid| process::read_stat(pid).ok().flatten()).collect();
    with_descendants(&stats, vec![pid])
}

/// Writes the scope's description and mount ordering into a drop-in, and removes the drop-in of the
/// node's previous process. These values may contain `dolphindb`, and so stay off the command line.
/// The scope is stopped before every mount, because only the node knows all its directories.
fn write_drop_in(units: &Path, name: &str, spec: &NodeSpec, mounts: &str) -> Result<(), Error> {
    let prefix = format!("{SCOPE_PREFIX}{}-", spec.port);
    for entry in fs::read_dir(units).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            drop(fs::remove_dir_all(entry.path()));
        }
    }

    let mounts = mounts.lines().filter_map(|line| line.strip_prefix("Id="));
    let after: String = mounts.map(|mount| format!("After={mount}\n")).collect();
    let text = format!("[Unit]\nDescription={} {}\n{after}", spec.role, spec.alias);
    let folder: PathBuf = units.join(format!("{name}.d"));
    let result = fs::create_dir(&folder).and_then(|()| fs::write(folder.join("node.conf"), text));
    result.map_err(Error::io("write", folder))
}

/// Returns the `busctl` arguments that start the scope. `supported_properties` is what systemd
/// shows for any scope: a systemd without `TasksMax` or `OOMPolicy` kills nothing for these
/// reasons, and would reject the property.
fn start_scope_args(
    name: &str,
    pids: &[u32],
    earlier_scopes: &[String],
    stop_limit: Duration,
    supported_properties: &str,
) -> Vec<String> {
    let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
    let after: Vec<&str> =
        UNITS_STOPPED_LATER.into_iter().chain(earlier_scopes.iter().map(String::as_str)).collect();
    let mut properties = vec![
        format!("PIDs au {} {}", pids.len(), pids.join(" ")),
        format!("After as {} {}", after.len(), after.join(" ")),
        format!("TimeoutStopUSec t {}", stop_limit.as_micros()),
    ];
    if supported_properties.contains("TasksMax=") {
        properties.push(format!("TasksMax t {}", u64::MAX));
    }
    if supported_properties.contains("OOMPolicy=") {
        properties.push("OOMPolicy s continue".to_owned());
    }

    let call = format!(
        "call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
         StartTransientUnit ssa(sv)a(sa(sv)) {name} fail {} {} 0",
        properties.len(),
        properties.join(" ")
    );
    call.split_ascii_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use grayfin_types::ids::NodeRole;

    use super::*;
    use crate::host::config_files::NodeAddress;

    #[test]
    fn scope_properties_unknown_to_this_systemd_are_omitted() {
        let call = |known| {
            start_scope_args("n.scope", &[7], &[], Duration::from_secs(600), known).join(" ")
        };
        let (of_219, of_255) = (call(""), call("TasksMax=4915\nOOMPolicy=stop\n"));
        assert!(of_219.contains("fail 3 PIDs au 1 7 After as 4 network.target"), "{of_219}");
        assert!(of_219.ends_with("TimeoutStopUSec t 600000000 0"), "{of_219}");
        assert!(of_255.contains("fail 5 "), "{of_255}");
        assert!(
            of_255.ends_with("TasksMax t 18446744073709551615 OOMPolicy s continue 0"),
            "{of_255}"
        );
    }

    #[test]
    fn each_node_has_one_drop_in_that_names_the_mounts() {
        let dir = tempfile::tempdir().unwrap();
        let spec = NodeAddress::parse("h:8920:ctl43").unwrap().to_spec(NodeRole::Controller);
        for name in ["grayfin-node-8920-5.scope", "grayfin-node-8920-6.scope"] {
            write_drop_in(dir.path(), name, &spec, "Id=-.mount\n\nId=opt-dolphindb.mount\n")
                .unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        let text = fs::read_to_string(dir.path().join("grayfin-node-8920-6.scope.d/node.conf"));
        assert!(text.unwrap().ends_with("ctl43\nAfter=-.mount\nAfter=opt-dolphindb.mount\n"));
    }
}
