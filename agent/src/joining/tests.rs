//! What joining writes, what it tells the coordinators, and what others have read that one should
//! type.

use std::os::unix::fs::PermissionsExt;

use clap::{Parser, error::ErrorKind};
use grayfin_proto::net::joining::Fingerprint;
use grayfin_types::{host::NodeSpec, ids::NodeRole};

use super::*;
use crate::{
    cli::Cli,
    joining::{
        discovery::DiscoveredNode,
        files::{merge_coordinators, render_config, reserve_space},
    },
    terminal::scripted::ScriptedPrompter,
};

/// Pages that a newcomer follows.
const PAGES: [&str; 2] = [
    include_str!("../../../docs/operate/install.md"),
    include_str!("../../../docs/operate/packaging.md"),
];

const PLAYBOOK: [&str; 2] = [
    include_str!("../../../deploy/ansible/grayfin.yml"),
    include_str!("../../../deploy/ansible/install.yml"),
];

const INVENTORY: &str = include_str!("../../../deploy/ansible/inventory.ini");

const UNITS: [&str; 2] = [
    include_str!("../../../deploy/systemd/grayfin-agent.service"),
    include_str!("../../../deploy/systemd/grayfin-coordinator.service"),
];

/// What our units say and systemd 219 understands, which CentOS 7 has.
const KNOWN_TO_219: [&str; 22] = [
    "After",
    "Delegate",
    "Description",
    "Environment",
    "ExecStart",
    "KillMode",
    "LimitCORE",
    "LimitNOFILE",
    "LimitNPROC",
    "NoNewPrivileges",
    "PrivateTmp",
    "ProtectHome",
    "ProtectSystem",
    "ReadWriteDirectories",
    "Restart",
    "RestartPreventExitStatus",
    "RestartSec",
    "StartLimitInterval",
    "Type",
    "User",
    "WantedBy",
    "Wants",
];

/// What it passes over. Both services do without: packages make the state directories, and nothing
/// limits tasks there.
const NEWER: [&str; 4] = ["ReadWritePaths", "StateDirectory", "StateDirectoryMode", "TasksMax"];

fn found(folder: &str) -> DiscoveredInstallation {
    DiscoveredInstallation {
        executable: "ddb".to_owned(),
        work_dir: format!("{folder}/run \"x\"").into(),
        start_controller: Some(vec!["bash".to_owned(), "up.sh".to_owned()]),
        units: [("controller".to_owned(), "ctl.service".to_owned())].into(),
        ..prompts::tests::discovered_installation(folder, false)
    }
}

#[test]
fn the_generated_configuration_describes_the_discovered_installations() {
    let folder = tempfile::tempdir().unwrap();
    let places = AgentDirs::resolve(Some(folder.path())).unwrap();
    let one = |cluster: &str, folder: &str| SelectedInstallation {
        discovered: found(folder),
        cluster: cluster.parse().unwrap(),
    };
    let chosen = [one("trade", "/a/server"), one("risk", "/b/server")];
    let coordinators = ["c1:7430".to_owned(), "c2:7430".to_owned()];
    let host = "db1".parse().unwrap();
    let read = |storage: &Storage, chosen: &[SelectedInstallation]| {
        let text = render_config(&places, &host, &coordinators, chosen, storage);
        AgentConfig::parse(Path::new("agent.toml"), &text).unwrap()
    };
    let settings = read(&Storage::default(), &chosen);
    assert_eq!((settings.host.as_str(), &settings.coordinators[..]), ("db1", &coordinators[..]));
    assert!(settings.state_dir.starts_with(folder.path()));
    let [trade, risk] = settings.installations.as_slice() else { panic!("two installations") };
    assert_eq!(trade.executable_path(), Path::new("/a/server/ddb"));
    assert_eq!(trade.work_dir, Path::new("/a/server/run \"x\""));
    assert_eq!(trade.start_controller, ["bash", "up.sh"]);
    assert_eq!(trade.start_ddb_agent, ["bash", "startAgent.sh"]);
    assert_eq!(trade.units.names.get("controller").map(String::as_str), Some("ctl.service"));
    assert!(trade.database_tls.is_none());
    assert_ne!(trade.backup_dir, risk.backup_dir, "one must not take the other's for its own");
    assert_ne!(trade.credentials_file, risk.credentials_file);

    let mut as_root = one("trade", "/a/server");
    let node = |uid| DiscoveredNode { pid: 7, role: None, alias: None, unit: String::new(), uid };
    for (running, user) in
        [(vec![], None), (vec![node(0), node(0)], Some("root")), (vec![node(0), node(4321)], None)]
    {
        as_root.discovered.running = running;
        let settings = read(&Storage::default(), std::slice::from_ref(&as_root));
        assert_eq!(settings.installations[0].user.as_deref(), user);
    }

    let storage = Storage {
        packages: Some("/p".into()),
        backups: Some("/b".into()),
        database_ca: Some("/ca.pem".into()),
    };
    let settings = read(&storage, &chosen[..1]);
    let only = &settings.installations[0];
    assert_eq!((&*only.package_dir, &*only.backup_dir), (Path::new("/p"), Path::new("/b")));
    assert_eq!(only.database_tls.as_ref().unwrap().ca, Path::new("/ca.pem"));
}

/// The service works in another directory than whoever typed `--database-ca ca.pem`.
#[test]
fn paths_from_the_command_line_mean_the_same_everywhere() {
    let here = env::current_dir().unwrap();
    assert_eq!(absolute_path(Some(Path::new("ca.pem"))).unwrap(), Some(here.join("ca.pem")));
    assert_eq!(absolute_path(None).unwrap(), None);
}

/// A coordinator on this machine may read the same CA, as an account of its own.
#[test]
fn files_that_are_not_kept_are_as_before() {
    let folder = tempfile::tempdir().unwrap();
    let (ca, key) = (folder.path().join("ca.pem"), folder.path().join("agent.key"));
    fs::write(&ca, "old").unwrap();
    fs::set_permissions(&ca, fs::Permissions::from_mode(0o644)).unwrap();
    let mut written = FileTransaction::default();
    written.write_public(&ca, "new").unwrap();
    written.write_secret(&key, "secret").unwrap();
    drop(written);
    assert_eq!(fs::read_to_string(&ca).unwrap(), "old");
    assert_eq!(fs::metadata(&ca).unwrap().permissions().mode() & 0o777, 0o644);
    assert!(!key.exists());
}

#[test]
fn a_file_that_could_not_be_restored_is_not_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("agent.key");
    // Not even root can read a directory as a file.
    std::os::unix::fs::symlink(folder.path(), &key).unwrap();

    let result = FileTransaction::default().write_secret(&key, "secret");

    assert!(key.is_symlink());
    assert!(result.unwrap_err().message.contains("agent.key"));
}

/// Hardened servers give root one that closes new files to others.
#[test]
fn restored_files_keep_their_mode_under_a_strict_umask() {
    let strict =
        "umask 077; exec \"$0\" --exact joining::tests::files_that_are_not_kept_are_as_before";
    let mut again = std::process::Command::new("sh");
    let again = again.args(["-c", strict]).arg(env::current_exe().unwrap()).output().unwrap();
    let said = String::from_utf8_lossy(&again.stdout);
    assert!(said.contains("1 passed"), "{said}");
}

/// The coordinators give a certificate once.
#[test]
fn reserving_space_leaves_no_file_and_fails_on_an_unusable_directory() {
    let folder = tempfile::tempdir().unwrap();
    let places = AgentDirs::resolve(Some(folder.path())).unwrap();
    let chosen = [SelectedInstallation {
        discovered: found("/a/server"),
        cluster: "trade".parse().unwrap(),
    }];
    let (host, coordinators) = ("db1".parse().unwrap(), ["c1:7430".to_owned()]);
    let text = render_config(&places, &host, &coordinators, &chosen, &Storage::default());
    let settings = AgentConfig::parse(&places.config, &text).unwrap();
    let files = || fs::read_dir(&places.secrets).unwrap().count();
    let room = reserve_space(&settings).unwrap();
    assert_eq!(files(), 1);
    drop(room);
    assert_eq!(files(), 0);
    fs::remove_dir(&places.secrets).unwrap();
    fs::write(&places.secrets, "no directory").unwrap();
    reserve_space(&settings).unwrap_err();
}

#[test]
fn a_machine_is_told_from_others_without_its_id() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let file = folder.path().join(name);
        fs::write(&file, text).unwrap();
        file.display().to_string()
    };
    let id = "0123456789abcdef0123456789abcdef";
    let (known, fresh) = (file("known", &format!("{id}\n")), file("fresh", "uninitialized\n"));
    let told = machine_id(&["/not/there", &fresh, &known]);
    assert!(told.len() == 64 && !told.contains(id), "{told}");
    assert_eq!(machine_id(&[&fresh]), "");
}

#[test]
fn the_coordinator_that_was_typed_is_called_as_it_was_typed() {
    let all = ["c1:1".to_owned(), "c2:1".to_owned()];
    assert_eq!(merge_coordinators(Some("10.0.0.1:1"), &all), ["10.0.0.1:1", "c1:1", "c2:1"]);
    assert_eq!(merge_coordinators(Some("c2:1"), &all), all);
    assert_eq!(merge_coordinators(None, &all), all);
}

/// The command lines in the code of a page. A command that is only mentioned may lack what it
/// needs.
fn typed(page: &'static str) -> Vec<Vec<&'static str>> {
    let blocks = page.lines().filter(|line| line.starts_with("    "));
    let blocks = blocks.filter_map(|line| line.split("  #").next());
    let code = blocks.chain(page.split('`').skip(1).step_by(2));
    let lines = code.filter(|line| !line.contains('…')).map(|line| {
        line.split_whitespace().filter(|word| *word != "sudo").collect::<Vec<&'static str>>()
    });
    lines.filter(|line| line.first() == Some(&"grayfin-agent")).collect()
}

/// The command lines in the playbook's lists; what Ansible fills in is an `x`.
fn of_playbook(file: &'static str) -> Vec<Vec<&'static str>> {
    let word = |word: &'static str| if word.contains("{{") { "x" } else { word.trim() };
    let lists = file.split('[').filter_map(|rest| rest.split(']').next());
    let lines = lists.map(|list| list.split(',').map(word).collect::<Vec<&'static str>>());
    lines.filter(|line| line.first() == Some(&"grayfin-agent")).collect()
}

#[test]
fn commands_in_the_manual_and_the_playbook_parse() {
    let pages: Vec<_> = PAGES.into_iter().flat_map(typed).collect();
    assert!(pages.len() > 8, "{pages:?}");
    for line in pages {
        let refused = Cli::try_parse_from(line.iter().copied()).err();
        let mentioned = ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
        let refused = refused.filter(|refused| refused.kind() != mentioned);
        assert!(refused.is_none(), "{line:?}: {refused:?}");
    }
    let playbook: Vec<_> = PLAYBOOK.into_iter().flat_map(of_playbook).collect();
    assert!(playbook.len() > 2, "{playbook:?}");
    for line in playbook {
        let refused = Cli::try_parse_from(line.iter().copied()).err();
        assert!(refused.is_none(), "{line:?}: {refused:?}");
    }
    let package = format!("grayfin-{}-linux-x86_64.tar.gz", env!("CARGO_PKG_VERSION"));
    assert!(PAGES[0].contains(&package) && INVENTORY.contains(&package), "{package}");
}

#[test]
fn the_units_say_nothing_that_an_old_systemd_would_miss() {
    for unit in UNITS {
        let keys = unit.lines().filter(|line| !line.starts_with('#'));
        for (key, _) in keys.filter_map(|line| line.split_once('=')) {
            assert!(KNOWN_TO_219.contains(&key) || NEWER.contains(&key), "{key}");
        }
    }
}

/// With version 1 of control groups a delegated controller is turned on for every other service,
/// too.
#[test]
fn the_units_delegate_no_controller() {
    let lines = UNITS.iter().flat_map(|unit| unit.lines());
    let delegated: Vec<&str> = lines.filter_map(|line| line.strip_prefix("Delegate=")).collect();
    assert_eq!(delegated, [""]);
}

#[test]
fn a_token_that_was_typed_as_an_address_is_refused_and_not_shown() {
    let ca = Fingerprint::from_certificate(&vec![1_u8, 2, 3].into());
    let token = JoinToken::generate(ca, vec!["db1:7430".to_owned()], None).unwrap();
    let refused = parse_address(&token.encode()).unwrap_err().message;
    assert!(refused.contains(&format!("`grayfin token revoke {}`", token.id)), "{refused}");
    assert!(!refused.contains(&token.encode()), "{refused}");
    assert_eq!(parse_address("db1").unwrap(), "db1:7430");
    // The same behind `--token-file`.
    assert!(!ensure_no_token(&token.encode()).unwrap_err().message.contains(&token.encode()));
    ensure_no_token("/root/token").unwrap();
}

#[test]
fn joining_without_sudo_is_refused_if_root_already_has_a_host_agent() {
    let folder = tempfile::tempdir().unwrap();
    let of_root = folder.path().join("agent.toml");
    ensure_no_root_agent(&of_root).unwrap();
    fs::write(&of_root, "").unwrap();
    let refused = ensure_no_root_agent(&of_root).unwrap_err();
    assert!(refused.message.contains("`sudo grayfin-agent join`"), "{}", refused.message);
}

#[test]
fn joining_without_root_explains_the_limits_and_can_be_declined() {
    // An empty answer means no: most of the time `sudo` was only forgotten.
    for answer in ["no", ""] {
        let mut prompter = ScriptedPrompter::with_answers(&[answer]);
        let refused = confirm_non_root(false, &mut prompter).unwrap_err();
        assert!(refused.message.contains("nothing was changed"), "{}", refused.message);
        assert_eq!(prompter.heard[0], REDUCED);
    }
    confirm_non_root(false, &mut ScriptedPrompter::with_answers(&["yes"])).unwrap();
    // Without a terminal it continues, and has said so.
    let mut nobody = ScriptedPrompter::default();
    confirm_non_root(false, &mut nobody).unwrap();
    assert_eq!(nobody.heard, [REDUCED]);
    confirm_non_root(true, &mut nobody).unwrap();
    assert_eq!(nobody.heard.len(), 1);
}

fn node(alias: &str, address: &str) -> NodeSpec {
    NodeSpec {
        alias: alias.parse().unwrap(),
        role: NodeRole::DataNode,
        address: address.to_owned(),
        port: 8902,
        compute_group: String::new(),
    }
}

#[test]
fn hosts_that_have_not_joined_are_named_with_the_line_to_type_there() {
    let folder = tempfile::tempdir().unwrap();
    let places = AgentDirs::resolve(Some(folder.path())).unwrap();
    let (one, two, three) = (node("a", "10.0.0.1"), node("b", "10.0.0.2"), node("c", "10.0.0.3"));
    let nodes = vec![one.clone(), two, three];
    let found = DiscoveredInstallation {
        nodes,
        local_nodes: vec![one],
        ..prompts::tests::discovered_installation("/opt/ddb/server", false)
    };
    let chosen =
        vec![SelectedInstallation { discovered: found, cluster: "trade".parse().unwrap() }];
    let coordinators = ["c1:7430".to_owned()];
    let host = "db1".parse().unwrap();
    let storage = Storage::default();
    let text = render_config(&places, &host, &coordinators, &chosen, &storage);
    let settings = AgentConfig::parse(Path::new("agent.toml"), &text).unwrap();
    let site = JoinPlan { settings, text, installations: chosen, known_clusters: Vec::new() };
    let joined = |address: &str| KnownCluster {
        name: "trade".to_owned(),
        controllers: Vec::new(),
        joined: vec![address.to_owned()],
    };
    let said = |known: &[KnownCluster], typed: Option<&str>| {
        let mut out = Vec::new();
        print_summary(&mut out, &places, &site, known, typed).unwrap();
        String::from_utf8(out).unwrap()
    };
    let text = said(&[joined("10.0.0.2")], Some("localhost:7430"));
    assert!(
        text.contains("Not joined yet: 10.0.0.3.")
            && text.contains("sudo grayfin-agent join c1:7430"),
        "{text}"
    );
    assert!(text.contains("grayfin-agent run --config"), "{text}");
    let both =
        KnownCluster { joined: vec!["10.0.0.2".to_owned(), "10.0.0.3".to_owned()], ..joined("") };
    let text = said(&[both], None);
    assert!(!text.contains("Not joined yet") && text.contains("package add"), "{text}");
}
