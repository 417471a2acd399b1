//! `agent.toml`: what is read, and what is refused with which words.

use super::*;

const GOOD: &str = r#"
host = "host43"
state_dir = "/srv/grayfin/state"
coordinators = ["127.0.0.1:7430", "db1:7430"]
[tls]
ca = "/c/ca.pem"
cert = "/c/a.pem"
key = "/c/a.key"
[[installation]]
cluster = "trade"
server_dir = "/srv/dolphindb/server"
package_dir = "/srv/packages"
backup_dir = "/srv/backups"
credentials_file = "/srv/grayfin/credentials.toml"
[installation.units]
systemctl = "/lab/systemctl"
controller = "ddbcontroller.service"
node43 = "ddb-node43.service"
"#;

fn parse(text: &str) -> Result<AgentConfig, Error> {
    AgentConfig::parse(Path::new("/etc/agent.toml"), text)
}

fn spec(alias: &str, role: grayfin_types::ids::NodeRole) -> grayfin_types::host::NodeSpec {
    grayfin_types::host::NodeSpec {
        alias: alias.parse().unwrap(),
        role,
        address: "db1".to_owned(),
        port: 8920,
        compute_group: String::new(),
    }
}

#[test]
fn a_short_file_gets_the_documented_defaults() {
    let settings = parse(GOOD).unwrap();
    assert_eq!(settings.look_interval, Duration::from_millis(LOOK_INTERVAL_MS));
    let one = settings.installation(&"trade".parse().unwrap()).unwrap();
    assert_eq!(one.executable_path(), Path::new("/srv/dolphindb/server/dolphindb"));
    assert_eq!(one.work_dir, Path::new("/srv/dolphindb/server/clusterDemo"));
    assert_eq!(one.upgrade_script, Path::new("/srv/dolphindb/server/clusterDemo/upgrade.sh"));
    assert_eq!(one.start_controller, ["bash", "startController.sh"]);
    assert_eq!(one.start_ddb_agent, ["bash", "startAgent.sh"]);
    assert_eq!(one.stop, StopMethod::Signal);
    assert_eq!(one.upgrade_mode, UpgradeMode::Native);
    assert_eq!(one.units.systemctl, "/lab/systemctl");
    use grayfin_types::ids::NodeRole::{Controller, DataNode, DdbAgent};
    assert_eq!(one.units.unit_for(&spec("HActl43", Controller)), Some("ddbcontroller.service"));
    assert_eq!(one.units.unit_for(&spec("node43", DataNode)), Some("ddb-node43.service"));
    assert_eq!(one.units.unit_for(&spec("agent43", DdbAgent)), None);
}

#[test]
fn an_installation_has_an_account_for_scripts_and_tls_towards_its_nodes_where_it_says_so() {
    let plain = parse(GOOD).unwrap();
    assert_eq!(
        (&plain.installations[0].user, &plain.installations[0].database_tls),
        (&None, &None)
    );
    let text = GOOD.replace("[installation.units]", "user = \"root\"\n[installation.units]")
        + "[installation.database_tls]\nca = \"/c/db.pem\"\nname = \"db\"\n";
    let one = Arc::clone(&parse(&text).unwrap().installations[0]);
    assert_eq!(one.user.as_deref(), Some("root"));
    let unknown = text.replace("\"root\"", "\"nobody-has-this-name\"");
    assert!(parse(&unknown).is_ok(), "its directory may be down");
    let name = Some("db".to_owned());
    let tls = DatabaseTls { ca: "/c/db.pem".into(), name, controllers_only: false };
    assert_eq!(one.database_tls, Some(tls));
    let one = Arc::clone(&parse(&(text + "controllers_only = true\n")).unwrap().installations[0]);
    assert!(one.database_tls.as_ref().unwrap().controllers_only);
}

#[test]
fn hooks_have_a_limit_and_are_optional() {
    assert_eq!(parse(GOOD).unwrap().installations[0].hooks, Hooks::default());
    let text = GOOD.to_owned() + "[installation.hooks]\nbefore_stop = [\"sh\", \"out.sh\"]\n";
    let hooks = parse(&text).unwrap().installations[0].hooks.clone();
    assert_eq!((hooks.before_stop.len(), hooks.after_join.len()), (2, 0));
    assert_eq!(hooks.limit, Duration::from_secs(120));
    for bad in
        ["before_stop = [\"\"]", "withdraw = [\"true\"]", "after_stop = []", "timeout_ms = 5"]
    {
        let text = format!("{GOOD}[installation.hooks]\n{bad}\n");
        let key = bad.split(' ').next().unwrap();
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.contains(key) && error.contains("agent.toml"), "{error}");
    }
}

#[test]
fn each_bad_value_is_named_with_its_line() {
    let second = "\n[[installation]]\ncluster = \"trade\"\nserver_dir = \"/x\"\npackage_dir = \
                  \"/p\"\nbackup_dir = \"/b\"\ncredentials_file = \"/c\"\n";
    let twice = GOOD.to_owned() + second;
    let cases: Vec<(String, &str, usize)> = vec![
        (GOOD.replace("\"host43\"", "\"ho st\""), "`host`", 2),
        (GOOD.replace("\"/srv/grayfin/state\"", "\"state\""), "`state_dir`", 3),
        (GOOD.replace("\"db1:7430\"", "\"db1\""), "`coordinators`", 4),
        (GOOD.replace("[\"127.0.0.1:7430\", \"db1:7430\"]", "[]"), "`coordinators`", 4),
        (GOOD.replace("[tls]", "look_interval_ms = 1\n[tls]"), "`look_interval_ms`", 5),
        (GOOD.replace("\"/srv/packages\"", "\"packages\""), "`package_dir`", 12),
        (
            GOOD.replace("[installation.units]", "stop = \"kill\"\n[installation.units]"),
            "`stop`",
            15,
        ),
        (
            GOOD.replace("[installation.units]", "stop = \"script\"\n[installation.units]"),
            "`stop`",
            15,
        ),
        (
            GOOD.replace("[installation.units]", "start_controller = []\n[installation.units]"),
            "`start_controller`",
            15,
        ),
        (
            GOOD.replace("[installation.units]", "executable = \"../x\"\n[installation.units]"),
            "`executable`",
            15,
        ),
        (GOOD.replace("[installation.units]", "colour = 1\n[installation.units]"), "colour", 15),
        (GOOD.replace("db1:7430", "db1：7430"), "`：` is not `:`", 4),
        (GOOD.replace("[[installation]]", "[installation]"), "in double brackets", 9),
        (twice, "`cluster`", 21),
        ("host = \n".to_owned(), "", 1),
    ];
    for (text, key, line) in cases {
        let error = parse(&text).unwrap_err();
        let shown = error.to_string();
        assert!(shown.contains(key) && shown.contains(&format!("line {line}:")), "{shown}");
        assert!(shown.contains("/etc/agent.toml"), "{shown}");
        assert_eq!(error.code(), Code::ConfigUnreadable);
    }
}

#[test]
fn a_file_from_an_editor_on_windows_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("agent.toml");
    let lines = GOOD.trim_start().replace('\n', "\r\n");
    // A comment in GBK, and a byte-order mark.
    for head in [&b"# \xbf\xd8\xd6\xc6\xbd\xda\xb5\xe3\r\n"[..], b"\xef\xbb\xbf"] {
        std::fs::write(&file, [head, lines.as_bytes()].concat()).unwrap();
        assert_eq!(AgentConfig::load(&file).unwrap().host.as_str(), "host43");
    }
    let error = parse(&GOOD.replace("\"host43\"", "“host43”")).unwrap_err().to_string();
    assert!(error.contains("line 2:") && error.contains("`“` is not `\"`"), "{error}");
}

#[test]
fn the_word_that_the_stop_script_kills_by_is_refused_where_it_is_ours() {
    let error = parse(&GOOD.replace("/srv/grayfin/state", "/srv/DolphinDB/state")).unwrap_err();
    assert_eq!(error.code(), Code::ForbiddenName);
    let clean = PsIdentity {
        user: "root".to_owned(),
        executable: PathBuf::from("/usr/bin/grayfin-agent"),
        arguments: vec!["grayfin-agent".to_owned(), "run".to_owned()],
    };
    assert!(clean.check().is_ok());
    let word = || "x-dolphindb".to_owned();
    let user = PsIdentity { user: word(), ..clean.clone() };
    let executable = PsIdentity { executable: word().into(), ..clean.clone() };
    let arguments = PsIdentity { arguments: vec![word()], ..clean };
    for bad in [user, executable, arguments] {
        assert_eq!(bad.check().unwrap_err().code(), Code::ForbiddenName, "{bad:?}");
    }
}

#[test]
fn a_certificate_of_another_host_is_refused_with_a_remedy() {
    let folder = tempfile::tempdir().unwrap();
    let identity = Identity::HostAgent { host: "db2".parse().unwrap(), generation: Generation(1) };
    grayfin_proto::tls::certificates::create_ca(folder.path()).unwrap();
    grayfin_proto::tls::certificates::issue(folder.path(), &identity, &folder.path().join("a"))
        .unwrap();
    let text = GOOD.replace("/c/", &format!("{}/", folder.path().display()));
    let refused = parse(&text).unwrap().check_identity().unwrap_err().to_string();
    let command = "`grayfin pki issue --dir CA --out FILE agent host43`";
    for words in ["host `db2`'s", "`sudo grayfin-agent join --replace`", command] {
        assert!(refused.contains(words), "{refused}");
    }
}

/// The shipped file lists every key, and those that have a default with that default.
#[test]
fn the_shipped_configuration_states_the_defaults() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/config/agent.toml");
    let shipped = AgentConfig::load(&file).unwrap();
    let one = shipped.installations.first().unwrap();
    let plain = parse(GOOD).unwrap();
    let other = plain.installations.first().unwrap();
    assert_eq!(shipped.look_interval, plain.look_interval);
    assert_eq!(one.executable, other.executable);
    assert_eq!(one.work_dir.file_name(), other.work_dir.file_name());
    assert_eq!(one.upgrade_mode, other.upgrade_mode);
    assert_eq!(one.upgrade_script.file_name(), other.upgrade_script.file_name());
    assert_eq!(one.path, other.path);
    assert_eq!(one.start_controller, other.start_controller);
    assert_eq!(one.start_ddb_agent, other.start_ddb_agent);
    assert_eq!(one.stop, other.stop);
    assert_eq!(one.units.systemctl, "systemctl");
    let text = std::fs::read_to_string(&file).unwrap();
    let error = toml::from_str::<RawAgentConfig>(&text.replace("host =", "colour =")).unwrap_err();
    let mut keys = keys_of(error.message());
    let text_bad = text.replace("server_dir =", "colour =");
    keys.extend(keys_of(toml::from_str::<RawAgentConfig>(&text_bad).unwrap_err().message()));
    assert!(keys.len() > 15, "{keys:?}");
    for key in keys {
        let there = [format!("\n{key} ="), format!("[{key}]"), format!(".{key}]")];
        assert!(there.iter().any(|form| text.contains(form.as_str())), "`{key}` is not listed");
    }
}

/// Reads the known keys from the complaint about an unknown one.
fn keys_of(message: &str) -> Vec<String> {
    let (_, list) = message.split_once("expected").unwrap();
    list.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Sites have such a file: every key that the first builds knew.
#[test]
fn a_configuration_of_the_first_builds_is_read() {
    let settings = parse(include_str!("../../tests/earlier/agent.toml")).unwrap();
    let one = settings.installation(&"trade".parse().unwrap()).unwrap();
    assert_eq!(
        one.units.unit_for(&spec("c1", grayfin_types::ids::NodeRole::Controller)),
        Some("ddbcontroller.service")
    );
    assert_eq!((&one.stop, one.upgrade_mode), (&StopMethod::Signal, UpgradeMode::Native));
}

#[test]
fn the_ps_identity_of_the_current_process_is_read() {
    let own = PsIdentity::current();
    assert!(!own.user.is_empty() && own.executable.is_absolute() && !own.arguments.is_empty());
}
