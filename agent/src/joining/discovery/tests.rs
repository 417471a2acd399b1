//! Machines that are played: their `/proc`, their units and their directories.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use grayfin_types::ids::NodeRole;

use super::{DiscoveredInstallation, Discovery, Machine, discover};

/// No real process has such a number.
const PID: u32 = 900_000_000;

/// A machine below a directory of its own.
struct ScriptedPrompter {
    root: tempfile::TempDir,
    machine: Machine,
}

impl ScriptedPrompter {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let machine = Machine { proc: at("proc"), units: vec![at("units")], disk: vec![at("opt")] };
        fs::create_dir_all(at("proc/self/ns")).unwrap();
        symlink("mnt:[1]", at("proc/self/ns/mnt")).unwrap();
        fs::create_dir(at("units")).unwrap();
        fs::create_dir(at("opt")).unwrap();
        Self { root, machine }
    }

    fn write(&self, file: impl AsRef<Path>, text: &str) -> PathBuf {
        let root = self.root.path();
        let file = root.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, text).unwrap();
        // Whatever the umask is, everybody may read it.
        for made in file.ancestors().take_while(|it| it.starts_with(root)) {
            fs::set_permissions(made, fs::Permissions::from_mode(0o755)).unwrap();
        }
        file
    }

    /// An installation as the vendor ships it, in a cluster of two machines.
    fn install(&self, place: &str) -> PathBuf {
        self.write(format!("{place}/dolphindb.dos"), "");
        let config = format!("{place}/clusterDemo/config");
        self.write(
            format!("{config}/controller.cfg"),
            "mode=controller\nlocalSite=10.0.0.1:8900:ctl1\n",
        );
        self.write(format!("{config}/agent.cfg"), "mode=agent\nlocalSite=10.0.0.1:8901:agent1\n");
        self.write(
            format!("{config}/cluster.nodes"),
            "localSite,mode\n10.0.0.1:8901:agent1,agent\n10.0.0.1:8902:node1,datanode\n10.0.0.2:\
             8901:agent2,agent\n10.0.0.2:8902:node2,datanode\n",
        );
        self.write(
            format!("{place}/clusterDemo/startController.sh"),
            "./dolphindb -mode controller\n",
        );
        self.write(format!("{place}/dolphindb"), "").parent().unwrap().canonicalize().unwrap()
    }

    /// A process, by its executable, its arguments and the service that it runs in.
    fn run(&self, number: u32, executable: &Path, arguments: &[&str], service: &str) -> PathBuf {
        let place = format!("proc/{}", PID + number);
        let line = [&["./dolphindb"][..], arguments].concat().join("\0");
        self.write(format!("{place}/cmdline"), &format!("{line}\0"));
        self.write(format!("{place}/status"), include_str!("../../process/status-linux-3.10.txt"));
        self.write(format!("{place}/cgroup"), &format!("0::/system.slice/{service}\n"));
        let place = self.root.path().join(place);
        fs::create_dir(place.join("ns")).unwrap();
        symlink("mnt:[1]", place.join("ns/mnt")).unwrap();
        symlink(executable, place.join("exe")).unwrap();
        symlink(executable.parent().unwrap().join("clusterDemo"), place.join("cwd")).unwrap();
        place
    }

    fn look(&self) -> Discovery {
        discover(&self.machine, &[])
    }
}

fn one(found: Discovery) -> DiscoveredInstallation {
    assert_eq!(found.installations.len(), 1, "{found:?}");
    found.installations.into_iter().next().unwrap()
}

#[test]
fn an_installation_is_known_by_its_processes_files_and_units() {
    let played = ScriptedPrompter::new();
    let server = played.install("opt/trade/ddb/server");
    let executable = server.join("dolphindb");
    let unit = format!("[Service]\nExecStart={}/clusterDemo/begin\n", server.display());
    played.write("units/ddbctl.service", &unit);
    played.run(1, &executable, &["-mode", "controller", "-home", "data"], "ddbctl.service");
    played.run(2, &executable, &["-mode", "agent"], "user@0.service");
    played.run(
        3,
        &executable,
        &["-mode", "datanode", "-home", "data/node1"],
        "grayfin-agent.service",
    );
    played.run(4, Path::new("/usr/bin/bash"), &["-c", "dolphindb"], "");
    let found = one(played.look());
    assert_eq!((&found.server_dir, found.executable.as_str()), (&server, "dolphindb"));
    assert_eq!(found.work_dir, server.join("clusterDemo"));
    let nodes: Vec<_> = found
        .running
        .iter()
        .map(|it| {
            (it.pid - PID, it.role, it.alias.as_ref().map_or("", |it| it.as_str()), &*it.unit)
        })
        .collect();
    let expected = [
        (1, Some(NodeRole::Controller), "ctl1", "ddbctl.service"),
        (2, Some(NodeRole::DdbAgent), "agent1", ""),
        (3, Some(NodeRole::DataNode), "node1", ""),
    ];
    assert_eq!(nodes, expected);
    assert_eq!(found.owner, "root");
    assert_eq!(found.units, [("controller".to_owned(), "ddbctl.service".to_owned())].into());
    // No script and no unit starts its agent: somebody typed this.
    let typed = [&*executable.display().to_string(), "-mode", "agent"].map(str::to_owned);
    assert_eq!((&found.start_controller, &found.start_ddb_agent), (&None, &Some(typed.to_vec())));
    assert_eq!(found.peer_addresses().into_iter().collect::<Vec<_>>(), ["10.0.0.2"]);
    assert_eq!(found.controller_sites().into_iter().collect::<Vec<_>>(), ["10.0.0.1:8900:ctl1"]);
}

/// An upgrade stops and masks a node's unit.
#[test]
fn a_service_that_only_happens_to_be_above_a_node_is_not_its_unit() {
    let played = ScriptedPrompter::new();
    let executable = played.install("opt/ddb/server").join("dolphindb");
    played.write("units/crond.service", "[Service]\nExecStart=/usr/sbin/crond -n\n");
    played.run(1, &executable, &["-mode", "controller"], "crond.service");
    played.run(2, &executable, &["-mode", "agent"], "sshd.service");
    let found = one(played.look());
    let above: Vec<&str> = found.running.iter().map(|it| it.unit.as_str()).collect();
    assert_eq!(above, ["crond.service", "sshd.service"]);
    assert!(found.units.is_empty(), "{:?}", found.units);
}

#[test]
fn a_unit_is_known_by_a_link_to_its_installation_and_by_its_template() {
    let played = ScriptedPrompter::new();
    let executable = played.install("opt/ddb-2/server").join("dolphindb");
    let link = played.root.path().join("ddb");
    symlink(played.root.path().join("opt/ddb-2"), &link).unwrap();
    let unit = format!(
        "[Service]\nWorkingDirectory={}/server/clusterDemo\nExecStart=/bin/sh %i.sh start\n",
        link.display()
    );
    played.write("units/ddb@.service", &unit);
    played.run(1, &executable, &["-mode", "controller"], "ddb@controller.service");
    let units = one(played.look()).units;
    assert_eq!(units, [("controller".to_owned(), "ddb@controller.service".to_owned())].into());
}

#[test]
fn a_stopped_installation_is_found_on_disk_with_its_start_commands() {
    let played = ScriptedPrompter::new();
    let server = played.install("opt/ddb/server");
    // The site's own ways to start it.
    fs::remove_file(server.join("clusterDemo/startController.sh")).unwrap();
    played.write(
        "opt/ddb/server/clusterDemo/up.sh",
        "#-mode agent\n./dolphindb -mode controller &\n",
    );
    let unit =
        format!("[Service]\nExecStart=/bin/sh {}/clusterDemo/startAgent.sh\n", server.display());
    played.write("units/ddb-agent.service", &unit);
    played.write("units/other.service", "[Service]\nExecStart=/bin/true\n");
    // A copy that Grayfin keeps, and one that has no server in it.
    played.write("opt/.grayfin-old-server-7/dolphindb", "");
    played.write("opt/other/readme", "");
    let found = one(played.look());
    assert_eq!(found.server_dir, server);
    assert!(found.running.is_empty());
    assert_eq!(found.start_controller, Some(vec!["bash".to_owned(), "up.sh".to_owned()]));
    assert_eq!(found.start_ddb_agent, None);
    assert_eq!(found.units, [("ddb_agent".to_owned(), "ddb-agent.service".to_owned())].into());
}

#[test]
fn a_container_and_a_single_node_are_left_out_in_words() {
    let played = ScriptedPrompter::new();
    let executable = played.install("opt/ddb/server").join("dolphindb");
    let inside = played.run(1, &executable, &["-mode", "datanode"], "");
    fs::remove_file(inside.join("ns/mnt")).unwrap();
    symlink("mnt:[2]", inside.join("ns/mnt")).unwrap();
    played.run(2, &executable, &["-mode", "single"], "");
    let found = played.look();
    let notes = found.notes.join("\n");
    assert!(notes.contains(&format!("process {} is a node in a container", PID + 1)), "{notes}");
    assert!(notes.contains(&format!("process {} runs with `-mode single`", PID + 2)), "{notes}");
    assert!(one(found).running.is_empty());
}

/// Its service may have a `/tmp` of its own, or whoever looks may be in such a service.
#[test]
fn a_node_with_mounts_of_its_own_is_in_no_container() {
    let played = ScriptedPrompter::new();
    let executable = played.install("opt/ddb/server").join("dolphindb");
    let own = played.run(1, &executable, &["-mode", "datanode", "-home", "data/node1"], "");
    let inside = played.run(2, &executable, &["-mode", "datanode", "-home", "data/node2"], "");
    symlink(played.root.path(), played.root.path().join("proc/self/root")).unwrap();
    for (place, root) in [(&own, "."), (&inside, "opt")] {
        fs::remove_file(place.join("ns/mnt")).unwrap();
        symlink("mnt:[2]", place.join("ns/mnt")).unwrap();
        symlink(played.root.path().join(root), place.join("root")).unwrap();
    }
    let found = played.look();
    assert!(found.notes.concat().contains(&format!("process {} is a node in a con", PID + 2)));
    let running = one(found).running;
    assert_eq!(running.iter().map(|it| it.pid - PID).collect::<Vec<_>>(), [1]);
}

#[test]
fn two_installations_are_two_and_the_one_that_runs_comes_first() {
    let played = ScriptedPrompter::new();
    let (idle, busy) = (played.install("opt/a/server"), played.install("opt/b/server"));
    // Its executable was replaced by an upgrade, and it has not been started again.
    let replaced = format!("{} (deleted)", busy.join("dolphindb").display());
    let place = played.run(1, &busy.join("dolphindb"), &["-mode", "controller"], "");
    fs::remove_file(place.join("exe")).unwrap();
    symlink(replaced, place.join("exe")).unwrap();
    let found = played.look().installations;
    assert_eq!(found.iter().map(|it| &it.server_dir).collect::<Vec<_>>(), [&busy, &idle]);
    assert!(
        found[0].notes.concat().contains("executable that was replaced"),
        "{:?}",
        found[0].notes
    );
}
