//! Nodes that could not start again, one reason at a time.

use std::{fs::File, process::Command};

use super::*;
use crate::{
    checks::{
        files::{first_inaccessible, renamed_dir},
        start_command::{
            ProcessSnapshot, check_start_command, deleted_libraries, has_replacement,
            loader_problem, script_mismatch, unit_mismatch, work_dir_mismatch,
        },
    },
    files::volumes::{is_mount_point, mount_id, nested_mounts},
    host::{
        config_files::NodeAddress,
        state_dirs::{InstallationSource, select_parts},
    },
    process::{permissions::User, units::UnitDefinition},
};

/// A controller with its Raft directory, "run" by this very process.
struct Place {
    folder: tempfile::TempDir,
    node: RunningNode,
    parts: Vec<BackupSource>,
}

impl Place {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let home = folder.path().join("data");
        fs::create_dir_all(home.join("c1/raft")).unwrap();
        fs::write(home.join("c1/raft/log"), "entries").unwrap();
        let config = [("dfsHAMode".to_owned(), "Raft".to_owned())].into();
        let spec = NodeAddress::parse("h:1:c1").unwrap().to_spec(NodeRole::Controller);
        let source = NodeSource { spec, home, config };
        let parts = parts_of(folder.path(), &source);
        let process = process::identify(std::process::id()).unwrap().unwrap();
        Self { folder, node: RunningNode { source, process, unit: None }, parts }
    }

    /// Gives a directory to one of its settings.
    fn configure(&mut self, key: &str, folder: &Path) {
        self.node.source.config.insert(key.to_owned(), folder.display().to_string());
        self.parts = parts_of(self.folder.path(), &self.node.source);
    }

    fn raft(&self) -> PathBuf {
        self.folder.path().join("data/c1/raft")
    }

    fn problems(&self) -> Vec<Problem> {
        files::check_replaced_dirs(&self.node, &self.parts)
    }
}

fn parts_of(folder: &Path, node: &NodeSource) -> Vec<BackupSource> {
    let installation = InstallationSource {
        server_dir: folder.join("server"),
        executable: "x".to_owned(),
        work_dir: folder.join("server/work"),
        apart: vec![],
        unit_files: vec![],
    };
    select_parts(&installation, std::slice::from_ref(node))
}

#[test]
fn a_folder_that_was_replaced_under_its_node_is_found() {
    let place = Place::new();
    let raft = place.raft();
    let _open = File::open(raft.join("log")).unwrap();
    assert_eq!(place.problems(), [], "nothing is wrong yet");

    fs::rename(&raft, raft.with_extension("moved")).unwrap();
    fs::create_dir(&raft).unwrap();
    let found = place.problems();
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found.iter().all(|it| it.subject == raft.display().to_string()), "{found:?}");
    assert!(found[0].detail.starts_with("it is empty although `c1` runs"), "{found:?}");
    assert!(found[1].detail.contains("raft.moved"), "{found:?}");

    // An older copy in its place is no better.
    fs::write(raft.join("log"), "older").unwrap();
    let found = place.problems();
    assert!(found.len() == 1 && found[0].detail.contains("raft.moved"), "{found:?}");
}

#[test]
fn a_missing_directory_that_the_backup_requires_is_reported() {
    let place = Place::new();
    let raft = place.raft().display().to_string();
    let missed = || files::check_required_parts(&place.parts).find(|it| it.subject == raft);
    assert_eq!(missed(), None);
    fs::remove_dir_all(place.raft()).unwrap();
    let found = missed().unwrap();
    assert!(found.detail.contains("belongs to c1"), "{found:?}");
}

#[test]
fn another_folder_of_the_same_node_is_not_taken_for_a_moved_one() {
    let mut place = Place::new();
    let meta = place.folder.path().join("dfs");
    let keys = place.folder.path().join("dfsKeys");
    fs::create_dir(&meta).unwrap();
    fs::create_dir(&keys).unwrap();
    let _open = File::create(keys.join("key")).unwrap();
    place.configure("dfsMetaDir", &meta);
    assert_eq!(place.problems().len(), 1, "nobody knows the other one");
    place.configure("TDEKeyDir", &keys);
    assert_eq!(place.problems(), []);
}

#[test]
fn only_a_folder_with_a_longer_name_beside_it_is_taken_for_the_moved_one() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    for name in ["raft", "raft.old", "other"] {
        fs::create_dir(at(name)).unwrap();
    }
    assert_eq!(renamed_dir(&at("raft"), &at("raft.old/log")), Some(at("raft.old")));
    for file in ["raft/log", "other/log", "raft.old", "raft.lock"] {
        assert_eq!(renamed_dir(&at("raft"), &at(file)), None, "{file}");
    }
}

#[test]
fn file_access_is_denied_to_users_that_the_mode_excludes() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    let owner = MetadataExt::uid(&fs::metadata(&file).unwrap());
    let stranger = User { uid: owner + 4_711, groups: vec![] };
    let may = |user: &User, mode: u32, wanted: u32| {
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        user.can_access_by_mode(&fs::metadata(&file).unwrap(), wanted)
    };
    assert!(may(&stranger, 0o646, 0o6) && !may(&stranger, 0o644, 0o6));
    assert!(may(&User { uid: 0, groups: vec![] }, 0o000, 0o6), "root may all");
    let group = MetadataExt::gid(&fs::metadata(&file).unwrap());
    let member = User { groups: vec![group], ..stranger };
    assert!(may(&member, 0o660, 0o6) && !may(&member, 0o606, 0o6), "the group's own digit counts");
}

/// Such as a copy that root has made beside the node's own files.
#[test]
fn a_file_already_inaccessible_when_its_node_started_is_no_blocker() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let place = Place::new();
    let (raft, log) = (place.raft(), place.raft().join("log"));
    fs::set_permissions(&raft, fs::Permissions::from_mode(0o777)).unwrap();
    fs::set_permissions(&log, fs::Permissions::from_mode(0o644)).unwrap();
    let found = fs::metadata(&log).unwrap();
    let stranger = User { uid: found.uid() + 4_711, groups: vec![] };
    let part = place.parts.iter().find(|part| part.path() == raft).unwrap();
    let closed = |started_s: i64| first_inaccessible(&stranger, part, Some(started_s * 1_000));
    assert_eq!(closed(found.ctime() + 10), None);
    assert_eq!(closed(found.ctime() - 10).as_ref(), Some(&log));
    fs::set_permissions(&log, fs::Permissions::from_mode(0o777)).unwrap();
    assert_eq!(closed(found.ctime() - 10), None);
    process::permissions::tests::deny(&log, stranger.uid);
    assert_eq!(closed(found.ctime() - 10), Some(log), "its ACL denies what its mode grants");
}

#[test]
fn a_start_script_that_only_root_can_run_is_named() {
    use std::os::unix::process::CommandExt;
    let mut place = Place::new();
    let installation = crate::testing::installation(place.folder.path());
    fs::create_dir_all(&installation.work_dir).unwrap();
    let script = installation.work_dir.join("startController.sh");
    fs::write(script, "su - ddb -c 'sh /opt/ddb/start.sh'\n").unwrap();
    let mut node = Command::new("cat");
    if rustix::process::geteuid().is_root() {
        node.uid(4321).gid(4321);
    }
    let mut node = process::spawn_waiting(&mut node);
    place.node.process = process::identify(node.id()).unwrap().unwrap();
    let found = check_start_command(&installation, &place.node);
    drop(node.stdin.take());
    node.wait().unwrap();
    assert!(found.iter().any(|it| it.detail.contains("`start_controller`")), "{found:?}");
}

/// A process that waits for the end of its input, as somebody typed it in the work directory.
fn typed(program: &str, arguments: &[String], folder: &Path) -> std::process::Child {
    process::spawn_waiting(Command::new(program).args(arguments).current_dir(folder))
}

#[test]
fn a_node_that_no_script_starts_is_started_again_as_somebody_typed_it() {
    let mut place = Place::new();
    let mut installation = crate::testing::installation(place.folder.path());
    fs::create_dir_all(&installation.work_dir).unwrap();
    let mut look = |node: &mut std::process::Child, installation: &Installation| {
        place.node.process = process::identify(node.id()).unwrap().unwrap();
        let found = check_start_command(installation, &place.node);
        drop(node.stdin.take());
        node.wait().unwrap();
        found.into_iter().map(|it| it.detail).collect::<Vec<_>>().join("\n")
    };
    let arguments = owned(&["-c", "read line", "-mode", "controller"]);
    let work_dir = installation.work_dir.canonicalize().unwrap();
    installation.work_dir.clone_from(&work_dir);
    let told = look(&mut typed("sh", &arguments, &work_dir), &installation);
    assert!(told.contains("startController.sh` is not there"), "{told}");
    // What the message says is a line of `agent.toml`, and starts the same process.
    let line = told.split('`').find(|it| it.starts_with("start_controller = ")).unwrap();
    let command: toml::Table = line.parse().unwrap();
    let command: Vec<String> = command["start_controller"].clone().try_into().unwrap();
    assert_eq!(command[1..], arguments);
    installation.start_controller.clone_from(&command);
    let mut again = typed(&command[0], &command[1..], &work_dir);
    assert_eq!(look(&mut again, &installation), "");
    let other = owned(&["-c", "read line", "-mode", "agent"]);
    let told = look(&mut typed("sh", &other, &work_dir), &installation);
    assert!(told.contains("now has `controller`"), "{told}");
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// A controller as a start script of the vendor's starts it.
fn runs_with() -> ProcessSnapshot {
    ProcessSnapshot {
        program: "x".to_owned(),
        arguments: owned(&["-console", "0", "-mode", "controller", "-home", "data"]),
        environment: vec![
            ("TZ".to_owned(), "UTC".to_owned()),
            ("LD_LIBRARY_PATH".to_owned(), "/opt/ddb/server:/opt/site/lib".to_owned()),
        ],
        open_files: Some(102_400),
    }
}

#[test]
fn a_start_script_is_compared_with_the_process() {
    let runs = runs_with();
    let script =
        |rest: &str| format!("#!/bin/sh\n# ./x -mode old\nnohup ./x -console 0 -mode {rest}\n");
    assert_eq!(script_mismatch(&script("controller -home data > c.nohup 2>&1 &"), &runs), None);
    assert_eq!(script_mismatch(&script("controller \\\n -home data &"), &runs), None);
    assert_eq!(script_mismatch(&script("\"controller\" -home 'data'>x;sleep 1"), &runs), None);
    let by_su = "su - ddb -c 'cd /opt/x; ./x -console 0 -mode controller -home data &'\n";
    assert_eq!(script_mismatch(by_su, &runs), None);
    for before in ["taskset -c 0-15", "cd /opt/x && numactl --interleave=all"] {
        let script = script("controller -home data &").replace("nohup", before);
        assert_eq!(script_mismatch(&script, &runs), None, "{before}");
    }
    let moved = script_mismatch(&script("controller -home data2 &"), &runs).unwrap();
    assert_eq!(moved, "now has `data2`");
    assert_eq!(
        script_mismatch(&script("controller &"), &runs).unwrap(),
        "has no `-home data` any more"
    );
    assert!(
        script_mismatch(&script("controller -home $HOME &"), &runs).unwrap().contains("variables")
    );
    assert!(script_mismatch("exit 0\n", &runs).is_some());

    let with = |line: &str| {
        script_mismatch(&(line.to_owned() + &script("controller -home data &")), &runs)
    };
    for fine in [
        "export TZ=UTC\n",
        "export LD_LIBRARY_PATH=$PWD/..:$LD_LIBRARY_PATH\n",
        "ulimit -c unlimited\nulimit -n 200000\n",
    ] {
        assert_eq!(with(fine), None, "{fine}");
    }
    assert_eq!(with("export SECRET=hunter2\n").unwrap(), "now gives `SECRET` another value");
    assert_eq!(with("ulimit -Sn 1024\n").unwrap(), "now lets it open only 1024 files");
}

#[test]
fn a_script_that_would_start_a_node_in_another_folder_is_found() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (one, other) = (one.path(), other.path());
    let script = "#!/bin/sh\nnohup ./../x -mode controller -home data &\n";
    assert_eq!(work_dir_mismatch(script, one, one), None);
    assert!(work_dir_mismatch(script, one, other).unwrap().contains("`work_dir`"));
    assert_eq!(
        work_dir_mismatch(&format!("cd /srv\n{script}"), one, other),
        None,
        "it goes there itself"
    );
    let asks = format!("here=$(cd .. && pwd)\n{script}");
    assert!(work_dir_mismatch(&asks, one, other).is_some(), "only the question is asked there");
    assert_eq!(
        work_dir_mismatch("exec /srv/start\n", one, other),
        None,
        "another script starts it"
    );
}

#[test]
fn a_script_that_would_start_a_node_with_another_home_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::create_dir_all(folder.join("data/one")).unwrap();
    let runs_with = runs_with().arguments;
    let look = |script: &str| start_command::home_mismatch(script, folder, &runs_with, folder);
    let line = |mode: &str, home: &str| format!("nohup ./../x -mode {mode} -home {home} &\n");
    let other = look(&line("controller", "data/one")).unwrap();
    assert!(other.contains("data/one`, with other data or none"), "{other}");
    let own = folder.join("data").display().to_string();
    for fine in [
        line("controller", "data/one/.."),
        line("controller", "$HOME"),
        line("controller", "~/data"),
        // Others that the same script starts.
        line("agent", "data/one") + &line("controller", "data/one") + &line("controller", &own),
        format!("cd ..\n{}", line("controller", "srv")),
        "exec /srv/start\n".to_owned(),
    ] {
        assert_eq!(look(&fine), None, "{fine}");
    }
}

#[test]
fn a_systemd_unit_is_compared_with_the_process() {
    let own = std::env::current_exe().unwrap().display().to_string();
    let with = |command: &[&str], variables: &[(&str, &str)]| {
        let variables = variables.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        let unit = UnitDefinition {
            command: owned(command),
            environment: variables.collect(),
            ..UnitDefinition::default()
        };
        unit_mismatch(&unit, &runs_with(), &own)
    };
    let same = [own.as_str(), "-console", "0", "-mode", "controller", "-home", "data"];
    assert_eq!(with(&same, &[("TZ", "UTC")]), None);
    assert_eq!(with(&same, &[("TZ", "CET")]).unwrap(), "now gives `TZ` another value");
    let path = |value| with(&same, &[("LD_LIBRARY_PATH", value)]);
    assert_eq!(path("/opt/site/lib"), None, "the script has put its own directory in front");
    assert!(path("/site/lib").is_some() && path("/opt/site").is_some());
    assert_eq!(with(&same[..5], &[]).unwrap(), "has no `-home data` any more");
    assert_eq!(with(&["/bin/sh", "controller.sh", "start"], &[]), None, "the script is compared");
}

#[test]
fn a_library_of_the_sites_own_that_nobody_can_load_any_more_is_found() {
    let maps = "7f00-7f01 r-xp 00000000 fe:00 12 /opt/ddb/plugins/zip/libPluginZip.so (deleted)\n\
         7f01-7f02 r-xp 00000000 fe:00 12 /tmp/libjni42.so (deleted)\n\
         7f01-7f02 r-xp 00000000 00:01 12 /memfd:libjit.so (deleted)\n\
         7f02-7f03 r-xp 00000000 fe:00 13 /usr/lib/libssl.so.3 (deleted)\n\
         7f04-7f05 rw-s 00000000 00:01 14 /dev/zero (deleted)\n\
         7f06-7f07 r-xp 00000000 fe:00 15 /opt/there/libA.so\n";
    let lost: Vec<PathBuf> = deleted_libraries(maps).into_iter().collect();
    assert_eq!(lost, [PathBuf::from("/opt/ddb/plugins/zip/libPluginZip.so")]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("libPluginZip.so");
    assert!(!has_replacement(&file));
    fs::write(folder.path().join("libPluginZipper.so"), "").unwrap();
    assert!(!has_replacement(&file));
    fs::write(folder.path().join("libPluginZip.so.2"), "").unwrap();
    assert!(has_replacement(&file));
}

#[test]
fn a_c_library_of_the_sites_own_is_missed_in_the_package() {
    let place = Place::new();
    let found = loader_problem(&place.node, "/opt/glibc/ld.so").unwrap();
    assert!(found.detail.contains("`c1` runs with a C library of its own"), "{found:?}");
    assert_eq!(loader_problem(&place.node, "/lib64/ld-linux-x86-64.so.2"), None);
}

#[test]
fn listeners_are_read_and_compared_by_their_address() {
    use crate::checks::network::{Listener, is_conflicting, parse_listeners};
    // As the kernel writes it on a little-endian machine.
    let text = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
           0: 0100007F:22D8 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000        0 4711 1 0 100\n\
           1: 0100007F:22D8 0100007F:D430 03 00000000:00000000 01:00000063 00000000     0        0 0 1 0\n\
           2: 0000000000000000FFFF00000100007F:22D9 00000000:0000 0A 0:0 00:0 0 1000 0 4713 1 0 100\n\
           3: 0100007F:22D8 0100007F:D431 01 00000000:00000000 00:00000000 00000000  1000        0 4712 1 0 100\n";
    if cfg!(target_endian = "little") {
        let local = "127.0.0.1".parse().unwrap();
        assert_eq!(
            parse_listeners(text.as_bytes()),
            [
                Listener { address: local, port: 8920, inode: 4711 },
                Listener { address: local, port: 8921, inode: 4713 },
            ]
        );
    }
    let spec = NodeAddress::parse("127.0.0.2:8920:c1").unwrap().to_spec(NodeRole::Controller);
    let at = |address: &str| Listener { address: address.parse().unwrap(), port: 8920, inode: 1 };
    assert!(is_conflicting(&at("0.0.0.0"), &spec) && is_conflicting(&at("127.0.0.2"), &spec));
    assert!(!is_conflicting(&at("127.0.0.3"), &spec), "a host may have several addresses");
}

#[test]
fn only_a_socket_of_another_program_takes_the_port_of_a_node() {
    use crate::checks::network::{all_listeners, check_port};

    crate::testing::in_own_process(|| {
        // We "are" the node: a socket of our own is none of another program.
        let mut place = Place::new();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let spec = &mut place.node.source.spec;
        (spec.address, spec.port) = ("127.0.0.1".into(), listener.local_addr().unwrap().port());
        let look =
            |node: &RunningNode| check_port(node, &all_listeners(std::slice::from_ref(node)));
        assert_eq!(look(&place.node), None);
        // And if a child of ours "is" it, the socket is a stranger's.
        let mut child = process::spawn_waiting(&mut Command::new("cat"));
        place.node.process = process::identify(child.id()).unwrap().unwrap();
        let found = look(&place.node);
        drop(child.stdin.take());
        child.wait().unwrap();
        let found = found.unwrap();
        assert!(found.detail.contains(&format!("process {} ", std::process::id())), "{found:?}");
    });
}

#[test]
fn a_volume_that_is_not_mounted_at_boot_is_reported() {
    use crate::{
        checks::files::{mount_unit_name, transient_mount},
        files::volumes::{parse_fstab, parse_mountinfo},
    };
    let mounts = parse_mountinfo(
        "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n\
         40 28 8:1 / /data rw,relatime shared:1 - xfs /dev/sda1 rw\n\
         41 28 8:2 / /data/by\\040hand rw,relatime - xfs /dev/sdb1 rw\n\
         42 28 0:9 / /pool rw - zfs pool rw\n\
         43 28 0:8 / /auto rw - autofs systemd-1 rw\n\
         44 43 0:7 / /auto rw - nfs4 nas:/x rw\n",
    );
    let table = parse_fstab(
        "# <what> <where>\n/dev/sda1 /data/ xfs defaults 0 0\nUUID=x none swap sw 0 0\n",
    );
    assert_eq!(table, [PathBuf::from("/data")]);
    let place = |path: &str| {
        transient_mount(Path::new(path), &mounts, &table).map(|it| it.mount_point.clone())
    };
    assert_eq!(place("/data/by hand/db"), Some("/data/by hand".into()));
    for fine in ["/data/db", "/srv/db", "/pool/db", "/auto/db"] {
        assert_eq!(place(fine), None, "{fine}");
    }
    assert_eq!(mount_unit_name(Path::new("/data/db-1")), "data-db\\x2d1.mount");
}

#[test]
fn a_smaller_limit_of_open_files_is_told() {
    use crate::checks::start_command::limit_shortfall;
    assert_eq!(limit_shortfall(Some(1024), Some(1024)), None);
    assert_eq!(limit_shortfall(None, None), None);
    assert_eq!(limit_shortfall(Some(102_400), Some(1024)).unwrap(), "only 1024 instead of 102400");
    assert_eq!(limit_shortfall(None, Some(1024)).unwrap(), "only 1024");
}

#[test]
fn settings_that_a_node_does_not_run_with_are_named_without_their_values() {
    use crate::checks::start_command::{check_settings, format_keys, is_same_value};
    assert!(is_same_value("true", "1") && is_same_value("8.0", " 8") && !is_same_value("a", "b"));
    let keys = ["f", "e", "d", "c", "b", "a", "a"];
    assert_eq!(format_keys(keys.into_iter()).unwrap(), "`a`, `b`, `c`, `d`, `e` and 1 more");

    let mut place = Place::new();
    let installation = Installation {
        work_dir: place.folder.path().join("work"),
        ..(*crate::testing::step_input().installation).clone()
    };
    let file = installation.work_dir.join("config/controller.cfg");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, "dfsHAMode=raft\n").unwrap();
    assert_eq!(
        check_settings(&installation, &place.node),
        None,
        "it was written, but to the same end"
    );
    fs::write(&file, "dfsHAMode=Raft\ns3SecretAccessKey=hunter2\n").unwrap();
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(60);
    File::options().append(true).open(&file).unwrap().set_modified(later).unwrap();
    let found = check_settings(&installation, &place.node).unwrap();
    assert!(found.detail.contains("s3SecretAccessKey") && !found.detail.contains("hunter2"));
    // Started with it.
    place.node.source.config.insert("s3secretaccesskey".to_owned(), "hunter2".to_owned());
    assert_eq!(check_settings(&installation, &place.node), None);
}

#[test]
fn nested_mounts_are_listed_without_the_directory_itself() {
    assert!(nested_mounts(Path::new("/")).contains(&PathBuf::from("proc")));
    assert!(!nested_mounts(Path::new("/proc")).contains(&PathBuf::new()));
    assert!(is_mount_point(Path::new("/proc")) && !is_mount_point(Path::new("/proc/self")));
}

#[test]
fn an_old_kernel_s_table_names_the_same_mount_as_a_new_kernel() {
    let dir = tempfile::tempdir().unwrap();
    for place in [dir.path(), Path::new("/"), Path::new("/proc/self")] {
        let (flags, wanted) = (rustix::fs::AtFlags::empty(), rustix::fs::StatxFlags::MNT_ID);
        let seen = rustix::fs::statx(rustix::fs::CWD, place, flags, wanted).unwrap();
        if seen.stx_mask & wanted.bits() != 0 {
            assert_eq!(mount_id(place), Some(seen.stx_mnt_id), "{}", place.display());
        }
    }
}

fn source(home: &Path) -> NodeSource {
    let spec = NodeAddress::parse("h:1:n1").unwrap().to_spec(NodeRole::DataNode);
    NodeSource { spec, home: home.to_owned(), config: BTreeMap::new() }
}

#[test]
fn a_node_whose_agent_would_give_it_another_home_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let (agent, elsewhere) = (folder.path().join("data"), folder.path().join("disk/n1"));
    fs::create_dir_all(&elsewhere).unwrap();
    fs::create_dir_all(&agent).unwrap();
    let given = agent.join("n1");
    assert_eq!(differing_home(&source(&elsewhere), &agent), Some(given.clone()), "not there yet");
    fs::create_dir(&given).unwrap();
    assert_eq!(differing_home(&source(&elsewhere), &agent), Some(given.clone()), "empty");
    assert_eq!(differing_home(&source(&given), &agent), None);
    fs::remove_dir(&given).unwrap();
    std::os::unix::fs::symlink(&elsewhere, &given).unwrap();
    assert_eq!(differing_home(&source(&elsewhere), &agent), None, "a link to it");
    assert_eq!(differing_home(&source(&folder.path().join("gone")), &agent), None);
}

#[test]
fn a_home_outside_the_agents_directory_is_a_note_and_no_blocker() {
    let folder = tempfile::tempdir().unwrap();
    let mut sh =
        process::spawn_waiting(Command::new("sh").args(["-c", "read line", "-home", "data"]));
    let running = |source, pid| {
        let process = process::identify(pid).unwrap().unwrap();
        RunningNode { source, process, unit: None }
    };
    let agent = NodeAddress::parse("h:2:a1").unwrap().to_spec(NodeRole::DdbAgent);
    let agent = NodeSource { spec: agent, ..source(&folder.path().join("data")) };
    let nodes = [running(agent, sh.id()), running(source(folder.path()), std::process::id())];
    let own = nodes.each_ref().map(|node| node.source.spec.clone());
    let (notes, against) = (check_homes(&nodes), check_agent_present(&own, &nodes));
    drop(sh.stdin.take());
    sh.wait().unwrap();
    assert_eq!(against, []);
    assert!(notes.len() == 1 && notes[0].detail.contains("data/n1"), "{notes:?}");
}

#[test]
fn a_node_that_nobody_could_start_again_is_found() {
    let home = Path::new("/");
    let process = process::identify(std::process::id()).unwrap().unwrap();
    let mut node = RunningNode { source: source(home), process, unit: None };
    let agent = NodeAddress::parse("h:2:a1").unwrap().to_spec(NodeRole::DdbAgent);
    let own = [node.source.spec.clone(), agent];
    assert_eq!(check_agent_present(&own, std::slice::from_ref(&node)), []);
    let found = check_agent_present(&own[..1], std::slice::from_ref(&node));
    assert_eq!(found.len(), 1);
    assert!(found[0].detail.contains("no DolphinDB agent"), "{found:?}");
    node.unit = Some(UnitDefinition::default());
    assert_eq!(check_agent_present(&own[..1], &[node]), []);
}
